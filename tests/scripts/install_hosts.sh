#!/bin/sh
# Follow docs/howto/placement.md on two containers that run systemd and do not have the checkout.
#
#   tests/scripts/install_hosts.sh PYTHON      PYTHON builds the wheel and downloads its dependencies
#
# SUITE selects the Debian release. The image is kept.
set -eu
cd "$(dirname "$0")/../.."
python=$1 image=distjob-host:${SUITE:-debian} name=distjob-hosts-$$
work=$(mktemp -d)
trap 'docker rm -f $name-a $name-b $name-store; docker network rm $name; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

build_image() {
    root=$work/root
    [ -z "${SUITE:-}" ] && extra=libvirt-daemon-system || extra=libvirt-daemon-log
    deploy/debian/unpack.sh "$root" systemd dbus libvirt-daemon libvirt-daemon-driver-qemu $extra \
        libvirt-clients qemu-system-x86 python3-libvirt python3-venv gcc libc6-dev ca-certificates \
        base-passwd base-files coreutils dash bash grep sed util-linux mount procps findutils libc-bin
    cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
    cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
    cat "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
    ln -sf gcc "$root/usr/bin/cc"
    rm -rf "$root/var/run" && ln -s ../run "$root/var/run"
    tar -C "$root" --owner=0 --group=0 --numeric-owner -cf - . | docker import - "$image"
}

on() {  # on HOST SCRIPT
    printf '\n%s# %s\n' "$1" "$2" >&2
    docker exec -e LIBVIRT_DEFAULT_URI=qemu:///system "$name-$1" sh -ec "$2"
}

prints() {  # prints TEXT HOST SCRIPT; the script may fail
    on "$2" "exec 2>&1; $3" | tee "$work/output"
    grep -qF -- "$1" "$work/output" || { echo "FAILED: expected \"$1\"" >&2; exit 1; }
}

boot() {  # systemd gets the container's own cgroup, and QEMU needs no privileges
    docker run -d --name "$name-$1" --hostname "host-$1" --network $name --cgroupns private \
        --cap-add SYS_ADMIN --tmpfs /run:exec --tmpfs /tmp:exec -e container=docker \
        -v "$work/share:/share:ro" "$image" sh -ec '
        umount -R /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup
        [ -s /etc/machine-id ] || { systemd-machine-id-setup; systemd-sysusers; cat /share/qemu.conf >>/etc/libvirt/qemu.conf
            grep -q libvirt-qemu /etc/passwd || echo "u libvirt-qemu -" | systemd-sysusers -
            echo "g libvirt -" | systemd-sysusers -
            systemctl mask systemd-sysctl systemd-binfmt systemd-modules-load
            systemctl enable libvirtd.service virtlogd.socket; }
        exec /lib/systemd/systemd'
}

docker image inspect "$image" >/dev/null 2>&1 || build_image
deploy/build-images.sh redis
"$python" -m hatchling build -t wheel -d "$work/share"
version=$(docker run --rm --network none "$image" python3 -V | cut -d' ' -f2)
"$python" -m pip download -q --python-version "$version" --only-binary :all: -d "$work/share" \
    "$(ls "$work"/share/*.whl)[cli,redis]"
printf '%s\n' 'user = "root"' 'group = "root"' 'security_driver = "none"' 'namespaces = []' \
    'cgroup_controllers = []' 'remember_owner = 0' 'max_core = 0' >"$work/share/qemu.conf"
cat >"$work/share/web-1.xml" <<END
<domain type='qemu'><name>web-1</name><uuid>4b1f0c6e-52d1-4c6b-9a57-0f2c7d1e8a33</uuid>
<memory unit='MiB'>32</memory><os><type arch='x86_64' machine='pc'>hvm</type></os></domain>
END
docker network create --internal $name
docker run -d --name $name-store --network $name --network-alias store distjob-redis:debian \
    redis-server --protected-mode no --appendonly yes --appendfsync always

setup="distjob libvirt setup --config /etc/distjob/distjob.yaml"
booted="until systemctl is-active -q libvirtd 2>/dev/null; do sleep 1; done"
for host in a b; do
    boot $host
    on $host "timeout 60 sh -c '$booted'
        python3 -m venv --system-site-packages /opt/distjob
        /opt/distjob/bin/pip install -q --no-index -f /share 'distjob-vm[cli,libvirt,redis]'
        mkdir -p /usr/local/bin /etc/distjob; ln -s /opt/distjob/bin/distjob /usr/local/bin/
        echo 'redis: {url: redis://store}' >/etc/distjob/distjob.yaml
        virsh version --daemon; virsh define /share/web-1.xml"
done

on a "virsh start web-1"
prints "reloaded libvirtd" a "$setup"
on b "$setup; distjob doctor --host"
prints "is on host 'host-a'" b "virsh start web-1"

# The agent's unit hides /tmp.
prints "cannot reach its agent" a "cp /etc/distjob/distjob.yaml /tmp; distjob libvirt setup --lock-driver --config /tmp/distjob.yaml"
on a "! systemctl is-active distjob-libvirt-agent && ! grep ^lock_manager /etc/libvirt/qemu.conf"
on a "$setup --lock-driver; systemctl restart libvirtd; virsh suspend web-1; virsh resume web-1"
on a "systemctl start distjob-libvirt-sync"
prints "its agent is listening" a "distjob doctor --host"
on a 'pid() { systemctl show -P MainPID distjob-libvirt-agent; }
    old=$(pid); distjob libvirt setup; [ "$(pid)" != "$old" ]'

# The agent recovers from a typo without help.
on a "echo DISTJOB_HOOK_NO_STORE=alow >>/etc/libvirt/hooks/distjob.conf
    systemctl restart distjob-libvirt-agent
    until journalctl -u distjob-libvirt-agent | grep -q status=78; do sleep 1; done
    sed -i /alow/d /etc/libvirt/hooks/distjob.conf; virsh suspend web-1; virsh resume web-1"

# After a crash of the host, the timer releases its claim, and the agent starts by itself.
docker restart -t 0 $name-a
on a "timeout 120 sh -c 'until grep -s ^distjob /run/distjob-sync/distjob.prom; do sleep 1; done'"
on b "virsh start web-1; virsh destroy web-1"
on a "virsh start web-1; distjob doctor --host"

prints "Restart libvirtd" a "distjob libvirt setup --remove"
on a "systemctl restart libvirtd; distjob libvirt setup --remove; virsh suspend web-1; virsh resume web-1
    ! systemctl list-units --state active | grep distjob"
echo "all checks passed"
