"""Histories and resources in ``distjob serve``: the HTTP API, and the pages in a real browser."""

from __future__ import annotations

import itertools
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode
from zoneinfo import ZoneInfo

import msgspec
import pytest
from msgspec.structs import replace
from selenium.webdriver import ActionChains, Keys

from distjob import Client, JobEvicted, JobTimeout, connect, worker
from distjob._util import clock
from distjob.config import load, open_backend
from distjob.history.codec import MAX_BYTES, Stamp, StoredHistory, encode
from distjob.history.json_form import history_data
from distjob.history.protocol import HISTORY
from distjob.history.rules import HistoryBlocker, HistoryEntry, HistoryGap, Outcome
from distjob.rules.jobs import Slot
from distjob.rules.ticket import Left, Owner
from distjob.store import ABSENT, Committed
from support.accepted import store_job
from support.fixtures.serve import TOKEN, ServeProcess, run_serve, save_screenshot, set_screen
from support.page import (
    FIND_LOW_CONTRAST,
    click_when_present,
    find,
    names,
    open_rows,
    sign_in,
    text,
    texts,
)
from support.wait import until
from support.workers import Worker, ending

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.timeout(180)]
ZONE = "Asia/Calcutta"
"""The browser's zone. Chromium uses this old name, which some systems' zone files lack."""
NIGHT = datetime(2025, 12, 25, 3, tzinfo=ZoneInfo(ZONE)).timestamp()
"""03:00 in that zone, when the stored history of the VM "web-1" begins."""
NAMES = ["rack/7//vm é?at=1#%41+&", "..", "two\nlines\n", " "]
_numbers = itertools.count(1)


def entry(
    job: str, api: str, owner: str, start: float, waits: float, holds: float | None, **fields: Any
) -> HistoryEntry:
    """Return an entry that is requested ``start`` seconds after `NIGHT`."""
    number, granted = next(_numbers), NIGHT + start + waits
    slot = {"async": Slot.ASYNC, "agent": Slot.AGENT}.get(job.split(maxsplit=1)[0], Slot.SYNC)
    if holds is not None:
        fields |= {"granted": granted, "token": 4_100 + number}
    return HistoryEntry(
        ticket=f"session-{owner}.{number}",
        job=job,
        slots=(slot,),
        api=api,
        controller=f"ctl-{owner}",
        host=f"mgmt-{owner}",
        pid=ord(owner[0]) * 13,
        requested=NIGHT + start,
        ended=granted + (holds or 0.0),
        **{"outcome": Outcome.ENDED, "self_reported": True} | fields,
    )


def night() -> list[HistoryEntry]:
    """Return an hour with a killed controller, an adopted orphan, timeouts and an eviction."""
    migration = ("async migration out", "evacuate")
    adopted = {"outcome": Outcome.ADOPTED, "by": Owner("ctl-b", "mgmt-b", 1274)}
    orphan = {"left": Left.ORPHANED, "left_at": NIGHT + 900, "self_reported": False}
    behind = HistoryBlocker(ticket="t", job=migration[0], api=migration[1], controller="ctl-a")
    timed_out = {"outcome": Outcome.TIMED_OUT, "behind": (behind,)}
    evicted = {"by": Owner("serve", "ops-1", 811), "reason": "anna: the guest agent hangs"}
    lost = {"outcome": Outcome.LOST, "reason": "its session ended", "self_reported": False}
    return [
        entry("query", "get-xml", "a", 0, 0.001, 0.005),
        entry(*migration, "a", 120, 0.002, 1140, **adopted, **orphan),
        entry("modify", "attach-disk", "b", 400, 420, None, **timed_out),
        entry("modify", "set-memory", "c", 520, 300, None, **timed_out),
        entry("query", "block-stats", "a", 880, 0.001, 20, **lost),
        entry(*migration, "b", 1260.002, 0.002, 840),
        entry("modify", "set-vcpus", "c", 1700, 400.01, 0.4),
        entry("agent modify", "fs-freeze", "c", 2300, 0, 700, outcome=Outcome.EVICTED, **evicted),
        *(entry("query", "dom-stats", "b", 2500 + step, 0.001, 0.005) for step in range(5)),
        entry("modify", "detach-disk", "b", 3100, 0, 2.5, outcome=Outcome.FAILED, error="OSError"),
        entry("async backup", "nightly", "c", 3200, 0.002, 400),
    ]


def store_history(settings: Any, vm: str, entries: list[HistoryEntry], *gaps: HistoryGap) -> None:
    """Write a history whose times the test chooses."""
    history = StoredHistory(200, 1e10).add(entries, gaps)
    store = open_backend(load(settings))
    session = store.open_session(60.0, "test")
    value = encode(history, Stamp("test", clock.wall(), 0.0, 0.0), MAX_BYTES)
    assert isinstance(store.commit_range(HISTORY.range, vm, ABSENT, value, session), Committed)
    store.close_session(session)
    store.close()


@pytest.fixture(scope="module")
def settings(tmp_path_factory: pytest.TempPathFactory) -> Any:
    path = tmp_path_factory.mktemp("store") / "jobs.db"
    shared = {"controller": "ctl-a", "sqlite": {"path": str(path)}, "session": {"ttl": 120}}
    store_history(shared, "web-1", night())
    return shared


@pytest.fixture(scope="module")
def recording(settings: Any) -> Any:
    """The settings of a controller that keeps a history."""
    return settings | {"history": {"keep": 200, "max_age": "30d"}}


@pytest.fixture(scope="module")
def jobs(recording: Any) -> Iterator[Client]:
    with connect(recording) as client:
        yield client


@pytest.fixture(scope="module")
def server(settings: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServeProcess]:
    with run_serve(settings, tmp_path_factory.mktemp("serve"), "--every", "0.1") as process:
        yield process


@pytest.fixture
def page(browser: Any) -> Iterator[Any]:
    """The browser in `ZONE`, 1280 px wide. An error other than a network error fails the test."""
    set_screen(browser, 1280, 900)
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ZONE})
    browser.get_log("browser")
    yield browser
    browser.execute_script("sessionStorage.clear()")
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ""})
    assert [entry for entry in browser.get_log("browser") if entry["source"] != "network"] == []


# -- the HTTP API ----------------------------------------------------------------------------------


def apis(server: ServeProcess, path: str, **query: str) -> list[str]:
    response = server.request(f"/v1/history{path}?{urlencode(query)}")
    assert response.status == 200, response.body
    return [entry["api"] for entry in response.json["entries"]]


def test_history_has_the_json_form_of_the_command(jobs: Client, server: ServeProcess) -> None:
    sent = server.request("/v1/history/web-1").json
    assert sent.pop("now") > NIGHT
    assert sent.pop("name") is None
    expected = msgspec.json.decode(msgspec.json.encode(history_data(jobs.history("web-1"))))
    assert sent == expected
    assert len(sent["entries"]) == 15


def test_at_and_since_select_entries_in_the_given_zone(server: ServeProcess) -> None:
    at_0312 = ["evacuate", "attach-disk", "set-memory"]
    assert apis(server, "/web-1", at="2025-12-25 03:12", tz=ZONE) == at_0312
    assert apis(server, "/web-1", at="2025-12-24T21:42Z", tz=ZONE) == at_0312
    assert apis(server, "/web-1", at="2025-12-25 03:12", tz="UTC") == []
    assert apis(server, "/web-1", since=str(NIGHT + 3050), at="") == ["detach-disk", "nightly"]
    for long_ago in ("1970-06-01", "1900-01-01"):
        assert apis(server, "/web-1", since=long_ago) == apis(server, "/web-1")


@pytest.mark.parametrize("zone", ["Pacific/Kiritimati", "Pacific/Pago_Pago"])
def test_today_is_the_day_in_the_given_zone(server: ServeProcess, zone: str) -> None:
    sent = server.request(f"/v1/history/web-1?since=today&tz={zone}").json
    start = datetime.fromtimestamp(sent["since"], ZoneInfo(zone))
    assert (start.hour, start.minute) == (0, 0)
    assert timedelta(0) <= datetime.fromtimestamp(sent["now"], start.tzinfo) - start < timedelta(2)


@pytest.mark.parametrize("vm", NAMES)
def test_any_vm_name_works_in_a_path_and_on_the_page(
    recording: Any, server: ServeProcess, page: Any, vm: str
) -> None:
    with connect(recording) as client, client.begin(vm, "modify", api="resize"):
        until(lambda: server.request(f"/v1/vms/{quote(vm, safe='')}").json["holders"])
        page.get(server.url)
        until(lambda: names(page) == [vm])
        open_rows(page, f"vm {vm}")
        page.get(find(page, "[data-key=history]").get_property("href"))
        until(lambda: texts(page, "#rows td:last-child") == ["»running"])
    assert apis(server, "/" + quote(vm, safe="")) == apis(server, "/" + quote(vm)) == ["resize"]
    find(page, "#show").click()
    until(lambda: texts(page, "#rows td:last-child") == ["ended"])
    assert text(page, "#name") == f"History of {vm}"


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/web-1?at=teatime", "at must be a time, got 'teatime'"),
        ("/web-1?since=1h&at=2h", "is before since"),
        ("/web-1?at=03:12&tz=Berlin", "tz must be a time zone"),
        ("/web-1?at=03:12&tz=Europe", "tz must be a time zone"),
        ("/web-1?at=03:12&tz=/UTC", "tz must be a time zone"),
        ("/web-1?from=03:12", "unknown parameter 'from'"),
        ("/", "VM name is empty"),
        ("/" + "x" * 256, "the limit is 255"),
    ],
)
def test_invalid_history_request_gets_status_400(
    server: ServeProcess, path: str, message: str
) -> None:
    response = server.request(f"/v1/history{path}")
    assert response.status == 400
    assert message in response.json["error"]


def test_history_gets_status_503_while_the_store_is_down(
    redis_server: Any, fresh_namespace: str, tmp_path: Path
) -> None:
    redis = {"url": redis_server.url, "timeout": 1.0}
    settings = {
        "namespace": fresh_namespace,
        "backend": "redis",
        "redis": redis,
        "disposable": True,
    }
    with run_serve(settings, tmp_path) as server:
        until(lambda: server.request("/v1/history/vm").status == 200)
        assert server.request("/v1/history/vm", Host="rebound.example").status == 421
        redis_server.kill()
        try:
            assert server.request("/v1/history/vm").status == 503
        finally:
            redis_server.start()
        until(lambda: server.request("/v1/history/vm").status == 200)


def test_resource_is_listed_apart_from_a_vm_of_its_name_and_can_be_evicted(
    jobs: Client, server: ServeProcess
) -> None:
    def evict(**body: Any) -> Any:
        return server.request("/v1/evict", body, token=TOKEN)

    with server.events() as stream, jobs.begin("same", "modify") as job:
        permit = jobs.acquire("same", limit=3, api="build")
        (sent,) = next(update for update in stream if update["resources"])["resources"]
        assert (sent["resource"], sent["limit"], len(sent["holders"])) == ("same", 3, 1)
        assert server.request("/v1/resources").json["resources"] == [sent]
        listed = server.request("/v1/vms").json
        assert ([vm["vm"] for vm in listed["vms"]], listed["resources"]) == (["same"], [sent])
        assert b'distjob_serve_resource_limit{resource="same"} 3' in server.request("/metrics").body
        tickets = [sent["holders"][0]["ticket"]]
        assert evict(vm="same", resource="same", tickets=tickets).status == 400
        assert evict(tickets=tickets).status == 400
        assert evict(resource="same", tickets=tickets, waiting=tickets).status == 409
        assert evict(resource="same", tickets=tickets).json["jobs"][0]["api"] == "build"
        update = next(update for update in stream if update["gone_resources"])
        assert (update["gone_resources"], update["gone"]) == (["same"], [])
        until(lambda: permit.lost)
        job.check()
    assert "evict on resource 'same' by anna: shared of ctl-a" in server.log.read_text()


# -- the timeline ----------------------------------------------------------------------------------

BOXES = """
return [...document.querySelectorAll(arguments[0])].map((node) => {
  const { left, right, top, bottom } = node.getBoundingClientRect();
  return { left, right, top, bottom, title: node.closest(".bar")?.title };
});
"""


def open_history(page: Any, server: ServeProcess, vm: str, **query: str) -> None:
    page.get(f"{server.url}history?{urlencode({'vm': vm, **query})}")
    until(lambda: find(page, "#result").is_displayed())


def assert_readable(page: Any, width: int) -> None:
    """Check that every bar and label is inside the timeline, and covers no other."""
    (frame,) = page.execute_script(BOXES, ".backdrop")
    bars = page.execute_script(BOXES, ".bar, .bar > .label")
    assert bars
    for bar in bars:
        assert frame["left"] - 1 <= bar["left"] <= bar["right"] - 4 <= frame["right"] - 3, bar
    for a, b in itertools.combinations(bars, 2):
        side_by_side = a["right"] <= b["left"] or b["right"] <= a["left"]
        assert side_by_side or a["bottom"] <= b["top"] or b["bottom"] <= a["top"], (a, b)
    assert page.execute_script("return document.documentElement.scrollWidth") <= width


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize(("width", "height"), [(1280, 1300), (375, 1500)])
def test_timeline_is_readable_on_a_wide_and_a_narrow_screen(
    page: Any, server: ServeProcess, width: int, height: int, scheme: str
) -> None:
    set_screen(page, width, height, scheme)
    open_history(page, server, "web-1")
    find(page, ".bar[title*=adopted]").click()
    save_screenshot(page, f"history-{width}-{scheme}")
    assert texts(page, ".track h3") == ["async", "sync", "agent", "gaps"]
    assert "03:30" in texts(page, ".axis span")
    assert len(texts(page, "#rows tr")) == 15
    assert "orphaned, then adopted by ctl-b" in text(page, "#details")
    assert "Entries of ctl-a may be missing from 2025-12-25 03:00:00" in text(page, "#notes")
    symbols = texts(page, "#legend .symbol")
    assert sorted(set(texts(page, ".bar .symbol"))) == sorted(symbols)
    assert len(symbols) == 5  # adopted, timed out, lost, evicted and failed
    assert_readable(page, width)
    assert page.execute_script(FIND_LOW_CONTRAST) == []


def test_bars_are_where_the_axis_says(page: Any, server: ServeProcess) -> None:
    open_history(page, server, "web-1")
    lefts = (box["left"] for box in page.execute_script(BOXES, ".axis span"))
    axis = dict(zip(texts(page, ".axis span"), lefts, strict=True))
    scale = (axis["03:30"] - axis["03:00"]) / 1800
    for css, start, end in (
        (".bar[title*=adopted] .holding", 120, 900),
        (".bar[title*=adopted] .ownerless-time", 900, 1260),
        (".bar[title*=attach-disk] .waiting", 400, 820),
        (".bar[title*=set-vcpus] .waiting", 1700, 2100),
        ("[data-slot=agent] .holding", 2300, 3000),
        ("[data-slot=gaps] .gap", 0, 900),
    ):
        (box,) = page.execute_script(BOXES, css)
        expected = [axis["03:00"] + scale * seconds for seconds in (start, end)]
        assert [box["left"], box["right"]] == pytest.approx(expected, abs=2), css


def accepted_job(start: float, **fields: Any) -> list[HistoryEntry]:
    """Return the entries of the whole job, its acceptance and its two attempts, in 1000 seconds."""
    job, adopted = ("async backup", "nightly"), {"outcome": Outcome.ADOPTED, "left": Left.DETACHED}
    whole = entry(*job, "c", start, 0, 1000, **fields)
    return [
        replace(whole, ticket=f"key-{whole.token}", token=None),
        entry(*job, "a", start, 0, 100, left_at=NIGHT + start + 0.01, **adopted),
        entry(*job, "b", start + 100, 0, 500, left_at=NIGHT + start + 400, **adopted),
        entry(*job, "c", start + 600, 0, 400, **fields),
    ]


def test_attempts_of_an_accepted_job_are_parts_of_one_bar(
    page: Any, server: ServeProcess, settings: Any
) -> None:
    failed = accepted_job(0, outcome=Outcome.FAILED, error="OSError")
    store_history(settings, "retried", [*failed, *accepted_job(1200)])
    open_history(page, server, "retried")
    find(page, ".bar").click()
    save_screenshot(page, "history-accepted")
    first, second = page.execute_script(BOXES, ".bar")
    assert first["top"] == second["top"]
    scale = (second["left"] - first["left"]) / 1200
    _, *attempts = page.execute_script(BOXES, ".bar[title*=failed] .holding")
    edges = [box[side] - first["left"] for box in attempts for side in ("left", "right")]
    assert edges == pytest.approx([scale * seconds for seconds in (100, 400, 600, 1000)], abs=2)
    assert "failed: OSError" in text(page, "#details")
    assert len(texts(page, "#rows tr[aria-current]")) == 4
    find(page, "#rows tr:last-child button").click()
    assert find(page, ".bar[aria-current]").accessible_name.endswith("ended")
    assert_readable(page, 1280)


@pytest.mark.parametrize("missing", [(), (1,), (2,), (3,), (1, 2, 3)], ids=str)
def test_jobs_stay_apart_with_missing_owners_and_clock_skew(
    page: Any, server: ServeProcess, settings: Any, missing: tuple[int, ...]
) -> None:
    kept = [each for index, each in enumerate(accepted_job(0)) if index not in missing]
    later = [*accepted_job(1000), entry("async backup", "by-hand", "a", 1998, 0, 500)]
    store_history(settings, vm := f"without {missing}", [*kept, *later])
    open_history(page, server, vm)
    widths = [box["right"] - box["left"] for box in page.execute_script(BOXES, ".bar")]
    assert [width / widths[-1] for width in widths] == pytest.approx([2, 2, 1], abs=0.05)


def test_discarded_job_stays_apart_from_the_next_with_clock_skew(
    page: Any, server: ServeProcess, settings: Any
) -> None:
    by = Owner(controller="ops", host="ops", pid=1)
    whole, *owners, last = accepted_job(0, outcome=Outcome.DISCARDED, by=by)
    last = replace(last, left=Left.DETACHED, left_at=NIGHT + 900)
    store_history(settings, "discarded", [whole, *owners, last, *accepted_job(998)])
    open_history(page, server, "discarded")
    first, second = (box["right"] - box["left"] for box in page.execute_script(BOXES, ".bar"))
    assert first == pytest.approx(second, rel=0.05)
    assert sum("discarded" in cell for cell in texts(page, "#rows td:last-child")) == 1


def test_real_accepted_job_is_one_bar_until_and_after_its_end(
    page: Any, server: ServeProcess, recording: Any
) -> None:
    async def fail(_job: Any) -> None:
        raise OSError

    def only_bar() -> str:
        open_history(page, server, "db-7")
        (bar,) = page.execute_script(BOXES, ".bar")
        return str(bar["title"])

    with connect(recording) as client:
        ticket = worker.accept(client, "db-7", "backup")
    assert only_bar().endswith("detached")
    with connect(recording) as client:
        lease = client.adopt("db-7", "backup")
        assert only_bar().endswith("running")
        lease.detach()
    with Worker("blocking", recording, {"backup": fail}, attempts=2) as running:
        ending(running.jobs, "db-7", ticket)
    assert only_bar().endswith("failed: OSError")


def test_reserved_job_is_one_bar_until_and_after_its_end(
    page: Any, server: ServeProcess, recording: Any
) -> None:
    def only_bar() -> str:
        open_history(page, server, "db-8")
        (bar,) = page.execute_script(BOXES, ".bar")
        return str(bar["title"])

    with connect(recording) as client:
        client.reserve("db-8", "backup", operation="backup-17")
        client.begin_step("db-8", operation="backup-17", step=1).end()
    assert only_bar().startswith("backup-17 (async backup) (backup)")
    assert only_bar().endswith("running: waiting for a step")
    assert texts(page, "#rows td:last-child") == ["»running: waiting for a step", "ended"]
    with connect(recording) as client:
        client.end_reservation("db-8", operation="backup-17", last_step=1)
    assert only_bar().endswith("ended: the end after step 1")
    assert texts(page, "#rows td:last-child") == ["ended: the end after step 1", "ended"]


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_waits_of_a_reserved_job_are_not_drawn_as_a_lost_owner(
    page: Any, server: ServeProcess, settings: Any, scheme: str
) -> None:
    def owner(
        api: str, start: float, holds: float, left_after: float, **fields: Any
    ) -> HistoryEntry:
        fields = {"outcome": Outcome.ADOPTED, "left": Left.DETACHED} | fields
        fields |= {"left_at": NIGHT + start + left_after, "job_name": "resize-17"}
        return entry("async maintenance", api, "a", start, 0, holds, **fields)

    discarded = {"outcome": Outcome.DISCARDED, "by": Owner("anna", "ops-1", 811)}
    whole = entry("async maintenance", "resize, step 2", "a", 0, 0, 1000, **discarded)
    entries = [
        replace(whole, ticket="op-17", token=None, job_name="resize-17"),
        owner("resize", 0, 100, 0.01),
        owner("resize, step 1", 100, 500, 100, left=Left.ORPHANED),
        owner("resize, step 2", 600, 400, 200, **discarded),
    ]
    store_history(settings, vm := f"reserved-{scheme}", entries)
    set_screen(page, 1280, 900, scheme)
    open_history(page, server, vm)
    find(page, ".bar").click()
    save_screenshot(page, f"history-reserved-{scheme}")
    outcomes = ["▽discarded by anna (ops-1, pid 811)", "?orphaned", "ended"]
    assert texts(page, "#rows td:last-child") == outcomes
    assert texts(page, ".ownerless-time") == []
    assert "waiting for a step" in texts(page, "#legend li")
    parts = page.execute_script(BOXES, ".bar > :is(.reserved, .holding)")
    widths = [box["right"] - box["left"] for box in parts]
    assert [width / widths[0] for width in widths] == pytest.approx([1, 1, 4, 2, 2], abs=0.05)
    assert len(texts(page, ".bar .holding")) == 2
    assert_readable(page, 1280)
    assert page.execute_script(FIND_LOW_CONTRAST) == []
    assert len(apis(server, f"/{vm}")) == len(entries)


def test_reservation_is_shown_while_the_history_is_off(
    page: Any, server: ServeProcess, settings: Any
) -> None:
    with connect(settings) as client:
        client.reserve("db-11", "backup", operation="backup-17")
        open_history(page, server, "db-11")
        assert texts(page, "#rows td:last-child") == ["»running: waiting for a step"]
        client.end_reservation("db-11", operation="backup-17", last_step=0)
    open_history(page, server, "db-11")
    find(page, ".bar").click()
    save_screenshot(page, "history-reserved-off")
    assert texts(page, "#rows td:last-child") == ["ended: the end after step 0"]
    assert text(page, "#notes").startswith("The history is off, so only present, accepted and")
    assert "null" not in text(page, "#details")


@pytest.mark.parametrize("width", [1280, 375])
def test_short_jobs_and_many_waiters_stay_visible_beside_a_long_job(
    page: Any, server: ServeProcess, settings: Any, width: int
) -> None:
    entries = [
        entry("modify", "before", "a", -0.006, 0, 0.005),
        entry("modify", "hour", "a", 0, 0, 3600),
        *(entry("modify", "waiter", "b", n, 3600 - n + n / 10, 0.005) for n in range(1, 9)),
        *(entry("agent query", "ping", "c", 1800 + n / 100, 0, 0.005) for n in range(150)),
    ]
    store_history(settings, f"crowd-{width}", entries)
    set_screen(page, width, 900)
    open_history(page, server, f"crowd-{width}")
    assert_readable(page, width)
    held = page.execute_script(BOXES, "[data-slot=sync] .holding")
    assert [box["right"] - box["left"] >= 5.9 for box in held] == [True] * 10
    assert texts(page, "[data-slot=agent] .bar") == ["×150"]
    find(page, "[data-slot=agent] .bar").click()
    assert "03:29:59." in text(page, "#period")
    assert_readable(page, width)
    page.execute_script("document.querySelectorAll('#rows button')[80].click()")
    assert "agent query (ping)" in page.switch_to.active_element.get_attribute("title")
    assert "held 5 ms" in text(page, "#details")


@pytest.mark.parametrize(("width", "day"), [(1280, "2026-01-08"), (375, "2026-01-07")])
def test_month_of_short_jobs_has_dates_on_the_axis_and_separates_when_zoomed(
    page: Any, server: ServeProcess, settings: Any, width: int, day: str
) -> None:
    entries = [entry("query", "poll", "a", n * 12_000, 0, 0.005) for n in range(201)]
    store_history(settings, f"month-{width}", entries)
    set_screen(page, width, 900)
    open_history(page, server, f"month-{width}")
    assert text(page, "#notes").startswith("Entries up to 2025-12-25 03:00:00 were removed")
    assert day in texts(page, ".axis span")
    assert texts(page, ".bar") == ["×200"]
    for _ in range(4):
        if texts(page, ".times"):
            find(page, ".bar").click()
    save_screenshot(page, f"history-month-{width}")
    assert texts(page, ".times") == []
    assert text(page, "#details").startswith("query poll of ctl-a")
    assert_readable(page, width)


def test_timeline_works_by_keyboard(page: Any, server: ServeProcess) -> None:
    def press(*keys: str) -> str:
        ActionChains(page).send_keys(*keys).perform()
        return page.switch_to.active_element.accessible_name

    open_history(page, server, "web-1")
    whole = text(page, "#period")
    assert [press(Keys.TAB) for _ in range(10)] == [
        *("All busy VMs", "VM", "Since", "At", "Show"),
        *("Earlier", "Later", "Zoom in", "Zoom out", "Show all"),
    ]
    assert press(Keys.TAB).endswith("orphaned, then adopted by ctl-b (mgmt-b, pid 1274)")
    assert press(Keys.END).endswith("anna: the guest agent hangs")
    assert "(detach-disk)" in press(Keys.LEFT)
    assert "failed: OSError" in text(page, "#details")
    assert "detach-disk" in text(page, "tr[aria-current]")
    assert "(detach-disk)" in press("+")
    assert text(page, "#period") != whole
    press("0")
    assert text(page, "#period") == whole
    assert press(Keys.LEFT).startswith("5 short requests")
    assert "(dom-stats)" in press(Keys.ENTER)
    assert press(Keys.TAB) == "2025-12-25 03:00:00.000"
    assert "(get-xml)" in press(Keys.ENTER)


def test_dragging_zooms_and_the_buttons_move_the_period(page: Any, server: ServeProcess) -> None:
    open_history(page, server, "web-1")
    start, end = (find(page, f".bar[title*={api}] > *") for api in ("attach-disk", "fs-freeze"))
    ActionChains(page).drag_and_drop(start, end).perform()
    assert text(page, "#period").startswith("2025-12-25 03:10:")
    assert " to 03:44:" in text(page, "#period")
    find(page, "#later").click()
    assert " to 04:01:" in text(page, "#period")


def test_typed_time_is_in_the_browsers_zone_and_stays_in_the_url(
    page: Any, server: ServeProcess
) -> None:
    page.get(server.url)
    find(page, "#filter").send_keys("web-1")  # This VM is idle, so it has no row.
    find(page, "#history").click()
    until(lambda: len(texts(page, "#rows tr")) == 15)
    assert text(page, "#zone") == ZONE
    find(page, "#at").send_keys("2025-12-25 3:12am", Keys.ENTER)
    until(lambda: len(texts(page, "#rows tr")) == 3)
    page.refresh()
    until(lambda: text(page, "#count").startswith("3 entries from 2025-12-25 03:12:00 to 03:12:59"))
    assert len(texts(page, ".backdrop .band")) == 1
    save_screenshot(page, "history-at")
    find(page, "#since").send_keys("teatime", Keys.ENTER)
    until(lambda: find(page, "#trouble").is_displayed())
    assert "since must be a time, got 'teatime'" in text(page, "#trouble")
    assert not find(page, "#result").is_displayed()
    page.back()
    until(lambda: find(page, "#result").is_displayed())
    assert find(page, "#since").get_property("value") == ""


def test_vm_without_a_history_names_the_setting(page: Any, server: ServeProcess) -> None:
    open_history(page, server, "unknown")
    assert "add history: {keep: 200, max_age: 30d}" in text(page, "#notes")
    assert find(page, "#empty").text == "No job is recorded under this exact name."


MIGRATE = """
import sys, distjob, json
jobs = distjob.connect(json.loads(sys.argv[1]))
lease = jobs.begin_async("db-2", "migration out", api="evacuate", on_owner_loss="orphan")
print(flush=True)
sys.stdin.read()
"""


def test_timeline_shows_a_real_crash_adoption_timeout_and_eviction(
    page: Any, server: ServeProcess, recording: Any
) -> None:
    doomed = msgspec.json.encode(recording | {"controller": "ctl-x", "session": {"ttl": 4}})
    command = [sys.executable, "-c", MIGRATE, doomed.decode()]
    with connect(recording) as jobs:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout
            assert process.stdout.readline()
            process.kill()
        until(jobs.orphans)
        with pytest.raises(JobTimeout):
            jobs.begin("db-2", "modify", api="attach-disk", wait=0.5)
        lease = jobs.adopt("db-2", "migration out")
        jobs.evict("db-2", [jobs.status("db-2").holders[0].ticket], reason="the target is full")
        until(lambda: lease.lost)
    open_history(page, server, "db-2")
    save_screenshot(page, "history-real")
    adopted, timed_out, evicted = texts(page, "#rows td:last-child")
    assert adopted.startswith("→orphaned, then adopted by ctl-a")
    assert timed_out == "◷timed out behind async migration out (evacuate) of ctl-x"
    assert evicted.endswith(": the target is full")
    assert find(page, "[data-slot=gaps] .bar").accessible_name.startswith("Entries of ctl-x may ")
    assert_readable(page, 1280)


def test_html_from_users_is_shown_as_text(page: Any, server: ServeProcess, recording: Any) -> None:
    vm, api, reason, controller, resource, typed = (f'"><img src=x alt={n}>' for n in range(6))
    with connect(recording | {"controller": controller}) as jobs:
        with jobs.acquire(resource, api=api):
            page.get(server.url)
            until(lambda: names(page) == [resource])
            open_rows(page, f"resource {resource}")
            assert api in text(page, ".owner")
            assert controller in text(page, ".owner")
            sign_in(page, TOKEN)
            click_when_present(page, "[data-key=evict]")
            assert text(page, "#title") == f"Evict from resource {resource}"
            assert texts(page, "img[src=x]") == []
        lease = jobs.begin(vm, "modify", api=api)
        jobs.evict(vm, [jobs.status(vm).holders[0].ticket], reason=reason)
        until(lambda: lease.lost)
    open_history(page, server, vm)
    find(page, "button.bar").click()
    assert text(page, "#name") == f"History of {vm}"
    for shown in (text(page, "#rows"), text(page, "#details"), find(page, ".bar").accessible_name):
        assert [word for word in (api, reason, controller) if word not in shown] == []
    find(page, "#at").send_keys(typed, Keys.ENTER)
    until(lambda: typed in text(page, "#trouble"))
    assert texts(page, "img[src=x]") == []
    gap = HistoryGap(start=NIGHT, end=NIGHT + 1, controller=controller, reason=reason)
    store_history(recording, "labels", [entry("modify", api, controller, 0, 0, 60)], gap)
    open_history(page, server, "labels")
    assert texts(page, ".label") == [f"ctl-{controller} · modify", controller]
    assert reason in text(page, "#notes")
    assert texts(page, "img[src=x]") == []


# -- resources on the page -------------------------------------------------------------------------


def test_permit_of_a_detached_job_has_no_owner_and_links_to_its_vm(
    page: Any, server: ServeProcess, jobs: Client
) -> None:
    jobs.begin_async("db-9", "migration out", on_owner_loss="orphan", limits={"hv9": 2}).detach()
    page.get(server.url + "?only=lost&filter=db-9")
    until(lambda: names(page) == ["db-9", "hv9"])
    assert texts(page, "td.state") == ["detached", "detached"]
    open_rows(page, "resource hv9")
    save_screenshot(page, "resources-detached")
    assert text(page, ".hosts") == "for db-9"
    assert find(page, ".hosts a").get_property("href") == f"{server.url}history?vm=db-9"
    jobs.discard("db-9")
    until(lambda: not names(page))


def test_permit_of_a_job_that_waits_for_a_worker_is_not_lost(
    page: Any, server: ServeProcess, jobs: Client
) -> None:
    store_job(jobs, "db-10", limits={"hv10": 2})
    page.get(server.url + "?filter=db-10")
    until(lambda: texts(page, "td.state") == ["waiting for a worker"] * 2)
    open_rows(page, "resource hv10")
    jobs.discard("db-10")


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize(("width", "height"), [(1280, 900), (375, 1500)])
def test_page_shows_resources_and_evicts_a_holder(
    page: Any, server: ServeProcess, jobs: Client, width: int, height: int, scheme: str
) -> None:
    set_screen(page, width, height, scheme)
    with ThreadPoolExecutor(1) as pool, ExitStack() as held:
        held.enter_context(jobs.begin("image-3", "modify", api="resize"))
        held.enter_context(jobs.acquire("image-3", api="update"))
        for _ in range(8):
            held.enter_context(jobs.acquire("template-7", shared=True, api="clone"))
        permits = [jobs.acquire("hv1/out", limit=2, api="evacuate") for _ in range(2)]
        held.callback(permits[1].end)
        waiter = pool.submit(jobs.acquire, "hv1/out", limit=2, api="evacuate", wait=120)
        page.get(server.url)
        sign_in(page, TOKEN)
        until(lambda: text(page, "#count") == "1 VM, 3 resources, 1 waiter")
        resources = ["hv1/out", "image-3", "template-7"]
        open_rows(page, "vm image-3", *(f"resource {name}" for name in resources))
        until(lambda: len(texts(page, "[data-key=evict]")) == 4)
        save_screenshot(page, f"resources-{width}-{scheme}")
        assert names(page) == [*resources, "image-3"]
        uses = ["2 of 2 permits taken", "held exclusively", "8 holders, no limit"]
        assert texts(page, "td.what") == [*(f"resource {use}" for use in uses), "modify resize"]
        assert "waits for a permit" in text(page, ".waiters")
        assert texts(page, "summary") == ["3 more"]
        assert page.execute_script("return document.documentElement.scrollWidth") <= width
        assert page.execute_script(FIND_LOW_CONTRAST) == []
        find(page, "#only").send_keys("resources")
        until(lambda: text(page, "#count") == "0 VMs of 1, 3 resources, 1 waiter")
        find(page, "[data-key=evict]").click()
        assert texts(page, "#target > *")[2:] == ["Resource", "hv1/out"]
        find(page, "#body input").click()
        find(page, "#confirm").click()
        waiter.result(60).end()
        until(lambda: permits[0].lost)
        until(lambda: text(page, "#notice") == "Resource hv1/out: evicted: shared of ctl-a")
    until(lambda: not names(page))


def test_page_shows_requests_that_wait_for_a_permit_and_cancels_one(
    page: Any, server: ServeProcess, jobs: Client
) -> None:
    set_screen(page, 1400, 900)
    name = "<b>hv1</b>/out"
    with ThreadPoolExecutor(2) as pool, jobs.acquire(name, limit=1, api="evacuate"):
        page.get(server.url + "?sort=name")
        sign_in(page, TOKEN)
        calls = []
        for count, vm in enumerate(("web-1", "<i>web-2"), 1):
            labels = {"source": "hv1", "target": "hv2"}
            options: Any = {"limits": {name: 1}, "labels": labels, "wait": 120}
            calls.append(pool.submit(jobs.begin_async, vm, "migration out", **options))
            until(lambda count=count: f"(position {count})" in text(page, "#vms"))  # type: ignore[misc]
        assert text(page, "#count") == "2 VMs, 1 resource, 2 waiters"
        assert texts(page, "td.state") == ["in use", "waiting for permits", "waiting for permits"]
        open_rows(page, f"resource {name}", "vm web-1", "vm <i>web-2")
        assert "for <i>web-2" in texts(page, ".waiters .hosts")
        until(lambda: len(texts(page, "[data-key=abort]")) == 2)
        save_screenshot(page, "permit-waiters")
        find(page, "[data-row='vm web-1'] [data-key=abort]").click()
        find(page, "#confirm").click()
        assert isinstance(calls[0].exception(60), JobEvicted)
        until(lambda: text(page, "#notice") == "VM web-1: cancelled: async migration out of ctl-a")
        row = "[data-row='vm <i>web-2']"
        until(lambda: f"waits for resource {name} (position 1)" in text(page, row))
    calls[1].result().end()
    until(lambda: not names(page))
