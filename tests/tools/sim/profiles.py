"""Fault profiles: which faults a simulation run injects, and how often.

This module holds only the numbers. `network` implements the faults of requests and events, and
`faults` implements those of whole controllers and of the store.
"""

from __future__ import annotations

import msgspec

FAULT_PERIOD = 6.0
"""Crashes, outages and other scheduled faults start within this many virtual seconds."""
REQUEST_TIMEOUT = 0.5
"""The longest time in seconds that a simulated client waits for a reply."""


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The faults of a run. A float is a probability, and an int is the maximum count per run."""

    name: str
    refused_requests: float = 0.0
    """The connection is refused, so the request is never sent."""
    lost_requests: float = 0.0
    """The request times out and is not applied."""
    lost_replies: float = 0.0
    """The request times out but is applied."""
    late_writes: float = 0.0
    """A write to a VM's record (a commit or an append) is applied after it has timed out."""
    resent_commits: float = 0.0
    """The client library sends a commit twice. The caller gets the second reply."""
    lost_events: float = 0.0
    """A wake-up event, which tells a client that a record has changed, is lost. Half of the losses
    are silent, and half are reported as `Missed`.
    """
    slow_events: float = 0.0
    """A wake-up event is delayed by up to one TTL."""
    duplicate_events: float = 0.0
    """A wake-up event is delivered twice."""
    crashes: int = 0
    """A controller crashes."""
    partitions: int = 0
    """One controller cannot reach the store for a while."""
    restarts: int = 0
    """The store is down for a while."""
    wipes: int = 0
    """The store loses all data in a restart. Its versions keep increasing."""
    suspensions: int = 0
    """A controller's process is suspended while its monotonic clock keeps running."""
    clock_jumps: int = 0
    """A wall clock is set forward or back by an hour."""
    closes: int = 0
    """A client is closed while it is in use."""
    drift: float = 0.0
    """Not a probability: the largest relative error in the rate of a monotonic clock."""
    sweeps: bool = False
    """Whether every controller periodically removes the jobs of expired sessions."""
    hold_limits: float = 0.0
    """A job is begun with a short limit on how long it may be held."""
    cancels: float = 0.0
    """A call is cancelled. The same probability applies to cancelling it again."""
    aborts: float = 0.1
    """A worker aborts an async job instead of beginning a job."""
    evictions: float = 0.02
    """A worker evicts the jobs of others instead of beginning a job."""
    lease_checks: float = 0.6
    """The holders of a run check their lease before each write to the guarded resource."""
    max_vms: int = 3
    """The most VMs that a run uses."""

    crowded: bool = False
    """Whether many short jobs use one VM."""

    @property
    def lossy(self) -> bool:
        """Whether individual requests can fail."""
        return bool(
            self.refused_requests or self.lost_requests or self.lost_replies or self.late_writes
        )


# A profile's name is part of the random seed, so renaming a profile changes all its runs.
_PROFILES = (
    Profile(name="calm", cancels=0.1),
    Profile(
        name="lossy", refused_requests=0.04, lost_requests=0.04, lost_replies=0.06, cancels=0.05
    ),
    Profile(name="late", late_writes=0.08, resent_commits=0.08, cancels=0.1),
    Profile(name="crash", crashes=4, cancels=0.05),
    Profile(name="cut", partitions=3, restarts=1, cancels=0.05),
    Profile(name="wipe", restarts=2, wipes=2, partitions=1),
    Profile(name="sleep", suspensions=4, cancels=0.05),
    Profile(
        name="deaf", lost_events=0.4, slow_events=0.2, duplicate_events=0.2, crashes=1, cancels=0.05
    ),
    Profile(name="clocks", clock_jumps=4, drift=0.03, crashes=1, closes=1, cancels=0.05),
    Profile(
        name="limits",
        hold_limits=0.5,
        crashes=1,
        partitions=1,
        suspensions=1,
        lost_replies=0.02,
        cancels=0.05,
    ),
    Profile(
        name="swept",
        sweeps=True,
        lost_replies=0.03,
        late_writes=0.03,
        crashes=3,
        suspensions=2,
        partitions=1,
        closes=1,
    ),
    Profile(
        name="crowded",
        crowded=True,
        lost_replies=0.03,
        late_writes=0.03,
        resent_commits=0.03,
        crashes=2,
        suspensions=1,
        cancels=0.05,
    ),
    Profile(
        name="storm",
        refused_requests=0.02,
        lost_requests=0.02,
        lost_replies=0.03,
        late_writes=0.03,
        resent_commits=0.03,
        lost_events=0.2,
        slow_events=0.1,
        duplicate_events=0.1,
        crashes=2,
        partitions=2,
        restarts=1,
        wipes=1,
        suspensions=2,
        clock_jumps=2,
        closes=1,
        drift=0.03,
        cancels=0.08,
    ),
)
PROFILES = {profile.name: profile for profile in _PROFILES}
