"""A Redis that may have lost a grant makes no new one until the old leases have expired.

This period is the pause. It starts when the server's replication id changes, and lasts for the
longest TTL in use. The epoch key stores that id and the TTLs. `keep` protects a lease that the test
never ends from garbage collection.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from redis.crc import key_slot

from distjob import AsyncJob, Client, Job, OnOwnerLoss
from distjob._util import clock
from distjob.errors import BackendUnavailable, ConfigError, JobTimeout, OutcomeUnknown
from distjob.migrations import move
from distjob.placement.host import Host
from distjob.ranges import Stage
from distjob.store import ABSENT, Committed, Marked, Paused, Recovered
from distjob.testing.contract import try_until
from distjob.testing.sync_adapter import ProxyClient
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import ClusterSettings, RedisSettings, SentinelSettings
from distjob_redis.layout import Layout
from support.backends.redis import (
    connection_of,
    create_unmigrated,
    open_async_store,
    open_blocking_store,
    open_store,
    raw_client,
    wait_for_replication,
)
from support.leases import keep
from support.old_layout import WithoutRanges
from support.servers import wait_for
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

WAIT_TIMEOUT = 60.0
LONG_TTL = 600.0
"""A TTL that no test outlasts."""
SHORT_TTL = 3.0


@pytest.fixture
def stack():
    with contextlib.ExitStack() as closing:
        yield closing


@pytest.fixture
def start(stack, tmp_path):
    """Starts a server that has no persistence."""

    def start(name, *flags):
        folder = tmp_path / name
        folder.mkdir()
        config = folder / "redis.conf"
        config.touch()
        flags = flags or ("--save", "", "--repl-diskless-sync-delay", "0")
        server = redis_process(process_plan("redis"), folder, *flags, config=config)
        stack.callback(server.kill)
        server.wait_until_ready()
        return server

    return start


@pytest.fixture
def server(start):
    return start("primary")


@pytest.fixture
def client(stack, api, fresh_namespace):
    """A function that opens a client for a URL, with the API under test."""

    def client(url, ttl=LONG_TTL, **settings):
        section = RedisSettings(url=url, timeout=min(2.0, ttl / 3), **settings)
        if api == "asyncio":
            jobs = ProxyClient(partial(open_async_store, section, fresh_namespace, ttl), ttl=ttl)
        else:
            jobs = Client(open_blocking_store(section, fresh_namespace, ttl), ttl=ttl)
        stack.callback(jobs.__exit__, None, None, None)
        return jobs

    return client


@pytest.fixture
def store(stack, api, fresh_namespace):
    def store(section):
        opened = open_store(api, section, fresh_namespace)
        stack.callback(opened.close)
        return opened

    return store


class Replica:
    """A replica that replicates through the proxy ``link``."""

    def __init__(self, node, link):
        self.node, self.link = node, link

    def promote(self):
        self.node.ask("REPLICAOF", "NO", "ONE")
        return self.node.url


@pytest.fixture
def replica(stack, start, server):
    node, link = start("replica"), stack.enter_context(Proxy((server.host, server.port)))
    node.ask("REPLICAOF", "127.0.0.1", str(link.port))
    wait_for(lambda: server.ask("SET", "probe", "1") and ":1" in node.ask("DBSIZE"), "a replica")
    server.ask("SET", "second", "1")
    wait_for(lambda: ":2" in node.ask("DBSIZE"), "a replica that follows")
    yield Replica(node, link)
    # The clients close after this. One with a pending detach would retry it for half of `LONG_TTL`.
    link.flow()


@pytest.fixture
def stall_replica(replica, monkeypatch):
    """A function that stalls the replica, after which clients check it once and give up."""

    def stall_replica():
        replica.link.stall()
        monkeypatch.setattr("distjob_redis.epoch.left", lambda _: 0.0)

    return stall_replica


def change_replication_id(server):
    """Give the server another replication id, as a promotion does. No data is lost."""
    with Proxy((server.host, server.port)) as stalled_proxy:
        stalled_proxy.stall()
        server.ask("REPLICAOF", "127.0.0.1", str(stalled_proxy.port))
        server.ask("REPLICAOF", "NO", "ONE")


def exclusive():
    """Return a value that is marked like a grant, so that its commit is refused during a pause."""
    value = Marked(b"x")
    value.exclusive = True
    return value


def test_a_lost_grant_is_not_repeated_while_its_lease_is_valid(client, server, replica):
    first = client(server.url)
    replica.link.stall()
    lease = keep(first.begin("vm", Job.MODIFY))
    second = client(replica.promote(), ttl=LONG_TTL / 10)
    assert second.try_begin("vm", Job.MODIFY) is None
    # The pause follows the first client's TTL of 600 s, not the second client's.
    reason = r"grants are paused for another 5\d\d\.\d s because Redis has restarted or failed over"
    with pytest.raises(JobTimeout, match=reason) as caught:
        second.begin("vm", Job.MODIFY, wait=0.2)
    assert (caught.value.paused, caught.value.holders) == (True, ())
    assert not lease.lost
    assert second.status("vm").idle


def test_a_vm_whose_grant_was_lost_is_not_idle_while_the_lease_is_valid(client, server, replica):
    first = client(server.url)
    replica.link.stall()
    lease = keep(first.begin("vm", Job.MODIFY))
    second = client(replica.promote())
    with pytest.raises(JobTimeout, match=r"may not be idle .* grants are paused") as caught:
        second.wait_idle("vm", 0)
    assert (caught.value.paused, caught.value.holders) == (True, ())
    assert not lease.lost


def test_wait_idle_returns_when_the_pause_ends_and_writes_no_record(
    client, server, fresh_namespace
):
    jobs, layout = client(server.url, ttl=SHORT_TTL), Layout(fresh_namespace)
    began = clock.monotonic()
    change_replication_id(server)
    with raw_client(server) as admin:
        version = admin.get(layout.version)
        jobs.wait_idle("vm", WAIT_TIMEOUT)
        assert clock.monotonic() >= began + SHORT_TTL
        assert (admin.get(layout.vm("vm")), admin.get(layout.version)) == (None, version)


def test_a_lost_permit_is_not_given_again_while_its_lease_is_valid(client, server, replica):
    first = client(server.url)
    replica.link.stall()
    lease = keep(first.acquire("pool", limit=1))
    second = client(replica.promote())
    reason = r"^resource 'pool': .* grants are paused for another"
    with pytest.raises(JobTimeout, match=reason) as caught:
        second.acquire("pool", limit=1, wait=0.2)
    assert caught.value.paused
    assert not lease.lost
    assert second.resource("pool").idle


def test_log_of_a_refused_grant_shows_no_store_key(client, server, replica, caplog):
    client(server.url)
    second = client(replica.promote())
    with caplog.at_level(logging.DEBUG, "distjob"), pytest.raises(JobTimeout):
        second.acquire("pool", limit=1, wait=0)
    refusals = [record.getMessage() for record in caplog.records if hasattr(record, "paused_for")]
    assert refusals
    assert not any("pool" in text or "VM" in text for text in refusals)


def test_readers_get_their_permits_when_the_pause_ends(client, server):
    writer, *readers = (client(server.url, ttl=SHORT_TTL) for _ in range(3))
    lease = writer.acquire("pool")

    def read(jobs):
        return keep(jobs.acquire("pool", shared=True, wait=2 * WAIT_TIMEOUT)), clock.monotonic()

    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(read, jobs) for jobs in readers]
        wait_for(lambda: len(writer.resource("pool").waiters) == 2, "the waiters")
        began = clock.monotonic()
        change_replication_id(server)
        lease.end()
        results = [future.result(WAIT_TIMEOUT) for future in waiting]
    assert all(granted_at >= began + SHORT_TTL for _, granted_at in results)
    assert len({permit.token for permit, _ in results}) == 2


def test_writes_that_wait_for_a_lagging_replica_do_not_block_a_shared_connection(
    stack, api, server, replica, monkeypatch
):
    section = RedisSettings(url=server.url, timeout=WAIT_TIMEOUT)
    opened, value = open_store(api, section, "test", LONG_TTL), Marked(b"x")
    stack.callback(opened.close)
    value.replicated = True
    session = opened.open_session(LONG_TTL, "me")
    monkeypatch.setattr("distjob_redis.epoch.WAIT_MS", 1)
    router, waits, most = connection_of(opened).router, [], []
    exchange = router.exchange

    async def count_waits(commands, **options):
        if not any(command[0] == "WAIT" for command in commands):
            return await exchange(commands, **options)
        waits.append(None)
        most.append(len(waits))
        try:
            return await exchange(commands, **options)
        finally:
            waits.pop()

    monkeypatch.setattr(router, "exchange", count_waits)
    replica.link.stall()
    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(opened.commit, vm, ABSENT, value, session, ()) for vm in "abcdefgh"]
        wait_for(lambda: len(most) >= 10, "several WAITs")
        assert not any(call.done() for call in calls)
        replica.link.flow()
        assert all(isinstance(call.result(), Committed) for call in calls)
    assert max(most) == 1


def test_the_pause_can_be_turned_off(client, server, replica):
    first = client(server.url)
    replica.link.stall()
    lease = keep(first.begin("vm", Job.MODIFY))
    assert keep(client(replica.promote(), failover_pause=False).try_begin("vm", Job.MODIFY))
    assert not lease.lost


def test_a_restart_from_an_older_snapshot_pauses_grants(client, server):
    first = client(server.url)
    server.ask("SAVE")
    keep(first.begin("vm", Job.MODIFY))
    server.kill()
    server.start()
    assert client(server.url).try_begin("vm", Job.MODIFY) is None


def test_a_restart_from_a_snapshot_older_than_all_sessions_pauses_grants(client, store, server):
    store(RedisSettings(url=server.url))  # as `distjob init` does
    server.ask("SAVE")
    keep(client(server.url).begin("vm", Job.MODIFY))
    server.kill()
    server.start()
    assert client(server.url).try_begin("vm", Job.MODIFY) is None


@pytest.mark.parametrize("ttl", [LONG_TTL, LONG_TTL / 5], ids=["own TTL", "another's TTL"])
def test_an_earlier_client_starts_the_pause_after_a_wipe(store, server, ttl):
    """A new client cannot detect the wipe, even if it connects first."""
    section = RedisSettings(url=server.url)
    if ttl < LONG_TTL:
        store(section).open_session(LONG_TTL, "silent")
    earlier = store(section)
    old = earlier.open_session(ttl, "earlier")
    server.ask("FLUSHALL")
    newcomer = store(section)
    new = newcomer.open_session(LONG_TTL / 10, "newcomer")
    assert isinstance(newcomer.commit("a", ABSENT, exclusive(), new, ()), Committed)
    assert not earlier.keep_alive(old)
    with contextlib.suppress(BackendUnavailable):  # it may refuse the namespace's new identity
        earlier.open_session(LONG_TTL / 10, "earlier")
    paused = newcomer.commit("b", ABSENT, exclusive(), new, ())
    assert isinstance(paused, Paused)
    assert paused.seconds > LONG_TTL - WAIT_TIMEOUT


def test_a_ttl_that_is_no_longer_in_use_does_not_prolong_the_pause(store, server, fresh_namespace):
    opened = store(RedisSettings(url=server.url))
    session = opened.open_session(LONG_TTL / 10, "me")
    # Add an entry "ttl:expires:replicated" (in microseconds) for a long TTL that expired long ago.
    server.ask("APPEND", Layout(fresh_namespace).epoch.decode(), f'" {LONG_TTL * 1e6:.0f}:1:1"')
    assert opened.keep_alive(session) is True
    change_replication_id(server)
    paused = opened.commit("vm", ABSENT, exclusive(), session, ())
    assert isinstance(paused, Paused)
    assert paused.seconds == LONG_TTL / 10
    # `Recovered`: the session was renewed, but the store may have lost writes.
    assert isinstance(opened.keep_alive(session), Recovered)
    assert isinstance(opened.commit("vm", ABSENT, b"plain", session, ()), Committed)


def test_during_the_pause_jobs_continue_and_end_but_none_begins(client, server):
    holder, other = client(server.url), client(server.url)
    lease = holder.begin("vm", Job.MODIFY)
    backup = holder.begin_async("long", AsyncJob.BACKUP)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(other.begin, "vm", Job.MODIFY, wait=WAIT_TIMEOUT)
        wait_for(lambda: holder.status("vm").waiters, "a waiter")
        change_replication_id(server)
        lease.end()
        status = holder.status("vm")
        assert (len(status.holders), len(status.waiters)) == (0, 1)
        backup.set_phase("copy")
        with pytest.raises(JobTimeout, match="grants are paused"):
            # A nested job (a step of the async job) needs a grant too.
            backup.nested(wait=0.1)
        # Give up the job without ending it. Adopting it again needs a grant.
        backup.detach()
        with pytest.raises(BackendUnavailable, match="not adopted: grants are paused"):
            holder.adopt("long", AsyncJob.BACKUP)
        assert not waiting.done()
        other.close()


def test_waiters_are_granted_in_order_when_the_pause_ends(client, server):
    holder, *others = (client(server.url, ttl=SHORT_TTL) for _ in range(3))
    lease, kept = holder.begin("vm", Job.MODIFY), keep(holder.begin("kept", Job.MODIFY))

    def use(jobs):
        with jobs.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT):
            return clock.monotonic()

    with ThreadPoolExecutor(2) as pool:
        waiting = []
        for jobs in others:
            waiting.append(pool.submit(use, jobs))
            wait_for(lambda: len(holder.status("vm").waiters) == len(waiting), "a waiter")
        began = clock.monotonic()
        change_replication_id(server)
        lease.end()
        assert (
            began + SHORT_TTL <= waiting[0].result(WAIT_TIMEOUT) < waiting[1].result(WAIT_TIMEOUT)
        )
    kept.check()


def test_a_surviving_session_loses_only_the_job_that_was_lost(client, server, fresh_namespace):
    """The subscription stays intact here, so only the renewal can notice the loss."""
    jobs = client(server.url, ttl=SHORT_TTL)
    lost, kept = (keep(jobs.begin(vm, Job.MODIFY)) for vm in ("lost", "kept"))
    notified, layout = threading.Event(), Layout(fresh_namespace)
    lost.on_lost(lambda *_: notified.set())
    with raw_client(server) as admin:
        admin.setrange(layout.epoch, 0, "0" * 40)  # the replication id of an earlier primary
        admin.delete(layout.vm("lost"))
    assert notified.wait(WAIT_TIMEOUT)
    with client(server.url, ttl=SHORT_TTL).begin("lost", Job.MODIFY, wait=WAIT_TIMEOUT):
        assert lost.lost
        kept.check()


def test_a_new_stage_and_a_marked_range_value_need_the_replicas(
    store, server, replica, stall_replica, fresh_namespace
):
    with raw_client(server) as admin:
        create_unmigrated(admin, fresh_namespace)
    opened = store(RedisSettings(url=server.url))
    session, value = opened.open_session(LONG_TTL, "me"), Marked(b"x")
    value.replicated = True
    opened.advance_stage(Stage.MOVING)
    stall_replica()
    for _ in range(2):  # the second call finds the stage raised already
        with pytest.raises(BackendUnavailable, match="not confirmed"):
            opened.advance_stage(Stage.RANGES)
    with pytest.raises(BackendUnavailable, match="not confirmed"):
        opened.commit_range("r", "a", ABSENT, value, session)
    assert store(RedisSettings(url=replica.promote())).read_stage() is Stage.MOVING


def test_a_restart_that_undoes_the_moves_prevents_the_last_stage(
    stack, server, fresh_namespace, monkeypatch
):
    with raw_client(server) as admin:
        create_unmigrated(admin, fresh_namespace)
    reopen = partial(open_blocking_store, RedisSettings(url=server.url), fresh_namespace, LONG_TTL)
    with Client(WithoutRanges(reopen()), ttl=LONG_TTL) as old:
        Host(old, "a").start("vm", "web-1")
    opened = reopen()
    shard = stack.enter_context(contextlib.closing(move.connect_any_layout(opened, ttl=LONG_TTL)))
    advance = opened.advance_stage
    advance(Stage.MOVING)
    server.ask("SAVE")

    def restart_before_the_last_stage(stage):
        if stage is Stage.RANGES:
            server.kill()
            server.start()
            try_until(opened.read_stage)
        return advance(stage)

    with monkeypatch.context() as patch:
        patch.setattr(opened, "advance_stage", restart_before_the_last_stage)
        with pytest.raises(BackendUnavailable, match="may have lost data"):
            move.migrate([shard])
    with pytest.raises(ConfigError, match="distjob migrate"):
        Client(reopen(), ttl=LONG_TTL)
    assert move.migrate([shard]) == 1
    jobs = stack.enter_context(Client(reopen(), ttl=LONG_TTL))
    assert [one.vm for one in jobs.placements(host="a")] == ["vm"]


@pytest.mark.parametrize("acl", ["+wait", "-wait"])
def test_a_job_that_outlives_its_lease_needs_the_replicas(client, server, replica, acl):
    server.ask("ACL", "SETUSER", "default", acl)
    jobs = client(server.url)
    # An orphaning job stays in the record after its owner's session has ended.
    orphaning = partial(jobs.begin_async, kind=AsyncJob.BACKUP, on_owner_loss=OnOwnerLoss.ORPHAN)
    confirmed = keep(orphaning("confirmed"))
    plain = keep(jobs.begin_async("plain", AsyncJob.BACKUP, on_owner_loss="release"))
    replica.link.stall()
    with pytest.raises(OutcomeUnknown, match=rf"not confirmed.* \(127.0.0.1:{replica.node.port}\)"):
        orphaning("unconfirmed", wait=0.1)
    wait_for(lambda: jobs.status("unconfirmed").idle, "the withdrawal")
    plain._held.session.retry_period = 1.0
    for _ in "first call", "repeated call":
        with pytest.raises(OutcomeUnknown, match="not confirmed"):
            plain.allow(Job.QUERY)
    promoted = client(replica.promote())
    # `long` is the VM's async job.
    assert promoted.status("confirmed").long.token == confirmed.token


@pytest.mark.parametrize("ranges", [False, True])
def test_a_claim_on_a_vm_needs_the_replicas(
    stack, server, replica, stall_replica, fresh_namespace, ranges
):
    def connect(url):
        store = open_blocking_store(RedisSettings(url=url, timeout=4.0), fresh_namespace, LONG_TTL)
        return stack.enter_context(Client(store if ranges else WithoutRanges(store), ttl=LONG_TTL))

    # `start` claims the VM: it records, without expiry, that the guest runs on this host.
    host = Host(connect(server.url), "a")
    host.start("confirmed", "web-1")
    stall_replica()
    # With ranges, an index entry is the first write to fail, so the claim is known not to exist.
    with pytest.raises(BackendUnavailable if ranges else OutcomeUnknown, match="not confirmed"):
        host.start("unconfirmed", "web-2")
    assert [one.vm for one in connect(replica.promote()).placements()] == ["confirmed"]


def test_the_remaining_replica_does_not_confirm_for_a_promoted_one(client, start, server, replica):
    """After a planned fail-over, the old primary accepts writes until the sentinels notice."""
    start("second replica").ask("REPLICAOF", "127.0.0.1", str(server.port))
    wait_for(lambda: server.ask("INFO", "replication").count("state=online") == 2, "two replicas")
    earlier = try_until(lambda: client(server.url))
    earlier.begin_async("confirmed", "backup").end()
    replica.promote()
    wait_for(lambda: "slaves:1" in server.ask("INFO", "replication"), "a replica that has left")
    with pytest.raises(OutcomeUnknown, match="lost 1 of 2 replicas"):
        client(server.url).begin_async("vm", "backup", on_owner_loss="orphan", wait=0.1)
    with pytest.raises(OutcomeUnknown, match=rf"2 replicas \(127.0.0.1:{replica.node.port}\)"):
        earlier.begin_async("other", "backup", wait=0.1)


def test_a_lost_replica_is_no_longer_required_after_one_ttl(client, server, replica):
    jobs = try_until(lambda: client(server.url, ttl=SHORT_TTL))
    replica.node.kill()

    def confirmed():
        with contextlib.suppress(OutcomeUnknown):
            jobs.begin_async("vm", "backup", on_owner_loss="orphan", wait=WAIT_TIMEOUT).end()
            return True
        return False

    wait_for(confirmed, "a write that needs no replica")


def test_a_consumer_of_the_replication_stream_need_not_confirm(client, server):
    with server.connect() as consumer:
        consumer.sendall(b"SYNC\r\n")
        wait_for(lambda: "state=online" in server.ask("INFO", "replication"), "a consumer")
        client(server.url).begin_async("vm", "backup", on_owner_loss="orphan").end()


def test_a_new_longest_ttl_needs_the_replicas(store, server, stall_replica):
    opened = store(RedisSettings(url=server.url))
    try_until(lambda: opened.open_session(LONG_TTL / 10, "me"))
    wait_for_replication(server)
    stall_replica()
    opened.open_session(LONG_TTL / 20, "shorter")
    for _ in range(2):
        with pytest.raises(BackendUnavailable, match="not confirmed"):
            opened.open_session(LONG_TTL, "longer")
    server.ask("CLIENT", "KILL", "TYPE", "replica")
    value = Marked(b"x")
    # The replicas must confirm the commit of this value.
    value.replicated = True
    session = opened.open_session(LONG_TTL / 10, "me")
    with pytest.raises(BackendUnavailable, match="lost 1 of 1 replicas"):
        opened.commit("vm", ABSENT, value, session, ())


def test_a_new_primary_is_used_only_when_most_sentinels_name_it(store, redis_sentinel):
    """Otherwise a client that asks the other sentinels could still renew on the old primary."""
    hosts = tuple(node.address for node in redis_sentinel.watchers)
    opened = store(RedisSettings(sentinel=SentinelSettings(hosts=hosts)))
    session = opened.open_session(LONG_TTL, "me")
    router = connection_of(opened).router
    state = router.state

    async def first_is_ahead(sentinel):
        """Return a sentinel's state, as if only the first one had seen a new fail-over."""
        fields = await state(sentinel)
        ahead = {"config-epoch": str(int(fields["config-epoch"]) + 1)}
        return fields | ahead if sentinel is router.sentinels[0] else fields

    router.state = first_is_ahead
    with pytest.raises(BackendUnavailable, match="fewer than 2 sentinels agree"):
        opened.keep_alive(session)
    with pytest.raises(BackendUnavailable, match="fewer than 2 sentinels agree"):
        opened.open_session(LONG_TTL, "another")


def test_a_replaced_cluster_primary_renews_no_session(store, redis_cluster, fresh_namespace):
    """The client must not ask the old primary, which would accept a renewal if partitioned."""
    hosts = tuple(node.address for node in redis_cluster.nodes)
    opened = store(RedisSettings(cluster=ClusterSettings(hosts=hosts, shards=1)))
    session = opened.open_session(LONG_TTL, "me")
    old = redis_cluster.owner(key_slot(Layout(fresh_namespace).prefix))
    wait_for_replication(old)
    stale = connection_of(opened).router._current
    exchange, sent_commands = stale.exchange, []

    async def recorded(commands, **options):
        sent_commands.extend(command[0] for command in commands)
        return await exchange(commands, **options)

    redis_cluster.fail_over(old)
    stale.exchange = recorded
    renewal = try_until(lambda: opened.keep_alive(session))
    assert "PEXPIRE" not in sent_commands
    assert isinstance(renewal, Recovered)
