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

fail() { echo "cannot back up $guest: $*" >&2; exit 1; }
query() { virsh dumpxml "$guest" --xpath "$1" 2>/dev/null; }
# Prints the type, device, target and source of all but CD-ROMs and empty floppy drives.
disks() { printf '%s\n' "$devices" | awk 'NR > 2 && NF && $2 != "cdrom" && !($2 == "floppy" && $4 == "-")'; }
is_copying() { virsh domjobinfo "$guest" 2>/dev/null | grep -q 'Operation: *Backup'; }
clean_up() { while is_copying; do virsh -q domjobabort "$guest" || sleep 1; done; rm -rf "$part"; }
trap 'trap "" HUP INT TERM; clean_up' EXIT  # libvirt would go on copying after the job
trap 'exit 1' HUP INT TERM
clean_up  # the previous run may have been killed
mkdir -m "$(stat -c %a "$folder")" "$part"

[ -n "$(disks)" ] || fail "it has no disk"
scsi=$(query "//hostdev[starts-with(@type, 'scsi')]")
[ -z "$scsi" ] || fail "it has a SCSI host device, which this script cannot copy"

if [ "$state" = "shut off" ]; then
    if virsh dominfo "$guest" | grep -q 'Managed save: *yes'; then  # it can have hot-plugged disks
        sources="//disk[@device != 'cdrom']/source/@*[name() != 'index']"
        [ "$(virsh managedsave-dumpxml "$guest" --xpath "$sources")" = "$(query "$sources")" ] ||
            fail "its saved state has other disks than its definition; start the guest first"
    fi
    disks | while read -r type _ disk file; do
        [ "$type" = file ] || [ "$type" = block ] || fail "$disk is a $type disk; start the guest first"
        format=$(query "//disk[target/@dev='$disk']/driver/@type" | cut -d'"' -f2)
        # qemu-img sees only the backing files that the image names, but the definition can add others.
        images=$(qemu-img info -f "$format" --backing-chain "$file")
        [ "$(echo "$images" | grep -c '^image:')" -gt "$(query "//disk[target/@dev='$disk']//backingStore/@type" | grep -c type=)" ] ||
            fail "the image of $disk does not name its backing file; start the guest first"
        qemu-img convert -f "$format" -O qcow2 "$file" "$part/$disk.qcow2"
    done
else
    # The guest's writes to a LUN bypass libvirt's copy, which would not show one moment.
    lun=$(disks | awk '$2 == "lun" { print $3; exit }')
    [ -z "$lun" ] || fail "$lun is a LUN; shut the guest down first"
    path=$(printf %s "$part" | sed "s/&/\&amp;/g; s/</\&lt;/g; s/'/\&apos;/g")
    xml=$(disks | while read -r _ _ disk _; do printf %s "<disk name='$disk' type='file'><target file='$path/$disk.qcow2'/></disk>"; done)
    xml="<domainbackup><disks>$xml</disks></domainbackup>"
    # Signals wait for this call, because the copy can be aborted only once it has begun.
    (trap "" HUP INT TERM; printf %s "$xml" | virsh backup-begin "$guest" /dev/stdin >/dev/null)
    while is_copying; do sleep 1; done
    virsh domjobinfo "$guest" --completed | grep -q 'Job type: *Completed' || fail "libvirt's copy has failed"
fi
# After a power cut, a folder with its final name must be whole. sync also fails if a copy is missing.
disks | while read -r _ _ disk _; do sync "$part/$disk.qcow2"; done
sync "$part"
mv -T "$part" "$folder/$guest-$(date -u +%Y%m%d-%H%M%S.%3N)"
sync "$folder"
