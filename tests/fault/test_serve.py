"""``distjob serve`` as a process on real stores: its HTTP API, access control and load."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from distjob import AsyncJob, Client, connect
from distjob._util import clock
from distjob.config import load, open_backend
from distjob.placement.host import Host
from distjob.placement.twins import Targets, begin_async_jobs
from distjob.serve.middleware import SECURITY_HEADERS
from support.fixtures.serve import TOKEN, ServeProcess, run_serve
from support.leases import keep
from support.wait import until

pytestmark = pytest.mark.xdist_group("browser")
DISTJOB = (sys.executable, "-c", "from distjob.cli import main; main()")


@pytest.fixture(scope="module")
def settings(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The settings of a SQLite store that the module's tests share."""
    path = tmp_path_factory.mktemp("store") / "jobs.db"
    return {"controller": "ctl-a", "sqlite": {"path": str(path)}}


@pytest.fixture(scope="module")
def jobs(settings: Any) -> Iterator[Client]:
    with connect(settings) as client:
        yield client


@pytest.fixture(scope="module")
def server(settings: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServeProcess]:
    with run_serve(settings, tmp_path_factory.mktemp("serve")) as process:
        yield process


def busy_vms(server: ServeProcess) -> list[str]:
    return [vm["vm"] for vm in server.request("/v1/vms").json["vms"]]


def test_vms_endpoints_return_the_holders_as_json(jobs: Client, server: ServeProcess) -> None:
    with jobs.begin_async("vm/1 \u00e9", "backup", api="nightly") as lease:
        lease.set_phase("copy")
        until(lambda: busy_vms(server) == ["vm/1 \u00e9"])
        (listed,) = server.request("/v1/vms").json["vms"]
        single = server.request("/v1/vms/vm%2F1%20%C3%A9").json
        assert single == listed
        (held,) = single["holders"]
        assert (held["job"], held["token"], held["phase"]) == ("async backup", lease.token, "copy")
        assert abs(clock.wall() - held["since"]) < 60
    until(lambda: busy_vms(server) == [])
    assert server.request("/v1/vms/vm-2").json["holders"] == []
    assert server.request(f"/v1/vms/{'x' * 256}").status == 400


def test_event_stream_reports_each_change(jobs: Client, server: ServeProcess) -> None:
    with server.events() as stream:
        assert next(stream)["whole"]
        with jobs.begin("vm-streamed", "modify"):
            assert (
                next(update for update in stream if update["vms"])["vms"][0]["vm"] == "vm-streamed"
            )
        assert next(update for update in stream if update["gone"])["gone"] == ["vm-streamed"]


def test_every_response_has_the_security_headers(server: ServeProcess) -> None:
    for path in ("/", "/page.js", "/v1/vms", "/nowhere", "/v1/me"):
        headers = server.request(path).headers
        assert {name: headers[name] for name in SECURITY_HEADERS} == SECURITY_HEADERS
    assert "'unsafe" not in SECURITY_HEADERS["content-security-policy"]
    page = server.request("/")
    assert (page.status, page.headers["content-type"]) == (200, "text/html; charset=utf-8")
    assert server.request("/", If_None_Match=page.headers["etag"]).status == 304


def test_foreign_host_header_is_rejected(server: ServeProcess) -> None:
    assert server.request("/v1/vms", Host="rebound.example").status == 421
    assert server.request("/v1/vms", Host=f"localhost:{server.port}").status == 200
    assert server.request("/v1/vms", Host="[::1]:1").status == 200


def test_allow_host_accepts_the_given_name(settings: Any, tmp_path: Path) -> None:
    with run_serve(settings, tmp_path, "--allow-host", "Jobs.example", tokens=False) as server:
        assert server.request("/healthz", Host="jobs.example").status == 200
        assert server.request("/healthz", Host="other.example").status == 421


def test_host_check_applies_to_every_spelling_of_a_loopback_address(
    settings: Any, tmp_path: Path
) -> None:
    """Debian maps the host's own name to 127.0.1.1, and DNS rebinding can reach that too."""
    with run_serve(settings, tmp_path, "--host", "127.1", tokens=False) as server:
        assert server.request("/healthz", Host="rebound.example").status == 421
        assert server.request("/healthz", Host=f"127.1:{server.port}").status == 200
        assert "anyone who can reach" not in server.log.read_text()


@pytest.mark.parametrize("token", ["", "0" * 32, TOKEN[:-1]])
def test_actions_without_a_valid_token_are_refused(
    jobs: Client, server: ServeProcess, token: str
) -> None:
    with jobs.begin_async("vm", "backup") as lease:
        (held,) = jobs.status("vm").holders
        for action, extra_fields in (
            ("abort", {}),
            ("discard", {}),
            ("evict", {"tickets": [held.ticket]}),
        ):
            response = server.request(f"/v1/{action}", {"vm": "vm", **extra_fields}, token=token)
            assert (response.status, response.headers["www-authenticate"]) == (
                401,
                'Bearer realm="distjob"',
            )
        lease.check()
        assert lease.abort_requested is None


def test_server_without_tokens_is_read_only(settings: Any, tmp_path: Path) -> None:
    with run_serve(settings, tmp_path, tokens=False) as server:
        response = server.request("/v1/abort", {"vm": "vm"}, token=TOKEN)
        assert (response.status, "without --tokens" in response.json["error"]) == (403, True)


def test_abort_passes_the_users_name_to_the_owner(jobs: Client, server: ServeProcess) -> None:
    with jobs.begin_async("vm", "backup") as lease:
        response = server.request("/v1/abort", {"vm": "vm", "reason": "disk is full"}, token=TOKEN)
        assert (response.status, response.json["by"]) == (200, "anna")
        abort_request = lease.wait_abort(30)
        assert abort_request
        assert abort_request.reason == "anna: disk is full"
    assert "abort on VM 'vm' by anna: async backup of ctl-a" in server.log.read_text()
    response = server.request("/v1/abort", {"vm": "vm"}, token=TOKEN)
    assert (response.status, "there is no async job" in response.json["error"]) == (409, True)


@pytest.mark.second_tier
def test_action_selects_a_vm_by_its_placement_but_not_by_a_label(
    jobs: Client, server: ServeProcess
) -> None:
    vm = "0b5c2a1e-7d43-4f0a-9c11-5e8f3a6d2b90"
    other = vm.replace("0", "1")
    Host(jobs, "host-a").start(vm, "web-1")
    jobs.begin_async(vm, "snapshot", labels={"name": "nightly"}).detach()
    jobs.begin_async(other, "snapshot", labels={"name": "web-2"}).detach()
    until(lambda: server.request("/v1/vms/web-2").json["vm"] == other)
    assert server.request(f"/v1/vms/{vm}").json["name"] == "web-1"
    assert server.request("/v1/discard", {"vm": "web-2"}, token=TOKEN).status == 409
    assert server.request("/v1/discard", {"vm": "web-1"}, token=TOKEN).status == 200
    assert [status.vm for status in jobs.list()] == [other]


def test_evict_spares_a_waiter_that_holds_the_vm_by_now(jobs: Client, server: ServeProcess) -> None:
    with jobs.begin("vm", "modify"):
        tickets = [jobs.status("vm").holders[0].ticket]
        body = {"vm": "vm", "tickets": tickets, "waiting": tickets}
        assert server.request("/v1/evict", body, token=TOKEN).status == 409


def test_evict_removes_a_job_and_discard_needs_an_ownerless_one(
    jobs: Client, server: ServeProcess
) -> None:
    lease = jobs.begin("vm", "modify")
    ticket = jobs.status("vm").holders[0].ticket
    response = server.request("/v1/evict", {"vm": "vm", "tickets": [ticket]}, token=TOKEN)
    assert [job["ticket"] for job in response.json["jobs"]] == [ticket]
    until(lambda: lease.lost)
    backup = jobs.begin_async("vm", "backup", on_owner_loss="orphan")
    assert server.request("/v1/discard", {"vm": "vm"}, token=TOKEN).status == 409
    backup.detach()
    assert server.request("/v1/discard", {"vm": "vm"}, token=TOKEN).status == 200
    assert jobs.status("vm").idle


@pytest.mark.parametrize("by_uuid", [False, True])
def test_discard_frees_both_names_of_a_guest(
    jobs: Client, server: ServeProcess, by_uuid: bool
) -> None:
    names = "guest", "33333333-3333-3333-3333-333333333333"
    labels = Targets(names[:1])
    labels.add_twins(*names, is_certain=True)
    leases = begin_async_jobs(jobs, labels, AsyncJob.BACKUP, orphaning=labels, api="", wait=0)
    for lease in leases.values():
        lease.detach()
    body = {"vm": names[by_uuid], "ticket": leases[names[by_uuid]].ticket}
    assert server.request("/v1/discard", body, token=TOKEN).status == 200
    assert all(jobs.status(vm).idle for vm in names)


def test_invalid_requests_get_a_4xx_status(server: ServeProcess) -> None:
    def status(body: object, **headers: str) -> int:
        return server.request("/v1/evict", body, token=TOKEN, **headers).status

    assert status({"vm": "vm"}) == 400
    assert status({"vm": "vm", "tickets": [], "more": 1}) == 400
    assert status({"vm": "", "tickets": ["t"]}) == 400
    assert status({"vm": "v" * 70_000, "tickets": []}) == 413
    assert status({"vm": "vm", "tickets": []}, Content_Type="text/plain") == 415
    assert server.request("/v1/evict", token=TOKEN).status == 405


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_the_server_while_a_stream_is_open(
    settings: Any, tmp_path: Path, number: int
) -> None:
    with run_serve(settings, tmp_path) as server, server.events() as stream:
        next(stream)
        server.process.send_signal(number)
        assert server.process.wait(20) == 0
        assert list(stream) == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_the_server_before_the_store_has_answered(tmp_path: Path, number: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}/0"
        with run_serve(
            {"backend": "redis", "redis": {"url": url}, "disposable": True}, tmp_path
        ) as server:
            server.process.send_signal(number)
            assert server.process.wait(20) == 0


SIGNAL_AT = {
    "start": """
import uvicorn
serve = uvicorn.Server.serve
uvicorn.Server.serve = lambda *args, **options: send() or serve(*args, **options)
""",
    "exit": "import atexit; atexit.register(send)",
}


@pytest.mark.parametrize(("moment", "name"), [("start", "SIGINT"), ("exit", "SIGTERM")])
def test_signal_during_the_start_or_the_exit_prints_nothing(
    settings: Any, tmp_path: Path, moment: str, name: str
) -> None:
    setup = f"import signal\ndef send(): signal.raise_signal(signal.{name})\n{SIGNAL_AT[moment]}"
    with run_serve(settings, tmp_path, setup=setup) as server:
        if moment == "exit":
            server.process.terminate()
        assert server.process.wait(20) == 0
    assert (tmp_path / "serve.log").read_text().splitlines()[1:] == []


def test_startup_errors_give_a_message_and_an_exit_code(tmp_path: Path) -> None:
    def run_command(*options: str) -> tuple[int, str]:
        result = subprocess.run(
            [*DISTJOB, "serve", "--store", f"sqlite:///{tmp_path}/jobs.db", *options],
            check=False,
            capture_output=True,
            text=True,
            timeout=60,
        )
        return result.returncode, result.stderr

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        code, text = run_command("--port", port)
        assert (code, f"127.0.0.1 port {port}: already in use" in text) == (71, True)
    code, text = run_command("--host", "nowhere.invalid")
    assert (code, "no such host" in text) == (71, True)
    code, text = run_command("--host", "192.0.2.1", "--port", "0")
    assert (code, "not an address of this host" in text) == (71, True)
    code, text = run_command("--tokens", str(tmp_path / "none"))
    assert (code, "cannot read the token file" in text) == (78, True)
    assert "Traceback" not in text
    without_starlette = (
        "import sys; sys.modules['starlette'] = None; from distjob.cli import main; main()"
    )
    result = subprocess.run(
        [sys.executable, "-c", without_starlette, "serve"],
        check=False,
        capture_output=True,
        text=True,
    )
    assert (result.returncode, 'pip install "distjob-vm[web]"' in result.stderr) == (1, True)


def metrics(server: ServeProcess) -> dict[str, float]:
    text = server.request("/metrics").body.decode()
    return {
        sample.name.removeprefix("distjob_serve_"): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_store_load_does_not_grow_with_the_number_of_streams(
    redis_server: Any, fresh_namespace: str, tmp_path: Path
) -> None:
    settings = {
        "namespace": fresh_namespace,
        "redis": {"url": redis_server.url},
        "disposable": True,
    }
    settings |= {"backend": "redis", "session": {"ttl": 600}}

    def redis_info(section: str, name: str) -> int:
        lines = redis_server.ask("INFO", section).splitlines()
        return int(next(line for line in lines if line.startswith(f"{name}:")).partition(":")[2])

    def measure_load(polls: int = 8) -> tuple[float, int]:
        """Return the Redis commands per poll and the number of connected clients."""
        first_poll = metrics(server)["looks_total"]
        commands_before = redis_info("stats", "total_commands_processed")
        until(lambda: metrics(server)["looks_total"] >= first_poll + polls)
        commands = redis_info("stats", "total_commands_processed") - commands_before
        per_poll = commands / (metrics(server)["looks_total"] - first_poll)
        return per_poll, redis_info("clients", "connected_clients")

    with connect(settings) as jobs, run_serve(settings, tmp_path, "--every", "0.1") as server:
        for number in range(20):
            keep(jobs.begin(f"vm-{number}", "modify"))
        with ExitStack() as stack:
            streams = [stack.enter_context(server.events())]
            assert len(next(streams[0])["vms"]) == 20
            commands_for_one, connections_for_one = measure_load()
            streams += [stack.enter_context(server.events()) for _ in range(30)]
            assert [len(next(stream)["vms"]) for stream in streams[1:]] == [20] * 30
            assert metrics(server)["streams"] == 31
            commands_for_many, connections_for_many = measure_load()
            # The margin covers keep-alives and this test's INFO commands.
            assert commands_for_many < commands_for_one + 2
            assert connections_for_many <= connections_for_one
            with jobs.begin("vm-new", "modify"):
                for stream in streams:
                    assert any(vm["vm"] == "vm-new" for vm in next(stream)["vms"])
        until(lambda: metrics(server)["streams"] == 0)


@pytest.mark.parametrize(("fault", "recovery"), [("kill", "start"), ("pause", "resume")])
def test_store_outage_is_reported_and_the_server_recovers(
    redis_server: Any, fresh_namespace: str, tmp_path: Path, fault: str, recovery: str
) -> None:
    settings = {
        "namespace": fresh_namespace,
        "redis": {"url": redis_server.url, "timeout": 1.0},
        "disposable": True,
    }
    settings |= {"backend": "redis", "session": {"ttl": 60}}
    with connect(settings) as jobs, run_serve(settings, tmp_path) as server:
        keep(jobs.begin("vm", "modify"))
        until(lambda: server.request("/readyz").status == 200)
        with server.events() as stream:
            assert next(stream)["store"]["up"]
            getattr(redis_server, fault)()
            outage = next(update for update in stream if not update["store"]["up"])
            assert outage["store"]["trouble"]
            ready = server.request("/readyz")
            assert (ready.status, ready.json["ready"]) == (503, False)
            assert ready.json["store"]["trouble"]
            assert server.request("/healthz").status == 200
            assert metrics(server)["store_up"] == 0
            assert server.request("/v1/vms").status == 503
            assert "cannot read the store" in server.log.read_text()
            getattr(redis_server, recovery)()
            assert next(update for update in stream if update["store"]["up"])["gone"] == []
        assert server.request("/readyz").status == 200
        assert busy_vms(server) == ["vm"]


def test_unreadable_record_affects_only_its_own_vm(tmp_path: Path) -> None:
    settings = {"sqlite": {"path": str(tmp_path / "jobs.db")}}
    store = open_backend(load(settings))
    session = store.open_session(60, "a test")
    with connect(settings) as jobs, run_serve(settings, tmp_path) as server:
        keep(jobs.begin("vm-whole", "modify"))
        store.commit("vm-broken", 0, b"junk", session, ())
        until(lambda: busy_vms(server) == ["vm-broken", "vm-whole"])
        broken, intact = server.request("/v1/vms").json["vms"]
        assert "a broken record" in broken["unreadable"]
        assert intact["unreadable"] is None
        assert server.request("/readyz").status == 200
        assert metrics(server)["unreadable"] == 1
    store.close()


def test_server_starts_while_the_store_is_down(
    redis_server: Any, fresh_namespace: str, tmp_path: Path
) -> None:
    settings = {
        "namespace": fresh_namespace,
        "redis": {"url": redis_server.url, "timeout": 1.0},
        "disposable": True,
    }
    redis_server.kill()
    with run_serve({"backend": "redis", **settings}, tmp_path) as server:
        until(lambda: server.request("/readyz").json["store"]["trouble"])
        assert server.request("/v1/abort", {"vm": "vm"}, token=TOKEN).status == 503
        redis_server.start()
        until(lambda: server.request("/readyz").status == 200)
