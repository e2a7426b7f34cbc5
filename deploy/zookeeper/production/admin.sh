#!/bin/sh
# Administers the ensemble as CN=root, from a server's container.
#
#   cli COMMAND...                   run one command of zkCli.sh
#   wait                             wait until this server is part of a majority
#   grant NAMESPACE                  close the tree, and give CN=distjob this namespace
#   backup                           write this server's data to standard output, as a tar archive
#   restore                          replace the stopped server's data with standard input
#   raise-tokens NAMESPACE [BASE]    raise the tokens after a restore, and print their new base;
#                                    BASE is the output of the previous restore
set -eu
umask 077

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

fail() { echo "admin.sh: $*" >&2; exit 1; }

cli() {
    cat /run/secrets/root.key /run/secrets/root.pem >"$work/root.pem"
    CLIENT_JVMFLAGS="-XX:TieredStopAtLevel=1 -Dzookeeper.client.secure=true
        -Dzookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty
        -Dzookeeper.ssl.keyStore.location=$work/root.pem
        -Dzookeeper.ssl.trustStore.location=/run/secrets/ca.pem" \
        zkCli.sh -server "$ADDRESS:2281" "$@" </dev/null
}

retry() {  # retry COMMAND...; its last output is left in $work/output
    deadline=$(($(date +%s) + 120))
    until "$@" >"$work/output" 2>&1; do
        [ "$(date +%s)" -lt $deadline ] || fail "gave up on \"$*\": $(tail -n 20 "$work/output")"
        sleep 1
    done
}

create() {  # create NODE ACL; an existing node gets the ACL
    cli create "$1" "" "$2" || cli setAcl "$1" "$2"
}

grant() {
    # A new ensemble lets every client change these nodes.
    for node in / /zookeeper /zookeeper/quota; do
        retry cli setAcl $node x509:CN=root:cdrwa
    done
    retry create /distjob x509:CN=root:cdrwa
    retry create "/distjob/$1" x509:CN=distjob:cdrw
}

backup() {
    retry cli ls /  # a server outside the majority has old data
    # The logs are copied last, because they must cover every write in the snapshots. The epoch
    # files are left out: an election during the copy would make them contradict the logs.
    mkdir "$work/data" "$work/datalog"
    cp --sparse=never /data/version-2/snapshot.* "$work/data"
    cp --sparse=never /datalog/version-2/log.* "$work/datalog"
    tar -C "$work" -cf - data datalog
}

restore() {
    tar -C "$work" -xf - data datalog  # first, so that a damaged archive deletes nothing
    for folder in data datalog; do
        rm -rf "/$folder/version-2"
        mv "$work/$folder" "/$folder/version-2"
    done
}

has_no_sessions() {
    cli ls "/distjob/$1/session" | grep -qx '\[\]' && return
    echo "the namespace $1 is missing or has sessions; stop all its controllers"
    return 1
}

# A token is the namespace's base plus a zxid. A lost base is at most the highest of the restored
# one, the clock in microseconds, and that of an earlier restore. Each lost election added 2^32.
raise_tokens() {
    lost_elections=${LOST_ELECTIONS:-1000}
    retry has_no_sessions "$1"  # a session would continue with the old base
    retry cli get "/distjob/$1/format"
    stored=$(grep -Ex '[0-9]+ [0-9]+' "$work/output") || fail "/distjob/$1/format has no base"
    base=${stored#* }
    for other in "$(date +%s%6N)" "${2:-0}"; do
        base=$((other > base ? other : base))
    done
    base=$((base + (lost_elections << 32)))
    retry cli set "/distjob/$1/format" "${stored% *} $base"
    echo $base
}

case ${1:-} in
cli | backup | restore) "$@" ;;
wait) retry cli ls / ;;
grant) grant "${2:?name the namespace}" ;;
raise-tokens) raise_tokens "${2:?name the namespace}" "${3:-}" ;;
*) fail "unknown command \"${1:-}\"; choose cli, wait, grant, backup, restore or raise-tokens" ;;
esac
