"""Hook events and user callbacks that await delivery.

User code must not run inside an operation, whose code between two yields is atomic. So operations
only queue it here. The driver, which runs the operations, delivers the events at the next yield.
The callback loop, a background loop of the client, runs the callbacks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from distjob.hooks import Event, Evicted, Fate, SessionEvent, StoreFailed
from distjob.protocol.effects import Clock, Signal
from distjob.protocol.state.extension import Extension
from distjob.rules.keys import Key
from distjob.rules.messages import accepted_name
from distjob.rules.ticket import Holder
from distjob.rules.vm import SWEEPER


class Outbox:
    """The queues of events and callbacks."""

    def __init__(self, clock: Clock, callback_wakeup: Signal, *, has_hooks: bool) -> None:
        self._clock = clock
        self.has_hooks = has_hooks
        self.events: list[Event] = []
        """Events for the hooks and the log. The driver takes them by swapping the list."""
        self.callbacks: list[Callable[[], None]] = []
        self.callback_wakeup = callback_wakeup
        """Set when the callback loop has work."""
        self.extensions: tuple[Extension, ...] = ()
        """The features that observe this client."""
        self.end_observers: tuple[Extension, ...] = ()
        """The features that implement `Extension.job_ended`, which is called for every job."""

    def report_to(self, extensions: tuple[Extension, ...]) -> tuple[Extension, ...]:
        """Set the features that observe this client, and return them."""
        self.extensions = extensions
        self.end_observers = tuple(
            each for each in extensions if type(each).job_ended is not Extension.job_ended
        )
        return extensions

    def emit(self, event: Event) -> None:
        """Queue an event. Without hooks, queue only the warnings and the signs of an outage.

        Events about `SWEEPER` are dropped, because it is not a user's VM.
        """
        is_wanted = self.has_hooks or event.grave or isinstance(event, (SessionEvent, StoreFailed))
        if is_wanted and getattr(event, "vm", "") != SWEEPER.name:
            self.events.append(event)

    def emit_evicted(self, key: Key, job: Holder, how: Fate) -> None:
        """Queue the event that this client has removed another client's job or request.

        ``how`` is "orphaned" for an async job that stays in the record and has only lost its owner.
        For a waiter, ``job`` has the time of the request and the token 0.
        """
        ticket, seconds = job.ticket, max(0.0, self._clock.wall() - job.since)
        self.emit(
            Evicted(
                **key.fields,
                job=key.kind.job_name(ticket),
                job_name=accepted_name(ticket, job.more),
                token=job.token,
                ticket=ticket.id,
                api=str(ticket.api),
                controller=ticket.owner.controller,
                owner=ticket.owner,
                seconds=seconds,
                how=how,
            )
        )

    def add_callbacks(self, callbacks: Iterable[Callable[[], None]]) -> None:
        """Queue user callbacks. The caller sets `callback_wakeup` afterwards."""
        self.callbacks += callbacks

    def take_callbacks(self) -> tuple[Callable[[], None], ...]:
        """Remove and return the queued callbacks."""
        callbacks, self.callbacks = tuple(self.callbacks), []
        return callbacks
