#!/bin/sh
# Download Debian packages with all their dependencies, and unpack them into a directory.
#
#   deploy/debian/unpack.sh DIRECTORY PACKAGE...
#
# The script installs nothing, runs no maintainer script and does not need root. The directory can
# be used in place or as the root of an image. DIRECTORY/versions lists the packages in it.
#
# The packages come from this host's apt sources. SUITE selects another Debian release on the host's
# mirror, and MIRROR another mirror. Downloads are cached in ~/.cache/distjob-tests/apt.
set -eu

fail() { echo "unpack.sh: $*" >&2; exit 1; }

[ $# -ge 2 ] || fail "usage: unpack.sh DIRECTORY PACKAGE..."
for tool in apt-get dpkg-deb; do
    command -v $tool >/dev/null || fail "this host has no $tool, so Debian packages cannot be downloaded"
done
mkdir -p "$1"
root=$(realpath "$1")
shift

codename=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/distjob-tests/apt/${SUITE:-host}
mkdir -p "$cache/lists/partial" "$cache/archives/partial"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

# The host's proxies and credentials apply. Its package state and its hooks do not.
cat >"$work/apt.conf" <<END
Dir::State::Lists "$cache/lists";
Dir::State::Status "/dev/null";
Dir::Cache "$cache";
Dir::Cache::pkgcache "pkgcache.bin";
Acquire::Languages "none";
Acquire::IndexTargets::deb::DEP-11::DefaultEnabled "false";
Acquire::Retries "2";
Acquire::http::Timeout "20";
APT::Sandbox::User "$(id -un)";
Debug::NoLocking "true";
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
END

if [ -n "${SUITE:-}${MIRROR:-}" ]; then
    # shellcheck disable=SC2016  # apt expands these
    mirror=${MIRROR:-$(apt-get indextargets --no-release-info --format '$(RELEASE) $(COMPONENT) $(REPO_URI)' |
        sed -n "s/^\($codename\|stable\|testing\) main //p" | head -n 1)}
    [ -n "$mirror" ] || fail "the apt sources name no Debian mirror; set MIRROR"
    keys=/usr/share/keyrings/debian-archive-keyring.gpg
    [ -e $keys ] || fail "$keys is missing; install debian-archive-keyring"
    echo "deb [signed-by=$keys] $mirror ${SUITE:-$codename} main" >"$work/sources.list"
    cat >>"$work/apt.conf" <<END
Dir::Etc::SourceList "$work/sources.list";
Dir::Etc::SourceParts "/dev/null";
Dir::Etc::Preferences "/dev/null";
Dir::Etc::PreferencesParts "/dev/null";
END
fi

apt() { apt-get -c "$work/apt.conf" -qq -y --no-install-recommends "$@"; }

exec 9>"$cache/script.lock"
flock 9
# An unrelated source may be broken. If a needed one is, the next command fails.
apt update >&2 || true
mkdir -p "$work/empty/partial"
apt -o "Dir::Cache::archives=$work/empty" install --print-uris "$@" >"$work/uris"
apt install --download-only "$@" >&2
exec 9>&-

for name in bin lib lib64 sbin; do
    mkdir -p "$root/usr/$name"
    ln -sfn "usr/$name" "$root/$name"
done
while read -r _ file _; do
    dpkg-deb --fsys-tarfile "$cache/archives/$file" |
        tar -x -C "$root" --keep-directory-symlink --no-same-owner \
            --exclude=./usr/share/doc --exclude=./usr/share/man --exclude=./usr/share/locale
    # shellcheck disable=SC2016  # dpkg-deb expands these
    dpkg-deb --show --showformat='${Package} ${Version}\n' "$cache/archives/$file"
done <"$work/uris" >"$root/versions"

# Outside an image, an absolute link would lead to the host's files.
find "$root" -type l -lname '/*' -printf '%p\n%l\n' | while read -r link && read -r target; do
    ln -sfn "$(realpath -ms --relative-to="${link%/*}" "$root$target")" "$link"
done

# The maintainer scripts of a JRE would create this link.
if [ -e "$root/usr/lib/jvm/default-java/bin/java" ]; then
    ln -sfn ../lib/jvm/default-java/bin/java "$root/usr/bin/java"
fi
