"""The web page of ``distjob serve`` in a real browser, with 2,000 busy VMs on Redis."""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import socket
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from anyio.from_thread import start_blocking_portal
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.common.by import By

from distjob import AsyncJob, Client, Job, aio, connect, worker
from distjob._clients.internal import run_with_vms_of_shard
from distjob._util import clock
from distjob.config import load, open_backend
from distjob.placement.conflicts import publish
from distjob.placement.host import Host
from distjob.rules import async_job
from distjob.store import ABSENT, Committed
from support.accepted import ERROR, store_job
from support.cli import invoke
from support.fixtures.serve import TOKEN, ServeProcess, run_serve, save_screenshot, set_screen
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

BUSY = 2_000
KINDS = list(AsyncJob)[:7]
APIS = ("attach-disk", "set-memory", "change-cdrom", "detach-interface")
pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.timeout(180)]


class PageEnv(NamedTuple):
    settings: Any
    jobs: Client
    server: ServeProcess
    redis: Any


@pytest.fixture(scope="module")
def env(redis_server: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PageEnv]:
    """A server on a store with 2,000 busy VMs, some with async jobs and some with waiters."""
    folder = tmp_path_factory.mktemp("serve")
    settings = {
        "namespace": folder.name,
        "backend": "redis",
        "session": {"ttl": 120},
        "disposable": True,
    }
    settings |= {"redis": {"url": redis_server.url, "timeout": 1.0}, "disposable": True}
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(busy_vms(settings)),
        connect(settings | {"controller": "ctl-a"}) as jobs,
        run_serve(settings, folder) as server,
    ):
        yield PageEnv(settings, jobs, server, redis_server)


@asynccontextmanager
async def busy_vms(settings: Any) -> AsyncIterator[None]:
    clients = [await aio.connect(settings | {"controller": f"ctl-{name}"}) for name in "abc"]
    await asyncio.gather(*(begin(clients[number % 3], number) for number in range(BUSY)))
    waiting = [
        asyncio.create_task(clients[(number + place) % 3].begin(f"vm-{number:04}", Job.MODIFY))
        for number in range(2, BUSY, 25)
        for place in range(1, 2 + number % 7)
    ]
    yield
    for task in waiting:
        task.cancel()
    for client in clients:
        await client.close()
    await asyncio.wait(waiting)


async def begin(client: aio.AsyncClient, number: int) -> None:
    """Begin the job of one VM. Every fifth is an async job, and a quarter of those are detached."""
    name = f"vm-{number:04}"
    if number % 5:
        keep(await client.begin(name, Job.MODIFY, api=APIS[number % len(APIS)]))
        return
    kind = KINDS[number // 5 % len(KINDS)]
    labels = {"source": f"hv{1 + number % 4}"}
    if kind is AsyncJob.MIGRATION_OUT:
        labels["target"] = "hv7"
    lease = keep(
        await client.begin_async(name, kind, on_owner_loss="orphan", api="nightly", labels=labels)
    )
    await lease.set_phase("copy disks")
    await lease.set_progress((12 + number % 29) * 2**30, 40 * 2**30, "bytes")
    if number % 20 == 5:
        await lease.detach()


@pytest.fixture
def page(browser: Any, env: PageEnv) -> Iterator[Any]:
    """A freshly loaded page, 1400 px wide. A browser error, except a network error, fails it."""
    set_screen(browser, 1400, 900)
    browser.get_log("browser")
    load_page(browser, env, "")
    yield browser
    browser.execute_script("sessionStorage.clear()")
    assert [entry for entry in browser.get_log("browser") if entry["source"] != "network"] == []


def load_page(browser: Any, env: PageEnv, query: str) -> None:
    browser.get(env.server.url + query)
    until(lambda: row_count(browser) and text(browser, "#state") == "live")


def row_count(browser: Any) -> int:
    return browser.execute_script("return document.querySelectorAll('#vms > tbody').length")


def filter_rows(browser: Any, words: str) -> None:
    """Type ``words`` into the filter, wait until one row remains, and open that row."""
    field = find(browser, "#filter")
    field.send_keys(Keys.CONTROL, "a")
    field.send_keys(words)
    until(lambda: row_count(browser) == 1)
    find(browser, "tbody .state").click()


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize(("width", "height"), [(1400, 900), (390, 844)])
def test_page_loads_quickly_fits_the_screen_and_has_enough_contrast(
    page: Any, env: PageEnv, width: int, height: int, scheme: str
) -> None:
    set_screen(page, width, height, scheme)
    started = clock.monotonic()
    load_page(page, env, "?sort=name")
    assert clock.monotonic() - started < 10
    assert text(page, "#count").startswith(f"{BUSY:,} VMs, ")
    assert row_count(page) == 100
    scroll_width, background, foreground = page.execute_script(
        "const style = getComputedStyle(document.body);"
        "return [document.documentElement.scrollWidth, style.backgroundColor, style.color]"
    )
    assert scroll_width <= width
    assert (brightness(background) > brightness(foreground)) == (scheme == "light")
    assert page.execute_script(FIND_LOW_CONTRAST) == []
    save_screenshot(page, f"fleet-{width}-{scheme}")


def brightness(colour: str) -> int:
    return sum(map(int, colour.removeprefix("rgb(").removesuffix(")").split(",")))


def test_controls_have_accessible_names_and_work_by_keyboard(page: Any, env: PageEnv) -> None:
    tree = page.execute_cdp_cmd("Accessibility.getFullAXTree", {})["nodes"]
    roles = ("button", "combobox", "image", "link", "progressbar", "searchbox", "textbox")
    controls = [node for node in tree if node.get("role", {}).get("value") in roles]
    assert {node["role"]["value"] for node in controls} >= {"button", "combobox", "progressbar"}
    assert [node for node in controls if not node["name"]["value"]] == []
    type_in = ActionChains(page).send_keys
    reached = []
    focused = "const { id, value } = document.activeElement; return id || value || 'skip'"
    for _ in range(9):
        type_in(Keys.TAB).perform()
        reached.append(page.execute_script(focused))
    counts = ["operator", "waited", "held", "hold"]
    assert reached == ["skip", "account", *counts, "filter", "only", "sort"]
    outline = page.execute_script("return getComputedStyle(document.activeElement).outlineStyle")
    assert outline != "none"
    find(page, "#more").send_keys(Keys.ENTER)
    until(lambda: row_count(page) == 200)
    assert page.execute_script(
        "return document.activeElement === document.querySelectorAll('#vms .name button')[100]"
    )


def test_filter_and_sort_order_are_kept_in_the_url(page: Any, env: PageEnv) -> None:
    filter_rows(page, "VM-0777")
    assert text(page, "#count").startswith(f"1 VM of {BUSY:,}")
    find(page, "#only").send_keys("owner lost")
    until(lambda: not row_count(page))
    assert text(page, "#empty") == "No VM matches."
    find(page, "#filter").clear()
    find(page, "#sort").send_keys("longest held first")
    until(lambda: row_count(page) == 100)
    assert text(page, "#count").startswith(f"{BUSY // 20} VMs of {BUSY:,}")
    page.refresh()
    until(lambda: row_count(page) == 100 and find(page, "#only").get_attribute("value") == "lost")
    assert "only=lost&sort=held" in page.current_url
    size, namespace, name = page.title.split(" – ")
    assert (size, name) == (f"{BUSY:,}", "distjob")
    assert namespace


def test_page_shows_waiters_phase_and_progress(page: Any, env: PageEnv) -> None:
    with env.jobs.begin_async("vm-long", "backup", api="nightly") as lease:
        lease.set_phase("flush")
        lease.set_progress(30, 40, "GiB")
        with ThreadPoolExecutor(1) as pool, connect(env.settings | {"controller": "z"}) as other:
            done = pool.submit(begin_and_end, other, "vm-long")
            filter_rows(page, "vm-long flush")
            until(lambda: "waits for async backup of ctl-a" in text(page, ".waiters"))
            until(lambda: "75 %, 30 of 40 GiB" in text(page, ".holders"))
            assert "phase flush" in text(page, ".holders")
            assert find(page, "progress").get_property("value") == 30
            lease.end()
            done.result(30)
    until(lambda: not row_count(page))


@pytest.mark.parametrize(("width", "height"), [(1400, 900), (390, 844)])
def test_migration_shows_its_name_hosts_size_and_the_age_of_stale_progress(
    page: Any, env: PageEnv, width: int, height: int
) -> None:
    vm = "0b5c2a1e-7d43-4f0a-9c11-5e8f3a6d2b90"
    labels = {"name": "web-1", "source": "hv1.example.org", "target": "hv2.example.org"}
    set_screen(page, width, height)
    sign_in(page, TOKEN)
    until(lambda: text(page, "#account") == "Sign out anna")
    with env.jobs.begin_async(vm, "migration out", api="migrateToURI3", labels=labels) as lease:
        lease.set_progress(1.2 * 2**30, 4 * 2**30, "bytes")
        filter_rows(page, f"web-1 hv2.example {{{vm.upper()}}}")
        until(lambda: "30 %, 1.2 of 4.0 GiB" in text(page, ".progress"))
        assert (names(page), text(page, ".id")) == (["web-1"], f"web-1 ({vm})")
        assert text(page, ".hosts") == "hv1.example.org → hv2.example.org"
        assert re.search(r"started \d\d:\d\d:\d\d,", text(page, ".job-title"))
        until(lambda: text(page, ".stalled").startswith("unchanged for "), 60.0)
        assert page.execute_script("return document.documentElement.scrollWidth") <= width
        assert page.execute_script(FIND_LOW_CONTRAST) == []
        save_screenshot(page, f"serve-migration-{width}")
    until(lambda: not row_count(page))


def test_manual_hold_is_not_shown_as_lost(page: Any, env: PageEnv) -> None:
    config = env.server.log.with_name("serve.json")
    assert invoke("hold", "vm-hold", "--reason", "new disk", "--config", config).exit_code == 0
    filter_rows(page, "vm-hold new disk")
    until(lambda: text(page, "td.state") == "on hold")
    assert page.find_elements(By.CSS_SELECTOR, "#vms > .operator, .ownerless") == []
    save_screenshot(page, "serve-hold")
    env.jobs.discard("vm-hold")
    until(lambda: not row_count(page))


@pytest.mark.parametrize(("width", "height"), [(1400, 900), (390, 844)])
def test_click_on_abort_survives_an_update_between_press_and_release(
    page: Any, env: PageEnv, width: int, height: int
) -> None:
    """On the narrow screen the update also moves the button, because the line above it grows."""
    set_screen(page, width, height)
    sign_in(page, TOKEN)
    until(lambda: text(page, "#account") == "Sign out anna")
    with env.jobs.begin_async("vm-click", "migration out") as lease:
        filter_rows(page, "vm-click")
        until(lambda: page.find_elements(By.CSS_SELECTOR, "[data-key=abort]"))
        ActionChains(page).click_and_hold(find(page, "[data-key=abort]")).perform()
        lease.set_phase("copy")
        lease.set_progress(22, 100, "GiB")
        until(lambda: "22 of 100 GiB" in text(page, ".holders"))
        ActionChains(page).release().perform()
        until(lambda: find(page, "#dialog").get_property("open"))
        assert text(page, "#title") == "Abort on vm-click"
    until(lambda: not row_count(page))


def begin_and_end(client: Client, name: str) -> None:
    client.begin(name, Job.MODIFY).end()


def test_new_job_appears_within_a_second(page: Any, env: PageEnv) -> None:
    """On an idle machine a read of all VMs takes 0.1 s. On a busy one the limit grows with it."""
    find(page, "#filter").send_keys("vm-elsewhere")
    numbers = itertools.count()

    def seen_in_time() -> bool:
        until(lambda: not row_count(page))
        reading = clock.monotonic()
        env.jobs.list()
        begun = clock.monotonic()
        with env.jobs.begin(f"vm-elsewhere-{next(numbers)}", Job.QUERY):
            until(lambda: row_count(page) == 1)
            return clock.monotonic() - begun < max(1.0, 10 * (begun - reading))

    until(seen_in_time, 60.0)


def test_signed_in_user_can_abort_a_job(page: Any, env: PageEnv) -> None:
    with env.jobs.begin_async("vm-abort", "migration out") as lease:
        filter_rows(page, "vm-abort")
        assert page.find_elements(By.CSS_SELECTOR, ".actions button") == []
        sign_in(page, "0" * 32)
        until(lambda: "missing or invalid" in text(page, "#dialog-error"))
        find(page, "#cancel").click()
        sign_in(page, TOKEN)
        until(lambda: text(page, "#account") == "Sign out anna")
        click_when_present(page, "[data-key=abort]")
        save_screenshot(page, "serve-abort")
        find(page, "#reason").send_keys("the target is full", Keys.ENTER)
        abort_request = lease.wait_abort(30)
        assert abort_request
        assert abort_request.reason == "anna: the target is full"
        until(lambda: "anna: the target is full" in text(page, ".abort"))
        assert text(page, "#notice").endswith("asked to abort: async migration out of ctl-a")
    log_messages = [message["message"] for message in page.get_log("browser")]
    assert [
        message for message in log_messages if "401" not in message
    ] == []  # The wrong token causes a 401.


def test_signed_in_user_can_evict_a_job(page: Any, env: PageEnv) -> None:
    lease = env.jobs.begin("vm-evict", Job.MODIFY)
    filter_rows(page, "vm-evict")
    sign_in(page, TOKEN)
    until(lambda: text(page, "#account") == "Sign out anna")
    click_when_present(page, "[data-key=evict]")
    find(page, "#confirm").click()
    until(lambda: text(page, "#dialog-error") == "Choose at least one job.")
    find(page, "#body input").click()
    find(page, "#confirm").click()
    until(lambda: lease.lost)
    until(lambda: not row_count(page))


def test_focus_returns_after_a_dialog_closes(page: Any, env: PageEnv) -> None:
    """Focus returns to the re-rendered button, or to the filter if no row is left."""
    focused = "return document.activeElement.dataset.key ?? document.activeElement.id"
    with env.jobs.begin_async("vm-focus", "migration out") as lease:
        filter_rows(page, "vm-focus")
        sign_in(page, TOKEN)
        press_by_keyboard(page, "[data-key=abort]")
        lease.set_phase("copy")
        until(lambda: "phase copy" in text(page, ".holders"))
        ActionChains(page).send_keys(Keys.ESCAPE).perform()
        until(lambda: page.execute_script(focused) == "abort")
    until(lambda: not row_count(page))
    assert page.execute_script(focused) == "filter"


def press_by_keyboard(browser: Any, css: str) -> None:
    until(lambda: browser.find_elements(By.CSS_SELECTOR, css))
    find(browser, css).send_keys(Keys.ENTER)
    until(lambda: find(browser, "#dialog").get_property("open"))


def test_html_in_names_is_shown_as_text(page: Any, env: PageEnv) -> None:
    name = "<img src=x onerror=alert(1)>"
    with env.jobs.begin(name, Job.MODIFY, api="<script>alert(2)</script>"):
        filter_rows(page, "onerror")
        assert names(page) == [name]
        assert page.find_elements(By.CSS_SELECTOR, "#vms img, #vms script") == []
    until(lambda: not row_count(page))


TRIGGER_CSP_VIOLATIONS = """
const done = arguments[0], refused = {};
document.addEventListener("securitypolicyviolation", (event) => {
  refused[event.violatedDirective] = true;
  if (Object.keys(refused).length === 3) done(Object.keys(refused).sort());
});
try { document.body.innerHTML = "<b>text</b>"; } catch { }
document.head.append(Object.assign(document.createElement("link"),
  {rel: "stylesheet", href: "https://elsewhere.invalid/x.css"}));
fetch("https://elsewhere.invalid/").catch(() => null);
"""


def test_page_cannot_load_resources_from_other_origins(browser: Any, env: PageEnv) -> None:
    set_screen(browser, 1400, 900)
    load_page(browser, env, "")
    entries = "return performance.getEntriesByType('resource').map((entry) => entry.name)"
    urls = browser.execute_script(entries)
    assert len(urls) >= 5
    assert [url for url in urls if not url.startswith(env.server.url)] == []
    refused = ["connect-src", "require-trusted-types-for", "style-src-elem"]
    assert browser.execute_async_script(TRIGGER_CSP_VIOLATIONS) == refused
    with pytest.raises(Exception, match="TrustedScriptURL"):
        browser.execute_script("document.createElement('script').src = 'https://elsewhere.invalid'")
    browser.get_log("browser")


def test_page_shows_why_a_drain_is_stuck(browser: Any, quick_folder: Path, monkeypatch) -> None:
    settings = {"sqlite": {"path": str(quick_folder / "jobs.db")}, "session": {"ttl": 600}}
    queued, stalled, claimed = (str(UUID(int=number)) for number in range(1, 4))
    route = {"source": "host-a", "target": "host-b"}
    with connect(settings) as jobs, run_serve(settings, quick_folder) as server:
        source = Host(jobs, "host-a")
        for number, vm in enumerate((queued, stalled, claimed), 1):
            source.start(vm, f"web-{number}")
        Host(jobs, "host-b").start(claimed, "web-3", incoming=True)
        source.confirm_if_unchanged(jobs.placement(claimed), "web-3", migrating=False)
        run_with_vms_of_shard(jobs, [claimed], publish)
        worker.accept(jobs, queued, "migration out", labels=route)
        lease = keep(jobs.begin_async(stalled, "migration out", labels=route))
        with monkeypatch.context() as patch:
            dated, earlier = async_job.with_progress_time, clock.wall() - 90
            patch.setattr(async_job, "with_progress_time", lambda *args: dated(*args[:2], earlier))
            lease.set_progress(1, 4, "GiB")
            until(lambda: jobs.status(stalled).long.progress)
        set_screen(browser, 1400, 600)
        browser.get(server.url)
        until(lambda: names(browser) == ["web-3", "web-2", "web-1"])
        open_rows(browser, f"vm {claimed}", f"vm {stalled}")
        until(lambda: f"placement release {claimed} --host host-b" in text(browser, "#conflicts"))
        assert f"placement release {claimed} --host host-b" in text(browser, ".advice")
        assert text(browser, ".stalled").startswith("unchanged for ")
        assert texts(browser, "td.state") == ["host conflict", "stalled", "waiting for a worker"]
        assert texts(browser, "#vms > .operator .name") == ["web-3"]
        assert text(browser, "[value=operator] b") == "1 VM"
        assert browser.execute_script(FIND_LOW_CONTRAST) == []
        save_screenshot(browser, "serve-drain")
        browser.get("about:blank")


@pytest.mark.parametrize("action", ["abort", "retry", "discard", "evict"])
def test_action_takes_the_ticket_from_accept(env: PageEnv, action: str) -> None:
    ticket = store_job(env.jobs, "a", given_up=True)
    selection = {"tickets": [ticket]} if action == "evict" else {"ticket": ticket}
    reply = env.server.request(f"/v1/{action}", {"vm": "a", **selection}, token=TOKEN)
    env.jobs.evict("a", [ticket])
    assert [job["accepted"]["ticket"] for job in reply.json["jobs"]] == [ticket]


def test_interrupted_job_shows_its_errors_as_text(page, env) -> None:
    with suppress(OSError), env.jobs.begin_async("a", "snapshot", on_error="detach"):
        raise OSError("<b>full</b>")
    with suppress(KeyError), env.jobs.adopt("a", "snapshot"):
        raise KeyError
    try:
        until(lambda: "a" in names(page))
        open_rows(page, "vm a")
        expected = ["interrupted: OSError: <b>full</b>", "and again after its adoption: KeyError"]
        until(lambda: texts(page, ".attempt") == expected)
    finally:
        env.jobs.discard("a")


def test_accepted_jobs_show_their_state_and_a_given_up_one_is_retried(page, env) -> None:
    waiting = {"attempts": 2, "retry_at": clock.wall(), "waits_for": ("b/in",), "failed_parts": 1}
    store_job(env.jobs, "a", name="evacuate", progress=(3, 4, "jobs"), **waiting)
    store_job(env.jobs, "b", name="evacuate", attempts=5, error=ERROR, given_up=True)
    try:
        find(page, "input[type=search]").send_keys("evacuate")
        until(lambda: sorted(texts(page, "td.state")) == ["given up", "waiting for permits"])
        open_rows(page, "vm a", "vm b")
        first, *second = sorted(texts(page, ".attempt"))
        assert re.fullmatch(r"attempt 2, next try [\d:]+, waits for b/in", first)
        assert second == ["attempt 5", f"last error: {ERROR}"]
        assert "3 of 4 jobs (1 failed)" in text(page, ".progress")
        assert text(page, ".job-title strong") == "evacuate (async migration out)"
        assert page.execute_script("return document.documentElement.scrollWidth <= innerWidth")
        assert env.server.request("/v1/retry", {"vm": "b"}).status == 401
        assert env.server.request("/v1/retry", {"vm": "a"}, token=TOKEN).status == 409
        sign_in(page, TOKEN)
        until(lambda: texts(page, "[data-key=retry]") == ["Retry"])
        find(page, "[data-key=retry]").click()
        find(page, "#confirm").click()
        until(lambda: "waiting for a worker" in texts(page, "td.state"))
    finally:
        for vm in "ab":
            env.jobs.discard(vm)


def test_reserved_job_shows_its_operation_and_step_and_is_not_lost(browser, tmp_path, monkeypatch):
    settings = {"sqlite": {"path": str(tmp_path / "jobs.db")}, "history": True}
    operation, wall = "<img src=x>resize-17", clock.wall
    set_screen(browser, 1400, 900)
    with connect(settings) as jobs, run_serve(settings, tmp_path) as server:
        with monkeypatch.context() as earlier:
            earlier.setattr(clock, "wall", lambda: wall() - 7200)
            jobs.reserve("web-3", "backup", operation="x" * 255)
        jobs.reserve("web-1", "maintenance", operation=operation, limits={"pool": 2})
        jobs.begin_step("web-1", operation=operation, step=0).end()
        jobs.reserve("web-2", "maintenance", operation="resize-18")
        keep(jobs.begin_step("web-2", operation="resize-18", step=0))
        browser.get(server.url)
        until(lambda: names(browser) == ["web-3", "pool", "web-1", "web-2"])
        assert texts(browser, "#vms > .operator .name") == ["web-3"]
        until(lambda: text(browser, "[data-row='vm web-2'] .done") == "in step 0")
        assert text(browser, "[data-row='vm web-1'] .done").startswith("step 0, ")
        assert text(browser, "[data-row='vm web-1'] .what").startswith(operation)
        open_rows(browser, "vm web-3", "resource pool", "vm web-1", "vm web-2")
        abandoned, _permit, between, running = texts(browser, ".step")
        assert abandoned.startswith("reserved, before its first step, without an owner for 2 h")
        assert between.startswith("reserved, after step 0, without an owner for ")
        assert running == "reserved, in step 0"
        assert texts(browser, "#vms .ownerless, #vms img") == []
        assert {
            state for vm in server.request("/v1/vms").json["vms"] for _, state in vm["strip"]
        } == {"held"}
        assert browser.execute_script("return document.documentElement.scrollWidth <= innerWidth")
        title = find(browser, ".job-title")
        assert title.get_property("scrollWidth") == title.get_property("clientWidth")
        save_screenshot(browser, "reserved")

        find(browser, "input[type=search]").send_keys("resize-17")
        until(lambda: names(browser) == ["pool", "web-1"])
        assert f"{operation} (async maintenance)" in texts(browser, ".job-title strong")
        sign_in(browser, TOKEN)
        click_when_present(browser, "[data-row='vm web-1'] [data-key=evict]")
        jobs.begin_step("web-1", operation=operation, step=1).end()
        find(browser, "#body input[type=checkbox]").click()
        find(browser, "#confirm").click()
        until(lambda: "another step has begun" in text(browser, "#notice"))
        until(lambda: "after step 1" in text(browser, "[data-row='vm web-1'] .step"))
        find(browser, "[data-row='vm web-1'] [data-key=discard]").click()
        assert f"the operation {operation} loses the VM" in text(browser, "#body")
        save_screenshot(browser, "reserved-discard")
        find(browser, "#confirm").click()
        until(lambda: f"discarded: {operation}" in text(browser, "#notice"))
        assert f"for operation {operation!r}" in server.log.read_text()
        browser.get("about:blank")


def test_page_shows_connecting_until_the_first_read_ends(browser: Any, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        redis = {"url": f"redis://127.0.0.1:{silent.getsockname()[1]}/0", "timeout": 60}
        settings = {"backend": "redis", "redis": redis, "session": {"ttl": 600}, "disposable": True}
        with run_serve(settings, tmp_path) as server:
            browser.get(server.url)
            # This timer fires after the page's own, which checks the stream every 3 s.
            browser.execute_async_script("setTimeout(arguments[0], 3100)")
            assert text(browser, "#state") == "connecting"
            entries = browser.get_log("browser")
            browser.get("about:blank")
    assert [entry for entry in entries if entry["source"] == "javascript"] == []


def test_store_outage_is_shown_with_the_last_known_state(page: Any, env: PageEnv) -> None:
    """This test comes late because it restarts the module's Redis server."""
    before = text(page, "#count")
    env.redis.kill()
    until(lambda: text(page, "#state") == "store unreachable")
    assert text(page, "#trouble").startswith("The store has not answered since ")
    assert "The page shows the state as of " in text(page, "#trouble")
    assert text(page, "#count") == before
    assert env.server.request("/readyz").status == 503
    save_screenshot(page, "serve-away")
    env.redis.start()
    until(lambda: text(page, "#state") == "live")
    assert not find(page, "#trouble").is_displayed()
    until(lambda: json.loads(env.server.request("/readyz").body)["ready"])


def test_unreadable_vm_shows_the_reason(page: Any, env: PageEnv) -> None:
    store = open_backend(load(env.settings))
    session = store.open_session(60.0, "corrupter")
    broken = store.commit("vm-broken", ABSENT, b"junk", session, ())
    assert isinstance(broken, Committed)
    filter_rows(page, "vm-broken")
    assert text(page, ".badge") == "unreadable"
    assert "the store holds a broken record" in text(page, ".advice")
    store.commit("vm-broken", broken.version, None, session, ())
    until(lambda: not row_count(page))
    store.close_session(session)
    store.close()
