"""The agent on a real store, called by the driver under the sanitizers. No daemon is needed."""

from __future__ import annotations

import json
import os
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

import distjob
from distjob.hypervisor import agent as agent_module
from distjob.hypervisor.agent import Agent
from distjob.hypervisor.settings import HostSettings
from distjob.placement import tokens
from distjob.placement.host import Host
from distjob.testing.tcp_proxy import Proxy
from support.cli import process
from support.driver_calls import Caller
from support.fixtures.stores import settings_of
from support.lock_driver import listens
from support.plugins.processes import started
from support.wait import until

pytestmark = pytest.mark.xdist_group("lock_driver")

VM, OTHER_VM, NEW_VM = (str(uuid.UUID(int=number)) for number in (1, 2, 3))
WAIT = 90


@pytest.fixture(scope="module")
def call() -> Iterator[Caller]:
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder:
        yield Caller(Path(folder))


class Rig:
    """The agent of host b in this process. It reaches the store through ``link``."""

    def __init__(self, stack: ExitStack, path: Path, server, namespace: str) -> None:
        self.link = stack.enter_context(Proxy((server.host, server.port)))
        common = {
            "backend": "redis",
            "namespace": namespace,
            "session": {"ttl": 120},
            "disposable": True,
        }
        self.client = stack.enter_context(
            distjob.connect(common | {"redis": {"url": server.url}, "disposable": True})
        )
        self.store = common | {
            "redis": {"url": f"redis://127.0.0.1:{self.link.port}"},
            "disposable": True,
        }
        self.variables = {"DISTJOB_HOOK_PATIENCE": "60"}
        self.log: list[str] = []
        self._stack, self._path = stack, path
        self._running = stack.enter_context(ExitStack())

    def start_agent(self) -> None:
        """Replace the running agent, if there is one."""
        self.stop_agent()
        settings, connect = (
            partial(HostSettings, self.variables),
            partial(distjob.connect, self.store),
        )
        agent = Agent(self._path, "b", settings, connect, self.log.append)
        (thread := threading.Thread(target=agent.serve)).start()
        self._running.callback(thread.join)
        self._running.enter_context(closing(agent))

    def stop_agent(self) -> None:
        self._running.close()

    def qemu(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a process that has ``arguments`` in its command line."""
        command = ["sh", "-c", "echo; read line", "qemu", *arguments]
        child = self._stack.enter_context(
            started(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        child.stdout.readline()
        return child

    def migration_from_a(self) -> int:
        """Store a migration whose token is "ta", and return the process id of its target."""
        take = partial(tokens.take, role=tokens.Role.RUNNING, presented="", new_id="ta")
        Host(self.client, "a")._update(VM, lambda old: take(old, "a", "web", 0.0))
        Host(self.client, "b").start(VM, "web", incoming=True)
        return self.qemu("-incoming", "defer").pid

    def holder(self) -> str | None:
        token = self.client.placement(VM).token
        return token and token.host


@pytest.fixture
def rig(call, redis_server, fresh_namespace) -> Iterator[Rig]:
    with ExitStack() as stack:
        call.reset()
        rig = Rig(stack, call.socket, redis_server, fresh_namespace)
        stack.callback(rig.link.flow)
        rig.start_agent()
        yield rig


def test_a_guest_with_the_token_resumes_without_the_agent(rig: Rig, call: Caller) -> None:
    pid = rig.qemu().pid
    assert call("acquire", VM, pid) == "+"
    placement = rig.client.placement(VM)
    assert (placement.hosts, placement.name) == (("b",), "web")
    assert [each.vm for each in rig.client.placements(host="b")] == [VM]
    rig.stop_agent()
    assert call("acquire", VM, pid, call("release", VM, pid)[1:]) == "+"


@pytest.mark.parametrize("restart", [False, True])
def test_a_token_that_arrives_after_a_refusal_is_given_back(
    rig, call, monkeypatch, restart
) -> None:
    pid, take = rig.migration_from_a(), tokens.take
    call("acquire", OTHER_VM, rig.qemu().pid)
    rig.variables["DISTJOB_HOOK_PATIENCE"] = "3"
    with monkeypatch.context() as patch:
        patch.setattr(Agent, "_settle", lambda *_: True)
        patch.setattr(tokens, "take", lambda *a, **k: (rig.link.stall(), take(*a, **k))[1])
        assert "the store did not answer in 3 s" in call("acquire", VM, pid, "ta")
        rig.link.flow()
        until(lambda: rig.holder() == "b", WAIT)
        if restart:
            rig.start_agent()
    until(lambda: rig.holder() is None, WAIT)


def test_a_permission_that_the_driver_no_longer_awaits_is_given_back(
    rig, call, monkeypatch
) -> None:
    pid, take = rig.migration_from_a(), tokens.take
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as driver:
        monkeypatch.setattr(tokens, "take", lambda *a, **k: (driver.close(), take(*a, **k))[1])
        driver.connect(str(call.socket))
        driver.send(f"distjob/2\0resume\0{VM}\0{pid}\0ta\0web\0".encode())
        until(lambda: rig.holder() is None, WAIT)


def test_a_resume_waits_for_a_store_that_comes_back(rig: Rig, call: Caller) -> None:
    rig.link.refuse()
    rig.start_agent()
    pid = rig.migration_from_a()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as driver:
        driver.connect(str(call.socket))
        driver.send(f"distjob/2\0resume\0{VM}\0{pid}\0ta\0web\0".encode())
        assert [driver.recv(99) for _ in range(4)] == [b"."] * 4
        rig.link.accept()
        assert (
            next(each for each in iter(partial(driver.recv, 999), b"") if each != b".")[:1] == b"+"
        )
    assert rig.holder() == "b"


def test_allow_covers_an_outage_but_neither_a_target_nor_a_full_store(
    rig, call, redis_server
) -> None:
    target, plain = rig.migration_from_a(), rig.qemu().pid
    rig.variables["DISTJOB_HOOK_NO_STORE"] = "allow"
    assert call("acquire", OTHER_VM, plain) == "+"
    redis_server.ask("CONFIG", "SET", "maxmemory", "1")
    try:
        assert call("acquire", NEW_VM, plain).startswith("-")
        assert call("acquire", OTHER_VM, plain, "paused") == "+"  # it has a record already
        assert not any("runs unchecked" in line for line in rig.log)
    finally:
        redis_server.ask("CONFIG", "SET", "maxmemory", "0")
    rig.variables["DISTJOB_HOOK_PATIENCE"] = "1"
    rig.link.stall()
    assert "allow does not apply to a migration" in call("acquire", VM, target, "ta")
    assert call("acquire", OTHER_VM, plain, "paused") == "+"
    until(lambda: any("runs unchecked" in line for line in rig.log), WAIT)


def test_an_unchecked_guest_gets_its_token_after_an_outage_of_several_attempts(
    rig, call, monkeypatch
) -> None:
    attempts, settle = [], Agent._settle
    monkeypatch.setattr(Agent, "_settle", lambda *a: attempts.append(a) or settle(*a))
    monkeypatch.setattr(agent_module, "SETTLE_PATIENCE", 0.2)
    rig.variables |= {"DISTJOB_HOOK_NO_STORE": "allow", "DISTJOB_HOOK_PATIENCE": "1"}
    rig.link.refuse()
    assert call("acquire", VM, rig.qemu().pid) == "+"
    until(lambda: len(attempts) >= 3, WAIT)
    monkeypatch.undo()
    rig.link.accept()
    until(lambda: rig.holder() == "b", WAIT)


def test_a_client_that_connects_after_the_agent_has_stopped_is_closed(rig, monkeypatch) -> None:
    entered, proceed, clients, connect = threading.Event(), threading.Event(), [], distjob.connect

    def slow_connect(store):
        entered.set()
        proceed.wait(WAIT)
        clients.append(connect(store))
        return clients[0]

    monkeypatch.setattr(distjob, "connect", slow_connect)
    rig.start_agent()
    assert entered.wait(WAIT)
    rig.stop_agent()
    proceed.set()
    until(lambda: clients and repr(clients[0]).endswith("closed>"), WAIT)


def test_allow_does_not_cover_a_copy_that_the_store_has_refused(rig: Rig, call: Caller) -> None:
    """libvirt has kept the token's id as its state."""
    pid = rig.qemu().pid
    assert call("acquire", VM, pid) == "+"
    state = rig.client.placement(VM).token.id
    take = partial(tokens.take, role=tokens.Role.RECEIVED, presented=state, new_id="ta")
    Host(rig.client, "a")._update(VM, lambda old: take(old, "a", "web", 0.0))
    assert "is outdated" in call("acquire", VM, pid, state)
    rig.variables |= {"DISTJOB_HOOK_NO_STORE": "allow", "DISTJOB_HOOK_PATIENCE": "1"}
    rig.link.stall()
    assert "allow does not apply to a migration" in call("acquire", VM, pid, state)


def test_a_slow_guest_does_not_delay_another(rig: Rig, call: Caller, monkeypatch) -> None:
    entered, proceed, run = threading.Event(), threading.Event(), Host.change

    def slow_for_one(host, vm, edit):
        if vm == VM:
            entered.set()
            proceed.wait(WAIT)
        return run(host, vm, edit)

    monkeypatch.setattr(Host, "change", slow_for_one)
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(call, "acquire", VM, pid := rig.qemu().pid)
        assert entered.wait(WAIT)
        assert call("acquire", OTHER_VM, rig.qemu().pid) == "+"
        assert call("release", VM, pid).startswith("+")
        assert not slow.done()
        proceed.set()
        assert slow.result() == "+"


def test_the_files_of_ended_processes_and_damaged_files_are_deleted(rig: Rig, call: Caller) -> None:
    child, folder = rig.qemu(), Path(f"{call.socket}.state")
    assert call("acquire", VM, child.pid) == "+"
    assert list(folder.iterdir())
    child.communicate()
    (folder / "damaged.json").write_bytes(b"\xff{")
    rig.start_agent()
    until(lambda: not list(folder.iterdir()), WAIT)
    assert "cannot see the process" in call("acquire", VM, child.pid)


@pytest.mark.parametrize(
    "packet",
    [
        b"\xff",
        b"distjob/3\0resume\0%s\x001\0\0web\0" % VM.encode(),
        b"distjob/2\0resume\0../x\x001\0\0web\0",
    ],
)
def test_an_unknown_request_is_refused(rig: Rig, call: Caller, packet: bytes) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as driver:
        driver.connect(str(call.socket))
        driver.send(packet)
        reply = next(each for each in iter(partial(driver.recv, 999), b"") if each != b".")
    assert reply.startswith(b"-the agent does not understand")


def test_only_the_agents_user_is_answered(rig: Rig, call: Caller, monkeypatch) -> None:
    assert stat.S_IMODE(call.socket.stat().st_mode) == 0o600
    pid, user = rig.qemu().pid, os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: user + 1)  # the mode does not stop root
    assert f"does not answer user {user}" in call("acquire", VM, pid)
    assert rig.holder() is None


@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
def test_the_command_serves_until_sigterm(
    kind, call, request, tmp_path, fresh_namespace, start
) -> None:
    store = settings_of(kind, request, tmp_path, fresh_namespace) | {"session": {"ttl": 30}}
    (config := tmp_path / "distjob.yaml").write_text(json.dumps(store))
    (conf := tmp_path / "distjob.conf").write_text(
        f"DISTJOB_CONFIG={config}\nDISTJOB_HOST=b\nDISTJOB_HOOK_PATIENCE=60\n"
    )
    arguments = ("libvirt", "agent", "--socket", call.socket, "--hook-settings", conf)
    agent = start([sys.executable, "-m", "distjob", *arguments], stderr=subprocess.PIPE, text=True)
    assert "the agent of host 'b' listens" in agent.stderr.readline()
    assert call("acquire", VM, agent.pid) == "+"
    state = call("inquire", VM, agent.pid)
    with distjob.connect(store) as client:
        assert state == f"+{client.placement(VM).token.id}"
    if kind == "sqlite":
        second = process(*arguments, capture_output=True)
        assert (second.returncode, "another agent uses" in second.stderr) == (78, True)
        conf.write_text(conf.read_text() + "DISTJOB_HOOK_NO_STORE=alow\n")
        assert "must be allow or refuse, got 'alow'" in call("acquire", VM, agent.pid, "paused")
    agent.send_signal(signal.SIGTERM)
    assert (agent.wait(WAIT), agent.stderr.read().count("Traceback")) == (0, 0)
    assert not listens(call.socket)


@pytest.mark.parametrize(
    ("lines", "path", "error"),
    [
        ("", "agent", "no store is configured"),
        ("{config}\nDISTJOB_HOOK_PLACEMENT=no", "agent", "the lock driver needs the hook's claims"),
        ("{config}", "missing/agent", "cannot listen on"),
        ("{config}", "distjob.yaml", "cannot listen on"),
        ("{config}", "x" * 120, "path too long"),
    ],
)
def test_the_command_refuses_wrong_settings(tmp_path: Path, lines, path, error) -> None:
    (config := tmp_path / "distjob.yaml").write_text(f"sqlite: {{path: {tmp_path}/jobs.db}}")
    (conf := tmp_path / "distjob.conf").write_text(lines.format(config=f"DISTJOB_CONFIG={config}"))
    options = ("--socket", tmp_path / path, "--host", "b", "--hook-settings", conf)
    result = process("libvirt", "agent", *options, capture_output=True)
    assert (result.returncode, error in result.stderr) == (78, True), result.stderr
    assert config.is_file()
