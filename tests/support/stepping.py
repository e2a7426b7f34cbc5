"""Run protocol operations one effect at a time, on a memory server and in virtual time.

There are no threads: a test stops a `Call` at a request, lets other clients act, and continues it.
A background loop runs only when the test asks for it. Time passes only while a call waits.
"""

from __future__ import annotations

from math import inf

import pytest
from msgspec.structs import replace

from distjob._clients.base import extensions
from distjob.errors import BackendUnavailable, DistjobError
from distjob.limits.announcements import ANNOUNCEMENT
from distjob.limits.arguments import permit_items, permit_request
from distjob.limits.kind import RESOURCE
from distjob.limits.protocol import add_limits, begin_limited
from distjob.protocol import admin, effects, lease, shutdown
from distjob.protocol.async_job import detach_job
from distjob.protocol.begin import begin
from distjob.protocol.begin_many import Item
from distjob.protocol.effects import Commit, Receive, Wait
from distjob.protocol.housekeeping import callback_loop, housekeeping_loop
from distjob.protocol.keepalive import keepalive_loop, open_session
from distjob.protocol.requests import AdoptRequest, JobRequest
from distjob.protocol.wait import dispatch
from distjob.rules.jobs import AsyncJob, Job, OnOwnerLoss
from distjob.rules.keys import Key
from distjob.rules.ticket import Owner
from distjob.store import Paused, Recovered, Versioned
from distjob.testing.memory import MemoryServer
from support.state import KEY, client_state

TTL, WAIT = 100.0, 5.0
MAX_STEPS = 2000

MODIFY = JobRequest("test", job=Job.MODIFY)
BACKUP = JobRequest("test", job=Job.ASYNC, kind=AsyncJob.BACKUP)
DURABLE = replace(BACKUP, on_owner_loss=OnOwnerLoss.ORPHAN)
"""An async job that outlives its owner."""
ADOPT = AdoptRequest("test", kind=AsyncJob.BACKUP)
POOL, ANNOUNCED = Key(RESOURCE, "pool"), Key(ANNOUNCEMENT, "vm")

LOCAL_EFFECTS = (
    Wait,
    effects.Interrupt,
    effects.Spawn,
    effects.Call,
    effects.Report,
    effects.OnShard,
)
"""The effects that send no request to the store."""


class Cancelled(BaseException):
    """Stands for the cancellation of a task, or for Ctrl-C."""


def step_of(job):
    """Return the request for a step of an async job."""
    ticket = job.ticket
    return JobRequest("test", job=Job.ASYNC_NESTED, kind=ticket.kind, parent=ticket.id, for_job=job)


class Server(MemoryServer):
    """A store that can lose writes and pause grants. It is also the clock of all clients."""

    def __init__(self):
        super().__init__(self.monotonic)
        self.now = self._wall = 1000.0
        self.paused_until = 0.0
        self.calls = []
        self._replica, self._epoch = {}, 0

    def monotonic(self):
        return self.now

    def wall(self):
        self._wall += 0.01
        return self._wall

    def keep_alive(self, session):
        return super().keep_alive(session) and (Recovered(self._epoch) if self._epoch else True)

    def commit(self, vm, expected, value, author, wake):
        if self.now < self.paused_until and getattr(value, "exclusive", 0) and self._alive(author):
            return Paused(self.paused_until - self.now, "of a fail-over")
        return super().commit(vm, expected, value, author, wake)

    def receive(self, session, timeout):
        if not (events := self.take(session)):
            self.now += timeout
        return events

    def read_stage(self):
        return self.stage

    def settle(self, session):
        """Do nothing, because no request arrives late."""

    def interrupt(self):
        """Do nothing, because no request blocks."""

    def replicate(self):
        self._replica = dict(self._values)

    def fail_over(self):
        """Lose the writes since the last `replicate`, but keep the sessions."""
        self._values, self._epoch = dict(self._replica), self._epoch + 1

    def damage(self, key=KEY):
        self._version += 1
        self._values[key.stored] = Versioned(self._version, b"damaged")

    def record(self, key=KEY):
        stored = self.read(key.stored)
        return key.kind.decode(key.name, stored.version, stored.value)

    def holders(self, key=KEY):
        """Return the controller of each holder, or else "orphaned" or "detached"."""
        return [
            str(getattr(holder, "owner_gone", None) or holder.ticket.owner.controller)
            for _, holder in self.record(key).holders()
        ]

    def waiters(self, key=KEY):
        return [ticket.owner.controller for ticket in self.record(key).queue]


class Call:
    """An operation or a plan in progress. ``effect`` is its pending effect, or None at its end."""

    def __init__(self, peer, op, *, is_plan=False):
        self.peer, self._steps, self._replies = peer, 0, []
        self._op = self._run_plan(op) if is_plan else op
        peer.store.calls.append(self)
        self.answer(None)

    def _run_plan(self, plan):
        resume, value = plan.send, None
        while True:
            try:
                self.peer, op = resume(value)
            except StopIteration as stop:
                return stop.value
            try:
                resume, value = plan.send, (yield from op)
            except GeneratorExit:
                plan.close()
                raise
            except (Exception, Cancelled) as error:  # noqa: BLE001  thrown into the plan
                resume, value = plan.throw, error

    def answer(self, reply):
        """Continue with this reply or exception, in place of the store's."""
        self._steps, self._replies = self._steps + 1, []
        assert self._steps < MAX_STEPS, "the call does not end"
        resume = self._op.throw if isinstance(reply, BaseException) else self._op.send
        try:
            self.effect = resume(reply)
        except StopIteration as stop:
            self.effect, self.result = None, stop.value
        return self

    def step(self):
        assert self.effect is not None, "the call has returned"
        return self.answer(self._replies[0] if self._replies else self.peer.perform(self.effect))

    def before(self, kind, key=None):
        """Run until the next request of this type. Commits that will conflict do not count."""
        while self._replies or not _matches(self.effect, kind, key) or self._conflicts():
            self.step()
        return self

    def after(self, kind, key=None):
        """Like `before`, but let the store execute the request, and delay only its reply."""
        self.before(kind, key)
        self._replies = [self.peer.perform(self.effect)]
        return self

    def lose_reply(self):
        return self.answer(BackendUnavailable("no reply", unanswered=True))

    def lose_two_replies(self, kind):
        """Let the store execute the next two requests of this type, and lose both replies.

        The second failure takes longer than any call retries.
        """
        self.after(kind).lose_reply().after(kind)
        self.peer.store.now += WAIT
        return self.lose_reply()

    def until_waiting(self):
        """Run until the call would sleep."""
        while True:
            effect = self.before(Wait | Receive).effect
            if isinstance(effect, Receive) and (events := self.peer.store.take(effect.session)):
                self.answer(events)
            elif isinstance(effect, Wait) and effect.signal and effect.signal.is_set():
                self.step()
            else:
                return self

    def wake(self):
        """End the call's sleep before any time has passed."""
        return self.answer(() if isinstance(self.effect, Receive) else None)

    def finish(self):
        while self.effect is not None:
            self.step()
        return self.result

    def raises(self, error, match=None):
        """Run until the call fails with ``error``, and return the exception."""
        with pytest.raises(error, match=match) as caught:
            self.finish()
        return caught.value

    def cancel(self):
        with pytest.raises(Cancelled):
            self.answer(Cancelled()).finish()

    def close(self):
        """Stop the call without any further request."""
        self._op.close()

    def _conflicts(self):
        effect, read = self.effect, self.peer.store.read
        return isinstance(effect, Commit) and effect.expected != read(effect.key.stored).version


def _matches(effect, kind, key):
    return isinstance(effect, kind) and key in (None, getattr(effect, "key", None))


class Peer:
    """A client. A second peer in the same call stands for its connection to another shard."""

    def __init__(self, server, name, *, history=False):
        self.store = server
        self.state = client_state(
            owner=Owner(name, "host", 1),
            ttl=TTL,
            clock=server,
            has_hooks=True,
            pauses=True,
            has_ranges=True,
            reports_ends=True,
            extensions=extensions(history),
        )
        self.reconnect()
        self.run(open_session)

    # -- the driver ----------------------------------------------------------------------------

    def start(self, operation, *args, **options):
        return Call(self, operation(self.state, *args, **options))

    def run(self, operation, *args, **options):
        return self.start(operation, *args, **options).finish()

    def perform(self, effect):
        if not isinstance(effect, LOCAL_EFFECTS) and _matches(effect, *self._refused):
            return BackendUnavailable("connection refused", full=self._full)
        try:
            return effect.perform(self)
        except DistjobError as error:  # from another shard
            return error

    def wait(self, signal, seconds):
        if signal is self.state.sessions.ready:
            self.renew()
        if not (signal and signal.is_set()):
            self.store.now += max(0.0, seconds)

    def scan(self):
        return self.store.scan()

    def spawn(self, op):
        try:
            Call(self, op).finish()
        except DistjobError as error:
            pytest.fail(f"a background operation has raised {error!r}")

    def call(self, callbacks):
        for callback in callbacks:
            callback()

    def report(self, what, error):
        raise error

    # -- background loops and faults -----------------------------------------------------------

    def renewal(self):
        """Start the keep-alive loop with a renewal that is due."""
        self.state.sessions.suspect_current(self.store.now)
        return self.start(keepalive_loop)

    def renew(self):
        """Renew the session, or notice its end and open another."""
        self.renewal().until_waiting().close()

    def receive(self):
        for event in self.store.take(self.state.session.id):
            dispatch(self.state, event)

    def run_callbacks(self):
        self.start(callback_loop).until_waiting().close()

    def housekeep(self):
        """Run one round of housekeeping, without receiving messages."""
        self.start(housekeeping_loop).before(Wait | Receive).close()

    def catch_up(self):
        """Reconnect, and do all background work that is due."""
        self.reconnect()
        self.renew()
        self.receive()
        self.run_callbacks()
        self.housekeep()

    def disconnect(self, kind=object, key=None, *, full=False):
        """Make all requests fail, or only those of this type and for this key."""
        self._refused, self._full = (kind, key), full

    def reconnect(self):
        self.disconnect(())

    def expire(self):
        """End the session in the store. The client does not know yet."""
        self.store.close_session(self.state.session.id)

    def miss_deadline(self):
        """Let the session's local deadline pass. The store still has the session."""
        self.state.session.deadline = self.store.now

    # -- calls ---------------------------------------------------------------------------------

    def request(self, request=MODIFY, vm="vm", wait=WAIT):
        return self.start(begin, vm, request, None if request.adopts else wait)

    def begin(self, request=MODIFY, vm="vm"):
        return self.request(request, vm).finish()

    def acquire(self, name="pool", **options):
        return self.begin(permit_request(name, {}, **options), name)

    def request_all(self, requests, limits=None, *, wait=WAIT, hold=inf, shard=None):
        """Start a call for the ``requests`` by VM. ``shard`` takes the permits."""
        items = [(self, Item(*item)) for item in requests.items()]
        plan = begin_limited(self._permits(limits, shard), items, self.store.now, wait, hold)
        return Call(self, plan, is_plan=True)

    def request_limited(self, request=BACKUP, **options):
        return self.request_all({"vm": request}, {"pool": 1}, **options)

    def begin_limited(self, request=BACKUP, **options):
        [(_, job)] = self.request_limited(request, **options).finish()
        return job

    def add_limits(self, job, names=("pool",), shard=None):
        permits = self._permits(dict.fromkeys(names, 1), shard)
        return Call(self, add_limits(self, job, permits, self.store.now, WAIT), is_plan=True)

    def _permits(self, limits, shard):
        if shard is not None:
            self.state.run_on_shard = shard.state.run_on_shard = lambda name, operation: (
                shard if name in limits else self
            ).run(operation)
        return [(shard or self, item) for item in permit_items(limits, {}, "test")]

    def end(self, job):
        self.run(lease.end, job)

    def detach(self, job):
        self.run(detach_job, job)

    def abort(self, ticket=""):
        return self.run(admin.abort, "vm", "stop", ticket)

    def evict(self, key=KEY, *, waiters=False):
        """Evict all holders of a record, or all its waiters."""
        record = self.store.record(key)
        tickets = record.queue if waiters else [holder.ticket for _, holder in record.holders()]
        return self.run(admin.evict, key.name, [ticket.id for ticket in tickets], "stop", key.kind)

    def closing(self):
        self.state.close()
        return self.start(shutdown.close)

    def holds(self, job):
        return job.is_valid(self.store.now)

    def events(self, kind):
        return [event for event in self.state.outbox.events if isinstance(event, kind)]


@pytest.fixture
def store():
    server = Server()
    yield server
    for call in server.calls:
        call.close()


@pytest.fixture
def a(store):
    return Peer(store, "a")


@pytest.fixture
def b(store):
    return Peer(store, "b")


@pytest.fixture
def c(store):
    return Peer(store, "c")
