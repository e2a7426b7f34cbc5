"""Tests of the validation of VM names, labels, paths, waits and TTLs."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob import Client
from distjob._util.durations import MAX_TTL, MAX_WAIT, check_ttl, check_wait
from distjob._util.labels import check_label
from distjob._util.names import MAX_SPELLING_WARNINGS, check_vm
from distjob._util.text import check_path
from distjob.aio import AsyncClient
from distjob.errors import BadRequest
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.cli import process

UUID = "6f1c2a9e-03bd-4e57-a1c8-5d2f7b90e4aa"


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distjob._util.names._warned", {})


@given(st.text() | st.text("a🦉\x00/\n", min_size=50, max_size=260))
def test_vm_name_must_have_1_to_255_bytes(vm: str) -> None:
    size = len(vm.encode("utf-8", "surrogatepass"))
    has_surrogate = any("\ud800" <= character <= "\udfff" for character in vm)
    if 1 <= size <= 255 and not has_surrogate:
        assert check_vm(vm) is vm
    else:
        with pytest.raises(BadRequest) as caught:
            check_vm(vm)
        assert len(str(caught.value)) < 600


@pytest.mark.parametrize(
    "vm", ["x" * 63, "x" * 64, "x" * 255, "é" * 127, "🦉" * 63, "\x00", "a/b\n"]
)
def test_valid_vm_name_is_returned_unchanged(vm: str) -> None:
    assert check_vm(vm) is vm


@pytest.mark.parametrize(
    ("vm", "message"),
    [
        ("", "empty"),
        ("x" * 256, "256 bytes"),
        ("é" * 128, "256 bytes"),
        ("vm\udc80", "surrogate at index 2"),
        (b"vm", "got bytes"),
        (None, "got NoneType"),
    ],
)
def test_invalid_vm_name_is_rejected_with_the_reason(vm: object, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        check_vm(vm)


@pytest.mark.parametrize(("label", "shown"), [("a\tb", r"'a\\tb'"), ("x" * 256, "'xxx"), (3, "3")])
def test_invalid_label_is_rejected_with_a_short_message(label: object, shown: str) -> None:
    with pytest.raises(BadRequest, match=f"api must be a str of .*, got {shown}") as caught:
        check_label("api", label)
    assert len(str(caught.value)) < 160


def test_file_paths_are_accepted_and_urls_and_memory_databases_are_rejected() -> None:
    for path in ("jobs.db", "/a/jobs.db", "a:b", "memory", ":memory:.db", "/:memory:/jobs.db"):
        assert check_path(path) == path
    for path in (":memory:", "/a/:memory:", "file:a", "file:///a", "sqlite:///a", "redis://a"):
        with pytest.raises(BadRequest):
            check_path(path)


def test_valid_duration_is_returned_as_a_float() -> None:
    assert [check_wait(0), check_wait(0.5), check_wait(MAX_WAIT)] == [0.0, 0.5, MAX_WAIT]
    assert [check_ttl(0.1), check_ttl(MAX_TTL)] == [0.1, MAX_TTL]
    assert isinstance(check_wait(3), float)


@pytest.mark.parametrize("check", [check_wait, check_ttl])
@pytest.mark.parametrize(
    "seconds",
    [-1, float("nan"), -float("inf"), 1e9, True, "3", None]
    + [pytest.param(sign * 10**5000, id=f"huge{sign}") for sign in (1, -1)],
)
def test_invalid_duration_is_rejected(check: object, seconds: object) -> None:
    with pytest.raises(BadRequest, match="must be a number of seconds from"):
        check(seconds)  # type: ignore[operator]


@pytest.mark.parametrize(
    ("vm", "cause", "advice"),
    [
        (" vm", "outer white space", "'vm'"),
        ("vm\r\n", "outer white space", "'vm'"),
        ("vm\N{NO-BREAK SPACE}", "outer white space", "'vm'"),
        (" ", "outer white space", "a name with visible characters"),
        (UUID.upper().replace("-", ""), "an upper-case UUID", repr(UUID.replace("-", ""))),
        (f"Prod/{UUID.title()}", "an upper-case UUID", f"'Prod/{UUID}'"),
        ("cafe\u0301", "a Unicode form other than NFC", r"'caf\xe9'"),
        (f"a/{UUID.upper()}\n", "outer white space and an upper-case UUID", f"'a/{UUID}'"),
    ],
)
def test_an_unusual_spelling_is_kept_and_logged_once(vm, cause, advice, caplog):
    assert check_vm(vm) is check_vm(vm) is vm
    [record] = caplog.records
    assert (record.name, record.levelname) == ("distjob", "WARNING")
    assert f" has {cause}, " in record.message
    assert f"use {advice} on all controllers" in record.message


@pytest.mark.parametrize("vm", ["vm-42", "Web 01", "42", UUID, f"Prod/{UUID}", "café", "A" * 33])
def test_a_usual_spelling_is_not_logged(vm, caplog):
    check_vm(vm)
    assert caplog.records == []


def test_the_number_of_spelling_warnings_is_limited(caplog):
    for number in range(2 * MAX_SPELLING_WARNINGS):
        check_vm(f"vm-{number} ")
    assert len(caplog.records) == MAX_SPELLING_WARNINGS


def test_both_clients_warn_about_a_spelling_and_use_the_name_unchanged(caplog):
    server = MemoryServer()

    async def begin():
        async with AsyncClient(AsyncMemoryStore(server)) as jobs, jobs.begin("b ", "modify"):
            return {status.vm for status in await jobs.list()}

    with Client(MemoryStore(server)) as jobs, jobs.begin("a ", "modify"):
        assert asyncio.run(begin()) == {"a ", "b "}
    assert [message.partition(" has ")[0] for message in caplog.messages] == [
        "VM name 'a '",
        "VM name 'b '",
    ]


@pytest.mark.second_tier
@pytest.mark.parametrize("args", [["status"], ["run", "--job", "modify"]], ids=["status", "run"])
def test_the_command_warns_about_a_spelling_on_stderr(args, tmp_path):
    command = ["--", "true"] if args[0] == "run" else []
    store = f"sqlite://{tmp_path}/jobs.db"
    result = process(*args, "--store", store, f"a/{UUID.upper()}", *command, capture_output=True)
    assert result.returncode == 0
    assert result.stderr.count(f"use 'a/{UUID}' on all controllers") == 1
