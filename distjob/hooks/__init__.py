"""Hooks: callables that receive an event whenever a client's jobs or session change.

This package exports the event classes and the `Hook` protocol. Three hooks are included:

- `distjob.hooks.logs.LogHook` writes events to the standard `logging` module.
- `distjob.hooks.metrics.Metrics` exports Prometheus metrics (extra ``metrics``).
- `distjob.hooks.otel.Spans` creates OpenTelemetry spans (extra ``otel``).
"""

from distjob.hooks.events import (
    AbortRequested,
    Begun,
    Blocker,
    Concluded,
    Ended,
    Event,
    Evicted,
    Fate,
    GaveUp,
    HistoryDropped,
    Hook,
    How,
    JobEvent,
    Lost,
    Refused,
    RenewalFailed,
    Renewed,
    SessionEvent,
    SessionLost,
    SessionOpened,
    Stalled,
    StoreFailed,
    StoreSlow,
    TimedOut,
    Waiting,
)

__all__ = [
    "AbortRequested",
    "Begun",
    "Blocker",
    "Concluded",
    "Ended",
    "Event",
    "Evicted",
    "Fate",
    "GaveUp",
    "HistoryDropped",
    "Hook",
    "How",
    "JobEvent",
    "Lost",
    "Refused",
    "RenewalFailed",
    "Renewed",
    "SessionEvent",
    "SessionLost",
    "SessionOpened",
    "Stalled",
    "StoreFailed",
    "StoreSlow",
    "TimedOut",
    "Waiting",
]
