#!/bin/sh
# Prepare the production files of a store for three servers and their controllers.
#
#   deploy/prepare.sh redis|etcd|zookeeper ADDRESS1 ADDRESS2 ADDRESS3
#
# It creates the folder distjob-STORE in the current directory, and starts nothing:
#
#   server1, server2, server3   the files of deploy/STORE/production, with the addresses in .env
#   controller                  distjob.yaml, with the addresses and a new store_id
#   secrets                     a new CA, its certificates, and random passwords
#
# A server or controller gets only the secrets that its compose.yaml or distjob.yaml names.
# The script needs openssl. docs/howto/production.md has the next steps.
set -eu

days=3650

fail() { printf '%s\n' "$1" >&2; exit 2; }

check_address() {
    octet='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])'
    case $1 in
    *[!0-9.]* | 0.*) ;;
    *) echo "$1" | grep -Eqx "($octet\.){3}$octet" && return ;;
    esac
    fail "'$1' is not a server's IPv4 address; give the address that it should listen on, without a port"
}

quietly() { messages=$("$@" 2>&1) || fail "$messages"; }

create_certificate() {  # create_certificate NAME EXTENSIONS OPTION...; the options select the signer
    name=$1
    printf '%s\n' subjectKeyIdentifier=hash authorityKeyIdentifier=keyid "$2" >extensions
    shift 2
    quietly openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out "secrets/$name.key"
    quietly openssl req -new -key "secrets/$name.key" -subj "/CN=$name" -out request
    quietly openssl x509 -req -in request -extfile extensions -sha256 -days $days \
        -set_serial "0x$(openssl rand -hex 16)" "$@" -out "secrets/$name.pem"
    rm extensions request
}

issue() { create_certificate "$1" "$2" -CA secrets/ca.pem -CAkey secrets/ca.key; }

create_secret() {
    case $1 in
    *.password) openssl rand -hex 32 >"secrets/$1" ;;
    server.*) issue server "$(printf '%s\n' extendedKeyUsage=serverAuth,clientAuth "subjectAltName=$names")" ;;
    *) issue "${1%.*}" extendedKeyUsage=clientAuth ;;
    esac
}

random_uuid() {  # version 4, like the identities that distjob creates
    openssl rand -hex 15 | sed -E 's/(.{8})(.{4})(.{3})(.{3})/\1-\2-4\3-8\4-/'
}

copy_secrets() {  # copy_secrets FOLDER FILE; copy the secrets that FOLDER/FILE names
    # The folder keeps other users out. The files are readable, because a container has its own users.
    mkdir -m 700 "$1/secrets"
    for secret in $(grep -Eo 'secrets/[a-z-]+\.(pem|key|password)' "$1/$2" | sort -u); do
        [ -e "$secret" ] || create_secret "${secret#secrets/}"
        install -m 644 "$secret" "$1/$secret"
    done
}

[ $# -eq 4 ] || fail "usage: $0 redis|etcd|zookeeper ADDRESS1 ADDRESS2 ADDRESS3"
store=$1
shift
case $store in
redis | etcd | zookeeper) ;;
*) fail "unknown store '$store'; choose redis, etcd or zookeeper" ;;
esac
for address; do check_address "$address"; done
[ -z "$(printf '%s\n' "$@" | sort | uniq -d)" ] || fail "the three addresses must differ; use three machines"
command -v openssl >/dev/null || fail "prepare.sh needs openssl; install it"

source=$(CDPATH='' cd "$(dirname "$0")/$store/production" && pwd)
target=$PWD/distjob-$store
names=IP:$1,IP:$2,IP:$3
[ ! -e "$target" ] || fail "$target exists, and may hold the secrets of running servers; use another directory"

umask 022
mkdir -m 700 "$target"
trap 'rm -rf "$target"' EXIT
trap 'exit 1' INT TERM
cd "$target"
echo '*' >.gitignore
mkdir -m 700 secrets
create_certificate ca "$(printf '%s\n' basicConstraints=critical,CA:true keyUsage=critical,keyCertSign)" \
    -signkey secrets/ca.key

id=0
for address; do
    id=$((id + 1))
    cp -RL "$source" server$id
    chmod -R a+rX server$id
    rm server$id/distjob.yaml
    # The project's name selects the volumes. By default it would change with the folder's name.
    printf '%s\n' "COMPOSE_PROJECT_NAME=distjob-$store-$id" "SERVER_ID=$id" "ADDRESS=$address" \
        "ADDRESS_1=$1" "ADDRESS_2=$2" "ADDRESS_3=$3" >server$id/.env
    copy_secrets server$id compose.yaml
done

mkdir controller
# The first expression keeps the others from replacing a part of an address that they have inserted.
sed -e 's/192\.0\.2\.\([123]\)/@\1@/g' -e "s/@1@/$1/g; s/@2@/$2/g; s/@3@/$3/g" \
    -e "s/[$]{DISTJOB_STORE_ID}/$(random_uuid)/" "$source/distjob.yaml" >controller/distjob.yaml
copy_secrets controller distjob.yaml

trap - EXIT
echo "created distjob-$store; copy its folder server1 to $1, server2 to $2, and server3 to $3"
