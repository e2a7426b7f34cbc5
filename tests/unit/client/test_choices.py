"""Tests of enum arguments: accepted members and strings, and the errors for other values."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum, StrEnum
from functools import partial
from typing import Any, get_args

import pytest

from distjob import AgentJob, AsyncJob, BadRequest, Client, Job, OnOwnerLoss, Slot
from distjob._util.text import suggestion
from distjob.fencing import Guard
from distjob.rules import jobs
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from distjob.testing.sync_adapter import ProxyClient
from support.leases import keep


class Mine(StrEnum):
    """An application's own enum, whose values also occur in distjob's enums."""

    MODIFY = "modify"
    SAVE = "save"
    RELEASE = "release"
    SYNC = "sync"


class Plain(Enum):
    """An application's own enum, whose members are not strings."""

    MODIFY = "modify"


CALLS: dict[str, Callable[[Any, Any], object]] = {
    "begin": lambda client, job: client.begin("vm", job),
    "try_begin": lambda client, job: client.try_begin("vm", job),
    "agent of begin": lambda client, job: client.begin("vm", Job.QUERY, agent=job),
    "agent of try_begin": lambda client, job: client.try_begin("vm", Job.QUERY, agent=job),
    "begin_agent": lambda client, job: client.begin_agent("vm", job),
    "begin_async": lambda client, job: client.begin_async("vm", job),
    "on_owner_loss": lambda client, value: client.begin_async("vm", "save", on_owner_loss=value),
    "adopt": lambda client, job: client.adopt("vm", job),
    # allow() sets the mask, the sync jobs that an async job allows. "mask" is the VM's name here.
    "allow": lambda client, job: keep(client.begin_async("mask", "save")).allow("query", job),
}
SYNC_JOB_NAMES = (
    "query, destroy, suspend, modify, abort, migration operation, modify migration safe"
)
ASYNC_JOB_NAMES = "migration out, migration in, save, dump, snapshot, start, backup, maintenance"
ACCEPTED_NAMES = {
    **dict.fromkeys(("begin", "try_begin", "allow"), SYNC_JOB_NAMES),
    **dict.fromkeys(("agent of begin", "agent of try_begin", "begin_agent"), "query, modify"),
    **dict.fromkeys(("begin_async", "adopt"), ASYNC_JOB_NAMES),
    "on_owner_loss": "release, orphan",
}
SYNC_HINT = "is a sync job; pass it to begin(), try_begin() or allow()"
AGENT_HINT = "is a guest agent job; pass it to begin_agent() or begin(..., agent=...)"
ASYNC_HINT = "is an async job; pass it to begin_async() or adopt()"
INTERNAL_HINT = "is an internal job type; use begin_async() or nested()"
POLICY_HINT = "is an on_owner_loss policy; pass it to begin_async(..., on_owner_loss=...)"
FOREIGN_HINT = "is not from a distjob enum; pass a member of {kinds} or its string value"
HINTS: list[tuple[object, str, str]] = [
    (Job.MODIFY, "Job.MODIFY", SYNC_HINT),
    (Job.ASYNC, "Job.ASYNC", INTERNAL_HINT),
    (Job.ASYNC_NESTED, "Job.ASYNC_NESTED", INTERNAL_HINT),
    (AgentJob.MODIFY, "AgentJob.MODIFY", AGENT_HINT),
    (AgentJob.QUERY, "AgentJob.QUERY", AGENT_HINT),
    (AsyncJob.SAVE, "AsyncJob.SAVE", ASYNC_HINT),
    (OnOwnerLoss.RELEASE, "OnOwnerLoss.RELEASE", POLICY_HINT),
    (Slot.SYNC, "Slot.SYNC", "is a slot; pass it to distjob.fencing.Guard"),
    (Mine.MODIFY, "Mine.MODIFY", FOREIGN_HINT),
    (Mine.SAVE, "Mine.SAVE", FOREIGN_HINT),
    (Mine.RELEASE, "Mine.RELEASE", FOREIGN_HINT),
    (Plain.MODIFY, "Plain.MODIFY", FOREIGN_HINT),
    ("suspend", "'suspend'", SYNC_HINT),
    ("dump", "'dump'", ASYNC_HINT),
    ("async", "'async'", INTERNAL_HINT),
    ("async nested", "'async nested'", INTERNAL_HINT),
    ("orphan", "'orphan'", POLICY_HINT),
]
"""A value, its form in an error message, and the hint for a call that does not accept it."""
ACCEPTED_ENUM = {
    "begin": Job,
    "try_begin": Job,
    "allow": Job,
    "agent of begin": AgentJob,
    "agent of try_begin": AgentJob,
    "begin_agent": AgentJob,
    "begin_async": AsyncJob,
    "adopt": AsyncJob,
    "on_owner_loss": OnOwnerLoss,
}


def is_accepted(call: str, value: object) -> bool:
    enum_type = ACCEPTED_ENUM[call]
    if isinstance(value, Enum) and not isinstance(value, Mine):  # `Mine` counts as text
        return type(value) is enum_type and value not in (Job.ASYNC, Job.ASYNC_NESTED)
    return str(value) in ACCEPTED_NAMES[call].split(", ")


@pytest.fixture(params=["blocking", "asyncio"])
def client(request: pytest.FixtureRequest) -> Iterator[Any]:
    server = MemoryServer()
    new_client: Any = (
        Client(MemoryStore(server))
        if request.param == "blocking"
        else ProxyClient(partial(AsyncMemoryStore.connect, server))
    )
    with new_client as client:
        yield client


@pytest.mark.parametrize("call", CALLS)
def test_value_for_another_call_is_rejected_with_a_hint(client: Any, call: str) -> None:
    refused = 0
    for value, shown, hint in HINTS:
        if is_accepted(call, value):
            continue
        with pytest.raises(BadRequest) as error:
            CALLS[call](client, value)
        vm = "mask" if call == "allow" else "vm"
        expected_hint = hint.format(kinds=ACCEPTED_ENUM[call].__name__)
        assert (
            str(error.value)
            == f"VM {vm!r}: {shown} {expected_hint} (known here: {ACCEPTED_NAMES[call]})"
        )
        evict_all(client)
        refused += 1
    # Guard against a loop that skips most of HINTS.
    assert refused >= 12
    assert client.list() == []


def evict_all(client: Any) -> None:
    for vm in client.list():
        client.evict(vm.vm, [job.ticket for job in vm.holders])


@pytest.mark.parametrize("call", CALLS)
def test_unknown_value_is_rejected_with_the_accepted_names(client: Any, call: str) -> None:
    nouns = {Job: "a sync job", AgentJob: "a guest agent job", AsyncJob: "an async job"}
    noun = nouns.get(ACCEPTED_ENUM[call], "an on_owner_loss policy")
    vm = "mask" if call == "allow" else "vm"
    for value in ("xyzzy", "", 7, b"modify", None, ["query"], object):
        if value is None and call.startswith("agent of"):
            continue  # agent=None is valid and means no agent job.
        with pytest.raises(BadRequest) as error:
            CALLS[call](client, value)
        expected = f"VM {vm!r}: {value!r} is not {noun} (known: {ACCEPTED_NAMES[call]})"
        assert str(error.value) == expected
        evict_all(client)


@pytest.mark.parametrize(
    ("call", "typo", "suggested"),
    [
        ("begin", "modfy", "modify"),
        ("begin", "MODIFY", "modify"),
        ("try_begin", "MIGRATION_OP", "migration operation"),
        ("allow", "destory", "destroy"),
        ("begin_agent", "querry", "query"),
        ("agent of begin", "Modify", "modify"),
        ("begin_async", "migration_out", "migration out"),
        ("begin_async", "Migration-In", "migration in"),
        ("adopt", "bakcup", "backup"),
        ("on_owner_loss", "orphaned", "orphan"),
    ],
)
def test_typo_is_rejected_with_a_suggestion(
    client: Any, call: str, typo: str, suggested: str
) -> None:
    with pytest.raises(
        BadRequest, match=f"{typo!r} is not .*; did you mean {suggested!r}\\? \\(known: "
    ):
        CALLS[call](client, typo)


@pytest.mark.parametrize("word", ["delete", "DELETE", "remove-disk", "undefine"])
@pytest.mark.parametrize("call", ["begin", "try_begin"])
def test_deletion_is_advised_to_use_modify_and_not_destroy(
    client: Any, call: str, word: str
) -> None:
    with pytest.raises(BadRequest, match="use 'modify' for a deletion") as error:
        CALLS[call](client, word)
    assert "destroy" not in str(error.value)


def test_deletion_is_not_advised_to_use_modify_as_an_async_job(client: Any) -> None:
    with pytest.raises(BadRequest, match="'delete' is not an async job"):
        CALLS["begin_async"](client, "delete")


def test_hint_for_another_call_ignores_case_and_separators(client: Any) -> None:
    for text in ("migration out", "migration_out", "MIGRATION-OUT"):
        with pytest.raises(
            BadRequest, match=r"is an async job; pass it to begin_async\(\) or adopt"
        ):
            client.begin("vm", text)


def test_each_call_accepts_the_members_of_its_enum_and_their_strings(client: Any) -> None:
    slots = {"begin": Slot.SYNC, "try_begin": Slot.SYNC, "begin_agent": Slot.AGENT}
    slots["begin_async"] = Slot.ASYNC
    for call, slot in slots.items():
        for member in ACCEPTED_ENUM[call]:
            for value in (member, member.value) if is_accepted(call, member) else ():
                lease: Any = CALLS[call](client, value)
                [holder] = client.status("vm").holders
                assert holder.slot is slot
                lease.end()
    for policy in OnOwnerLoss:
        for value in (policy, policy.value):
            with client.begin_async("vm", "save", on_owner_loss=value):
                # `long` is the VM's async job.
                assert client.status("vm").long.on_owner_loss is policy
    with client.begin_async("vm", "save") as job:
        for value in (Job.MODIFY, "modify"):
            job.allow(value)
            # A mask always includes DESTROY.
            assert client.status("vm").mask == (Job.DESTROY, Job.MODIFY)
    with client.begin("vm", Job.MODIFY, agent="modify"):
        assert {holder.slot for holder in client.status("vm").holders} == {Slot.SYNC, Slot.AGENT}


@pytest.mark.parametrize("job", [Job.MIGRATION_OP, Job.MODIFY_MIGRATION_SAFE])
def test_sync_job_with_hyphens_means_the_job_with_spaces(client, job):
    text = job.replace(" ", "-")
    for begin in (client.begin, client.try_begin, lambda vm, job: client.begin_many({vm: job})):
        with begin("vm", text):
            assert [holder.job for holder in client.status("vm").holders] == [job.value]
    with client.begin_async("vm", "save", mask=[text]) as lease:
        assert client.status("vm").mask == (Job.DESTROY, job)
        lease.allow("query", text)
        assert client.status("vm").mask == (Job.QUERY, Job.DESTROY, job)


@pytest.mark.parametrize("kind", [AsyncJob.MIGRATION_OUT, AsyncJob.MIGRATION_IN])
def test_async_job_with_hyphens_means_the_job_with_spaces(client, kind):
    text = kind.replace(" ", "-")
    client.begin_async("vm", text).detach()
    for begin in (client.adopt, lambda vm, job: client.begin_many({vm: job})):
        with begin("vm", text):
            assert client.status("vm").long.job == f"async {kind}"
    ticket = client.reserve("vm", text, operation="move")
    assert client.reserve("vm", kind, operation="move") == ticket


def test_guard_accepts_only_slots(tmp_path: Any) -> None:
    with Guard(tmp_path / "marks.db", volatile=True) as guard:
        for value, shown in (
            (Job.ASYNC, "Job.ASYNC"),
            (Mine.SAVE, "Mine.SAVE"),
            ("async nested", "'async nested'"),
        ):
            with pytest.raises(BadRequest) as error:
                guard.highest("vm", value)
            assert str(error.value).startswith(f"VM 'vm': {shown} is ")
            assert str(error.value).endswith(" (known here: sync, agent, async)")
        with pytest.raises(BadRequest, match=r"'snyc' is not a slot; did you mean 'sync'\?"):
            guard.highest("vm", "snyc")
        assert guard.highest("vm", "async") == guard.highest("vm", Slot.SYNC) == 0


@pytest.mark.parametrize(
    ("alias", "members"),
    [
        (jobs.JobLike, jobs.PLAIN_JOBS),
        (jobs.AgentJobLike, AgentJob),
        (jobs.AsyncJobLike, AsyncJob),
        (jobs.OnOwnerLossLike, OnOwnerLoss),
    ],
)
def test_type_aliases_list_the_string_of_every_member(alias: Any, members: Any) -> None:
    kind, *literals = get_args(alias)
    assert {type(member) for member in members} == {kind}
    texts = [text for literal in literals for text in get_args(literal)]
    hyphenated = [member.replace(" ", "-") for member in members if " " in member]
    assert texts == [*(member.value for member in members), *hyphenated]


def test_suggestion_finds_similar_settings_keys() -> None:
    assert suggestion("urll", ["url", "user"]) == "; did you mean 'url'?"
    assert suggestion("CA-FILE", ["ca_file"]) == "; did you mean 'ca_file'?"
    assert suggestion("nothing like it", ["url"]) == ""
