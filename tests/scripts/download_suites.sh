#!/bin/sh
# Download the sources for tests/fault/libvirt/test_upstream_suites.py to VENV/src.
#
#   tests/scripts/download_suites.sh VENV
set -eu

venv=$(realpath "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

unpack() {  # unpack NAME ARCHIVE
    rm -rf "$venv/src/$1"
    mkdir -p "$venv/src/$1"
    tar -xf "$2" -C "$venv/src/$1" --strip-components=1 --no-same-owner
}

version=$("$venv/bin/pip" show libvirt-python | sed -n 's/^Version: //p')
"$venv/bin/pip" download -q --no-deps --no-binary libvirt-python "libvirt-python==$version"
unpack libvirt-python libvirt?python-*.tar.gz

# The virt-manager of Debian 13 or of the host's Ubuntu. The host's apt state is not changed.
system=$(. /etc/os-release && echo "$ID")
codename=$(. /etc/os-release && echo "$VERSION_CODENAME")
# shellcheck disable=SC2016  # apt expands these
mirror=$(apt-get indextargets --no-release-info --format '$(RELEASE) $(COMPONENT) $(REPO_URI)' |
    sed -n "s/^\($codename\|stable\|testing\) main //p" | head -n 1)
suite="trixie main"
[ "$system" != ubuntu ] || suite="$codename universe"
echo "deb-src [signed-by=/usr/share/keyrings/$system-archive-keyring.gpg] $mirror $suite" >sources.list
mkdir -p lists/partial
apt() {
    apt-get -qq -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=/dev/null \
        -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)" "$@"
}
apt update
apt source --download-only virt-manager
unpack virt-manager virt-manager_*.orig.tar.?z
# libvirt 9.0 refuses a <loader> beside this attribute, which would skip a third of the tests.
sed -i 's/<os firmware=.efi.>/<os>/' "$venv/src/virt-manager/tests/data/testdriver/testdriver.xml"
