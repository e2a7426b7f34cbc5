"""Let one host make a long listing for all, so that its cost does not grow with their number.

Every ``sync`` makes a listing while that is short. Once it is long, the store has a *timestamp* for
it, and only the host that replaces an old timestamp makes it.

An extra listing is harmless. So a host also makes it if its clock is far from the timestamp, or if
the store refuses the write: a full store must not prevent the cleanup that frees it.
"""

from __future__ import annotations

from contextlib import suppress

from distjob.errors import RecordError
from distjob.protocol.effects import Op
from distjob.protocol.ranges import META
from distjob.protocol.retry import STORE_ERRORS
from distjob.protocol.rewrite import commit_value, read_value
from distjob.protocol.state import ClientState, Session
from distjob.rules.keys import RangeKey
from distjob.store import ABSENT

SHORT = 30
"""The most entries of a short listing. It costs about as much as a host's own guests."""
INTERVAL = 30.0
"""Minimum time between two long listings, in seconds."""


class SharedListing:
    """One host's attempt to make the listing ``name``. The namespace must have ranges."""

    def __init__(self, state: ClientState, session: Session, name: str) -> None:
        self._clock, self._session, self._key = state.clock, session, RangeKey(META, name)
        self._version = ABSENT

    @property
    def was_long(self) -> bool:
        """Whether `begin` has found a timestamp."""
        return self._version != ABSENT

    def begin(self) -> Op[bool]:
        """Return whether this host makes the listing. Raises as `commit_value`."""
        try:
            stored = yield from read_value(self._key)
        except RecordError:
            return True
        if stored.version == ABSENT:
            return True
        with suppress(ValueError):
            if abs(self._clock.wall() - float(stored.value or b"")) < INTERVAL:
                return False
        self._version = stored.version
        with suppress(*STORE_ERRORS):
            if (version := (yield from self._commit(is_long=True))) is None:
                return False
            self._version = version
        return True

    def finish(self, *, is_long: bool) -> Op[None]:
        """Add or remove the timestamp, after the listing. Raises `SessionEnded`."""
        if is_long != self.was_long:
            with suppress(*STORE_ERRORS):
                yield from self._commit(is_long=is_long)

    def _commit(self, *, is_long: bool) -> Op[int | None]:
        value = b"%.3f" % self._clock.wall() if is_long else None
        return commit_value(self._session, self._key, self._version, value)
