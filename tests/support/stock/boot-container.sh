# Become the systemd of a container. container.py runs this in new namespaces, in the host's folder.
set -eu
system=$1 product=$2 name=$3 capabilities=$4

mkdir -p root disk/root disk/opt work/root work/opt
mount -t overlay host -o "lowerdir=$system,upperdir=disk/root,workdir=work/root" root
mount -t overlay host -o "lowerdir=$product,upperdir=disk/opt,workdir=work/opt" root/opt
cd root
mount -t proc proc proc
mount -o bind,ro proc/sys proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom dev
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 pts dev/pts
ln -s pts/ptmx dev/ptmx
pivot_root . mnt
cd /
umount -l /mnt

if [ ! -e /etc/booted-once ]; then
    echo "$name" >/etc/hostname
    echo "127.0.1.1 $name" >>/etc/hosts
    rm -f /etc/machine-id /var/lib/dbus/machine-id
    systemd-machine-id-setup 2>/dev/null
    # The containers share a board, and libvirt does not migrate between hosts with one UUID.
    echo 'host_uuid_source = "machine-id"' >>/etc/libvirt/libvirtd.conf
    # libvirt cannot confine QEMU here.
    printf '%s\n' 'user = "root"' 'group = "root"' 'security_driver = "none"' 'namespaces = []' \
        'cgroup_controllers = []' 'remember_owner = 0' 'max_core = 0' >>/etc/libvirt/qemu.conf
    # These units manage the kernel and its devices, which are not the container's.
    systemctl -q mask apparmor getty.target networking proc-sys-fs-binfmt_misc.automount systemd-binfmt \
        systemd-modules-load systemd-pstore systemd-sysctl systemd-udev-trigger systemd-udevd
    touch /etc/booted-once
fi
exec setpriv "$capabilities" /lib/systemd/systemd
