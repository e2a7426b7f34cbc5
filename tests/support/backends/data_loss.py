"""For tests in which a store loses its data under a connected client."""

import pytest

from distjob.errors import BackendUnavailable
from distjob.testing.contract import try_until


def open_after_data_loss(store, ttl, owner):
    """Check that opening a session first fails with an identity error, then open one.

    After a data loss, a store refuses new sessions for one TTL. This function sets that delay to
    zero.
    """
    opened = getattr(store, "operations", None) or store.store
    opened._identity._ttl = 0.0

    def assert_refused():
        with pytest.raises(BackendUnavailable) as caught:
            store.open_session(ttl, owner)
        if "identity" not in str(caught.value):
            raise caught.value

    try_until(assert_refused)
    return try_until(lambda: store.open_session(ttl, owner))
