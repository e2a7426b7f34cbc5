"""No command prints a part of the store's password, or fails with a traceback because of it."""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, chdir, closing, suppress
from http.client import HTTPConnection
from itertools import cycle
from pathlib import Path
from urllib.parse import quote

import pytest

from distjob.cli.app import cli
from distjob.config import load
from distjob.errors import ConfigError
from distjob_redis.settings import connection_of
from support.cli import commands, invoke
from support.fixtures.stores import create_namespace
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

PARTS = ("Xk9fQ", "mZ4vT", "Wj7pR")
SEPARATORS = [
    *("[]", "][", "[[", ",,", "@@", "##", "??", "//", "%%", "  ", "::", "&=", "?=", "@/", "@?"),
    *("'\"", "\\$", "{}", ";+", "\xe4\u5bc6", "\u2100\uff03"),  # NFKC makes "a/c" and "#" of these
]
PASSWORDS = [f"{PARTS[0]}{first}{PARTS[1]}{second}{PARTS[2]}" for first, second in SEPARATORS]
EXACT_WAYS = ("encoded URL", "key", "variable", "file")
"""The ways in which every password reaches the server unchanged."""
WAYS = (
    *EXACT_WAYS,
    *("URL", "URL option", "URL in settings", "URL in file", "variable in URL"),
    *("URL as --config", "URL as DISTJOB_CONFIG", "URL as argument", "etcd URL", "zookeeper URL"),
)
UUID = "3f2c8a10-7b5e-4c1d-9a6f-0e8d2b4c6a91"
HOOK_SETTINGS = "root/etc/libvirt/hooks/distjob.conf"
_HOST = f"--host test-host --hook-settings {HOOK_SETTINGS}"
ARGUMENTS = {
    "abort": "vm",
    "adopt": "vm backup -- true",
    "bench": "pair --quick --rounds 1",
    "completion": "bash",
    "config check": "--connect",
    "discard": "vm",
    "evict": "vm --all --yes",
    "guard admit": "guard.db --vm vm --fence 1 --volatile",
    "guard forget": "guard.db vm --volatile",
    "guard marks": "guard.db vm --volatile",
    "history": "vm",
    "hold": "held --reason test --wait 0",
    "libvirt agent": f"--socket agent {_HOST}",
    "libvirt exec": "-- true",
    "libvirt hook": f"call qemu {os.getppid()} {os.getpid()} guest release",
    "libvirt setup": "--root root",
    "libvirt sync": f"--connect test:///default {_HOST}",
    "placement release": "--all --host test-host --powered-off",
    "placement show": UUID,
    "retry": "vm",
    "run": "vm --job modify -- true",
    "schema": "status",
    "serve": "--port 0",
}
COMMANDS = list(commands(cli))
SERVERS = {"serve": "serving http", "libvirt agent": "listens on"}
"""The commands that run until they are stopped, and what they print when they are ready."""
IN_PROCESS = [
    name
    for name in COMMANDS
    if name.split()[0] not in ("adopt", "bench", "demo", "libvirt", "run", "serve")
]
"""The commands that neither end nor replace their process, and start no other."""


@pytest.fixture(scope="module")
def logins(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, tuple[str, int]]]:
    """Provide a user and a port for each outcome. The user "app" has all `PASSWORDS`."""
    server = redis_process(process_plan("redis"), tmp_path_factory.mktemp("redis"), "--save", "")
    try:
        server.wait_until_ready()
        create_namespace(server.url)
        hashes = [f"#{hashlib.sha256(password.encode()).hexdigest()}" for password in PASSWORDS]
        assert server.ask("ACL SETUSER app on ~* &* +@all", *hashes).startswith("+OK")
        assert server.ask("ACL SETUSER other on ~* &* +@all >another").startswith("+OK")
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            yield {
                "right": ("app", server.port),
                "wrong": ("other", server.port),
                "closed": ("app", closed.getsockname()[1]),
            }
    finally:
        server.kill()


@pytest.fixture(autouse=True)
def own_host(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep the commands' files in a folder whose path is short enough for a socket."""
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder, chdir(folder):
        monkeypatch.setenv("DISTJOB_HOST", "test-host")
        monkeypatch.setenv("DISTJOB_HOOK_STATE", f"{folder}/state")
        monkeypatch.setenv("DISTJOB_CONFIG", f"sqlite://{folder}/jobs.db")
        Path(HOOK_SETTINGS).parent.mkdir(parents=True)
        Path(HOOK_SETTINGS).write_text(f"DISTJOB_HOOK_STATE={folder}/state\n")
        yield


def give(password: str, way: str, login: tuple[str, int], monkeypatch) -> list[str]:
    """Prepare the files and variables of ``way``, and return the options of ``distjob``."""
    user, address = login[0], f"127.0.0.1:{login[1]}"
    url = f"redis://{user}:{password}@{address}"
    plain = {"url": f"redis://{address}", "user": user}
    Path("password").write_text(f"{password}\n")
    Path("url").write_text(f"{url}\n")
    monkeypatch.setenv("PASSWORD", password)
    monkeypatch.setenv("DISTJOB_CONFIG", url if way == "URL as DISTJOB_CONFIG" else "settings")
    sections = {
        "key": {**plain, "password": password},
        "variable": {**plain, "password": "${PASSWORD}"},
        "file": {**plain, "password_file": "password"},
        "URL in settings": {"url": url},
        "URL in file": {"url_file": "url"},
        "variable in URL": {"url": f"redis://{user}:${{PASSWORD}}@{address}"},
    }
    urls = {
        "encoded URL": f"redis://{user}:{quote(password, safe='')}@{address}",
        "URL": url,
        "URL option": f"redis://{user}@{address}?password={password}",
        "etcd URL": url.replace("redis", "etcd", 1),
        "zookeeper URL": url.replace("redis", "zookeeper", 1),
    }
    Path("settings").write_text(json.dumps({"redis": sections.get(way, plain)}))
    check_address(urls.get(way, "settings"), address)
    if way in urls:
        return ["--store", urls[way]]
    return {"URL as --config": ["--config", url], "URL as argument": [url]}.get(way, [])


def check_address(source: str, address: str) -> None:
    """Fail before a command would take a piece of the password for the server's address."""
    try:
        settings = load(source)
    except ConfigError:
        return
    if settings.backend == "redis":
        url = connection_of(settings.section)
        assert f"{url.host}:{url.port}" == address
    elif settings.backend == "etcd":
        assert settings.section.endpoints == (address,)
    else:
        assert settings.section.hosts == address


def run(name: str, options: list[str]) -> tuple[int, str]:
    """Run a command with everything logged, and return its exit code and its output."""
    assert name in ARGUMENTS or "libvirt" not in name, "keep the command away from this machine"
    words = [*name.split(), *ARGUMENTS.get(name, "").split()]
    is_misplaced = len(options) == 1
    words = ["-vv", *words, *options] if is_misplaced else ["-vv", *options, *words]
    if name in IN_PROCESS:
        result = invoke(*words)
        assert isinstance(result.exception, SystemExit | None), result.exception
        code, output = result.exit_code, result.output
    else:
        code, output = run_process(words, SERVERS.get(name))
    assert is_misplaced or "Usage:" not in output, f"add {name!r} to ARGUMENTS"
    return code, output


def run_process(words: list[str], ready: str | None) -> tuple[int, str]:
    Path("guest.xml").write_text(f"<domain><uuid>{UUID}</uuid></domain>")  # for the hook
    with (
        Path("guest.xml").open() as xml,
        subprocess.Popen(
            [sys.executable, "-m", "distjob", *words],
            stdin=xml,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=os.environ | {"PYTHONUNBUFFERED": "1"},
            text=True,
        ) as process,
        ExitStack() as cleanup,
    ):
        cleanup.callback(process.kill)  # if the test fails while a server runs
        output = ""
        for line in process.stdout:
            output += line
            if ready and ready in line:
                ready = None
                # With a wrong password, the dashboard's server exits by itself.
                with suppress(ConnectionError):
                    output += read_dashboard(line)
                    process.terminate()
        process.wait()
    return process.returncode, output


def read_dashboard(line: str) -> str:
    """Return the state of the store, once the dashboard that ``line`` announces, if any, has it."""
    port = re.search(r"http://127\.0\.0\.1:(\d+)", line)

    def read() -> str:
        with closing(HTTPConnection("127.0.0.1", int(port[1]), timeout=60)) as connection:
            connection.request("GET", "/v1/vms")
            reply = json.load(connection.getresponse())
        is_connecting = "store" in reply and not (reply["store"]["up"] or reply["store"]["trouble"])
        return "" if is_connecting else str(reply)

    if not port:
        return ""
    until(read)
    return read()


def assert_hidden(output: str, context: object) -> None:
    for text in (*PARTS, "Traceback"):
        assert text.lower() not in output.lower(), (context, output)


@pytest.mark.parametrize("password", PASSWORDS, ids=map(ascii, SEPARATORS))
def test_doctor_reaches_each_store_that_ls_reaches(password, logins, monkeypatch):
    for way in ("URL", "encoded URL"):
        options = give(password, way, logins["right"], monkeypatch)
        code, output = run("doctor", options)
        is_reached = run("ls", options)[0] == 0
        assert is_reached or way == "URL"
        assert ("not pinned: set store_id" in output) == is_reached, (code, output)
        assert_hidden(output, way)


@pytest.mark.parametrize("way", WAYS, ids=range(len(WAYS)))  # a store's name would start its server
def test_settings_commands_print_no_password(way, logins, monkeypatch, caplog):
    for password in PASSWORDS:
        options = give(password, way, logins["right"], monkeypatch)
        assert_hidden(run("config path", options)[1] + caplog.text, password)
        if way in EXACT_WAYS:
            code, output = run("config check", options)
            assert code == 0
            assert_hidden(output, password)


@pytest.mark.parametrize("outcome", ["right", "wrong"])
@pytest.mark.parametrize("name", IN_PROCESS)
def test_command_prints_no_password_of_a_url(name, outcome, logins, monkeypatch, caplog):
    options = give(PASSWORDS[0], "URL", logins[outcome], monkeypatch)
    assert_hidden(run(name, options)[1] + caplog.text, outcome)


@pytest.mark.third_tier
@pytest.mark.parametrize("outcome", ["right", "wrong", "closed"])
@pytest.mark.parametrize("name", COMMANDS)
def test_command_prints_no_password_given_in_any_way(name, outcome, logins, monkeypatch, caplog):
    # Each command pairs the ways with other passwords. A process is slow, so it gets a third.
    shift = COMMANDS.index(name) + len(WAYS) * list(logins).index(outcome)
    passwords = cycle(PASSWORDS[shift % len(PASSWORDS) :] + PASSWORDS)
    # Only a closed port stands for the other stores.
    ways = WAYS if outcome == "closed" else WAYS[:-2]
    ways = ways if name in IN_PROCESS else ways[list(logins).index(outcome) :: 3]
    for way, password in [("URL", PASSWORDS[0]), *zip(ways, passwords, strict=False)]:
        options = give(password, way, logins[outcome], monkeypatch)
        assert_hidden(run(name, options)[1] + caplog.text, (way, password))
