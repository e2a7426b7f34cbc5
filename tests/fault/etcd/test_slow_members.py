"""Races between three etcd members whose replies are held back until a test releases them."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import Any

import pytest

import distjob
from distjob import aio
from distjob._util import clock, deadline
from distjob.hooks import RenewalFailed, Renewed, SessionLost
from distjob.store import ABSENT, Committed, Store
from distjob.testing.contract.faults.base import failed
from distjob.testing.sync_adapter import LoopThread
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from distjob_etcd.client.channel import Http2Channel
from distjob_etcd.client.members import AUTHENTICATE, KEEP_ALIVE, RANGE, STATUS, TXN
from distjob_etcd.faults import Failure
from distjob_etcd.layout import lease_of
from support.backends.etcd import connection_of, open_etcd
from support.network import Network, Relay
from support.servers import EtcdCluster, EtcdNode
from support.wait import until

TTL = 600.0
"""A TTL that does not pass during a test."""
TIMEOUT = 9.0
"""The next member is asked after a third of it."""
WAIT = 60.0


class Link(Relay):
    """A relay that can hold back the server's replies, while requests still arrive."""

    def __init__(self, network: Network, node: EtcdNode) -> None:
        super().__init__(network, (node.host, node.port))
        self.node = node
        self._flowing = asyncio.Event()
        self.release()
        self.listen()
        self.name = f"127.0.0.1:{self.address[1]}"
        network.relays.append(self)

    def hold(self) -> None:
        self._call(self._flowing.clear)

    def release(self) -> None:
        self._call(self._flowing.set)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 20):
                if writer in self.clients:
                    await self._flowing.wait()
                if not writer.is_closing():
                    writer.write(data)
        writer.transport.abort()


@contextlib.contextmanager
def links_to(nodes: Sequence[EtcdNode]) -> Iterator[list[Link]]:
    with contextlib.closing(Network([])) as network:
        links = [Link(network, node) for node in nodes]
        try:
            yield links
        finally:
            release(links)


def hold(links: Sequence[Link]) -> None:
    for link in links:
        link.hold()


def release(links: Sequence[Link]) -> None:
    for link in links:
        link.release()


def settings_for(links: Sequence[Link], timeout: float = TIMEOUT, **keys: Any) -> EtcdSettings:
    return EtcdSettings(endpoints=tuple(link.name for link in links), timeout=timeout, **keys)


class Calls(list[str]):
    """The methods of all calls to members, and actions to run before some of them."""

    def __init__(self) -> None:
        super().__init__()
        self._actions: dict[tuple[str, int], Callable[[], object]] = {}

    def before(self, method: str, number: int, action: Callable[[], object]) -> None:
        """Run ``action`` before call ``number`` of ``method``. The next call has number 1."""
        self._actions[method, self.count(method) + number] = action

    def note(self, method: str) -> None:
        self.append(method)
        if action := self._actions.pop((method, self.count(method)), None):
            action()


@pytest.fixture(autouse=True)
def calls(monkeypatch: pytest.MonkeyPatch) -> Calls:
    """Record the calls, and make stores ask the members in the order of their endpoints."""
    calls, call = Calls(), Http2Channel.call

    async def noting_call(channel: Http2Channel, method: str, *args: Any, **keys: Any) -> Any:
        calls.note(method)
        return await call(channel, method, *args, **keys)

    monkeypatch.setattr(Http2Channel, "call", noting_call)
    monkeypatch.setattr("distjob_etcd.client.cluster.shuffled", list)
    return calls


@pytest.fixture
def links(etcd_cluster: EtcdCluster) -> Iterator[list[Link]]:
    """Yield a link to each member, the leader's first."""
    leader = etcd_cluster.leader()
    with links_to(sorted(etcd_cluster.nodes, key=lambda node: node is not leader)) as links:
        yield links


@pytest.fixture
def store(open_store: Any, links: list[Link], fresh_namespace: str) -> Iterator[Store]:
    with contextlib.closing(open_store(settings_for(links), fresh_namespace, TTL)) as store:
        yield store


def commit(store: Store, session: str, vm: str = "vm") -> None:
    assert isinstance(store.commit(vm, ABSENT, b"x", session, ()), Committed)


def test_late_answer_of_the_first_member_wins_and_keeps_its_connection(
    store: Store, links: list[Link], calls: Calls
) -> None:
    session = store.open_session(TTL, "me")
    assert [link.accepted for link in links] == [1, 0, 0]
    hold(links)
    calls.before(KEEP_ALIVE, 2, links[0].release)
    assert store.keep_alive(session)
    assert connection_of(store).cluster.name == links[0].name
    assert links[0].accepted == 1


@pytest.mark.second_tier
def test_commit_goes_to_one_member_only(store: Store, links: list[Link], calls: Calls) -> None:
    session = store.open_session(TTL, "me")
    links[0].hold()
    calls.clear()
    assert failed(lambda: commit(store, session)).unanswered
    assert calls == [TXN]


@pytest.mark.second_tier
def test_commit_whose_connection_breaks_is_not_sent_again(
    store: Store, links: list[Link], calls: Calls
) -> None:
    """The next member would report a conflict, although the commit was applied."""
    session = store.open_session(TTL, "me")

    def is_applied() -> bool:
        prefix = connection_of(store).layout.vms.decode()
        return "vm-42" in links[0].node.cli("get", "--prefix", "--keys-only", prefix)

    links[0].hold()
    calls.clear()
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(failed, lambda: commit(store, session, "vm-42"))
        until(is_applied, WAIT)
        links[0].cut()
        assert error.result(WAIT).unanswered
    assert calls == [TXN]


@pytest.mark.second_tier
def test_late_answer_does_not_answer_the_next_request(
    store: Store, links: list[Link], calls: Calls
) -> None:
    session = store.open_session(TTL, "me")
    links[0].hold()
    assert store.read("vm").value is None  # the second member answers
    until(lambda: not any(c.unary for c in _calls_in_flight(store)))
    commit(store, session)
    hold(links)
    calls.before(TXN, 1, links[0].release)
    calls.before(TXN, 2, links[1].release)
    assert store.read("vm").value == b"x"


def _calls_in_flight(store: Store) -> list[Any]:
    channel: Any = connection_of(store).cluster.members[0].channel
    return list(channel._shared.wire._active.values())


@pytest.mark.second_tier
def test_late_answer_with_an_older_revision_is_no_restored_backup(
    store: Store, links: list[Link], calls: Calls
) -> None:
    session, cluster = store.open_session(TTL, "me"), connection_of(store).cluster
    hold(links[:2])
    second_asked = threading.Event()
    calls.before(TXN, 2, second_asked.set)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(store.read, "vm")
        assert second_asked.wait(WAIT)
        cluster.member = cluster.members[2]
        commit(store, session)
        links[2].hold()
        calls.before(TXN, 1, links[0].release)  # the third attempt knows the newer revision
        assert reading.result().value is None
    release(links)
    assert store.keep_alive(session)


@pytest.mark.second_tier
def test_late_keep_alive_of_a_deposed_leader_is_repeated(
    open_store: Any,
    etcd_cluster: EtcdCluster,
    links: list[Link],
    calls: Calls,
    fresh_namespace: str,
) -> None:
    store = open_store(settings_for(links, 2 * TIMEOUT), fresh_namespace, TTL)

    def depose() -> None:
        etcd_cluster.fail_over()
        links[0].release()

    with contextlib.closing(store):
        session = store.open_session(TTL, "me")
        hold(links)
        calls.clear()
        calls.before(KEEP_ALIVE, 2, depose)
        assert store.keep_alive(session)
        assert calls[-3:] == [RANGE, KEEP_ALIVE, RANGE]


@pytest.mark.second_tier
def test_answer_from_before_a_revocation_renews_nothing(
    etcd_server: EtcdNode, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = Http2Channel.call

    def has_seen_end() -> bool:
        store.receive(session, 0.05)
        return connection_of(store)._subscription.saw_end_of(session)

    async def revoking_call(channel: Http2Channel, method: str, *args: Any, **keys: Any) -> Any:
        response = await call(channel, method, *args, **keys)
        if method == RANGE:
            monkeypatch.setattr(Http2Channel, "call", call)
            etcd_server.cli("lease", "revoke", f"{lease_of(session):x}")
            until(has_seen_end, WAIT)
        return response

    settings = EtcdSettings(endpoints=(f"{etcd_server.host}:{etcd_server.port}",))
    with contextlib.closing(open_etcd(settings, fresh_namespace, TTL)) as store:
        session = store.open_session(TTL, "me")
        store.receive(session, 0.05)  # opens the watch
        monkeypatch.setattr(Http2Channel, "call", revoking_call)
        assert store.keep_alive(session) is False


@pytest.fixture
def password_node(spawn_etcd: Callable[..., EtcdNode]) -> EtcdNode:
    node = spawn_etcd("--bcrypt-cost=4")
    for command in ("user add root:x", "role add root", "user grant-role root root", "auth enable"):
        node.cli(*command.split())
    return node


def test_late_refusal_of_an_expired_token_leads_to_a_login(
    open_store: Any, password_node: EtcdNode, calls: Calls
) -> None:
    with links_to([password_node] * 3) as links:
        store = open_store(settings_for(links, user="root", password="x"), "ns", TTL)
        with contextlib.closing(store):
            connection_of(store).cluster._token = "expired.1"
            hold(links)
            # The refusal takes two turns and the login one, which uses up the first timeout.
            calls.before(TXN, 3, links[0].release)
            calls.before(AUTHENTICATE, 1, links[0].hold)
            calls.before(AUTHENTICATE, 2, links[0].release)
            assert store.read("vm").value is None


@pytest.mark.second_tier
def test_renewals_keep_the_token_valid_on_a_spare_member_while_another_is_frozen(
    open_store: Any, password_node: EtcdNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted: list[str] = []
    forgotten: list[str] = []

    async def spare_call(
        method: str, request: Any, timeout: float, metadata: Any, **keys: Any
    ) -> Any:
        if (token := dict(metadata).get("token")) in forgotten:
            metadata = (("token", "expired.1"),)
        result = await call(method, request, timeout, metadata, **keys)
        if token and not isinstance(result, Failure):
            accepted.append(token)
        return result

    monkeypatch.setattr("distjob_etcd.client.cluster._REFRESH_INTERVAL", 0.0)
    with links_to([password_node] * 3) as links:
        section = settings_for(links, 3 * WAIT, user="root", password="x")
        with contextlib.closing(open_store(section, "ns", TTL)) as store:
            session, cluster = store.open_session(TTL, "me"), connection_of(store).cluster
            token, call = cluster._token, cluster.members[2].channel.call
            monkeypatch.setattr(cluster.members[2].channel, "call", spare_call)
            links[1].hold()
            until(lambda: store.keep_alive(session) and len(accepted) >= 2)
            assert set(accepted) == {token}

            forgotten.append(token)  # as after a restart of that member
            until(lambda: store.keep_alive(session) and accepted[-1] != token)
            assert (cluster.name, cluster._token) == (links[0].name, accepted[-1])


@pytest.mark.second_tier
@pytest.mark.parametrize("has_login", [False, True])
def test_spare_members_are_asked_only_with_a_token_and_once_per_interval(
    open_store: Any,
    password_node: EtcdNode,
    calls: Calls,
    monkeypatch: pytest.MonkeyPatch,
    has_login: bool,
) -> None:
    monkeypatch.setattr("distjob_etcd.client.cluster._REFRESH_INTERVAL", TTL)
    if not has_login:
        password_node.cli("--user=root:x", "auth", "disable")
    with links_to([password_node] * 3) as links:
        section = settings_for(links, 3 * WAIT, user="root", password="x")
        with contextlib.closing(open_store(section, "ns", TTL)) as store:
            session = store.open_session(TTL, "me")
            connection_of(store).cluster._refreshed_at = -inf
            calls.clear()
            assert all(store.keep_alive(session) for _ in range(20))
            assert calls.count(RANGE) == calls.count(KEEP_ALIVE) + (2 if has_login else 0)


def test_only_one_of_many_slow_reads_goes_to_the_next_member(
    store: Store, links: list[Link], calls: Calls
) -> None:
    hold(links)
    calls.clear()
    with ThreadPoolExecutor(20) as pool:
        list(pool.map(failed, [lambda: store.read("vm")] * 20))
    assert calls.count(TXN) <= 20 + 6  # at most one for each turn and further member


def test_all_reads_follow_the_one_that_found_a_faster_member(
    store: Store, links: list[Link]
) -> None:
    links[0].hold()
    with ThreadPoolExecutor(20) as pool:
        assert not any(record.value for record in pool.map(store.read, ["vm"] * 20))


def test_short_deadline_keeps_the_member_and_its_connection(
    store: Store, links: list[Link]
) -> None:
    session = store.open_session(TTL, "me")
    hold(links)
    try:
        for operation in (lambda: commit(store, session), lambda: store.read("vm")):
            deadline.wait_until(clock.monotonic() + 0.3)
            failed(operation)
    finally:
        deadline.wait_until(inf)
    release(links)
    commit(store, session, "other")
    assert connection_of(store).cluster.name == links[0].name
    assert links[0].accepted == 1


def test_connection_that_a_race_has_left_idle_is_closed(
    store: Store, links: list[Link], calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distjob_etcd.client.cluster._SPARE_TIMEOUTS", 0.5)
    hold(links)
    calls.before(TXN, 2, links[0].release)
    store.read("vm")
    release(links)
    until(lambda: links[1].clients)
    until(lambda: store.read("vm") and not links[1].clients, WAIT)
    assert links[0].accepted == 1


def test_store_opens_if_connecting_and_the_first_reply_exceed_one_timeout(
    open_store: Any, etcd_server: EtcdNode, calls: Calls, fresh_namespace: str
) -> None:
    with contextlib.closing(Network([(etcd_server.host, etcd_server.port)])) as network:
        [relay], network.delay = network.relays, 0.4 * TIMEOUT
        calls.before(STATUS, 2, lambda: setattr(network, "delay", 0.0))
        section = EtcdSettings(endpoints=(f"127.0.0.1:{relay.address[1]}",), timeout=TIMEOUT)
        open_store(section, fresh_namespace, TTL).close()
        assert (calls.count(STATUS), relay.accepted) == (2, 1)


# -- The keep-alive loop and its long quorum read -------------------------------------------------


class Controller:
    """A blocking client, or an asyncio client on ``loop``, and the events of its hook."""

    def __init__(self, settings: dict[str, Any], loop: LoopThread | None) -> None:
        self._loop = loop
        self._events: queue.SimpleQueue[Any] = queue.SimpleQueue()
        connect = aio.connect if loop else distjob.connect
        self._jobs = self._call(lambda: connect(settings, hooks=[self._events.put]))
        self.state = self._jobs._state

    def renew_now(self) -> None:
        self._call(lambda: self.state.sessions.suspect_current(clock.monotonic()))

    def next(self, kind: type) -> Any:
        """Wait for the next event of ``kind``."""
        end = clock.monotonic() + WAIT
        while not isinstance(event := self._events.get(timeout=end - clock.monotonic()), kind):
            pass
        return event

    def close(self) -> None:
        self._call(self._jobs.close)

    def _call(self, function: Callable[[], Any]) -> Any:
        async def on_loop() -> Any:
            return None if (result := function()) is None else await result

        return self._loop.run(on_loop()) if self._loop else function()


Start = Callable[..., Controller]


@pytest.fixture(params=["threads", "asyncio"])
def start(request: pytest.FixtureRequest, fresh_namespace: str) -> Iterator[Start]:
    """Yield a function that starts a controller on the given endpoints. The caller closes it."""
    with contextlib.closing(LoopThread()) as loop:

        def start(*endpoints: str) -> Controller:
            etcd = {"endpoints": endpoints, "timeout": 4.0}
            settings = {
                "etcd": etcd,
                "namespace": fresh_namespace,
                "session": {"ttl": TTL},
                "disposable": True,
            }
            return Controller(settings, loop if request.param == "asyncio" else None)

        yield start


@pytest.fixture
def controller(start: Start, links: list[Link]) -> Iterator[Controller]:
    with contextlib.closing(start(*(link.name for link in links))) as controller:
        yield controller
        release(links)


def test_long_read_replaces_a_dead_connection(start: Start, proxy: Proxy, calls: Calls) -> None:
    with contextlib.closing(start(proxy.address)) as controller:
        calls.before(RANGE, 1, proxy.swallow_replies)
        controller.renew_now()
        controller.next(Renewed)


@pytest.mark.second_tier
def test_long_read_reports_each_timeout_and_extends_the_lease_from_the_send(
    controller: Controller, links: list[Link], calls: Calls
) -> None:
    read_at: list[float] = []

    def delay_read() -> None:
        read_at.append(clock.monotonic())
        hold(links)

    calls.before(RANGE, 1, delay_read)
    controller.renew_now()
    assert [controller.next(RenewalFailed).times for _ in range(2)] == [1, 2]
    release(links)
    controller.next(Renewed)
    assert KEEP_ALIVE not in calls[calls.index(RANGE, calls.index(KEEP_ALIVE)) :]
    assert controller.state.session.deadline <= read_at[0] + 0.9 * TTL


@pytest.fixture
def endless_read(controller: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    """Begin a renewal whose quorum read hangs while all else works, as with a stalled disk."""
    call, reading = Http2Channel.call, threading.Event()

    async def hanging_call(channel: Http2Channel, method: str, *args: Any, **keys: Any) -> Any:
        if method == RANGE and not args[0].range_end:
            reading.set()
            await keys["new_results"]().get(2 * WAIT)
        return await call(channel, method, *args, **keys)

    monkeypatch.setattr(Http2Channel, "call", hanging_call)
    monkeypatch.setattr(Http2Channel, "retire", lambda *_, **__: None)  # the watch stays open
    controller.renew_now()
    assert reading.wait(WAIT)


@pytest.mark.usefixtures("endless_read")
@pytest.mark.second_tier
def test_revocation_ends_the_long_read(controller: Controller, links: list[Link]) -> None:
    links[0].node.cli("lease", "revoke", f"{lease_of(controller.state.session.id):x}")
    assert controller.next(SessionLost).why == "the store ended the session"


@pytest.mark.usefixtures("endless_read")
def test_close_ends_the_long_read(controller: Controller) -> None:
    controller.next(RenewalFailed)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(controller.close).result(WAIT)
