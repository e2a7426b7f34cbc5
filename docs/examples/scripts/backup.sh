#!/bin/sh
# backup.sh GUEST FOLDER
set -eu
export LC_ALL=C.UTF-8
umask 077
guest=$1
folder=$(realpath -e "$2")
part=$folder/$guest.part
state=$(virsh domstate "$guest")
devices=$(virsh domblklist "$guest" --details)

disks() { printf '%s\n' "$devices" | sed -n 's/^ *[a-z]*  *disk  *//p'; }
is_copying() { virsh domjobinfo "$guest" 2>/dev/null | grep -q 'Operation: *Backup'; }
clean_up() { while is_copying; do virsh -q domjobabort "$guest" || sleep 1; done; rm -rf "$part"; }
trap 'trap "" HUP INT TERM; clean_up' EXIT  # libvirt would go on copying after the job
trap 'exit 1' HUP INT TERM
clean_up  # the previous run may have been killed
mkdir -m "$(stat -c %a "$folder")" "$part"

if [ "$state" = "shut off" ]; then
    disks | while read -r disk file; do
        format=$(virsh dumpxml "$guest" --xpath "//disk[target/@dev='$disk']/driver/@type" | cut -d'"' -f2)
        qemu-img convert -f "$format" -O qcow2 "$file" "$part/$disk.qcow2"
    done
else
    path=$(printf %s "$part" | sed "s/&/\&amp;/g; s/</\&lt;/g; s/'/\&apos;/g")
    xml=$(disks | while read -r disk _; do printf %s "<disk name='$disk' type='file'><target file='$path/$disk.qcow2'/></disk>"; done)
    xml="<domainbackup><disks>$xml</disks></domainbackup>"
    # Signals wait for this call, because the copy can be aborted only once it has begun.
    (trap "" HUP INT TERM; printf %s "$xml" | virsh backup-begin "$guest" /dev/stdin >/dev/null)
    while is_copying; do sleep 1; done
    virsh domjobinfo "$guest" --completed | grep -q 'Job type: *Completed' || { echo "the backup of $guest has failed" >&2; exit 1; }
fi
mv -T "$part" "$folder/$guest-$(date -u +%Y%m%d-%H%M%S.%3N)"
