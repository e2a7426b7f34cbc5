"""For tests in which a store loses its data under a connected client."""

import pytest

from distjob.errors import BackendUnavailable
from distjob.testing.contract import try_until


def open_after_data_loss(store, ttl, owner):
    """Check that the store is refused at first, skip the pause, and open a session."""
    opened = getattr(store, "verbs", None) or store.store
    opened._identity._ttl = 0.0

    def refuse():
        with pytest.raises(BackendUnavailable) as caught:
            store.open_session(ttl, owner)
        if "identity" not in str(caught.value):
            raise caught.value

    try_until(refuse)
    return try_until(lambda: store.open_session(ttl, owner))
