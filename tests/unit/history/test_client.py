"""The history on the memory store: selection, settings, shards, limits and cost."""

from __future__ import annotations

import asyncio
import logging
import random
import threading
import uuid
from itertools import permutations
from typing import Any

import msgspec
import pytest

from distjob import (
    BackendUnavailable,
    BadRequest,
    Client,
    ConfigError,
    HistoryEntry,
    JobCancelled,
    JobTimeout,
    Left,
    Outcome,
    Owner,
    RecordError,
)
from distjob._clients.internal import run_on_shard_of
from distjob._util import clock
from distjob._util.keys import SWEEPER_NAME
from distjob.config import HistorySettings, load
from distjob.config.dump import as_yaml
from distjob.history import codec as history_codec
from distjob.history import protocol as history_ops
from distjob.history.codec import Stamp, StoredHistory
from distjob.history.display import for_display
from distjob.history.json_form import history_data
from distjob.history.rules import crash_gaps, entry_of, merge
from distjob.hooks import HistoryDropped
from distjob.hooks.logs import LogHook
from distjob.protocol import sweep
from distjob.protocol.effects import Wait
from distjob.rules.jobs import Job
from distjob.rules.shards import shard_of
from distjob.rules.ticket import Ticket
from distjob.store import ABSENT
from distjob.testing.memory import MemoryServer, MemoryStore
from support.listeners import Listener
from support.old_layout import WithoutRanges
from support.sessions import shorten_intervals
from support.shards import VMS, Shards, async_sharded_client, sharded_client
from support.state import KEY
from support.wait import until

HISTORIES = history_ops.HISTORY.range
NOON = 1_798_200_000.0
"""2026-12-25 12:00 UTC."""


@pytest.fixture
def now(monkeypatch) -> list[float]:
    """Replace the wall clock with ``now[0]``."""
    now = [NOON]
    monkeypatch.setattr(clock, "wall", lambda: now[0])
    return now


@pytest.fixture
def no_background_writes(monkeypatch) -> None:
    monkeypatch.setattr(history_ops, "WRITE_DELAY", 3600.0)


def outcomes(jobs: Client, vm: str = "vm", **period: Any) -> list[tuple[str, str]]:
    return [(entry.api, entry.outcome) for entry in jobs.history(vm, **period).entries]


def vms_with_history(server: MemoryServer) -> set[str]:
    return {vm for vm, _ in server.list_range(HISTORIES, "", 1000).entries}


def summaries(jobs: Client) -> list[str]:
    return [entry.summary for entry in jobs.history("vm").entries]


def test_without_the_setting_nothing_is_stored_and_only_present_jobs_are_shown(server) -> None:
    with Client(MemoryStore(server)) as jobs:
        jobs.begin("vm", "modify").end()
        with jobs.begin("vm", "query"):
            assert outcomes(jobs) == [("query", "running")]
        assert not jobs.history("vm").enabled
        assert "distjob-history" not in [thread.name for thread in jobs._router.first.threads]
    assert (server.scan(), vms_with_history(server)) == ([], set())


def test_at_and_since_select_past_and_present_jobs(server, now, pool) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        with jobs.begin("vm", "modify", api="first"):
            now[0] += 90
        now[0] += 3600
        with jobs.begin("vm", "modify", api="second"):
            cancel = threading.Event()
            call = pool.submit(jobs.begin, "vm", "modify", api="third", cancel=cancel)
            until(lambda: jobs.status("vm").waiters)
            now[0] += 600
            present = [("second", "running"), ("third", "waiting")]
            assert outcomes(jobs, at="12:00 UTC") == [("first", "ended")]
            assert outcomes(jobs, at="12:30 UTC") == []
            assert outcomes(jobs, at="13:01 UTC") == present  # requested at 13:01:30
            assert outcomes(jobs, at="13:01:00Z") == []
            assert outcomes(jobs, since="1m ago") == present
            assert len(outcomes(jobs, since=NOON)) == 3
            cancel.set()
            assert isinstance(call.exception(), JobCancelled)
        assert outcomes(jobs, since="1m") == [("second", "ended"), ("third", "gave up")]
        with pytest.raises(BadRequest, match="is before since"):
            jobs.history("vm", since="1h", at="2h")


def test_the_rounding_of_stored_times_hides_no_job(server, now) -> None:
    now[0] += 0.0006
    with Client(MemoryStore(server)) as jobs, jobs.begin("vm", "modify"):
        assert outcomes(jobs, at="now") == [("modify", "running")]


@pytest.mark.usefixtures("no_background_writes")
def test_pairs_only_fill_a_bounded_buffer_that_close_writes(server) -> None:
    with Client(MemoryStore(server), history=HistorySettings(keep=5)) as jobs:
        for number in range(50):
            jobs.begin("vm", "modify", api=str(number)).end()
        assert (vms_with_history(server), history_ops.buffer_of(jobs._state).size) == (set(), 6)
        own = jobs.history("vm")
        assert [entry.api for entry in own.entries] == ["45", "46", "47", "48", "49"]
        assert own.removed_until is not None
    with Client(MemoryStore(server)) as reader:
        assert reader.history("vm") == own


def test_a_write_that_hangs_delays_no_job(server) -> None:
    writing, resume = threading.Event(), threading.Event()

    class Hanging(MemoryStore):
        def commit_range(self, *args: Any) -> Any:
            writing.set()
            assert resume.wait(60)
            return super().commit_range(*args)

    with Client(Hanging(server), history=True, ttl=60) as jobs:
        jobs.begin("vm", "modify", api="before").end()
        assert writing.wait(60)
        jobs.begin("vm", "modify", api="meanwhile").end()
        resume.set()
    with Client(MemoryStore(server)) as reader:
        assert outcomes(reader) == [("before", "ended"), ("meanwhile", "ended")]


def test_the_loop_sleeps_while_there_is_nothing_to_write(server) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        effect = next(history_ops._history_loop(jobs._state, history_ops.buffer_of(jobs._state)))
        assert isinstance(effect, Wait)
        assert effect.seconds > 3600


def test_an_unexpected_error_in_the_loop_costs_no_lease(server, monkeypatch, caplog) -> None:
    monkeypatch.setattr(history_ops, "WRITE_DELAY", 0.1)
    with Client(MemoryStore(server), history=True) as jobs, jobs.begin("other", "modify") as lease:
        with monkeypatch.context() as patch:
            patch.setattr(history_codec, "extend", None)
            jobs.begin("vm", "modify").end()
            until(lambda: "writing the history failed" in caplog.text)
        until(lambda: server.read_range(HISTORIES, "vm").value)
        lease.check(ask=True)


def test_queries_and_resources_can_be_left_out(server) -> None:
    with Client(MemoryStore(server), history=HistorySettings(queries=False)) as jobs:
        jobs.begin("vm", "query").end()
        jobs.begin_agent("vm", "query").end()
        jobs.begin("vm", "query", agent="modify", api="freeze").end()
        jobs.acquire("template").end()
        assert outcomes(jobs) == [("freeze", "ended")]
    assert vms_with_history(server) == {"vm"}


def test_an_exception_fails_all_jobs_of_begin_many_that_are_still_held(server) -> None:
    def work(jobs: Client) -> None:
        with jobs.begin_many({"a": "modify", "b": "modify"}, api="swap") as leases:
            leases["a"].end()
            raise OSError

    with Client(MemoryStore(server), history=True) as jobs:
        with pytest.raises(OSError, match=r"^$"):
            work(jobs)
        assert outcomes(jobs, "a") + outcomes(jobs, "b") == [("swap", "ended"), ("swap", "failed")]


def test_a_hold_limit_loses_a_job_or_detaches_it(server) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        shorten_intervals(jobs)
        short = jobs.begin("vm", "modify", hold=0.1)
        long = jobs.begin_async("other", "backup", on_owner_loss="orphan", hold=0.1)
        until(lambda: short.lost and long.lost and not jobs._state.holdings.by_key)
        assert [jobs.history(vm).entries[0].summary for vm in ("vm", "other")] == [
            "lost: the job reached its hold limit",
            "detached: the job reached its hold limit",
        ]


@pytest.mark.parametrize(("policy", "outcome"), [("release", "lost"), ("orphan", "detached")])
def test_a_job_whose_permit_is_evicted_is_not_itself_evicted(server, policy, outcome) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        shorten_intervals(jobs)
        job = jobs.begin_async("vm", "backup", on_owner_loss=policy, limits={"out": 1})
        jobs.evict_resource("out", [jobs.resource("out").holders[0].ticket])
        until(lambda: job.lost and KEY not in jobs._state.holdings.by_key)
        assert summaries(jobs) == [f"{outcome}: its permit in resource 'out' was lost"]


def test_a_job_that_a_failed_begin_many_gave_back_says_so(server) -> None:
    with Client(MemoryStore(server), history=True) as jobs, jobs.begin("z", "modify"):
        with pytest.raises(JobTimeout):
            jobs.begin_many({"vm": "modify", "z": "modify"}, wait=0)
        assert summaries(jobs) == ["ended: it was given back before the call returned"]
        assert outcomes(jobs, "z")[-1] == ("modify", "timed out")


@pytest.mark.parametrize("call", ["limits", "begin_many"])
def test_a_call_that_succeeds_after_brief_attempts_has_not_timed_out(server, pool, call) -> None:
    with Client(MemoryStore(server), history=True) as jobs, jobs.begin_async("a", "backup"):
        with jobs.begin("vm", "modify"):
            if call == "limits":
                future = pool.submit(jobs.begin, "vm", "modify", limits={"out": 1}, wait=600)
            else:  # the query would block the steps of the backup
                future = pool.submit(jobs.begin_many, {"a": "query", "vm": "modify"}, wait=600)
            until(lambda: any(entry.behind for entry in jobs.history("vm").entries))
        future.result().end()
        assert {entry.outcome for entry in jobs.history("vm").entries} == {"ended", "gave up"}


def test_a_garbage_collected_lease_says_so(server) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        with pytest.warns(ResourceWarning):
            jobs.begin("vm", "modify")
        until(lambda: summaries(jobs) == ["ended: its lease was garbage-collected"])


def test_a_controller_that_reports_its_own_loss_leaves_no_gap(server) -> None:
    with (
        Client(MemoryStore(server), history=True) as a,
        Client(MemoryStore(server), history=True) as b,
    ):
        lease = a.begin("vm", "modify", api="cut off")
        server.close_session(a._state.session.id)
        b.begin("vm", "modify", api="next").end()
        until(lambda: lease.lost)
    with Client(MemoryStore(server)) as reader:
        assert outcomes(reader) == [("cut off", "lost"), ("next", "ended")]
        assert reader.history("vm").gaps == ()


def test_a_removal_whose_reply_is_lost_is_recorded(server) -> None:
    class LosingReply(MemoryStore):
        armed = True

        def commit(self, vm: str, *args: Any) -> Any:
            reply = super().commit(vm, *args)
            if self.armed and b'"dead"' not in (server.read("vm").value or b""):
                self.armed = False
                raise BackendUnavailable("no reply", unanswered=True)
            return reply

    store = LosingReply(server)
    with Client(MemoryStore(server)) as dead, Client(store, history=True) as jobs:
        lease = dead.begin("vm", "modify", api="dead")
        server.close_session(dead._state.session.id)
        jobs.begin("vm", "modify", api="next").end()
        assert (store.armed, outcomes(jobs)) == (False, [("dead", "lost"), ("next", "ended")])
        until(lambda: lease.lost)


@pytest.mark.parametrize(("vms", "seconds"), [(30, 2.0), (300, 5.0)])
@pytest.mark.usefixtures("no_background_writes")
def test_entries_of_many_vms_are_collected_for_longer(server, monkeypatch, vms, seconds) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        for number in range(vms):
            jobs.begin(f"vm-{number}", "modify").end()
        monkeypatch.setattr(history_ops, "WRITE_DELAY", 1.0)
        loop = history_ops._history_loop(jobs._state, history_ops.buffer_of(jobs._state))
        assert next(loop).seconds + next(loop).seconds == seconds


def test_an_orphan_that_was_discarded_without_a_report_is_no_longer_present(server, now) -> None:
    class FailingHistory(MemoryStore):
        def commit_range(self, *args: Any) -> Any:
            raise BackendUnavailable("down")

    with Client(MemoryStore(server), history=True) as jobs:
        jobs.begin_async("vm", "backup").detach()
    now[0] += 600
    with Client(FailingHistory(server)) as operator:
        assert outcomes(operator, at="now") == [("backup", "detached")]
        operator.discard("vm")
        assert (outcomes(operator, at="now"), outcomes(operator)) == ([], [("backup", "detached")])


@pytest.mark.parametrize("wrap", [WithoutRanges, lambda store: store], ids=["names", "ranges"])
@pytest.mark.second_tier
def test_a_client_without_the_setting_expires_entries_unasked(server, monkeypatch, wrap) -> None:
    with Client(wrap(MemoryStore(server)), history=HistorySettings(max_age=1)) as jobs:
        jobs.begin("vm", "modify").end()
    monkeypatch.setattr(sweep, "PERIOD", 0.05)
    monkeypatch.setattr(sweep, "PERIOD_IN_TTLS", 0)
    with Client(wrap(MemoryStore(server))):
        until(
            lambda: (
                not vms_with_history(server)
                and all(key == SWEEPER_NAME for key, _ in server.scan())
            )
        )


def run_jobs(server, vms) -> None:
    with Client(MemoryStore(server), history=HistorySettings(max_age=100)) as jobs:
        for vm in vms:
            jobs.begin(vm, "modify").end()


def sweep_in_background(jobs) -> None:
    run_on_shard_of(jobs, "vm", sweep.periodic_sweep)


def test_background_sweeps_share_a_cursor_and_go_on_while_they_delete(
    server, now, monkeypatch
) -> None:
    monkeypatch.setattr(history_ops, "HISTORIES_PER_SWEEP", 2)
    run_jobs(server, "cefgk")
    now[0] += 200
    run_jobs(server, "abdhijl")  # these stamps confirm the time
    monkeypatch.setattr("socket.gethostname", lambda: "sweeper")
    for expired in ("cefgk", "k", ""):
        with Client(MemoryStore(server)) as jobs:
            sweep_in_background(jobs)
        assert vms_with_history(server) == {*"abdhijl", *expired}


def test_background_sweeps_reach_the_last_page_although_new_names_keep_rising(
    server, now, monkeypatch
) -> None:
    monkeypatch.setattr(history_ops, "HISTORIES_PER_SWEEP", 2)
    monkeypatch.setattr(history_ops, "SWEEPS_PER_EXTRA_PAGE", 2)
    run_jobs(server, ["a", "b", "c"])
    monkeypatch.setattr("socket.gethostname", lambda: "sweeper")
    with Client(MemoryStore(server)) as jobs:
        monkeypatch.setattr("socket.gethostname", lambda: "controller")
        sweep_in_background(jobs)
        now[0] += 200
        for number in range(10):
            run_jobs(server, [f"vm-{number}-{letter}" for letter in "abc"])
            sweep_in_background(jobs)
    assert not vms_with_history(server) & {"a", "b", "c"}


def test_a_requested_sweep_expires_all_pages_with_a_time_from_the_last(
    server, now, monkeypatch
) -> None:
    monkeypatch.setattr("distjob.protocol.ranges.PAGE_SIZE", 2)
    run_jobs(server, "abcdefg")
    now[0] += 200
    run_jobs(server, "z")
    monkeypatch.setattr("socket.gethostname", lambda: "sweeper")
    with Client(MemoryStore(server)) as jobs:
        jobs.sweep()
    assert vms_with_history(server) == {"z"}


def test_a_sweep_deletes_the_entries_whose_age_another_host_confirms(
    server, now, monkeypatch
) -> None:
    def stored() -> list[str]:
        value = server.read_range(HISTORIES, "vm").value
        return [entry.api for entry in history_codec.decode("vm", value).entries]

    for vm, api in ("vm", "old"), ("vm", "new"), ("other", "latest"):
        with Client(MemoryStore(server), history=HistorySettings(max_age=100)) as jobs:
            jobs.begin(vm, "modify", api=api).end()
        now[0] += 60
    assert stored() == ["old", "new"]
    monkeypatch.setattr("socket.gethostname", lambda: "sweeper")
    with Client(MemoryStore(server)) as jobs:
        jobs.sweep()
    assert stored() == ["new"]


def test_an_unreadable_history_is_left_alone_and_blocks_no_job(server) -> None:
    listener = Listener()
    server.commit_range(HISTORIES, "vm", ABSENT, b"garbage", server.open_session(60, "test"))
    with Client(MemoryStore(server), history=True, hooks=[listener]) as jobs:
        jobs.begin("vm", "modify").end()
        assert (jobs.sweep(), jobs.list()) == ([], [])
        with pytest.raises(RecordError, match=r"its history is corrupt.*'history:vm:'"):
            jobs.history("vm")
    assert "its history is corrupt" in listener.wait_for_event(HistoryDropped).why
    assert server.read_range(HISTORIES, "vm").value == b"garbage"


@pytest.mark.parametrize("count", [1, 3])
def test_each_history_is_on_the_shard_of_its_vm(count: int) -> None:
    """One shard gets enough VMs for concurrent writers."""
    shards = Shards(count)

    async def write() -> None:
        async with async_sharded_client(shards.opens_async, history=True) as jobs:
            for vm in VMS:
                await (await jobs.begin(vm, "modify", api=vm)).end()

    asyncio.run(write())
    for number, server in enumerate(shards.servers):
        stored = vms_with_history(server)
        assert stored == {vm for vm in VMS if shard_of(vm, count) == number}
    with sharded_client(shards.opens) as reader:
        assert [outcomes(reader, vm) for vm in VMS] == [[(vm, "ended")] for vm in VMS]


def test_log_lines_name_the_api_and_the_controller(server, caplog) -> None:
    caplog.set_level(logging.DEBUG, "distjob")
    with (
        Client(MemoryStore(server), controller="ctl-a", hooks=[LogHook()]) as jobs,
        pytest.raises(KeyError),
        jobs.begin("vm", "modify", api="attach"),
    ):
        raise KeyError
    begun, ended = (record for record in caplog.records if hasattr(record, "vm"))
    assert begun.getMessage().endswith("token 1 (api 'attach', controller 'ctl-a')")
    assert ended.getMessage().endswith("with KeyError (api 'attach', controller 'ctl-a')")
    assert (ended.api, ended.controller, ended.error) == ("attach", "ctl-a", "KeyError")


def test_json_has_every_field_and_the_summary(server) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        jobs.begin("vm", "modify").end()
        data = msgspec.to_builtins(history_data(jobs.history("vm")))
    assert (data["format_version"], data["vm"]) == ("1.0", "vm")
    assert list(data["entries"][0]) == [*HistoryEntry.__struct_fields__, "summary"]


def test_output_hides_a_password_in_an_error_that_was_stored_with_it(server) -> None:
    with Client(MemoryStore(server), history=True) as jobs:
        jobs.begin("vm", "modify").end()
        history = jobs.history("vm")
    entry = msgspec.structs.replace(history.entries[0], error="E", reason="https://me:hunter2@host")
    for prepare in history_data, for_display:
        [shown] = prepare(msgspec.structs.replace(history, entries=(entry,))).entries
        assert (shown.reason, "hunter2" in shown.summary) == ("https://me:***@host", False)


# -- settings ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("namespace: a", False),
        ("history: false", False),
        ("history: true", True),
        ("history: {}", HistorySettings(keep=200, max_age=30 * 86_400)),
        (
            "history: {keep: 5, max_age: 2d, queries: false}",
            HistorySettings(keep=5, max_age=172_800, queries=False),
        ),
    ],
)
def test_the_setting_loads_and_survives_a_dump(text: str, expected: Any, tmp_path) -> None:
    file = tmp_path / "distjob.yaml"
    text += "\nredis:"
    for _ in range(2):
        file.write_text(text)
        assert load(file).history == expected
        text = as_yaml(load(file))


def test_invalid_settings_are_refused(server) -> None:
    with pytest.raises(ConfigError, match=r"history\.keep: must be a whole number from 1 to 5000"):
        load({"history": {"keep": 0}})
    with pytest.raises(ConfigError, match=r"did you mean history\.max_age"):
        load({"max_age": "30d"})
    with pytest.raises(BadRequest, match="keep must be"):
        HistorySettings(keep=0)
    with pytest.raises(BadRequest, match="HistorySettings, got dict"):
        Client(MemoryStore(server), history={"keep": 5})


# -- rules ---------------------------------------------------------------------------------------


def entry(number: int, outcome: Outcome, session: str = "s", **fields: Any) -> HistoryEntry:
    owner = Owner(session[:5], "host-1", 1234)
    ticket = Ticket(
        "attach", Job.MODIFY, id=f"{session}.{number}", session=session, owner=owner, asked=NOON
    )
    return msgspec.structs.replace(entry_of(ticket, outcome), **fields)


def at(time: float) -> Stamp:
    return Stamp("host-1", time, time, time)


def test_concurrent_writers_keep_the_newest_entries_of_both() -> None:
    entries, value = [entry(n, Outcome.ENDED, ended=NOON + n) for n in range(8)], None
    for batch in entries[1::2], entries[::2]:
        value = history_codec.extend("vm", value, StoredHistory(4, 1e6, batch), at(NOON + 8), 1e6)
    assert history_codec.decode("vm", value).entries == entries[4:]


def test_one_host_expires_a_history_across_reboots_but_never_early() -> None:
    history = StoredHistory(9, 20_000, [entry(1, Outcome.ENDED, ended=NOON)])
    value = history_codec.encode(history, at(NOON), 1e6)
    for uptime in 100, 15_000, 100, 5000:
        value = history_codec.expire(value, Stamp("host-1", NOON + 1e6, uptime), 1e6)
        assert value is not None
    assert history_codec.expire(value, Stamp("host-1", NOON + 1e6, 5300), 1e6) is None


def test_merging_depends_neither_on_order_nor_on_repetition() -> None:
    heir, orphaned = Owner("heir", "host-2", 1), Left.ORPHANED
    reports = [
        entry(1, Outcome.RUNNING),
        entry(1, Outcome.ORPHANED, left=orphaned, left_at=NOON + 9, self_reported=True),
        entry(1, Outcome.ORPHANED, left=orphaned, left_at=NOON + 10),
        entry(1, Outcome.ADOPTED, by=heir, ended=NOON + 20),
    ]
    expected = msgspec.structs.replace(
        reports[1], outcome=Outcome.ADOPTED, by=heir, ended=NOON + 20
    )
    for order in permutations(reports):
        assert merge(order * 2) == [expected]


def test_the_gap_of_a_crash_starts_at_the_controllers_last_report() -> None:
    lost = entry(1, Outcome.LOST, ended=NOON + 900)
    reported = entry(2, Outcome.ENDED, ended=NOON + 880, self_reported=True)
    for entries, start in ([lost], NOON - 5), ([reported, lost], NOON + 880):
        [gap] = crash_gaps(entries, NOON + 1000)
        assert (gap.start, gap.end) == (start, NOON + 900)


def test_a_restart_with_the_same_name_and_pid_does_not_shorten_the_gap() -> None:
    lost = entry(1, Outcome.LOST, "ctl-a-old", ended=NOON + 900)
    restarted = entry(1, Outcome.ENDED, "ctl-a-new", ended=NOON + 895, self_reported=True)
    assert [gap.start for gap in crash_gaps([restarted, lost], NOON + 1000)] == [NOON - 5]


@pytest.mark.parametrize(("size", "merges"), [(1, 3), (10, 4), (130, 59)])
def test_most_writes_append_without_decoding_the_history(monkeypatch, size, merges) -> None:
    decode, decoded, value, entries = history_codec.decode, [], None, []
    monkeypatch.setattr(history_codec, "decode", lambda *a: decoded.append(a) or decode(*a))
    for first in range(0, 60 * size, size):
        new = [entry(n, Outcome.ENDED, ended=NOON + n) for n in range(first, first + size)]
        entries += new
        batch = StoredHistory(130, 1e6, new)
        value = history_codec.extend("vm", value, batch, at(NOON), 1e6)
        stored = decode("vm", value)
        assert len(stored.entries) < 2 * batch.keep
        assert stored.trim(NOON, batch.keep).entries == entries[-batch.keep :]
    assert len(decoded) == merges


def test_an_append_respects_the_size_limit_and_a_shorter_max_age() -> None:
    old, new = (entry(n, Outcome.ENDED, ended=NOON + n) for n in (0, 100))
    value = history_codec.encode(StoredHistory(9, 1e6, [old]), at(NOON), 1e6)
    small = history_codec.extend(
        "vm", value, StoredHistory(9, 1e6, [new]), at(NOON), len(value) + 50
    )
    assert len(small) <= len(value) + 50
    value = history_codec.extend("vm", value, StoredHistory(9, 200, [new]), at(NOON + 100), 1e6)
    assert [history_codec.expire(value, at(NOON + t), 1e6) != value for t in (199, 200)] == [
        False,
        True,
    ]


def test_200_entries_take_less_than_6_kb_and_fewer_are_kept_if_the_store_has_no_room() -> None:
    """Five controllers, with jobs of up to 3 s every few minutes, and tokens in microseconds."""
    rng, time, entries = random.Random(1), NOON, []
    sessions = [uuid.UUID(int=rng.getrandbits(128)).hex for _ in range(5)]
    for number in range(200):
        time += rng.uniform(3, 600)
        times = {"requested": time, "granted": time + 0.002, "ended": time + rng.uniform(0.1, 3)}
        fields = {name: round(value, 3) for name, value in times.items()}
        api = rng.choice(["attach-disk", "get-info", "resize", "reboot"])
        fields |= {"token": int(time * 1e6), "api": api}
        entries.append(entry(37 * number, Outcome.ENDED, rng.choice(sessions), **fields))
    history = StoredHistory(200, 1e6, entries, [])
    value = history_codec.encode(history, at(time), 1e6)
    assert (len(value) < 6000, b"\n" in value) == (True, False)
    assert history_codec.decode("vm", value) == history
    small = history_codec.encode(history, at(time), 2000)
    kept = history_codec.decode("vm", small)
    count = len(kept.entries)
    assert (len(small) <= 2000, kept.entries) == (True, entries[-count:])
    assert kept.removed_until == entries[-count - 1].ended
