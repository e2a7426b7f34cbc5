"""Replay every recorded trace of libvirt 9.0.0 against the job rules and compare each step.

A step is one call in a trace. The mask lists the sync jobs that an async job allows.
"""

import json
from pathlib import Path

import pytest

from distjob.rules.async_job import amend
from distjob.rules.jobs import AgentJob, AsyncJob, Job, mask_of
from distjob.rules.messages import libvirt_text
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Owner, Ticket, Verdict

VECTORS = Path(__file__).parents[2] / "vectors"
TRACES = json.loads((VECTORS / "libvirt-9.0.0-traces.json").read_text())
OWNER = Owner("libvirt", "host", 1)


class TraceRunner:
    """Applies the steps of a trace to one VM's record. Each actor is a session."""

    def __init__(self, max_queued):
        self.record = JobRecord()
        self.max_queued = max_queued
        self.count = 0

    def holder_of(self, actor, slot):
        """Assert that ``actor`` holds ``slot``, and return the id of its ticket."""
        holder = {"sync": self.record.sync, "agent": self.record.agent, "async": self.record.async_}
        assert holder[slot].ticket.session == actor
        return holder[slot].ticket.id

    def ticket(self, actor, op, args):
        self.count += 1
        fields = {
            "begin": lambda: {"job": Job(args[0])},
            "begin_nowait": lambda: {"job": Job(args[0])},
            "begin_agent": lambda: {"agent": AgentJob(args[0])},
            "begin_async": lambda: {"job": Job.ASYNC, "kind": AsyncJob(args[0])},
            "begin_nested": lambda: {
                "job": Job.ASYNC_NESTED,
                "kind": AsyncJob(args[0]),
                "parent": self.holder_of(actor, "async"),
            },
        }[op]()
        return Ticket(
            id=f"{actor}{self.count}",
            session=actor,
            owner=OWNER,
            api=f"api-{actor}",
            asked=self.count,
            **fields,
        )

    def step(self, actor, op, args):
        """Apply one step. Return its result, and libvirt's message if the queue was full."""
        if op.startswith("begin"):
            ticket = self.ticket(actor, op, args)
            verdict, self.record = self.record.request(
                ticket, wall=0.0, max_queued=self.max_queued, wait=op != "begin_nowait"
            )
            if verdict is Verdict.FULL:
                text = libvirt_text(self.record, ticket, full=True)
                return "refused", f"operation failed: {text}"
            name = {
                Verdict.GRANTED: "granted",
                Verdict.WAITING: "waiting",
                Verdict.BUSY: "refused",
            }[verdict]
            return name, None
        if op == "set_mask":
            mask = mask_of(Job(job) for job in args[0])
            self.record = amend(self.record, self.holder_of(actor, "async"), mask=mask, wall=0.0)
            return "set", None
        slot = {"end": "sync", "end_agent": "agent", "end_async": "async"}[op]
        self.record = self.record.end(self.holder_of(actor, slot), wall=0.0)
        return "ended", None


@pytest.mark.parametrize("trace", TRACES, ids=lambda trace: f"seed{trace['seed']}")
def test_rules_match_the_libvirt_trace(trace):
    runner = TraceRunner(trace["max_queued"])
    for number, step in enumerate(trace["steps"]):
        expect, before = step["expect"], runner.record.queue
        result, message = runner.step(step["actor"], step["op"], step["args"])
        runner.record = runner.record.at(number + 1)
        granted = [ticket for ticket in before if runner.record.holder_of(ticket.id)]
        assert result == expect["result"], number
        assert message == expect.get("message"), number
        # libvirt may grant any of these waiters; distjob must grant the oldest first.
        if one_of := expect.get("granted_one_of"):
            assert granted[0] == next(t for t in before if t.session in one_of), number
            assert {ticket.session for ticket in granted} <= set(one_of)
        else:
            assert sorted(ticket.session for ticket in granted) == expect["granted"], number
        if "mask" in expect:
            assert list(runner.record.async_.mask) == expect["mask"]
        assert not any(runner.record.admits(ticket) for ticket in runner.record.queue)
