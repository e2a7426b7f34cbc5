"""What happens once, at connect: the cluster is checked, and learnt of, before a job is held."""

from __future__ import annotations

import logging
import re

import msgspec

from distjob.backend.identity import Identity
from distjob.backend.migration import OldLayout
from distjob.backend.settling import FIRST
from distjob.backend.transport import READABLE
from distjob.backend.world import World
from distjob.errors import ConfigError
from distjob.store import ABSENT, Guarantees
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import GRANT, MEMBERS, STATUS, TXN
from distjob_etcd.commit import Commit, Line, settling
from distjob_etcd.faults import EtcdFault
from distjob_etcd.guarantees import CLUSTER, SINGLE
from distjob_etcd.layout import Layout, new_lease, session_id
from distjob_etcd.migration import migrate
from distjob_etcd.settings import EtcdSettings
from distjob_etcd.source import EtcdSource, agree, compare, identify, revoke

log = logging.getLogger("distjob.etcd")

OLDEST = (3, 4)


async def connected(
    settings: EtcdSettings,
    namespace: str,
    ttl: float,
    world: World,
    _shard: int,
    *,
    identity: Identity | None = None,
) -> EtcdSource:
    """The source of a cluster that can be used, as far as that can be seen.

    Raises `ConfigError`, `Fault`; then all channels of our own are closed.
    """
    identity = identity or Identity(namespace, ttl)
    cluster, layout = Cluster.of(settings, world), Layout(namespace)
    cluster.prefix = layout.prefix.decode()
    until = cluster.until()
    try:
        try:
            await _greet(cluster, layout, identity, until)
        except OldLayout:
            await migrate(cluster, namespace)
            until = cluster.until()
            await _greet(cluster, layout, identity, until)
        voters = await _voters(cluster, until)
        if voters < len(cluster.members):  # else nobody is asked who may be down for a long time
            await compare(cluster, layout, cluster.until())
            until = cluster.until()
        guarantees = await _promises(cluster, voters, until)
    except BaseException:
        await cluster.close()
        raise
    if settings.user and cluster.secure is False and not cluster.near:
        log.warning(READABLE, f"etcd at {cluster.name}", "write https:// in etcd.endpoints")
    if guarantees.shortest_ttl > ttl:
        log.warning(
            "etcd at %s keeps sessions for %g s at least, 1.5 times its election timeout: jobs of "
            "a controller that dies are freed later than session.ttl=%g says; lower "
            "--election-timeout, or raise the TTL",
            cluster.name,
            guarantees.shortest_ttl,
            ttl,
        )
    return EtcdSource(cluster, layout, guarantees, identity)


async def _greet(cluster: Cluster, layout: Layout, identity: Identity, until: float) -> None:
    """Check all that can be checked. Raises `ConfigError`, `Fault`."""
    await cluster.log_in(until)
    try:
        check_version(await cluster.ask(STATUS, rpc.StatusRequest(), until=until), cluster.name)
    except EtcdFault as fault:
        if not fault.failure.forbidden:  # 3.5.28 to 3.5.31, 3.6.0 to 3.6.11 tell root only
            raise
    await identify(cluster, layout, identity, until)
    await agree(cluster, layout, until)
    # A transaction's rights are checked as a whole: this one is by a session that never was.
    nobody = session_id("0" * 16, new_lease(), ttl=1.0)
    rehearsal = Commit(layout, "", ABSENT, b"", nobody, (nobody,)).request()
    rehearsal.MergeFrom(settling(layout, nobody, FIRST))
    rehearsal.MergeFrom(Line(layout, "", b"", nobody).request())
    await cluster.ask(TXN, rehearsal, change=True, until=until)


async def _voters(cluster: Cluster, until: float) -> int:
    """How many members the cluster has that vote, as far as we may know."""
    try:
        members = (await cluster.ask(MEMBERS, rpc.MemberListRequest(), until=until)).members
    except EtcdFault as fault:
        if not fault.failure.forbidden:
            raise
        return 1  # 3.4.42, 3.5.28 and 3.6.9 list them to root only: the least is promised
    return sum(not member.isLearner for member in members)


async def _promises(cluster: Cluster, voters: int, until: float) -> Guarantees:
    lease = new_lease()
    grant = rpc.LeaseGrantRequest(ID=lease, TTL=1)
    granted = await cluster.ask(GRANT, grant, change=True, until=until)
    await revoke(cluster, lease, until)
    best = CLUSTER if voters > 1 else SINGLE
    return msgspec.structs.replace(best, shortest_ttl=float(granted.TTL))


def check_version(status: rpc.StatusResponse, name: str) -> None:
    """Refuse a server that lacks what is needed. Raises `ConfigError`."""
    if version_of(status.version) < OLDEST:
        needed = ".".join(map(str, OLDEST))
        msg = f"etcd at {name} is version {status.version}: {needed} or later is needed"
        raise ConfigError(msg)


def version_of(text: str) -> tuple[int, ...]:
    """The numbers of "3.5.13" or "3.6.0-rc.1"."""
    return tuple(int(part) for part in re.findall(r"\d+", text.partition("-")[0]))
