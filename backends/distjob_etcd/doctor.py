"""The checks of ``distjob doctor`` for etcd; see `distjob.backend.Backend.examine`.

They query every configured member and change nothing. They need a blocking store, whose coroutines
`run_sync` runs synchronously.

etcd does not report its compaction setting. The check warns if etcd has never compacted although
the namespace is three hours old and 2% of the quota is in use, or if it keeps over 100,000
revisions and a third of the quota is in use.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from distjob._util.clock import wall
from distjob.backend._elections import check_election
from distjob.backend.connection import StoreError
from distjob.backend.findings import Finding, danger, ok, warning
from distjob.backend.runtime import run_sync
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import ALARM, AUTHENTICATE, MEMBERS, RANGE, Member
from distjob_etcd.connecting import parse_version, voters_of
from distjob_etcd.faults import EtcdError, Failure
from distjob_etcd.layout import Layout
from distjob_etcd.store_connection import EtcdStoreConnection

_DEFAULT_QUOTA = 2 * 1024**3
"""etcd's default storage quota in bytes. Releases before 3.6 do not report their quota."""
_DEFAULT_MIN_TTL = 2.0
"""The shortest TTL in seconds that etcd grants with its default election timeout."""
_FIRST_COMPACTION_HOURS = 3
"""The age of a namespace at which a server with the recommended retention has compacted."""
_NEVER_COMPACTED_SHARE = 0.02
"""The share of the quota below which a server may still await a daily or revision-based run."""
_LONG_HISTORY, _LONG_HISTORY_SHARE = 100_000, 1 / 3
"""A history is too long at any age if it has this many revisions and this share of the quota."""
_RETENTION = "--auto-compaction-retention=1h"
_AS_ROOT = "run doctor once as a user that has the role root"
_ENABLE_AUTH = (
    "create the user root, and a user with readwrite on the prefix {prefix}; give every client of"
    " this etcd its login, and only then run `etcdctl auth enable`"
)
_PAUSED_LEADER = ok(  # not a warning: no upgrade or setting would let ``doctor --strict`` pass
    "a leader that resumes after a pause of several seconds may end live sessions (etcd issue "
    "15247); until a holder notices, two leases can be valid",
    "do not suspend or swap out members, restart one that was frozen, and use fencing",
)


def examine(store: Any) -> Iterator[Finding]:
    """Yield findings about the cluster's members, compaction, alarms, access and timing."""
    store_connection: EtcdStoreConnection = store.operations.connection
    cluster = store_connection.cluster
    statuses = [run_sync(cluster.status(member, cluster.timeout)) for member in cluster.members]
    yield from _check_members(cluster, statuses)
    try:
        yield _check_compaction(cluster, store_connection.layout, statuses)
    except StoreError as fault:
        yield warning(f"cannot check compaction: {fault}")
    yield from _check_cluster_size(cluster)
    yield from _check_alarms(cluster)
    yield from _check_access(cluster)
    shortest = store_connection.guarantees.shortest_ttl
    if shortest > _DEFAULT_MIN_TTL:
        yield warning(
            f"no session is shorter than {shortest:.0f} s: etcd raises TTLs to 1.5 times its "
            "election timeout",
            "set session.ttl to at least this value, or lower etcd's --election-timeout",
        )
    # A proxy hides the members, which may be several.
    if store_connection.guarantees.failover == "quorum" or store_connection.proxied:
        yield _check_election(shortest, cluster.timeout, store_connection.ttl)
        yield _PAUSED_LEADER


def _check_election(shortest_ttl: float, timeout: float, ttl: float) -> Finding:
    """Check the TTL against the election timeout, which etcd reveals only by its shortest TTL.

    That TTL is 1.5 election timeouts, rounded up. A follower waits up to two before it stands.
    """
    election_timeout = shortest_ttl / 1.5 if shortest_ttl > _DEFAULT_MIN_TTL else 1.0
    basis = f"--election-timeout of about {1000 * election_timeout:.0f} ms"
    return check_election(2 * election_timeout, basis, "shorten these timeouts", timeout, ttl)


# -- Checks of each member ------------------------------------------------------------------------


def _check_members(
    cluster: Cluster, statuses: list[rpc.StatusResponse | Failure]
) -> Iterator[Finding]:
    unreachable = 0
    for member, status in zip(cluster.members, statuses, strict=True):
        where = f"etcd at {member.name}"
        if not isinstance(status, Failure):
            yield from _check_version(member, status)
            yield from _check_status(where, status)
        elif status.forbidden:
            message = f"only root may read the version, space and leader of {where}"
            advice = f"{_AS_ROOT}, or upgrade: 3.5.32 and 3.6.12 allow every user to read them"
            yield ok(message, advice)
        else:
            unreachable += 1
            message = f"{where} does not answer: {status.text}"
            yield warning(message, "start it, or remove it from etcd.endpoints")
    if not unreachable:
        yield ok(f"all {len(cluster.members)} endpoints answer")


class _KnownBug(NamedTuple):
    """A known bug of some etcd releases."""

    releases: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]
    """The affected releases, as half-open ranges (first affected, first fixed)."""
    description: str
    """The text that follows "etcd at <address> is version <version>" in the finding."""
    advice: str = "upgrade etcd"
    danger: bool = False


_KNOWN_BUGS = (
    _KnownBug(
        (((3, 5), (3, 5, 3)),),
        ", which can lose writes when a member is killed (etcd issue 13766)",
        danger=True,
    ),
    _KnownBug(  # a single member acknowledged writes before they were on disk
        (((), (3, 4, 21)), ((3, 5), (3, 5, 5))),
        ": a one-member cluster may lose acknowledged writes when it is killed (etcd issue 14370)",
        danger=True,
    ),
    _KnownBug(
        (((), (3, 4, 20)), ((3, 5), (3, 5, 7))),
        ": jobs cannot end while its storage quota is exceeded (etcd pull request 13435)",
    ),
    _KnownBug(
        (((), (3, 4, 31)), ((3, 5), (3, 5, 13))),
        ": it has no check against an old leader that ends live sessions (etcd issue 15247), and "
        "watches may lose events to compaction (etcd pull request 17612)",
    ),
    _KnownBug(
        (((), (3, 4, 42)), ((3, 5), (3, 5, 28)), ((3, 6), (3, 6, 9))),
        ": even with authentication on, any client can keep another client's lease alive and "
        "compact the history (CVE-2026-33413), and any user can access all keys (CVE-2026-33343)",
        "upgrade etcd, and allow only controllers to connect",
    ),
    _KnownBug(
        (((3, 6), (3, 6, 18)), ((3, 7), (3, 7, 5))),
        ": a user can reach keys beyond its permission, such as those of another namespace (etcd "
        "pull request 22867)",
        "upgrade to 3.6.18, or to 3.7.5 or later",
    ),
)


def _check_version(member: Member, status: rpc.StatusResponse) -> Iterator[Finding]:
    version = parse_version(status.version)
    for bug in _KNOWN_BUGS:
        if any(first <= version < fixed for first, fixed in bug.releases):
            message = f"etcd at {member.name} is version {status.version}{bug.description}"
            yield Finding("danger" if bug.danger else "warning", message, bug.advice)


def _check_status(where: str, status: rpc.StatusResponse) -> Iterator[Finding]:
    used = status.dbSize / (status.dbSizeQuota or _DEFAULT_QUOTA)
    if used > 0.8:
        yield warning(
            f"{where} has used {used:.0%} of its storage quota; at 100% it rejects all writes",
            "compact and defragment it, set --auto-compaction-retention, or raise "
            "--quota-backend-bytes",
        )
    for error in status.errors:
        yield danger(f"{where} reports: {error}", "check the member's log")
    if not status.leader:
        message = f"{where} has no leader: a majority of the members is unavailable"
        yield danger(message, "start members until a majority is running")
    if status.isLearner:
        message = f"{where} is a learner and cannot serve requests"
        yield warning(message, "list only voting members in etcd.endpoints")


# -- Checks of the cluster ------------------------------------------------------------------------


def _check_compaction(
    cluster: Cluster, layout: Layout, statuses: list[rpc.StatusResponse | Failure]
) -> Finding:
    """Infer from the revisions that etcd keeps whether it compacts. Raises `StoreError`.

    etcd reports neither its settings nor the time of a revision. But the version base is the time
    at which a client wrote it, so the cluster is at least that old.
    """
    shares = [
        status.dbSizeInUse / (status.dbSizeQuota or _DEFAULT_QUOTA)
        for status in statuses
        if not isinstance(status, Failure)
    ]
    used, hours = max(shares, default=0.0), (wall() - layout.base / 1e6) / 3600
    advice = f"set {_RETENTION} on every member; a full etcd rejects all writes"
    never = _keeps(cluster, layout, 1)
    # A user who may not read the size can still count the revisions.
    large = used > _NEVER_COMPACTED_SHARE if shares else cluster.revision > _LONG_HISTORY
    if never and large and hours > _FIRST_COMPACTION_HOURS:
        message = f"etcd has never compacted its {cluster.revision} revisions in {hours:.0f} hours"
        return warning(message, advice)
    if used > _LONG_HISTORY_SHARE and _keeps(cluster, layout, cluster.revision - _LONG_HISTORY):
        return warning(
            f"etcd keeps over {_LONG_HISTORY} revisions and uses {used:.0%} of its storage quota: "
            "compaction is off or too rare",
            f"set {_RETENTION} or less on every member, or raise --quota-backend-bytes",
        )
    if never:
        return ok("etcd has not compacted its history yet", f"check that it runs with {_RETENTION}")
    return ok("etcd has compacted its history")


def _keeps(cluster: Cluster, layout: Layout, revision: int) -> bool:
    """Return whether ``revision`` is in etcd's history. Raises `StoreError`."""
    if revision < 1:
        return False
    try:
        run_sync(cluster.request(RANGE, rpc.RangeRequest(key=layout.format_key, revision=revision)))
    except EtcdError as fault:
        if "has been compacted" not in fault.failure.text:  # a gRPC proxy changes the status code
            raise
        return False
    return True


def _check_cluster_size(cluster: Cluster) -> Iterator[Finding]:
    response = _read(cluster, MEMBERS, rpc.MemberListRequest(), "the member list")
    if isinstance(response, Finding):
        yield response
        return
    voters = voters_of(response)
    if voters == 0:
        yield ok(
            f"{cluster.name} is a gRPC proxy: the members behind it cannot be checked",
            "run doctor once with the members in etcd.endpoints",
        )
    elif voters == 1:
        yield warning(
            "the cluster has one member: while it is down no job can begin or end, and its disk "
            "holds the only copy of the data",
            "run three members on three hosts",
        )
    elif voters % 2 == 0:
        yield warning(
            f"the cluster has {voters} members: an even number tolerates no more failures than "
            f"{voters - 1} members do",
            "run three or five members",
        )
    else:
        yield ok(f"the cluster has {voters} members")
    if len(cluster.members) < voters:
        yield warning(
            f"etcd.endpoints lists {len(cluster.members)} of {voters} members: distjob cannot fail "
            "over to the others",
            "list all members",
        )


def _check_alarms(cluster: Cluster) -> Iterator[Finding]:
    response = _read(cluster, ALARM, rpc.AlarmRequest(), "alarms (NOSPACE, CORRUPT)")
    if isinstance(response, Finding):
        yield response
        return
    for alarm in response.alarms:
        name = rpc.AlarmMember.AlarmType.Name(alarm.alarm)
        advice = "check the member's log: its data may be damaged"
        if alarm.alarm == rpc.AlarmMember.NOSPACE:
            advice = "compact, defragment, then `etcdctl alarm disarm`"
        yield danger(f"member {alarm.memberID:x} has raised {name}", advice)


def _read(cluster: Cluster, method: str, request: Any, subject: str) -> Any:
    """Return the response, or a finding that ``subject`` cannot be read."""
    try:
        return run_sync(cluster.request(method, request))
    except StoreError as fault:
        if isinstance(fault, EtcdError) and fault.failure.forbidden:
            return ok(f"only root may read {subject}", _AS_ROOT)
        return warning(f"cannot read {subject}: {fault}")


def _check_access(cluster: Cluster) -> Iterator[Finding]:
    """Check whether the connection is encrypted and the server requires authentication.

    The error of a dummy login tells whether authentication is on.
    """
    local = cluster.is_local
    if not local and cluster.secure is False:
        yield warning(
            "the connection is not encrypted: traffic can be read and changed on the network",
            "give each member https:// client URLs, --cert-file, --key-file and --trusted-ca-file;"
            " then use https:// in etcd.endpoints, with etcd.ca_file, cert_file and key_file",
        )
    dummy_login = rpc.AuthenticateRequest(name="-", password="-")  # noqa: S106
    try:
        run_sync(cluster.request(AUTHENTICATE, dummy_login))
    except EtcdError as fault:
        if fault.failure.auth_off:
            yield Finding(
                "ok" if local else "warning",
                "authentication is off: any client that can connect may change all data",
                "" if local else _ENABLE_AUTH.format(prefix=cluster.prefix),
            )
        elif fault.failure.rejected:
            yield ok("authentication is on")
