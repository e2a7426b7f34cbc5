#!/bin/sh
# Build images from Debian packages, for hosts that cannot reach an image registry.
#
#   deploy/build-images.sh [redis|etcd|zookeeper|python|libvirt ...]    default: the first three
#
# The images are named distjob-KIND:debian. The compose files run them like the official ones, for
# example with DISTJOB_REDIS_IMAGE=distjob-redis:debian. Before Redis 8.12, the cluster's file also
# needs DISTJOB_REDIS_BUS_OPTION=protected-mode. The python image is a base for
# deploy/serve/Dockerfile, and docs/examples/control-plane runs in the libvirt image.
#
# The script needs apt and access to a Docker engine. It keeps an existing image unless its revision
# has changed; remove one with `docker rmi` to rebuild it. SUITE and MIRROR select the packages (see
# debian/unpack.sh), and TAG the tag: SUITE=testing TAG=testing builds distjob-redis:testing.
set -eu

tag=${TAG:-debian}
here=$(dirname "$0")

revision() {  # raise an image's revision when existing copies must be replaced
    case $kind in
    etcd | python) echo 2 ;;
    *) echo 1 ;;
    esac
}

is_current() {
    built=$(docker image inspect --format '{{.Config.Env}}' "distjob-$kind:$tag" 2>/dev/null) || return
    built=$(echo "$built" | sed -n 's/.*IMAGE_REVISION=\([0-9]*\).*/\1/p')
    [ "${built:-1}" = "$(revision)" ]
}

unpack() {  # unpack PACKAGE...; the first package gives the image its version
    "$here/debian/unpack.sh" "$root" "$@" base-passwd coreutils dash grep sed
    version=$(sed -n "s/^$1 \([0-9]*:\)\?\([0-9.]*\).*/\2/p" "$root/versions")
    cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
    cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
    mkdir -p "$root/run" "$root/tmp" "$root/var/lib"
    chmod 1777 "$root/tmp"
}

import() {  # import [--change INSTRUCTION]...
    tar -C "$root" --owner=0 --group=0 --numeric-owner -cf "$root.tar" .
    docker import "$@" --change "ENV DISTJOB_VERSION=$version IMAGE_REVISION=$(revision)" \
        --message "$kind $version from Debian packages" "$root.tar" "distjob-$kind:$tag"
}

trust_certificates() {  # as the maintainer script of ca-certificates would
    cat "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
    ln -sfn /etc/ssl/certs/ca-certificates.crt "$root/usr/lib/ssl/cert.pem"
}

build_redis() {  # as in the official image, the data directory is the working directory
    unpack redis-server
    mkdir "$root/data"
    import --change 'WORKDIR /data' --change 'CMD ["redis-server", "--protected-mode", "no"]'
}

build_etcd() {  # the official image has no shell, and no program but etcd's
    unpack etcd-server etcd-client
    find "$root/usr" ! -type d ! -path '*/usr/bin/etcd*' ! -path '*/usr/lib*.so.*' -delete
    import --change 'CMD ["etcd"]'
}

build_zookeeper() {  # the package "zookeeper" adds only scripts, and depends on a desktop JRE
    unpack libzookeeper-java default-jre-headless tar
    mkdir -p "$root/conf" "$root/data" "$root/datalog" "$root/usr/local/bin"
    cp "$here/debian/zkServer.sh" "$here/debian/zkCli.sh" "$root/usr/local/bin/"
    import --change 'WORKDIR /data' --change 'CMD ["zkServer.sh", "start-foreground"]' \
        --change 'ENV ZOO_CONF_DIR=/conf ZOO_DATA_DIR=/data ZOO_DATA_LOG_DIR=/datalog'
}

build_python() {  # serve/Dockerfile needs tini, and cannot install it without apt
    unpack python3 python3-venv ca-certificates tini
    trust_certificates
    import --change 'CMD ["python3"]'
}

build_libvirt() {  # the example needs only the test driver, which is part of the library
    unpack libvirt-daemon python3-libvirt python3-venv ca-certificates
    trust_certificates
    import --change 'CMD ["libvirtd", "--listen"]'
}

[ $# -gt 0 ] || set -- redis etcd zookeeper
for kind; do
    case $kind in
    redis | etcd | zookeeper | python | libvirt) ;;
    *) echo "unknown image $kind; choose redis, etcd, zookeeper, python or libvirt" >&2; exit 2 ;;
    esac
done
command -v docker >/dev/null || { echo "build-images.sh needs docker" >&2; exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

builds=""
for kind; do
    root=$work/$kind
    if is_current; then
        echo "distjob-$kind:$tag exists already"
    else
        (trap - EXIT; "build_$kind") &
        builds="$builds $!"
    fi
done
status=0
for build in $builds; do
    wait "$build" || status=1
done
exit $status
