"""The lock driver's C file under the sanitizers, with bad settings and an agent that misbehaves."""

from __future__ import annotations

import ctypes
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.driver_calls import Caller, scripted_agent
from support.lock_driver import SOURCE, compile_c

pytestmark = pytest.mark.xdist_group("lock_driver")

VM = "00ff10e0-52d1-4c6b-9a57-0f2c7d1e8a33"
PID = os.getpid()
FAILING_CONNECT = """
#include <errno.h>
int __real_connect(int, const void *, unsigned), __wrap_connect(int, const void *, unsigned);
int __wrap_connect(int fd, const void *address, unsigned size)
{
    static int calls, errors[] = {ENOENT, ECONNREFUSED, EPIPE};
    return calls < 3 ? (errno = errors[calls++], -1) : __real_connect(fd, address, size);
}
"""


@pytest.fixture(scope="module")
def built() -> Iterator[Caller]:
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder:
        yield Caller(Path(folder), "-DREPORTS")


@pytest.fixture(scope="module")
def impatient() -> Iterator[Caller]:
    """Provide a driver that waits for 0.2 s, in a libvirt without the function for errors."""
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder:
        yield Caller(Path(folder), "-DSILENCE_MS=200")


@pytest.fixture
def call(built: Caller) -> Caller:
    built.reset()
    return built


def agent(call: Caller, *scripts: list[bytes]):
    return scripted_agent(call.socket, scripts)


@pytest.mark.parametrize("name", ["web", "", "a b %s%n <é>", "x" * 5000])
def test_a_resume_is_forwarded_with_the_guest_and_its_state(call: Caller, name: str) -> None:
    with agent(call, [b".", b".", b"+token"]) as requests:
        assert call("acquire", VM, PID, "old", name=name) == "+"
    fields = ["distjob/2", "resume", VM, str(PID), "old", name, ""]
    assert requests == [[field.encode() for field in fields]]


@pytest.mark.parametrize("which", ["acquire", "inquire"])
@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (b"-100%s%n refused", "error 87 from 42: distjob: 100%s%n refused"),
        (b"-" + b"x" * 100_000, "distjob: xxx"),
        (b"-", "error 87 from 42: distjob: "),
        (b"yes", "Protocol error"),
        (b"\0+", "Protocol error"),
    ],
    ids=["format", "long", "empty", "unknown", "zero"],
)
def test_every_reply_but_a_permission_is_an_error(call, which, reply, error) -> None:
    with agent(call, [reply]):
        result = call(which, VM, PID)
    assert result.startswith("-")
    assert error in result


def test_a_call_is_repeated_if_the_agent_dies_before_its_reply(call: Caller) -> None:
    with agent(call, [], [b"."], [b"+token"]) as requests:
        assert call("inquire", VM, PID) == "+token"
    assert requests == [requests[0]] * 3


@pytest.mark.parametrize("which", ["acquire", "inquire"])
def test_a_missing_or_silent_agent_is_an_error(impatient: Caller, which: str) -> None:
    error = f"-distjob: the agent does not answer at {impatient.socket}"
    assert impatient(which, VM, PID).startswith(f"{error} (No such file or directory)")
    with agent(impatient):
        assert impatient(which, VM, PID).startswith(f"{error} (Connection timed out)")


def test_a_call_is_repeated_after_each_error_of_an_agent_that_restarts() -> None:
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder:
        (source := Path(folder, "connect.c")).write_text(FAILING_CONNECT)
        call = Caller(Path(folder), "-Wl,--wrap=connect", str(source))
        with agent(call, [b"+token"]):
            assert call("inquire", VM, PID) == "+token"


def test_an_agent_with_a_full_backlog_is_an_error(impatient: Caller) -> None:
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as earlier_call,
    ):
        listener.bind(str(impatient.socket))
        listener.listen(0)
        earlier_call.connect(str(impatient.socket))
        result = impatient("acquire", VM, PID)
    impatient.socket.unlink()
    assert "Connection timed out" in result


def test_the_driver_tells_libvirt_that_a_migration_needs_its_state(tmp_path: Path) -> None:
    compile_c("-shared", "-fPIC", "-o", library := tmp_path / "distjob.so", SOURCE)
    version, flags = (ctypes.c_uint * 2).in_dll(ctypes.CDLL(library), "virLockDriverImpl")
    assert (version, flags) == (1_000_000, 1)


def test_a_pause_always_gets_a_state(impatient: Caller) -> None:
    assert impatient("release", VM, PID) == "+unknown"


@pytest.mark.parametrize(("which", "pid"), [("detach", 7), ("inquire", 0), ("inquire", -1)])
def test_calls_that_let_nothing_run_need_no_agent(impatient: Caller, which: str, pid: int) -> None:
    assert impatient(which, VM, pid) == "+"


@pytest.mark.parametrize(
    "text",
    [
        'socket="{}"',
        "\ufeff# the agent\r\n\r\n\tsocket  =  '{}'  # its socket\r\n",
        'socket = "/an/earlier/line/that/is/longer/than/the/path/in/the/last/one"\nsocket = "{}"\n',
        "#" + "x" * 10_000 + '\nsocket = "{}"\n',
    ],
    ids=["dense", "windows", "twice", "long-comment"],
)
def test_ordinary_spellings_of_the_setting_are_accepted(call: Caller, text: str) -> None:
    call.settings.write_bytes(text.format(call.socket).encode())
    with agent(call, [b"+"]):
        assert call("acquire", VM, PID) == "+"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (None, "cannot read"),
        ("", 'needs a line socket = "PATH"'),
        ('#socket = "/a"', 'needs a line socket = "PATH"'),
        ('\nsoket = "/a"', "line 2: the only setting is"),
        ('sockets = "/a"', "the only setting is"),
        ("socket", "the only setting is"),
        ("socket =", "needs quotation marks"),
        ("socket = /a", "needs quotation marks"),
        ('socket = "/a', "needs quotation marks"),
        ('socket = "/a" b', "only a comment may follow"),
        ('socket = ""', "must be absolute"),
        ('socket = "a"', "must be absolute"),
        (f'socket = "/{"a" * 107}"', "too long"),
    ],
)
def test_wrong_settings_keep_the_driver_from_loading(call: Caller, text, error: str) -> None:
    call.settings.unlink()
    if text is not None:
        call.settings.write_text(text)
    result = call("spawn", VM, PID)
    assert result.startswith("-")
    assert str(call.settings) in result
    assert error in result


def test_another_version_of_the_interface_is_refused(call: Caller) -> None:
    assert "has the version 2000000, not 1000000" in call("spawn", VM, PID, version=2_000_000)
