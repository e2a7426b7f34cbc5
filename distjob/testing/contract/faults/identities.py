"""Fault tests for `Backend.identifies`: a client refuses a namespace with another identity."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial

import pytest

from distjob.backend.identity import Identity
from distjob.config import backends, load, open_backend, open_backend_async
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Store
from distjob.testing.contract.faults.base import TIMEOUT, TTL, FaultFixtures
from distjob.testing.contract.faults.harness import At, Harness
from distjob.testing.contract.helpers import try_until
from distjob.testing.sync_adapter import OnLoop
from distjob.testing.tcp_proxy import Proxy

PATIENT = 3600.0
"""The seconds for which a client refuses a new identity: longer than any test."""


class Identities(FaultFixtures):
    """The identity is checked at connect, for every new session, and on every new connection."""

    @pytest.fixture(params=["threads", "asyncio"])
    def connect_as(
        self, request: pytest.FixtureRequest, harness: Harness, namespace: str
    ) -> Iterator[Callable[..., Store]]:
        """Yield a function that opens a store with an `Identity`, and optionally an address."""
        at = partial(At, namespace=namespace, ttl=TTL, timeout=TIMEOUT)
        try:
            backend = backends.find(harness.settings(at(address=harness.address))["backend"])
        except (NotImplementedError, ConfigError):  # the harness may override `opened` instead
            pytest.skip("NOT TESTED: `identifies`; `Harness.section` names no installed backend")
        if not backend.identifies:
            pytest.skip("the backend does not claim `identifies`")
        with ExitStack() as stack:

            def connect_as(identity: Identity, address: str = harness.address) -> Store:
                arguments = load(harness.settings(at(address=address))), 0, identity
                if request.param == "asyncio":
                    store: Store = OnLoop(partial(open_backend_async, *arguments))
                else:
                    store = open_backend(*arguments)
                return stack.enter_context(closing(store))

            yield connect_as

    def test_connect_accepts_only_the_pinned_identity(
        self, connect_as: Callable[..., Store], namespace: str
    ) -> None:
        pinned = partial(Identity, namespace, PATIENT)
        with pytest.raises(ConfigError, match="has no identity"):
            connect_as(pinned(str(uuid.uuid4())))
        connect_as(first := Identity(namespace, PATIENT))
        connect_as(second := Identity(namespace, PATIENT))
        assert first.value == second.value != "", "two clients do not share one identity"
        connect_as(pinned(first.value)).open_session(TTL, "me")
        with pytest.raises(ConfigError, match=f"has the identity {first.value}"):
            connect_as(pinned(str(uuid.uuid4())))

    def test_new_session_is_refused_after_the_identity_changed(
        self, connect_as: Callable[..., Store], namespace: str
    ) -> None:
        store = connect_as(Identity(namespace, PATIENT))
        store.open_session(TTL, "me")
        new = replace_identity(connect_as, namespace)
        assert_refused(lambda: store.open_session(TTL, "me"), new)

    def test_new_connection_is_refused_after_the_identity_changed(
        self, proxy: Proxy, connect_as: Callable[..., Store], namespace: str
    ) -> None:
        """Another server would report every VM as idle and every session as ended."""
        store = connect_as(Identity(namespace, PATIENT), proxy.address)
        new = replace_identity(connect_as, namespace)
        proxy.cut()
        assert_refused(lambda: store.read("vm"), new)


def replace_identity(connect_as: Callable[..., Store], namespace: str) -> str:
    """Give the namespace a new identity, as ``distjob init --force`` does, and return it."""
    new = str(uuid.uuid4())
    try_until(lambda: connect_as(Identity(namespace, PATIENT, new, "always")))
    return new


def assert_refused(operation: Callable[[], object], identity: str) -> None:
    """Assert that ``operation`` fails because of ``identity``. Retry after other errors."""

    def attempt() -> None:
        try:
            operation()
        except BackendUnavailable as error:
            if f"has the identity {identity}" not in str(error):
                raise
        else:
            pytest.fail("the store accepted a namespace with another identity")

    try_until(attempt)
