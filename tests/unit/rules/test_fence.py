"""Fences: which older jobs a grant invalidates, the string form, and random histories.

A VM has three slots (sync, agent, async), each for one job. A token is the record version at a
grant. A fence has one floor per slot: the smallest token of that slot that was valid at the grant.
It is written ``vm_fence(own slots, sync floor, agent floor, async floor)``.
``fence.passed(floors)`` returns an own slot in which the fence is stale, or None if it is valid.
"""

from __future__ import annotations

import copy
import pickle
import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from distjob.errors import BadRequest
from distjob.rules.async_job import adopt, confirm
from distjob.rules.fence import KINDS, MAX_TOKEN, Fence, Origin, fence_of
from distjob.rules.jobs import AgentJob, AsyncJob, Job, OnOwnerLoss, Slot
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Owner, Ticket, Verdict

SYNC, AGENT, ASYNC = Slot
MIGRATION_OUT = AsyncJob.MIGRATION_OUT


def ticket(name: str, session: str = "s", **fields: object) -> Ticket:
    owner = Owner("ctl", "host", 1)
    return Ticket(id=name, session=session, owner=owner, api=name, asked=0.0, **fields)  # type: ignore[arg-type]


MODIFY = ticket("modify", job=Job.MODIFY)
QUERY = ticket("query", job=Job.QUERY)
SYNC_AND_AGENT = ticket("both", job=Job.QUERY, agent=AgentJob.MODIFY)
AGENT_ONLY = ticket("guest", agent=AgentJob.MODIFY)
MIGRATION = ticket("long", job=Job.ASYNC, kind=MIGRATION_OUT)
ORPHANABLE = ticket("kept", job=Job.ASYNC, kind=MIGRATION_OUT, on_owner_loss=OnOwnerLoss.ORPHAN)
ADOPTER = ticket("heir", "heirs", job=Job.ASYNC, kind=MIGRATION_OUT)


def step_of(parent: Ticket) -> Ticket:
    """Return the ticket of a step, a sync job that is nested in the async job ``parent``."""
    return ticket("step", job=Job.ASYNC_NESTED, kind=MIGRATION_OUT, parent=parent.id)


def vm_fence(own: tuple[Slot, ...], *floors: int) -> Fence:
    return Fence(own, *floors, "vm", "vm-42")


class History:
    """A VM's record. Each commit raises its version by 10."""

    def __init__(self) -> None:
        self.version = 0
        self.record = JobRecord()

    def commit(self, record: JobRecord) -> None:
        self.version += 10
        self.record = record.at(self.version)

    def begin(self, ticket: Ticket) -> Fence:
        verdict, record = self.record.request(ticket, wall=0.0)
        assert verdict is Verdict.GRANTED
        self.commit(record)
        self.record = confirm(self.record, ticket.id)
        return fence_of(self.record, ticket.id, "vm", "vm-42")

    def end(self, ticket: Ticket) -> None:
        self.commit(self.record.end(ticket.id, wall=0.0))

    def adopt(self, ticket: Ticket) -> Fence:
        verdict, record = adopt(self.record, ticket)
        assert verdict is Verdict.GRANTED
        self.commit(record)
        return fence_of(self.record, ticket.id, "vm", "vm-42")


@pytest.fixture
def vm() -> History:
    return History()


# -- single cases ---------------------------------------------------------------------------------


def test_fence_of_the_only_job_has_its_token_as_every_floor(vm: History) -> None:
    vm.commit(vm.record)
    for item, own in (
        (MODIFY, (SYNC,)),
        (AGENT_ONLY, (AGENT,)),
        (MIGRATION, (ASYNC,)),
        (SYNC_AND_AGENT, (SYNC, AGENT)),
    ):
        token = vm.version + 10
        assert vm.begin(item) == vm_fence(own, token, token, token)
        vm.end(item)


def test_async_floor_is_the_token_of_the_running_async_job(vm: History) -> None:
    vm.begin(MIGRATION)
    assert vm.begin(QUERY) == vm_fence((SYNC,), 20, 20, 10)
    vm.end(QUERY)
    assert vm.begin(SYNC_AND_AGENT) == vm_fence((SYNC, AGENT), 40, 40, 10)
    vm.end(SYNC_AND_AGENT)
    assert vm.begin(step_of(MIGRATION)) == vm_fence((SYNC,), 60, 60, 10)
    assert vm.begin(AGENT_ONLY) == vm_fence((AGENT,), 60, 70, 10)


def test_two_grants_of_one_commit_do_not_invalidate_each_other(vm: History) -> None:
    """This is the case of the recorded libvirt trace with seed 2113."""
    vm.begin(ticket("first", job=Job.DESTROY))
    for item in (ticket("abort", job=Job.ABORT), MIGRATION):
        vm.commit(vm.record.request(item, wall=0.0)[1])
    vm.end(ticket("first"))
    sync, async_fence = (fence_of(vm.record, name, "vm", "vm-42") for name in ("abort", "long"))
    assert (sync, async_fence) == (vm_fence((SYNC,), 40, 40, 40), vm_fence((ASYNC,), 40, 40, 40))
    assert sync.passed(async_fence.floors) is None is async_fence.passed(sync.floors)


def test_adoption_invalidates_the_expired_owner_and_its_step(vm: History) -> None:
    owner, step = vm.begin(ORPHANABLE), vm.begin(step_of(ORPHANABLE))
    vm.commit(vm.record.evict(["s"], wall=0.0))
    adopter = vm.adopt(ADOPTER)
    assert adopter == vm_fence((ASYNC,), 40, 40, 40)
    assert (owner.passed(adopter.floors), step.passed(adopter.floors)) == (ASYNC, SYNC)


def test_adoption_does_not_invalidate_a_running_step(vm: History) -> None:
    owner, step = vm.begin(MIGRATION), vm.begin(step_of(MIGRATION))
    vm.commit(vm.record.detach(MIGRATION.id, wall=0.0) or vm.record)
    adopter = vm.adopt(ADOPTER)
    assert adopter == vm_fence((ASYNC,), 20, 40, 40)
    assert (owner.passed(adopter.floors), step.passed(adopter.floors)) == (ASYNC, None)


def test_ownerless_async_job_does_not_lower_the_async_floor(vm: History) -> None:
    vm.begin(ORPHANABLE)
    vm.commit(vm.record.evict(["s"], wall=0.0))
    assert vm.begin(ticket("q", "other", job=Job.QUERY)) == vm_fence((SYNC,), 30, 30, 30)


def test_fence_computed_from_a_later_record_keeps_its_token_and_raises_other_floors(
    vm: History,
) -> None:
    vm.begin(MIGRATION)
    vm.begin(QUERY)
    vm.end(MIGRATION)
    assert fence_of(vm.record, QUERY.id, "vm", "vm-42") == vm_fence((SYNC,), 20, 20, 20)
    vm.begin(AGENT_ONLY)
    assert fence_of(vm.record, QUERY.id, "vm", "vm-42") == vm_fence((SYNC,), 20, 40, 20)


# -- string form and validation -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fence", "text"),
    [
        (Fence((SYNC,), 12, 12, 10), "sync:sync=12,agent=12,async=10"),
        (Fence((SYNC, AGENT), 7, 7, MAX_TOKEN), f"sync+agent:sync=7,agent=7,async={MAX_TOKEN}"),
        (Fence((AGENT, ASYNC), 1, 3, 3), "agent+async:sync=1,agent=3,async=3"),
        (vm_fence((SYNC,), 12, 12, 10), "sync:sync=12,agent=12,async=10,vm=vm-42"),
        (
            Fence((SYNC,), 7, 7, 7, "resource", "~a/é $(b),vm=%41"),
            "sync:sync=7,agent=7,async=7,resource=%7Ea%2F%C3%A9%20%24%28b%29%2Cvm%3D%2541",
        ),
    ],
)
def test_fence_round_trips_as_a_shell_safe_string_and_through_pickle(
    fence: Fence, text: str
) -> None:
    assert str(fence) == text
    assert Fence.parse(text) == fence
    assert pickle.loads(pickle.dumps(fence)) == copy.deepcopy(fence) == fence
    assert text.isprintable()
    assert not set(text) & set(" \t\"'\\$`&|;<>()*?[]{}~!#"), "contains a shell metacharacter"


@given(st.sampled_from(KINDS), st.text(min_size=1, max_size=63))
@example("vm", "€" * 85)
def test_any_name_round_trips_as_one_word(kind: Origin, name: str) -> None:
    fence = Fence((SYNC,), 7, 7, 7, kind, name)
    assert re.fullmatch(r"[\w%,.:=-]+", str(fence), re.ASCII)
    assert Fence.parse(str(fence)) == pickle.loads(pickle.dumps(fence)) == fence


@pytest.mark.parametrize(
    ("kind", "name"), [("vm", None), (None, "a"), ("disk", "a"), ("vm", ""), ("vm", b"a")]
)
def test_fence_rejects_an_invalid_kind_or_name(kind: object, name: object) -> None:
    with pytest.raises(BadRequest, match="together with a name"):
        Fence((SYNC,), 1, 1, 1, kind, name)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "text",
    [
        *("", "12", "sync", "sync:12", "sync:sync=1,agent=1", "sync:sync=1,agent=1,async=x"),
        *("sync:sync=1,agent=1,async=1 ", "sync:sync=1,agent=1,async=1\n", "x" * 10**6),
        *("sync:sync=0,agent=1,async=1", "sync:sync=-1,agent=1,async=1"),
        *("sync:agent=1,sync=1,async=1", f"sync:sync={MAX_TOKEN + 1},agent=1,async=1"),
        *("sync:sync=1,agent=1,async=" + "9" * 5000, "sync:sync=1,agent=1,async=١"),
        *(
            "disk:sync=1,agent=1,async=1",
            "+:sync=1,agent=1,async=1",
            "sync+:sync=1,agent=1,async=1",
        ),
        *("sync+sync:sync=1,agent=1,async=1", "agent+sync:sync=1,agent=1,async=1"),
        *("sync+agent:sync=1,agent=2,async=1", "SYNC:sync=1,agent=1,async=1"),
        *(
            f"sync:sync=1,agent=1,async=1,{name}"
            for name in ("", "vm=", "disk=a", "vm=a b", "vm=é", "vm=a%2", "vm=%FF", "vm=a,vm=b")
        ),
    ],
    ids=lambda text: text[:40],
)
def test_parse_rejects_an_invalid_string_with_a_short_message(text: str) -> None:
    with pytest.raises(BadRequest) as caught:
        Fence.parse(text)
    assert len(str(caught.value)) < 400
    assert "fence" in str(caught.value) or "token" in str(caught.value)


@pytest.mark.parametrize("own", [(), ("sync",), (AGENT, SYNC), (SYNC, SYNC), (None,)])
def test_fence_rejects_invalid_slots(own: object) -> None:
    with pytest.raises(BadRequest, match="one or more Slot members"):
        Fence(own, 1, 1, 1)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "token", [0, -1, MAX_TOKEN + 1, pytest.param(10**5000, id="huge"), True, 1.0, "1", None]
)
def test_fence_rejects_an_invalid_token(token: object) -> None:
    with pytest.raises(BadRequest, match="2\\*\\*63-1"):
        Fence((SYNC,), 1, 1, token)  # type: ignore[arg-type]


# -- random histories -----------------------------------------------------------------------------

SESSIONS = ("a", "b", "c")
JOBS = st.sampled_from([Job.QUERY, Job.MODIFY, Job.ABORT, Job.ASYNC, None])
ACTIONS = st.one_of(
    st.tuples(st.just("begin"), st.sampled_from(SESSIONS), JOBS, st.booleans()),
    st.tuples(st.just("step"), st.integers(0, 3)),
    st.tuples(st.just("end"), st.integers(0, 3)),
    st.tuples(st.just("die"), st.sampled_from(SESSIONS)),
    st.tuples(st.sampled_from(["detach", "adopt", "discard"])),
    st.tuples(st.just("write"), st.integers(0, 9)),
)


class RandomHistory(History):
    """A history in which current and former holders write to one resource in any order."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.fences: dict[str, Fence] = {}
        self.held_at_grant: dict[str, set[str]] = {}
        """For each granted ticket, the tickets that held a job at the time of its grant."""
        # For each slot, the highest floor that the resource has accepted.
        self.marks: dict[Slot, int] = {}
        self.writers: list[str] = []

    def commit(self, record: JobRecord) -> None:
        if record == self.record:
            return
        super().commit(record)
        for holder in self.record.owners():
            name = holder.ticket.id
            if holder.token == self.version:
                self.fences[name] = fence_of(self.record, name, "vm", "vm-42")
                self.held_at_grant[name] = self.owners()
            else:  # a fence computed from a later record never has lower floors
                later, first = (
                    fence_of(self.record, name, "vm", "vm-42").floors,
                    self.fences[name].floors,
                )
                assert all(later[slot] >= first[slot] for slot in Slot)

    def owners(self) -> set[str]:
        return {holder.ticket.id for holder in self.record.owners()}

    def new_ticket(self, session: str, **fields: object) -> Ticket:
        self.count += 1
        return ticket(f"t{self.count}", session, **fields)

    def apply(self, action: str, *args: object) -> None:
        running = self.record.async_
        match action, *args:
            case "begin", str(session), job, bool(agent):
                kind = (
                    {"kind": MIGRATION_OUT, "on_owner_loss": OnOwnerLoss.ORPHAN}
                    if job is Job.ASYNC
                    else {}
                )
                agent = agent and job is not Job.ASYNC  # begin_async never requests an agent job
                agent_job = AgentJob.MODIFY if agent or job is None else None
                item = self.new_ticket(session, job=job, agent=agent_job, **kind)
                self.commit(self.record.request(item, wall=0.0)[1])
                self.record = confirm(self.record, item.id)
            case "step", int() if running and not running.owner_gone:
                parent = running.ticket
                step = {"job": Job.ASYNC_NESTED, "kind": MIGRATION_OUT, "parent": parent.id}
                item = self.new_ticket(parent.session, **step)
                self.commit(self.record.request(item, wall=0.0)[1])
            case "end", int(index) if owners := sorted(self.owners()):
                self.commit(self.record.end(owners[index % len(owners)], wall=0.0))
            case "die", str(session):
                self.commit(self.record.evict([session], wall=0.0))
            case ("detach",) if running and not running.owner_gone:
                self.commit(self.record.detach(running.ticket.id, wall=0.0) or self.record)
            case ("adopt",) if running and running.owner_gone:
                adopter = self.new_ticket("c", job=Job.ASYNC, kind=MIGRATION_OUT)
                self.commit(adopt(self.record, adopter)[1])
            case ("discard",) if running:
                self.commit(self.record.remove([running.ticket.id], wall=0.0))
            case "write", int(index) if self.fences:
                self.write(sorted(self.fences)[index % len(self.fences)])

    def write(self, name: str) -> None:
        """Write with the fence of ticket ``name``, and check the resource's decision."""
        fence = self.fences[name]
        superseded_by = [
            item
            for item in self.writers
            if self.is_newer(item, name) and name not in self.held_at_grant[item]
        ]
        refused = fence.passed(self.marks) is not None
        if name in self.owners():
            assert not refused, f"{name} holds its job, and {fence} was refused"
        if superseded_by:
            assert refused, f"{name} was superseded by {superseded_by}, but {fence} was admitted"
        if not refused:
            self.marks = {s: max(t, self.marks.get(s, 0)) for s, t in fence.floors.items()}
            self.writers.append(name)

    def is_newer(self, name: str, other: str) -> bool:
        return self.fences[name].token > self.fences[other].token


@pytest.mark.second_tier
@settings(max_examples=1000)
@given(st.lists(ACTIONS, max_size=40))
def test_superseded_fences_are_refused_and_current_holders_never_are(
    actions: list[tuple[object, ...]],
) -> None:
    vm = RandomHistory()
    for action in actions:
        vm.apply(*action)  # type: ignore[arg-type]
    for name in (*vm.owners(), *vm.fences):
        vm.write(name)
