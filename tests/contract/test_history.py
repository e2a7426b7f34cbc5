"""Run one scripted sequence of operations, which must give the same log on every store."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from distjob import AgentJob, AsyncJob, Client, DistjobError, Job
from distjob._util import clock
from distjob.rules.codec import decode, encode
from distjob.rules.ticket import Owner, Ticket
from distjob.store import Committed, Store
from support.fixtures.stores import KINDS_AND_APIS
from support.leases import keep

TIMEOUT = 20.0

# The first word of a line is usually the client; "d of 2" is client d with max_queued=2. A line
# that starts with "vm:" lists the holders and, after "|", the waiters. "0.1 s" is the call's
# timeout.
EXPECTED_LOG = """\
a modify on vm: granted
b try query on vm: busy
b query on vm, waiting: in line
c modify on vm, waiting: in line
c agent query on vm: granted
a agent modify on vm, 0.1 s: JobTimeout cannot acquire state change lock (held by agent=ask)
vm: sync=a agent=c | b c
a ends modify
b query: granted
vm: sync=b agent=c | c
b ends query
c modify: granted
c ends agent query
c ends modify
vm: idle
a migration out on vm: granted
b query on vm: granted
b modify on vm, 0.1 s: JobTimeout cannot acquire state change lock (held by monitor=migrate)
b modify on vm, waiting: in line
a step of migration out, 0.1 s: JobTimeout cannot acquire state change lock (held by monitor=q)
b ends query
a step of migration out: granted
b try destroy on vm: busy
a ends step
a allows modify
b modify: granted
vm: sync=b async=a |
a save on vm, 0.1 s: JobTimeout cannot acquire state change lock (held by monitor=migrate)
b ends modify
b ends modify: NotOwner
a ends migration out
d of 2 modify on vm: granted
d of 2 query on vm, waiting: in line
d of 2 query on vm: QueueFull cannot acquire state change lock (held by monitor=x)\
 due to max_queued limit
d of 2 destroy on vm, 0.1 s: JobTimeout cannot acquire state change lock (held by monitor=x)
d closes
vm: idle
a dead one holds vm, another is next in line
b modify on vm: granted
b ends modify
vm: idle
tokens rose with each grant
the store holds nothing
"""


class History:
    """Runs the steps of the script and logs the outcome of each."""

    def __init__(self, clients: Callable[..., Client], open_store: Callable[[], Store]) -> None:
        self.clients = clients
        self.open_store = open_store
        self.a, self.b, self.c = (clients(name) for name in "abc")
        self.log: list[str] = []
        self.tokens: list[int] = []
        self.pool = ThreadPoolExecutor(4)

    def step(self, label: str, call: Callable[[], Any]) -> Any:
        """Run ``call`` and log its outcome. Return its result, or None if it raised an error."""
        try:
            result = call()
        except DistjobError as error:
            text = getattr(error, "libvirt_text", "")
            self.log.append(f"{label}: {type(error).__name__}{' ' * bool(text)}{text}")
            return None
        if hasattr(result, "token"):
            self.tokens.append(result.token)
            self.log.append(f"{label}: granted")
        else:
            busy = label.split()[1] == "try"
            self.log.append(f"{label}: busy" if busy else label)
        return result

    def enqueue(self, label: str, call: Callable[[], Any]) -> Future[Any]:
        """Run ``call`` in a thread, and return its future once the request is in the queue."""
        before = len(self.a.status("vm").waiters)
        future = self.pool.submit(call)
        deadline, pause = clock.monotonic() + TIMEOUT, threading.Event()
        while len(self.a.status("vm").waiters) == before:
            assert clock.monotonic() < deadline
            assert not future.done(), future.result()
            pause.wait(0.005)
        self.log.append(f"{label}, waiting: in line")
        return future

    def await_grant(self, label: str, future: Future[Any]) -> Any:
        return self.step(label, lambda: future.result(TIMEOUT))

    def log_status(self) -> None:
        status = self.a.status("vm")
        if status.idle:
            self.log.append("vm: idle")
            return
        held = " ".join(f"{job.slot}={job.controller}" for job in status.holders)
        queue = " ".join(job.controller for job in status.waiters)
        self.log.append(f"vm: {held} | {queue}".rstrip())

    def sync_and_agent_jobs(self) -> None:
        a, b, c, step = self.a, self.b, self.c, self.step
        first = step("a modify on vm", lambda: a.begin("vm", Job.MODIFY, api="x"))
        step("b try query on vm", lambda: b.try_begin("vm", Job.QUERY))
        second = self.enqueue("b query on vm", lambda: b.begin("vm", Job.QUERY, api="x"))
        third = self.enqueue("c modify on vm", lambda: c.begin("vm", Job.MODIFY, api="x"))
        agent_query = step(
            "c agent query on vm", lambda: c.begin_agent("vm", AgentJob.QUERY, api="ask")
        )
        step("a agent modify on vm, 0.1 s", lambda: a.begin_agent("vm", AgentJob.MODIFY, wait=0.1))
        self.log_status()
        step("a ends modify", first.end)
        query = self.await_grant("b query", second)
        self.log_status()
        step("b ends query", query.end)
        modify = self.await_grant("c modify", third)
        step("c ends agent query", agent_query.end)
        step("c ends modify", modify.end)
        self.log_status()

    def async_job(self) -> None:
        a, b, step = self.a, self.b, self.step
        out = AsyncJob.MIGRATION_OUT
        job = step("a migration out on vm", lambda: a.begin_async("vm", out, api="migrate"))
        query = step("b query on vm", lambda: b.begin("vm", Job.QUERY, api="q"))
        step("b modify on vm, 0.1 s", lambda: b.begin("vm", Job.MODIFY, wait=0.1))
        waiter = self.enqueue("b modify on vm", lambda: b.begin("vm", Job.MODIFY, api="x"))
        step("a step of migration out, 0.1 s", lambda: job.nested(wait=0.1))
        step("b ends query", query.end)
        nested = step("a step of migration out", job.nested)
        step("b try destroy on vm", lambda: b.try_begin("vm", Job.DESTROY))
        step("a ends step", nested.end)
        step("a allows modify", lambda: job.allow(Job.MODIFY))
        modify = self.await_grant("b modify", waiter)
        self.log_status()
        step("a save on vm, 0.1 s", lambda: a.begin_async("vm", AsyncJob.SAVE, wait=0.1))
        step("b ends modify", modify.end)
        step("b ends modify", modify.end)
        step("a ends migration out", job.end)

    def queue_limit(self) -> None:
        d, step = self.clients("d", max_queued=2), self.step
        keep(step("d of 2 modify on vm", lambda: d.begin("vm", Job.MODIFY, api="x")))
        waiter = self.enqueue("d of 2 query on vm", lambda: d.begin("vm", Job.QUERY))
        step("d of 2 query on vm", lambda: d.begin("vm", Job.QUERY))
        step("d of 2 destroy on vm, 0.1 s", lambda: d.begin("vm", Job.DESTROY, wait=0.1))
        step("d closes", d.close)
        assert waiter.exception(TIMEOUT) is not None
        self.log_status()

    def expired_sessions(self) -> None:
        """Write a holder and a waiter directly into the record, then end their sessions."""
        store, owner = self.open_store(), Owner("dead", "host", 1)
        sessions = [store.open_session(10.0, "dead") for _ in range(2)]
        for session in sessions:
            current = store.read("vm")
            ticket = Ticket(
                id=f"{session}.1", session=session, owner=owner, api="x", asked=0.0, job=Job.MODIFY
            )
            record = decode("vm", current.version, current.value).request(ticket, wall=0.0)[1]
            reply = store.commit("vm", current.version, encode(record), session, ())
            assert isinstance(reply, Committed)
        self.log.append("a dead one holds vm, another is next in line")
        for session in sessions:
            store.close_session(session)
        store.close()
        lease = self.step("b modify on vm", lambda: self.b.begin("vm", Job.MODIFY))
        self.step("b ends modify", lease.end)
        self.log_status()


@pytest.mark.parametrize("open_store", KINDS_AND_APIS, indirect=True)
@pytest.mark.second_tier
def test_script_gives_the_same_log_on_every_store(clients, open_store):
    history = History(clients, open_store)
    with history.pool:
        history.sync_and_agent_jobs()
        history.async_job()
        history.queue_limit()
        history.expired_sessions()
    if history.tokens == sorted(set(history.tokens)):
        history.log.append("tokens rose with each grant")
    if history.a.list() == []:
        history.log.append("the store holds nothing")
    assert history.log == EXPECTED_LOG.splitlines()
