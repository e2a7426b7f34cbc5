"""The pytest suites that every backend must pass.

`StoreContract` tests a store whose servers are healthy. `FaultContract` tests it with lost replies,
hanging servers and cancelled tasks. Both test the `distjob.store.Store` interface and know nothing
about jobs. To use a suite, subclass it::

    class TestMyStore(StoreContract):
        @pytest.fixture
        def connect(self, tmp_path):
            stores = []
            def connect():
                stores.append(backends.connect("mystore", settings, namespace, 10.0))
                return stores[-1]
            yield connect
            for store in stores:
                store.close()

Each call of ``connect`` must return a new store on the same namespace, as a separate client would
get. Each test must get an empty namespace. Every claim in the store's `Guarantees` is tested, and
some claims need one of the fixtures ``settings``, ``restart``, ``lose``, ``fail_over``, ``entries``
and ``asked``.

    store.py    `StoreContract` and its fixtures
    values.py, appending.py, sessions.py, settling.py, wakeups.py, ranges.py, claims.py   its tests
    faults/     `FaultContract` and its tests
    helpers.py  shared helpers, which a backend's own tests may also use
"""

from __future__ import annotations

from distjob.testing.contract.faults import FaultContract, Harness
from distjob.testing.contract.helpers import (
    EVENT_TIMEOUT,
    SHORT,
    TTL,
    Connect,
    committed,
    increment,
    receive_woken,
    try_until,
    wait_until_ended,
)
from distjob.testing.contract.store import StoreContract

PATIENCE = EVENT_TIMEOUT
"""The former name of `EVENT_TIMEOUT`."""

__all__ = [
    "EVENT_TIMEOUT",
    "PATIENCE",
    "SHORT",
    "TTL",
    "Connect",
    "FaultContract",
    "Harness",
    "StoreContract",
    "committed",
    "increment",
    "receive_woken",
    "try_until",
    "wait_until_ended",
]
