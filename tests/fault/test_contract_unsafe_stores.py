"""Check that the contract suites fail stores that would grant one job twice.

Each broken store is the Redis backend with one mistake, on a real server. The contract tests see it
only through the store interface and their fixtures. Each must fail with the message for that
mistake, and the normal contract runs show that the unmodified store passes.
"""

from __future__ import annotations

import hashlib
import socket
from contextlib import ExitStack, closing, contextmanager

import msgspec
import pytest

import distjob_redis
from distjob._util import deadline
from distjob.backend import StoreError
from distjob.config import load, open_backend
from distjob.store import Marked, Paused, Recovered
from distjob.testing.contract import FaultContract, Harness, StoreContract
from distjob.testing.contract.faults import Proxy
from distjob.testing.contract.faults.base import FaultFixtures
from distjob.testing.contract.faults.identities import Identities
from distjob.testing.contract.faults.races import FELL, REVIVED
from distjob_redis import connecting, store_connection
from distjob_redis.agreement import Agreement
from distjob_redis.connecting import VerifiedStoreConnection
from distjob_redis.layout import Script, parse_commit_reply
from distjob_redis.store_connection import RedisStoreConnection, milliseconds
from support.backends.redis import raw_client, wait_for_replication
from support.servers import wait_for
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

STORE, FAULTS = StoreContract(), FaultContract()
TEST_FAILURES = (AssertionError, pytest.fail.Exception)


@pytest.fixture
def install(monkeypatch):
    """Return a function that makes the Redis backend use a subclass of its connection."""
    return lambda broken: monkeypatch.setattr(connecting, "VerifiedStoreConnection", broken)


def assert_fails(message, test, *fixtures, attempts=1):
    """A pause of this process can hide a race, so a test for one gets several ``attempts``."""

    def run():
        for _ in range(attempts):
            test(*fixtures)

    with pytest.raises(TEST_FAILURES, match=message):
        run()


def edited(script, old, new):
    assert script.text.count(old) == 1
    text = script.text.replace(old, new)
    return Script(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())


# -- a fail-over that loses writes ----------------------------------------------------------------


def without(flag, value):
    if not isinstance(value, Marked):
        return value
    copy = Marked(value)
    vars(copy).update(vars(value), **{flag: False})
    return copy


class NeverPauses(VerifiedStoreConnection):
    async def commit(self, vm, expected, value, *args):
        return await super().commit(vm, expected, without("exclusive", value), *args)


class PausesForItsOwnTtl(VerifiedStoreConnection):
    """Forgets that another client can have a longer TTL."""

    async def commit(self, *args):
        reply = await super().commit(*args)
        return Paused(self.ttl, reply.why) if isinstance(reply, Paused) else reply


class NeverReportsRecovery(VerifiedStoreConnection):
    async def renew(self, session):
        renewal = await super().renew(session)
        return isinstance(renewal, Recovered) or renewal


class IgnoresReplicated(VerifiedStoreConnection):
    async def commit(self, vm, expected, value, *args):
        with deadline.suspended():  # so that a slow machine cannot turn the reply into a timeout
            return await super().commit(vm, expected, without("replicated", value), *args)


class IgnoresReplicatedInRanges(VerifiedStoreConnection):
    async def commit_range(self, range_, name, expected, value, author):
        value = without("replicated", value)
        with deadline.suspended():
            return await super().commit_range(range_, name, expected, value, author)


@pytest.fixture
def replicated(tmp_path, monkeypatch):
    """Yield ``connect`` and ``losing_writes`` for a primary and a replica behind one address."""
    lossy = msgspec.structs.replace(connecting.GUARANTEES["single"], failover="lossy")
    monkeypatch.setattr(connecting, "GUARANTEES", {"single": lossy})
    with ExitStack() as stack:

        def start(name):
            (folder := tmp_path / name).mkdir()
            flags = "--save", "", "--repl-diskless-sync-delay", "0"
            server = redis_process(process_plan("redis"), folder, *flags)
            stack.callback(server.kill)
            server.wait_until_ready()
            return server

        def is_replicating():
            with raw_client(primary) as client:
                return client.set("probe", "1") and client.wait(1, 50)

        primary, replica = start("primary"), start("replica")
        link, front = (stack.enter_context(Proxy((primary.host, primary.port))) for _ in range(2))
        replica.ask("REPLICAOF", "127.0.0.1", str(link.port))
        wait_for(is_replicating, "a replica")
        settings = load(
            {"redis": {"url": f"redis://{front.address}", "timeout": 10}, "disposable": True}
        )

        @contextmanager
        def losing_writes():
            wait_for_replication(primary)
            link.stall()
            yield
            wait_for(lambda: replica.ask("REPLICAOF", "NO", "ONE").startswith("+OK"), "a primary")
            front._target = replica.host, replica.port
            front.cut()

        yield lambda: stack.enter_context(closing(open_backend(settings))), losing_writes


def test_unmodified_store_survives_lost_writes(replicated):
    STORE.test_lost_writes_pause_grants_and_do_not_lower_versions(*replicated)


@pytest.mark.parametrize(
    ("broken", "message"),
    [
        (NeverPauses, "expected `Paused`"),
        (PausesForItsOwnTtl, "the pause ends before"),
        (NeverReportsRecovery, "expected `Recovered`"),
        (IgnoresReplicated, "confirmed and then lost"),
        (IgnoresReplicatedInRanges, "confirmed and then lost"),
    ],
)
def test_contract_detects_false_claim_of_pauses(install, replicated, broken, message):
    install(broken)
    assert_fails(
        message, STORE.test_lost_writes_pause_grants_and_do_not_lower_versions, *replicated
    )


@pytest.mark.parametrize(
    ("scripts", "message"),
    [(["COMMIT", "COMMIT_RANGE"], "in a VM fell"), (["COMMIT_RANGE"], "in a range fell")],
)
def test_contract_detects_versions_from_a_replicated_counter(
    replicated, monkeypatch, scripts, message
):
    """The broken store reads the clock only at connect, and if its counter is missing."""
    for name in scripts:
        counter = edited(getattr(store_connection, name), "elseif last >= now then", "else")
        monkeypatch.setattr(store_connection, name, counter)
    assert_fails(
        message, STORE.test_lost_writes_pause_grants_and_do_not_lower_versions, *replicated
    )


def test_harness_without_losing_writes_is_reported_as_not_tested(replicated):
    with pytest.raises(pytest.skip.Exception, match=r"NOT TESTED.*`losing_writes`"):
        STORE.test_lost_writes_pause_grants_and_do_not_lower_versions(replicated[0], None)


# -- races and overload ---------------------------------------------------------------------------


class RevivesSessions(VerifiedStoreConnection):
    """Checks that the session is alive, and then writes it with a new deadline."""

    latency = 0.0

    async def renew(self, session):
        key = self._layout.session(session)
        if (value := await self.router.execute("GET", key)) is None:
            return False
        await self._runtime.sleep(self.latency)
        ttl = milliseconds(self._ttls[session])
        await self.router.execute("SET", key, value, "PX", ttl, is_write=True)
        return True


class RevivesSessionsOnASlowDisk(RevivesSessions):
    latency = 0.004


class DrawsVersionFirst(VerifiedStoreConnection):
    """Takes a version from a sequence, and only then compares and sets the value."""

    async def commit(self, vm, expected, value, author, wake):
        sessions = (author, *wake)
        drawn = await self.router.execute("INCR", self._layout.prefix + b"sequence", is_write=True)
        script = edited(
            store_connection.COMMIT,
            "= next_version(counter_key)",
            f"= {drawn}, '{drawn}', redis.call('GET', counter_key) or '1'",
        )
        args = self._layout.commit_args(
            vm, expected, value, sessions, self._settle_numbers.of(author)
        )
        reply = await self.router.execute("EVAL", script.text, *args, is_write=True)
        return parse_commit_reply(reply, vm, sessions)


class SmallPool(VerifiedStoreConnection):
    """Refuses a commit, truthfully, while all of its 200 slots are in use."""

    in_use = 0

    async def commit(self, *args):
        self.check_pool()
        self.in_use += 1
        try:
            return await super().commit(*args)
        finally:
            self.in_use -= 1

    def check_pool(self):
        if self.in_use >= 200:
            raise StoreError("the pool is exhausted")


class RenewsThroughSmallPool(SmallPool):
    async def renew(self, session):
        self.check_pool()
        return await super().renew(session)


class ReportsSentCommitAsNotSent(VerifiedStoreConnection):
    """Gives up on one queued commit, but leaves it in the queue."""

    commits = 0

    async def commit(self, *args):
        number = self.commits = self.commits + 1
        reply = await super().commit(*args)
        if number == 500:
            raise StoreError("timed out in the queue")
        return reply


class ConnectsForEachCommit(VerifiedStoreConnection):
    """Has a pool that grows to 150 connections."""

    def __init__(self, *args):
        super().__init__(*args)
        self.pool = []

    async def commit(self, *args):
        if len(self.pool) < 150:
            host, _, port = self.router.name.rpartition(":")
            self.pool.append(socket.create_connection((host, int(port))))
        return await super().commit(*args)

    async def let_go(self):
        for connection in self.pool:
            connection.close()
        await super().let_go()


class ReportsEveryFailureAsNotSent(VerifiedStoreConnection):
    async def commit(self, *args):
        try:
            return await super().commit(*args)
        except StoreError as error:
            raise StoreError(error.text) from error


class RedisHarness(Harness):
    def section(self, at):
        return "redis", {"url": f"redis://{at.address}/0", "timeout": at.timeout}


class OnRedis(FaultFixtures):
    @pytest.fixture
    def harness(self, redis_server):
        harness = RedisHarness()
        harness.host, harness.port = redis_server.host, redis_server.port
        return harness


class TestRaces(OnRedis):
    def test_contract_detects_revival_by_stalled_renewal(self, install, harness, connect, proxy):
        install(RevivesSessions)
        test = FAULTS.test_stalled_renewal_does_not_revive_ended_session
        assert_fails(REVIVED, test, harness, connect, proxy, attempts=20)

    def test_contract_detects_revival_without_a_proxy(self, install, connect):
        install(RevivesSessionsOnASlowDisk)
        test = FAULTS.test_renewal_at_the_deadline_does_not_revive_ended_session
        assert_fails(REVIVED, test, connect, attempts=100)

    def test_contract_detects_early_version_of_stalled_commit(self, install, connect, proxy):
        install(DrawsVersionFirst)
        test = FAULTS.test_stalled_commit_gets_higher_version_than_deletion_that_overtook_it
        assert_fails(FELL, test, lambda *at: connect(*at, timeout=10.0), proxy, "commit")

    def test_contract_detects_early_version_without_a_proxy(self, install, connect):
        install(DrawsVersionFirst)
        test = FAULTS.test_versions_rise_while_clients_compete_to_create_and_delete_a_value
        assert_fails(FELL, test, connect, attempts=100)


class TestNotSent(OnRedis):
    def test_contract_detects_false_report_after_a_timeout(self, install, connect, proxy):
        install(ReportsEveryFailureAsNotSent)
        test = FAULTS.test_commit_that_times_out_is_unanswered
        assert_fails("a late request was applied", test, connect, proxy, attempts=5)

    def test_contract_detects_false_report_at_close(self, install, opened, proxy):
        install(ReportsEveryFailureAsNotSent)
        test = FAULTS.test_close_fails_pending_operations
        assert_fails("not sent is applied", test, opened, proxy, attempts=5)


class TestBurst(OnRedis):
    def test_contract_accepts_truthful_refusals(self, install, harness, opened):
        install(SmallPool)
        FAULTS.test_burst_of_tasks_is_served_or_truthfully_refused(harness, opened)

    @pytest.mark.parametrize(
        ("broken", "message"),
        [
            (RenewsThroughSmallPool, "made a renewal fail"),
            (ReportsSentCommitAsNotSent, "not sent is applied"),
            (ConnectsForEachCommit, "too many connections"),
        ],
    )
    def test_contract_detects_plain_pool(self, install, harness, opened, broken, message):
        install(broken)
        test = FAULTS.test_burst_of_tasks_is_served_or_truthfully_refused
        assert_fails(message, test, harness, opened)


# -- the identity ---------------------------------------------------------------------------------


class ChecksIdentityOnlyAtConnect(VerifiedStoreConnection):
    open = RedisStoreConnection.open


class TestIdentity(OnRedis):
    connect_as = Identities.connect_as

    def test_contract_detects_identity_that_is_never_checked(
        self, monkeypatch, connect_as, namespace
    ):
        def source(*args, identity):
            return connecting.open_connection(*args)

        backend = msgspec.structs.replace(distjob_redis.backend, source=source)
        monkeypatch.setattr(distjob_redis, "backend", backend)
        test = FAULTS.test_connect_accepts_only_the_pinned_identity
        assert_fails("DID NOT RAISE", test, connect_as, namespace)

    def test_contract_detects_session_without_a_check(self, install, connect_as, namespace):
        install(ChecksIdentityOnlyAtConnect)
        test = FAULTS.test_new_session_is_refused_after_the_identity_changed
        assert_fails("accepted a namespace with another identity", test, connect_as, namespace)

    def test_contract_detects_connection_without_a_check(
        self, monkeypatch, proxy, connect_as, namespace
    ):
        async def accept(*_):
            """Use the new connection without reading the identity."""

        monkeypatch.setattr(Agreement, "check_connection", accept)
        test = FAULTS.test_new_connection_is_refused_after_the_identity_changed
        assert_fails("accepted a namespace with another", test, proxy, connect_as, namespace)
