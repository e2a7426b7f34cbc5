"""The parts of ``distjob serve`` that need no server: snapshot, token file and metrics."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families
from starlette.requests import Request

from distjob.aio import AsyncClient
from distjob.cli.output.json_format import status_json
from distjob.config import load
from distjob.errors import ConfigError, RecordError
from distjob.history.rules import History
from distjob.limits.announcements import PermitWaiter
from distjob.limits.kind import PermitStatus
from distjob.limits.status import ResourceStatus
from distjob.protocol.status import unreadable_status
from distjob.rules.jobs import Slot
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import Left
from distjob.serve import metrics as metrics_module
from distjob.serve import snapshot as snapshot_module
from distjob.serve.app import MAX_READS, VMHandlers
from distjob.serve.auth import TokenFile
from distjob.serve.metrics import exposition
from distjob.serve.poller import Poller
from distjob.serve.snapshot import HISTORY_SECONDS, MAX_HISTORY_ITEMS, NamespaceSnapshot
from distjob.testing.memory import AsyncMemoryStore, MemoryServer

NOW = 1_700_000_000.0


def job(ticket: str = "t", *, seconds: float = 0.0, **overrides: Any) -> JobStatus:
    owner: dict[str, Any] = {"controller": "a", "host": "h", "pid": 7, "session": "s"}
    fields = {"job": "modify", "slot": Slot.SYNC, "token": 5, "api": "x", "alive": True} | overrides
    return JobStatus(ticket=ticket, seconds=seconds, **(owner | fields))


def vm(name: str, version: int = 1, *holders: JobStatus, waiters: int = 0) -> VMStatus:
    waiting = tuple(job(f"w{n}", slot=None, token=0, seconds=n) for n in range(waiters))
    held = holders or (job(),)
    return VMStatus(vm=name, version=version, holders=held, waiters=waiting, mask=None)


def changes(snapshot: NamespaceSnapshot, revision: int, now: float = NOW) -> Any:
    return json.loads(b"".join(snapshot.changes_since(revision, now)))


def test_first_update_is_the_full_state_and_later_ones_are_changes() -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a"), vm("b")], NOW)
    first = changes(snapshot, 0)
    assert first["whole"]
    assert [item["vm"] for item in first["vms"]] == ["a", "b"]
    snapshot.update([vm("a", 2), vm("c")], NOW + 1)
    second = changes(snapshot, first["revision"])
    assert (second["whole"], second["gone"]) == (False, ["b"])
    assert [item["vm"] for item in second["vms"]] == ["a", "c"]
    assert changes(snapshot, second["revision"])["vms"] == []


def test_vm_json_matches_the_status_command_except_for_times() -> None:
    snapshot, status = (
        NamespaceSnapshot(),
        vm("a", 1, job(seconds=3, progress_seconds=2), waiters=2),
    )
    snapshot.update([status], NOW)
    (sent,) = changes(snapshot, 0)["vms"]
    (printed,) = json.loads(status_json([status]))["vms"]
    assert sent.pop("strip")
    assert sent.pop("name") is None  # the command has the names in one object
    for item in (*printed["holders"], *printed["waiters"]):
        item["since"] = NOW - item.pop("seconds")
        age = item.pop("progress_seconds")
        item["progress_since"] = age and NOW - age
    assert sent == printed


def test_ended_session_is_a_change_but_passing_time_is_not() -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a", 1, job(seconds=3))], NOW)
    revision = snapshot.revision
    snapshot.update([vm("a", 1, job(seconds=4))], NOW + 1)
    assert snapshot.revision == revision
    snapshot.update([vm("a", 1, job(seconds=5, alive=False))], NOW + 2)
    (sent,) = changes(snapshot, revision)["vms"]
    assert sent["holders"][0]["alive"] is False
    assert sent["holders"][0]["since"] == NOW - 3


def test_vm_that_is_busy_again_is_not_reported_as_gone() -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a")], NOW)
    revision = snapshot.revision
    snapshot.update([], NOW + 1)
    snapshot.update([vm("a", 3)], NOW + 2)
    assert changes(snapshot, revision)["gone"] == []


def test_browser_that_fell_too_far_behind_gets_the_full_state(monkeypatch: Any) -> None:
    monkeypatch.setattr(snapshot_module, "MAX_IDLE_VMS", 3)
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("stays")], NOW)
    revision = snapshot.revision
    for number in range(5):
        snapshot.update([vm("stays"), vm(f"vm-{number}")], NOW)
        snapshot.update([vm("stays")], NOW)
    sent = changes(snapshot, revision)
    assert sent["whole"]
    assert [item["vm"] for item in sent["vms"]] == ["stays"]


def test_update_that_is_read_slowly_stays_valid_and_the_next_one_completes_it() -> None:
    snapshot = NamespaceSnapshot()
    names = [f"vm-{number}" for number in range(1_000)]
    snapshot.update([vm(name) for name in names], NOW)
    chunks = snapshot.changes_since(0, NOW)
    start = next(chunks)
    assert len(start) < 2 * snapshot_module.CHUNK_BYTES
    snapshot.update([vm(name, 2) for name in (*names[1:-1], "new")], NOW + 1)
    first = json.loads(start + b"".join(chunks))
    second = changes(snapshot, first["revision"])
    seen = {item["vm"]: item["version"] for item in (*first["vms"], *second["vms"])}
    for name in second["gone"]:
        seen.pop(name, None)
    assert seen == dict.fromkeys((*names[1:-1], "new"), 2)


def test_failed_poll_keeps_the_last_known_vms() -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a")], NOW)
    revision = snapshot.revision
    snapshot.record_error("no route", NOW + 1)
    snapshot.record_error("refused", NOW + 2)
    sent = changes(snapshot, revision, NOW + 3)
    store = {"up": False, "trouble": "refused", "since": NOW + 1, "seen": NOW, "age": 3.0}
    assert sent["store"] == store
    assert changes(snapshot, 0)["vms"]
    snapshot.update([vm("a")], NOW + 4)
    assert changes(snapshot, sent["revision"], NOW + 4)["store"]["up"]


def test_history_records_state_changes_up_to_a_limit() -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a", 1, job(seconds=9))], NOW)
    snapshot.update([vm("a", 2, waiters=1)], NOW + 1)
    snapshot.update([], NOW + 2)
    snapshot.update([vm("a", 4, job(alive=False))], NOW + 3)
    (sent,) = changes(snapshot, 0)["vms"]
    states = [(NOW - 9, "held"), (NOW + 1, "waited"), (NOW + 2, "idle"), (NOW + 3, "lost")]
    assert sent["strip"] == [list(item) for item in states]
    for number in range(3 * MAX_HISTORY_ITEMS):
        snapshot.update([vm("a", 5 + number, waiters=number % 2)], NOW + 4)
    assert len(changes(snapshot, 0, NOW + 5)["vms"][0]["strip"]) == MAX_HISTORY_ITEMS


def test_history_of_a_long_idle_vm_is_dropped() -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a"), vm("b")], NOW)
    snapshot.update([vm("b")], NOW + 1)
    snapshot.update([vm("b")], NOW + HISTORY_SECONDS + 2)
    assert set(snapshot._histories) == {"b"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no tokens"),
        ("anna\n", "tokens:1: the line must be NAME TOKEN"),
        ("# night shift\nanna short\n", "tokens:2: the token of anna is shorter than 20"),
        (f"anna {'a' * 20}\nbob {'a' * 20}\n", "two users have the same token"),
        (f"a/b {'a' * 20}\n", "must be NAME TOKEN"),
    ],
)
def test_invalid_token_file_is_refused_without_showing_tokens(
    tmp_path: Path, text: str, message: str
) -> None:
    file = tmp_path / "tokens"
    file.write_text(text)
    with pytest.raises(ConfigError, match=message) as caught:
        TokenFile(file)
    assert "aaaaaaaa" not in str(caught.value)


def test_missing_token_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot read the token file"):
        TokenFile(tmp_path / "tokens")


def test_token_file_is_read_on_every_lookup(tmp_path: Path, caplog: Any) -> None:
    file = tmp_path / "tokens"
    file.write_text(f"anna {'a' * 20}\n\nbob {'b' * 20} # until May\n")
    file.chmod(0o644)
    tokens = TokenFile(file)
    assert "every user on this host can read" in caplog.text
    assert (tokens.user_for("a" * 20), tokens.user_for("b" * 20), tokens.user_for("é" * 20)) == (
        "anna",
        "bob",
        None,
    )
    file.write_text(f"bob {'b' * 20}\n")
    assert tokens.user_for("a" * 20) is None


def test_metrics_count_vms_and_jobs() -> None:
    poller = Poller(load({"backend": "memory"}), 0.5)
    both = (job("both", seconds=3), job("both", slot=Slot.AGENT, seconds=3))
    poller.snapshot.update([vm("a", 1, *both, waiters=2), vm("b", 1, job("c", seconds=8))], NOW)
    samples = {
        (sample.name.removeprefix("distjob_serve_"), *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(exposition(poller))
        for sample in family.samples
    }
    assert samples["store_up",] == 1
    assert samples["vms",] == 2
    assert (samples["jobs", "held", "modify"], samples["jobs", "waits", "modify"]) == (2, 2)
    assert samples["oldest_seconds", "held", "modify"] == 8
    assert samples["unreadable",] == 0


@pytest.mark.parametrize(
    ("kind", "left", "labels", "on_hold"),
    [
        ("maintenance", Left.DETACHED, {}, True),
        ("maintenance", Left.DETACHED, {"name": "web-1"}, True),
        ("maintenance", Left.DETACHED, {"_exclusive": "yes"}, False),
        ("maintenance", Left.ORPHANED, {}, False),
        ("backup", Left.DETACHED, {}, False),
    ],
)
def test_only_a_manual_hold_is_neither_lost_nor_unowned(
    kind: str, left: Left, labels: dict[str, str], on_hold: bool
) -> None:
    poller = Poller(load({"backend": "memory"}), 0.5)
    held = job(job=f"async {kind}", slot=Slot.ASYNC, alive=False, left=left, labels=labels)
    poller.snapshot.update([vm("a", 1, held)], NOW)
    (sent,) = changes(poller.snapshot, 0)["vms"]
    assert sent["holders"][0]["on_hold"] is on_hold
    assert sent["strip"][-1][1] == ("held" if on_hold else "lost")
    assert f"\ndistjob_serve_unowned {not on_hold:.1f}\n" in exposition(poller)
    assert f"\ndistjob_serve_holds {on_hold:.1f}\n" in exposition(poller)


def test_unreadable_vm_is_reported_with_the_reason() -> None:
    poller = Poller(load({"backend": "memory"}), 0.5)
    broken = unreadable_status("b", RecordError("it is broken"))
    poller.snapshot.update([vm("a"), vm("b")], NOW)
    revision = poller.snapshot.revision
    poller.snapshot.update([vm("a"), broken], NOW + 1)
    (sent,) = changes(poller.snapshot, revision)["vms"]
    assert (sent["vm"], sent["unreadable"], sent["holders"]) == ("b", "it is broken", [])
    assert sent["strip"][-1] == [NOW + 1, "unreadable"]
    assert "\ndistjob_serve_unreadable 1.0\n" in exposition(poller)
    poller.snapshot.update([vm("a"), unreadable_status("b", RecordError("it is too new"))], NOW + 2)
    assert changes(poller.snapshot, revision)["vms"][0]["unreadable"] == "it is too new"


def resource(name: str, limit: int | None = 2, waiters: int = 0, **fields: Any) -> ResourceStatus:
    holder = PermitStatus(**msgspec.structs.asdict(job(**fields)), shared=True, limit=limit)
    queue = (msgspec.structs.replace(holder, slot=None, token=0, seconds=9),) * waiters
    return ResourceStatus(name=name, version=1, holders=(holder,), waiters=queue, limit=limit)


def test_updates_have_only_the_changed_resources(monkeypatch: Any) -> None:
    monkeypatch.setattr(snapshot_module, "MAX_IDLE_VMS", 2)
    snapshot = NamespaceSnapshot()
    snapshot.update([vm("a")], NOW, [resource("a"), resource("b"), resource("c")])
    revision = snapshot.revision
    snapshot.update([vm("a")], NOW + 1, [resource("b", alive=False), resource("c", seconds=1)])
    sent = changes(snapshot, revision)
    assert [item["resource"] for item in sent["resources"]] == ["b"]
    assert (sent["gone_resources"], sent["gone"], sent["vms"]) == (["a"], [], [])
    snapshot.update([vm("a")], NOW + 2, [])
    assert changes(snapshot, revision)["whole"]


def waiting_vm(**fields: Any) -> VMStatus:
    """Return a VM whose only request waits for a permit."""
    fields = {"resource": "out", "resource_ticket": "r", "position": 2} | fields
    waiter = PermitWaiter(**msgspec.structs.asdict(job(slot=None, token=0)) | fields)
    return VMStatus(vm="a", version=0, holders=(), waiters=(waiter,), mask=None)


@pytest.mark.parametrize("change", [{"position": 1}, {"resource": "in"}, {"ticket": "another"}])
def test_vm_is_sent_again_when_its_request_for_a_permit_changes(change: dict[str, Any]) -> None:
    snapshot = NamespaceSnapshot()
    snapshot.update([waiting_vm()], NOW)
    revision = snapshot.revision
    snapshot.update([waiting_vm(seconds=99)], NOW + 1)
    assert changes(snapshot, revision)["vms"] == []
    snapshot.update([waiting_vm(**change)], NOW + 2)
    assert [sent["vm"] for sent in changes(snapshot, revision)["vms"]] == ["a"]


def test_metrics_count_a_request_for_a_permit_only_for_its_resource() -> None:
    poller = Poller(load({"backend": "memory"}), 0.5)
    poller.snapshot.update([waiting_vm()], NOW, [resource("out", waiters=1)])
    text = exposition(poller)
    assert 'resource_requests{resource="out",state="waits"} 1.0' in text
    assert "distjob_serve_jobs{" not in text


def test_metrics_describe_the_resources_with_the_most_waiters(monkeypatch: Any) -> None:
    monkeypatch.setattr(metrics_module, "MAX_RESOURCES", 2)
    poller = Poller(load({"backend": "memory"}), 0.5)
    broken = msgspec.structs.replace(resource("broken"), holders=(), unreadable="it is broken")
    found = [resource("a", None, seconds=4), resource("b"), resource('z"\n', 1, waiters=3), broken]
    poller.snapshot.update([], NOW, found)
    samples = {
        (sample.name.removeprefix("distjob_serve_"), *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(exposition(poller))
        for sample in family.samples
        if "resource" in sample.name
    }
    assert samples == {
        ("resources",): 4,
        ("unreadable_resources",): 1,
        ("resource_limit", 'z"\n'): 1,
        ("resource_requests", 'z"\n', "held"): 1,
        ("resource_requests", 'z"\n', "waits"): 3,
        ("resource_requests", "a", "held"): 1,
        ("resource_requests", "a", "waits"): 0,
        ("resource_oldest_seconds", 'z"\n', "held"): 0,
        ("resource_oldest_seconds", 'z"\n', "waits"): 9,
        ("resource_oldest_seconds", "a", "held"): 4,
        ("resource_oldest_seconds", "a", "waits"): 0,
    }


def test_one_scan_finds_the_vms_and_the_resources(monkeypatch: Any) -> None:
    server, poller = MemoryServer(), Poller(load({"backend": "memory"}), 0.5)
    scan = Mock(wraps=server.scan)
    monkeypatch.setattr(server, "scan", scan)

    async def poll() -> None:
        async with (
            AsyncClient(await AsyncMemoryStore.connect(server)) as client,
            client.begin("a", "modify"),
            client.acquire("b", limit=2),
        ):
            scan.reset_mock()
            await poller._poll(client)
            assert scan.call_count == 1

    asyncio.run(poll())
    assert (list(poller.snapshot.vms), list(poller.snapshot.resources)) == (["a"], ["b"])


def test_only_a_few_histories_are_read_at_once(monkeypatch: Any) -> None:
    monkeypatch.setattr("distjob.serve.app.placed_name", AsyncMock(return_value=""))

    async def read_many() -> None:
        release = asyncio.Event()

        async def slow_read(vm: str, **_: object) -> History:
            await release.wait()
            return History(vm=vm)

        client = Mock(history=Mock(side_effect=slow_read))
        poller = Mock(snapshot=NamespaceSnapshot(), current_client=AsyncMock(return_value=client))
        handler = VMHandlers(poller)
        request = Request(
            {"type": "http", "query_string": b"vm=11111111-1111-1111-1111-111111111111"}
        )
        responses = asyncio.gather(*(handler.history(request) for _ in range(3 * MAX_READS)))
        await asyncio.sleep(0)  # Each request runs until it has to wait.
        assert client.history.call_count == MAX_READS
        release.set()
        assert {response.status_code for response in await responses} == {200}

    asyncio.run(read_many())
