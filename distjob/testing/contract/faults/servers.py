"""Fault tests for servers that are down, hanging, full, of the wrong kind or of a newer format.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf

import pytest

from distjob._util import clock, deadline
from distjob.errors import BackendUnavailable, ConfigError, DistjobError
from distjob.store import ABSENT, Committed, Store, Versioned, Woken
from distjob.testing.contract.faults.base import (
    TTL,
    Connect,
    FaultFixtures,
    assert_truthful,
    commit_with_retry,
    failed,
    receive_until,
)
from distjob.testing.contract.faults.harness import Harness
from distjob.testing.contract.helpers import committed, try_until
from distjob.testing.tcp_proxy import Proxy

FOREIGN_RESPONSES = (
    b"",
    b"HTTP/1.1 400 Bad Request\r\n\r\n",
    b"-ERR unknown command\r\n",
    b"\xff\xff\xff\xff",
)
VALUES_TO_FILL = 400
"""The number of 100 kB values that is certain to fill the server from `Harness.small`."""


class Servers(FaultFixtures):
    """A server problem is reported promptly, with the right error type and the server's address.

    ``failed`` returns the `BackendUnavailable` that a call raises. Its ``unanswered`` flag means
    that a change may have been applied.
    """

    def test_connect_to_closed_port_fails_and_names_address(
        self, harness: Harness, connect: Connect
    ) -> None:
        harness.need("network")
        with Proxy((harness.host, harness.port)) as closed_port:
            closed_port.refuse()
            start = clock.monotonic()
            error = failed(lambda: connect(closed_port.address, timeout=1.0))
            assert clock.monotonic() - start < TTL / 2
            assert not error.unanswered
            assert closed_port.address in str(error)
            closed_port.accept()

    @pytest.mark.parametrize("response", FOREIGN_RESPONSES, ids=lambda response: repr(response[:5]))
    def test_connect_to_wrong_kind_of_server_fails_and_names_address(
        self, harness: Harness, connect: Connect, response: bytes
    ) -> None:
        harness.need("network")
        with fake_server(response) as address:
            start = clock.monotonic()
            with pytest.raises(DistjobError, match=address) as caught:
                connect(address, timeout=1.0)
            assert clock.monotonic() - start < TTL / 2
            assert isinstance(caught.value, BackendUnavailable | ConfigError)

    def test_requests_to_hanging_server_time_out(self, harness: Harness, connect: Connect) -> None:
        harness.need("freeze")
        store = connect(timeout=1.0)
        session = store.open_session(3 * TTL, "me")
        harness.freeze()
        try:
            start = clock.monotonic()
            assert not failed(lambda: store.read("vm")).unanswered
            failed(lambda: store.keep_alive(session))
            assert clock.monotonic() - start < TTL / 2
        finally:
            harness.thaw()
        commit_with_retry(store, "vm", session)

    def test_caller_deadline_overrides_longer_request_timeout(
        self, harness: Harness, connect: Connect
    ) -> None:
        """The deadline covers all requests together, although each may take 8 s by itself."""
        harness.need("freeze")
        store = connect(timeout=8.0)
        session = store.open_session(3 * TTL, "me")
        store.read("vm")
        harness.freeze()
        start = clock.monotonic()
        deadline.wait_until(start + 0.5)  # sets the caller's deadline; it does not sleep
        try:
            error = failed(lambda: store.commit("vm", ABSENT, b"x", session, ()))
            for operation in (
                lambda: store.settle(session),
                lambda: store.read("vm"),
                lambda: store.remaining([session]),
                lambda: store.commit("other", ABSENT, b"x", session, ()),
            ):
                assert not failed(operation).unanswered, "a request was sent after the deadline"
            assert clock.monotonic() - start < 4.0
        finally:
            deadline.wait_until(inf)  # removes the deadline
            harness.thaw()
        assert_truthful(error, store, "vm")
        assert try_until(lambda: store.keep_alive(session))

    def test_full_server_still_allows_reads_renewals_and_removals(
        self, harness: Harness, connect: Connect
    ) -> None:
        harness.need("small")
        store = connect(harness.small())
        session = store.open_session(12 * TTL, "me")  # filling a server can be slow
        held = store.commit("vm", ABSENT, b"x", session, (session,))
        assert isinstance(held, Committed)
        error = failed(lambda: fill(store, session))
        assert str(error)
        assert store.read("vm") == Versioned(held.version, b"x")
        assert store.keep_alive(session)
        assert isinstance(store.commit("vm", held.version, None, session, ()), Committed)

    def test_mutual_tls_accepts_valid_and_rejects_invalid_settings(
        self, harness: Harness, connect: Connect
    ) -> None:
        harness.need("secured")
        server = harness.secured()
        check_basic_operations(connect(server.address, **server.right))
        for wrong in server.wrong:
            start = clock.monotonic()
            with pytest.raises(DistjobError) as caught:
                connect(server.address, timeout=1.0, **wrong)
            assert isinstance(caught.value, BackendUnavailable | ConfigError)
            assert clock.monotonic() - start < TTL

    # Stored data

    def test_namespace_with_unknown_format_is_refused(
        self, harness: Harness, connect: Connect, namespace: str
    ) -> None:
        harness.need("reformat")
        connect()
        harness.reformat(namespace)
        with pytest.raises(ConfigError, match=r"(format|layout) 99.*(format|layout) \d"):
            connect()

    @pytest.mark.parametrize("suffix", ["x", ".vm", "-_"])
    def test_namespaces_with_common_prefix_are_isolated(
        self, harness: Harness, connect: Connect, namespace: str, suffix: str
    ) -> None:
        harness.need("namespaces")
        store, other = connect(namespace=namespace), connect(namespace=namespace + suffix)
        session, other_session = store.open_session(TTL, "mine"), other.open_session(TTL, "theirs")
        for vm in ("vm", suffix, f"{suffix}/vm", f"../{namespace}/vm"):
            committed(other, vm, b"theirs", other_session)
            assert store.read(vm) == Versioned(ABSENT, None)
        assert list(store.scan()) == []
        version = committed(store, "vm", b"mine", session)
        assert dict(store.scan()) == {"vm": Versioned(version, b"mine")}
        assert {other.read(vm).value for vm, _ in other.scan()} == {b"theirs"}

    def test_large_value_is_returned_unchanged(self, connect: Connect) -> None:
        """The wake-up may omit the value."""
        store = connect()
        session = store.open_session(TTL, "me")
        value = b"x" * min(store.guarantees.largest_value or 1_000_000, 1_000_000)
        version = committed(store, "vm", value, session, session)
        events = receive_until(
            store, session, Woken("vm", version, value), Woken("vm", version, None)
        )
        assert len(events) == 1
        assert store.read("vm") == Versioned(version, value)
        assert dict(store.scan()) == {"vm": Versioned(version, value)}
        assert store.commit("vm", version, None, session, ()) is not None


def check_basic_operations(store: Store) -> None:
    """Check that sessions, commits, wake-ups and scans work on ``store``."""
    session = store.open_session(TTL, "me")
    assert try_until(lambda: store.keep_alive(session))
    version = committed(store, "vm", b"x", session, session)
    receive_until(store, session, Woken("vm", version, b"x"))
    assert [vm for vm, _ in store.scan()] == ["vm"]
    store.commit("vm", version, None, session, ())
    store.close_session(session)
    assert store.remaining([session]) == {session: 0.0}


def fill(store: Store, author: str) -> None:
    """Commit large values until the server is full and the store raises."""
    for number in range(VALUES_TO_FILL):
        store.commit(f"big-{number}", ABSENT, b"x" * 100_000, author, ())


@contextmanager
def fake_server(response: bytes) -> Iterator[str]:
    """Run a TCP server that answers every connection with ``response``. Yield its address."""
    with ExitStack() as connections, socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            while True:
                try:
                    connection = connections.enter_context(listener.accept()[0])
                    connection.settimeout(0.2)
                    with suppress(TimeoutError):  # a slow client gets the response too
                        connection.recv(1000)
                    connection.sendall(response)
                except OSError:
                    return

        thread = threading.Thread(target=serve, name="fake-server", daemon=True)
        thread.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
