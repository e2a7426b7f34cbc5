"""The dashboard's table, summary and dialogs in a real browser, with 3, 30 and 10,000 busy VMs."""

from __future__ import annotations

import asyncio
import itertools
import re
import statistics
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from anyio.from_thread import start_blocking_portal
from selenium.webdriver import ActionChains, Keys

from distjob import DistjobError, aio, connect, worker
from distjob._util import clock
from distjob.config import load, open_backend
from distjob.store import ABSENT
from distjob.testing import crash
from support.accepted import store_job
from support.cli import invoke
from support.fixtures.serve import TOKEN, run_serve, save_screenshot, set_screen
from support.leases import keep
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

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.timeout(300)]

RUNBOOKS = Path(__file__).parents[2] / "docs/howto/runbooks.md"
SCREENS = [(1400, 1000), (1024, 768), (800, 1000), (390, 844)]
HEADINGS = ["VM", "State", "Job", "Holder", "Age", "Progress", "Waiters", "Operator's next step"]
APIS = ("attach-disk", "set-memory", "change-cdrom", "detach-interface")
DATABASES = [f"db-{number}" for number in range(1, 19)]
FOCUS = """
const { activeElement } = document;
return [activeElement.closest("[data-row]")?.dataset.row, activeElement.dataset.key];
"""
CUT_OFF = """
const cells = document.querySelectorAll(".line > :is(.state, .age, .queued, .next)");
const cut = [...cells].filter((cell) => cell.scrollWidth > cell.clientWidth);
return cut.map((cell) => cell.textContent);
"""


def later(seconds):
    """Return code for ``run_serve`` that makes all jobs older, by the server's clock."""
    wall = f"lambda: time.time() + {seconds}"
    return f"import time; from distjob._util import clock; clock.wall = {wall}"


@pytest.fixture
def page(browser):
    """A browser that is signed out. An error in a script fails the test."""
    set_screen(browser, 1400, 1000)
    browser.get_log("browser")
    yield browser
    browser.execute_script("sessionStorage.clear()")
    browser.get("about:blank")
    assert [entry for entry in browser.get_log("browser") if entry["source"] != "network"] == []


@pytest.fixture
def settings(quick_folder):
    store = {"sqlite": {"path": str(quick_folder / "jobs.db")}, "session": {"ttl": 600}}
    return store | {"namespace": "staging", "history": True, "controller": "ctl-a"}


@contextmanager
def waiting(settings, vm, count):
    """Keep ``count`` requests in the queue of ``vm`` during the block."""

    def request():
        with suppress(DistjobError):  # the client is closed while the request waits
            client.begin(vm, "modify", api="attach-disk", wait=600).end()

    with ThreadPoolExecutor(count) as pool, connect(settings | {"controller": "api-2"}) as client:
        for _ in range(count):
            pool.submit(request)
        until(lambda: len(client.status(vm).waiters) == count)
        yield


@contextmanager
def incident(settings):
    """Keep 30 VMs busy: a healthy drain, healthy jobs, and problems whose names sort last."""
    stop, route = threading.Event(), {"source": "hv1", "target": "hv2"}

    def drain(job):
        worker.delegate(job, "migration out", dict.fromkeys(("app-1", "app-2", "app-3"), route))

    def migrate(job):
        job.add_limits({"hv1/out": 1}, wait=600)
        job.set_phase("copy memory")
        stop.wait()

    with ThreadPoolExecutor(1) as pool, connect(settings) as jobs, ExitStack() as stack:
        store = open_backend(load(settings))
        stack.callback(store.close)
        store.commit("web-9", ABSENT, b"junk", store.open_session(600.0, "corrupter"), ())
        store_job(jobs, "web-8", "backup", attempts=5, error="OSError: disk full", given_up=True)
        with connect(settings | {"controller": "ctl-b"}) as dying:
            keep(dying.begin_async("web-7", "snapshot", on_owner_loss="orphan"))
            crash(dying)
        stack.enter_context(jobs.begin_async("web-6", "dump")).set_progress(1, 4, "GiB")
        stack.enter_context(jobs.begin("web-5", "modify", api="resize-disk"))
        stack.enter_context(waiting(settings, "web-5", 2))
        worker.accept(jobs, "web-4", "maintenance", name="resize")
        hold = jobs.begin_async("web-3", "maintenance", api="held by eve")
        hold.set_phase("new disk")
        hold.detach()
        stack.enter_context(jobs.begin_async("web-2", "backup", api="nightly")).set_phase("flush")
        stack.enter_context(waiting(settings, "web-2", 7))
        for number, vm in enumerate(DATABASES, 1):
            stack.enter_context(jobs.begin(vm, "modify", api=APIS[number % 4]))
        worker.accept(jobs, "hv1", "maintenance", name="drain")
        handlers = {"drain": drain, "migration out": migrate}
        stack.callback(pool.submit(worker.run, jobs, handlers, stop=stop).result)
        stack.callback(stop.set)
        until(lambda: len(jobs.resource("hv1/out").waiters) == 2)
        until(lambda: jobs.status("hv1").long.progress)
        yield jobs


def line(page, vm):
    """Return the cells of a VM's line, without its name and its age."""
    return [each.strip() for each in texts(page, f"[data-row='vm {vm}'] .line > td:not(.age)")]


def check_screens(page, name):
    """Check the layout at each width and in both themes, and save the screenshots."""
    for (width, height), scheme in itertools.product(SCREENS, ("light", "dark")):
        set_screen(page, width, height, scheme)
        assert page.execute_script("return document.documentElement.scrollWidth") <= width
        assert page.execute_script(CUT_OFF) == []
        assert page.execute_script(FIND_LOW_CONTRAST) == []
        save_screenshot(page, f"{name}-{width}-{scheme}")
    set_screen(page, 1400, 1000)


def check_counts_are_filters(page):
    """Check that each count of the summary shows as many VMs as it says, and return the counts."""
    counts = {}
    for value in ("operator", "waited", "held", "hold"):
        button = find(page, f"#summary [value={value}]")
        count = text(page, f"#summary [value={value}] b")
        find(page, "#filter").send_keys("text that the counts ignore")
        until(lambda: not names(page))
        button.click()
        until(lambda count=count: re.match(f"{count}( of [0-9,]+)?, ", text(page, "#count")))
        assert f"only={value}" in page.current_url
        assert button.get_attribute("aria-pressed") == "true"
        button.click()
        until(lambda: " of " not in text(page, "#count"))
        counts[value] = count
    return counts


def test_table_has_one_line_for_each_vm_and_the_urgent_ones_come_first(
    page, settings, quick_folder, redis_server
):
    del settings["sqlite"]
    settings |= {"namespace": "production", "redis": {"url": redis_server.url}, "disposable": True}
    urgent = ["web-9", "web-7", "web-8", "web-6", "web-5", "web-4", "web-2", "web-3"]
    healthy = ["hv1/out", "app-1", "app-2", "app-3", *DATABASES, "hv1"]
    with incident(settings), run_serve(settings, quick_folder, setup=later(60)) as server:
        page.get(server.url)
        until(lambda: names(page) == urgent + healthy)
        assert text(page, "#fleet") == "Namespace production on Redis"
        assert texts(page, "thead th") == HEADINGS
        assert line(page, "web-2") == ["running", "async backup nightly", "ctl-a", "flush", "7", ""]
        assert line(page, "web-3") == ["on hold", "manual hold new disk", "eve", "", "", ""]
        assert line(page, "web-5") == ["blocking", "modify resize-disk", "ctl-a", "", "2", ""]
        assert line(page, "web-6") == ["stalled", "async dump", "ctl-a", "25 %", "", ""]
        assert line(page, "web-7")[:3] == ["orphaned", "async snapshot", "last: ctl-b"]
        assert sorted(line(page, f"app-{number}")[3] for number in (1, 2, 3)) == [
            "copy memory",
            "hv1/out (position 1)",
            "hv1/out (position 2)",
        ]
        assert not re.search(r"\d{16}", text(page, "#vms")), "a closed row shows a token"
        bottoms = page.execute_script(
            "return [...document.querySelectorAll('[data-row^=vm]')]"
            ".map((row) => row.getBoundingClientRect().bottom)"
        )
        assert sum(bottom <= 1000 for bottom in bottoms) >= 20
        assert "most: 7 on web-2" in text(page, "[value=waited] small")
        check_screens(page, "serve")
        counts = check_counts_are_filters(page)
        assert counts == {"operator": "3 VMs", "waited": "2 VMs", "held": "29 VMs", "hold": "1 VM"}
        sign_in(page, TOKEN)
        open_rows(page, "vm web-8", "vm web-5")
        until(lambda: texts(page, "[data-key=retry]"))
        check_screens(page, "serve-open")
        page.get(server.url + "history?vm=web-4")
        until(lambda: "resize (async maintenance)" in texts(page, "td strong"))
        until(lambda: text(page, "#fleet") == "Namespace production on Redis")


@pytest.mark.parametrize(
    ("age", "expected"),
    [
        (60, ["web-9", "web-7", "web-8"]),
        (660, ["web-9", "web-7", "web-8", "web-5", "web-4"]),
        (3_700, ["web-9", "web-7", "web-8", "web-6", "web-5", *DATABASES, "web-4"]),
    ],
)
def test_only_rows_that_need_an_operator_have_a_next_step_and_its_runbook_exists(
    page, settings, quick_folder, age, expected
):
    """The drain, the backup with its waiters and the manual hold need no operator."""
    with incident(settings), run_serve(settings, quick_folder, setup=later(age)) as server:
        page.get(server.url)
        until(lambda: len(names(page)) == 31)
        assert texts(page, "#vms > .operator .name") == expected
        assert texts(page, "#vms > :has(td.next:not(:empty)) .name") == expected
        assert page.execute_script(CUT_OFF) == []
        find(page, "#summary [value=operator]").click()
        until(lambda: names(page) == expected)
        open_rows(page, *(f"vm {vm}" for vm in expected))
        runbooks = [re.search("Runbook: “(.*)”", each)[1] for each in texts(page, ".advice")]
    assert len(runbooks) == len(expected)
    assert [name for name in runbooks if f"\n## {name}\n" not in RUNBOOKS.read_text()] == []


def test_old_jobs_need_an_operator_unless_they_progress_or_block_nothing(
    page, settings, quick_folder, monkeypatch
):
    wall = clock.wall
    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        with monkeypatch.context() as earlier, connect(settings) as dying:
            earlier.setattr(clock, "wall", lambda: wall() - 3 * 86_400)
            keep(jobs.begin_async("silent", "snapshot"))
            keep(jobs.acquire("pool", limit=1))
            jobs.begin_async("hold", "maintenance", api="held by eve").detach()
            copying = keep(jobs.begin_async("copying", "dump"))
            keep(copying.nested())
            keep(dying.begin_async("dead", "backup", on_owner_loss="release")).set_progress(
                1, 4, "GiB"
            )
            until(lambda: jobs.status("dead").long.progress)
            with ThreadPoolExecutor(1) as pool:
                pool.submit(dying.begin, "silent", "modify", wait=600)
                until(lambda: jobs.status("silent").waiters)
                crash(dying)
                dying.close()
        copying.set_progress(1, 4, "GiB")
        until(lambda: jobs.status("copying").long.progress)
        with waiting(settings, "copying", 1):
            page.get(server.url)
            until(lambda: line(page, "dead")[:1] == ["session ended"])
            until(lambda: text(page, "[value=waited] small") == "most: 1 on copying")
            assert texts(page, "#vms > .operator .name") == ["pool", "silent"]
            counts = check_counts_are_filters(page)
            assert counts == {"operator": "1 VM", "waited": "1 VM", "held": "3 VMs", "hold": "1 VM"}
            find(page, "#filter").send_keys("Very Long")
            until(lambda: names(page) == ["pool", "silent"])


def test_outage_of_the_store_does_not_make_a_job_stalled(page, quick_folder, redis_server):
    settings = {"namespace": "outage", "session": {"ttl": 600}, "disposable": True}
    settings |= {"redis": {"url": redis_server.url, "timeout": 1.0}, "disposable": True}
    # The server's clock jumps by two hours when this file appears.
    jump = quick_folder / "jump"
    setup = "import os\n" + later(f"7200 * os.path.exists({str(jump)!r})")
    with connect(settings) as jobs, run_serve(settings, quick_folder, setup=setup) as server:
        keep(jobs.begin_async("web-1", "backup")).set_progress(1, 4, "GiB")
        page.get(server.url)
        until(lambda: line(page, "web-1")[3:4] == ["25 %"])
        redis_server.pause()
        try:
            until(lambda: text(page, "#state") == "store unreachable")
            jump.touch()
            until(lambda: text(page, "td.age").startswith("2 h"), 60.0)
            assert texts(page, "#vms > .operator") == []
        finally:
            redis_server.resume()
        until(lambda: texts(page, "#vms > .operator .name") == ["web-1"], 60.0)


def test_long_names_keep_their_ends(page, settings, quick_folder):
    settings |= {"controller": "vm-controller-7d9f8b6c5d-x2k4q"}
    ends = """
    const ends = [...document.querySelectorAll(".middle-ellipsis > :last-child")];
    const right = (node) => node.getBoundingClientRect().right;
    const visible = ends.filter((end) => right(end) <= right(end.closest("th, td")) + 1);
    return visible.map((end) => end.textContent);
    """
    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        for number in (1, 2):
            keep(jobs.begin(f"production-eu-west-postgres-replica-0{number}", "modify"))
        page.get(server.url)
        until(lambda: len(names(page)) == 2)
        for width, height in SCREENS:
            set_screen(page, width, height)
            assert page.execute_script(ends) == ["ica-01", "-x2k4q", "ica-02", "-x2k4q"]
            save_screenshot(page, f"long-names-{width}")


def test_open_row_shows_the_token_mask_labels_and_queue(page, settings, quick_folder):
    labels = {"tenant": "<b>acme</b>", "source": "hv1", "target": "hv2"}
    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        keep(jobs.begin("db-1", "modify", api="set-memory"))
        config = server.log.with_name("serve.json")
        assert invoke("hold", "web-2", "--reason", "new disk", "--config", config).exit_code == 0
        lease = keep(jobs.begin_async("web-1", "migration out", labels=labels))
        lease.set_progress(1.2 * 2**30, 4 * 2**30, "bytes")
        with waiting(settings, "web-1", 2):
            page.get(server.url)
            until(lambda: line(page, "web-1")[3:5] == ["30 %", "2"])
            assert text(page, "#fleet") == "Namespace staging on SQLite"
            assert texts(page, ".details") == []
            check_screens(page, "serve-three")
            find(page, "[data-row='vm web-1'] .who").click()
            holder = text(page, ".holders")
            assert f"token {lease.token}" in holder
            assert f"ticket {jobs.status('web-1').long.ticket}" in holder
            assert "tenant=<b>acme</b>" in holder
            assert text(page, ".mask") == f"allows {', '.join(jobs.status('web-1').mask)}"
            assert len(texts(page, ".waiters .job")) == 2
            find(page, "[data-row='vm web-1'] .name button").send_keys(Keys.SPACE)
            assert texts(page, ".details") == []
            find(page, "#filter").send_keys("acme")
            until(lambda: names(page) == ["web-1"])


@pytest.mark.parametrize("control", ["toggle", "history", "waiters", "evict"])
def test_open_row_and_focus_survive_updates_that_change_and_move_the_row(
    page, settings, quick_folder, control
):
    def assert_unchanged():
        assert page.execute_script(FOCUS) == ["vm web-1", control]
        assert texts(page, "#vms > :has(.details details[open]) .name") == ["web-1"]

    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        keep(jobs.begin_async("app-1", "backup"))
        lease = keep(jobs.begin_async("web-1", "backup", on_owner_loss="orphan"))
        with waiting(settings, "web-1", 7):
            page.get(server.url + "?sort=name")
            sign_in(page, TOKEN)
            open_rows(page, "vm web-1")
            until(lambda: texts(page, "[data-key=evict]"))
            click_when_present(page, "summary")
            page.execute_script(
                "arguments[0].focus()", find(page, f"[data-row='vm web-1'] [data-key={control}]")
            )

            lease.set_phase("flush")
            until(lambda: "phase flush" in text(page, ".holders"))
            assert_unchanged()

            lease.detach()  # The row moves to the top, and gets another button.
            until(lambda: names(page)[0] == "web-1" and texts(page, "[data-key=discard]"))
            assert_unchanged()

            for number in range(101):  # The row moves down, beyond the first 100 rows.
                jobs.begin_async(f"db-{number}", "dump", on_owner_loss="orphan").detach()
            until(lambda: text(page, "#count").startswith("103 VMs"))
            assert names(page)[100:] == ["web-1"]
            assert_unchanged()

            page.refresh()
            until(lambda: texts(page, "#vms > :has(.details) .name") == ["web-1"])


def test_row_moves_up_when_its_job_stalls_without_a_new_status(page, settings, quick_folder):
    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        keep(jobs.begin("app-1", "modify"))
        keep(jobs.begin_async("web-1", "backup")).set_progress(1, 4, "GiB")
        page.get(server.url)
        until(lambda: names(page) == ["web-1", "app-1"], 60.0)
        assert texts(page, "td.state") == ["stalled", "running"]


@pytest.mark.parametrize("action", ["abort", "retry", "discard", "evict"])
@pytest.mark.parametrize("width", [1400, 390])
def test_each_dialog_names_the_namespace_and_the_vm(page, settings, quick_folder, action, width):
    vm = "0b5c2a1e-7d43-4f0a-9c11-5e8f3a6d2b90"
    set_screen(page, width, 900)
    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        store_job(jobs, vm, labels={"name": "<i>web-1"}, given_up=True)
        page.get(server.url)
        sign_in(page, TOKEN)
        open_rows(page, f"vm {vm}")
        until(lambda: texts(page, ".actions button") == ["Abort", "Retry", "Discard", "Evict"])
        find(page, f"[data-key={action}]").send_keys(Keys.ENTER)
        shown = find(page, "#target").text.split("\n")
        assert shown == ["Namespace", "staging (SQLite)", "VM", f"<i>web-1 ({vm})"]
        assert page.execute_script(FIND_LOW_CONTRAST) == []
        save_screenshot(page, f"dialog-{action}-{width}")
        ActionChains(page).send_keys(Keys.ESCAPE).perform()
        until(lambda: page.execute_script(FOCUS) == [f"vm {vm}", action])


def test_header_changes_if_another_namespace_is_served_at_the_same_address(
    page, settings, quick_folder
):
    """This happens when an operator points an SSH tunnel or a port-forward elsewhere."""
    with run_serve(settings, quick_folder) as server:
        page.get(server.url)
        until(lambda: text(page, "#namespace") == "staging")
        click_when_present(page, "#account:not([hidden])")
    other = settings | {"namespace": "prod", "disposable": True}
    with run_serve(other, quick_folder, "--port", str(server.port)):
        until(lambda: text(page, "#namespace") == "prod")
        assert not find(page, "#dialog").get_property("open")


@asynccontextmanager
async def large_fleet(settings, size):
    async def begin(number):
        async with gate:
            if number % 5:
                keep(await client.begin(f"vm-{number}", "modify", api=APIS[number % 4]))
                return
            lease = keep(await client.begin_async(f"vm-{number}", "backup", on_owner_loss="orphan"))
            await lease.set_phase("copy disks")
            if number % 2500 == 1250:
                await lease.detach()

    gate = asyncio.Semaphore(200)
    async with await aio.connect(settings) as client:
        await asyncio.gather(*map(begin, range(size)))
        yield


TIME_KEYSTROKES = """
window.delays = [];
document.getElementById("filter").addEventListener("keydown", ({ timeStamp }) => {
  // The page renders in the next frame, and a timer that is set in a frame runs after its paint.
  const record = () => delays.push(performance.now() - timeStamp);
  const afterPaint = () => requestAnimationFrame(() => setTimeout(record));
  document.addEventListener("input", afterPaint, { once: true });
});
"""


def test_summary_and_filter_cover_all_of_10000_vms(page, quick_folder, redis_server):
    """With ``-s``, this also prints the time from a keystroke to the paint of its result."""
    settings = {
        "namespace": "eu-west",
        "controller": "ctl-a",
        "session": {"ttl": 600},
        "disposable": True,
    }
    settings |= {"redis": {"url": redis_server.url, "timeout": 30}, "disposable": True}
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(large_fleet(settings, 10_000)),
        waiting(settings, "vm-9876", 5),
        waiting(settings, "vm-45", 2),
        run_serve(settings, quick_folder) as server,
    ):
        page.get(server.url)
        until(lambda: text(page, "#count") == "10,000 VMs, 7 waiters; 100 shown", 60.0)
        assert names(page)[:4] == ["vm-1250", "vm-3750", "vm-6250", "vm-8750"]
        assert text(page, "[value=waited] small") == "most: 5 on vm-9876"
        check_screens(page, "serve-large")
        page.execute_script(TIME_KEYSTROKES)
        for _ in range(3):
            for keys, expected in (("vm-9876", "1 VM of"), (Keys.BACKSPACE * 7, "10,000 VMs,")):
                for key in keys:
                    count = page.execute_script("return delays.length")
                    find(page, "#filter").send_keys(key)
                    until(lambda count=count: page.execute_script("return delays.length") > count)
                assert text(page, "#count").startswith(expected)
        delays = page.execute_script("return delays")
        print(f"keystroke: median {statistics.median(delays):.0f} ms, longest {max(delays):.0f} ms")
        counts = check_counts_are_filters(page)
    assert counts == {"operator": "4 VMs", "waited": "2 VMs", "held": "10,000 VMs", "hold": "0 VMs"}
