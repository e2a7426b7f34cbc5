"""Secrets in the settings never appear in errors, log lines or reprs.

`error_of` returns the message of a failed load, and asserts that the traceback lacks `SECRET`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob import ConfigError, connect
from distjob._util.redact import redacted
from distjob.backend import Backend
from distjob.backend.sections import InvalidSetting
from distjob.config import backends, load
from support import leaks
from support.config import SECRET, Point, Section, Write, error_of, open_recording_connection


@pytest.mark.parametrize(
    "section",
    [
        {"count": "${SECRET}"},
        {"pin": SECRET},
        {"mode": "${SECRET}"},
        {"mode": SECRET},
        {"tls": SECRET},
        {"url": "bad://${SECRET}"},
        {"url": "bad", "password": SECRET},
        {"url": f"bad://u:{SECRET}@h"},
        {"nodes": [{"host": "a", "port": "${SECRET}"}]},
        {"main": "${SECRET}"},
        {"password_file": SECRET},
        {"password_file": "/${SECRET}/x"},
        {f"url:test://u:{SECRET}@h": None},
        {"url": SECRET + "${NOT_SET}"},
        {"url": SECRET + "${"},
        {"url": "${" + SECRET + "}"},
    ],
)
def test_no_error_shows_a_secret(section: Mapping[str, object]) -> None:
    error_of({"backend": "test", "test": section})


@pytest.mark.parametrize(
    "text",
    [
        f"test: {{url:test://u:{SECRET}@h}}",
        f"test: {{password: *{SECRET}}}",
        f"test: {{password: !{SECRET} x}}",
        f"test: {{password: @{SECRET}}}",
        f"test: {{password: '{SECRET}",
        f'test: {{password: "\\{SECRET}"}}',
        f"test: {{password: &{SECRET} a, pin: &{SECRET} b, url: *{SECRET} }}",
        f"test: password: {SECRET}",
        f"{SECRET}",
        f"backend: {SECRET}",
    ],
)
def test_no_syntax_error_shows_a_secret(write: Write, text: str) -> None:
    error_of(write(text))


def test_invalid_settings_leave_no_secret_in_a_frame(write: Write) -> None:
    for source in (
        write(f"test: {{password: {SECRET}"),
        {"test": {"password": SECRET, "unknown": 1}},
        f"etcd://me:{SECRET}@host?query",
    ):
        with pytest.raises(ConfigError) as caught:
            connect(source)
        assert list(leaks.in_error(caught.value, SECRET)) == []


def test_repr_shows_no_secret(tmp_path: Path) -> None:
    settings = load(
        {
            "backend": "test",
            "test": {
                "url": f"test://user:{SECRET}@h/x?password={SECRET}",
                "password": SECRET,
                "pin": "987654",
                "labels": {"a": "${SECRET}", "secret": SECRET},
                "nodes": [{"host": f"u:{SECRET}@h"}],
            },
        }
    )
    rich = [f"{name}={value!r}" for name, value in settings.__rich_repr__()]
    for text in (repr(settings), str(settings), f"{settings}", str(rich)):
        assert SECRET not in text
        assert "987654" not in text
    assert "test://user:***@h/x" in repr(settings)
    assert "'a': '${SECRET}'" in repr(settings)


@pytest.mark.second_tier
@given(
    scheme=st.sampled_from(["redis://", "rediss://", "a+b://", ""]),
    user=st.text("abcü", max_size=4),
    password=st.text(min_size=1).map(lambda text: f"<{text}>"),
    rest=st.sampled_from(["@h", "@h:1/0", "@h:1,redis://u:other@h2"]),
)
def test_redacted_removes_any_password_from_a_url(
    scheme: str, user: str, password: str, rest: str
) -> None:
    shown = redacted(f"{scheme}{user}:{password}{rest}")
    assert password not in shown
    assert "other" not in shown
    # In "KEY=a@h", the value of a secret option may go on after the "@", so the host is hidden too.
    assert shown.startswith(f"{scheme}{user}:***" + ("" if "=" in password else "@"))


@pytest.mark.parametrize(
    "text", ["redis://h:6379/0", "unix:///run/a@1.sock", "api@host", "/srv/a@b.db", ""]
)
def test_redacted_keeps_text_without_a_password(text: str) -> None:
    assert redacted(text) == text


def test_error_from_a_backend_check_hides_the_password(monkeypatch: pytest.MonkeyPatch) -> None:
    def check(section: Section, ttl: float) -> None:
        raise InvalidSetting("nodes", f"must not be {section.password} for {ttl:g} s")

    point = Point("own", Backend(settings=Section, source=open_recording_connection, check=check))
    monkeypatch.setattr(backends, "entry_points", lambda: [point])
    message = error_of({"backend": "own", "own": {"password": SECRET}})
    assert message == "settings: own.nodes: must not be *** for 10 s"


def test_syntax_error_omits_the_text_that_the_parser_quotes(write: Write) -> None:
    message = error_of(write(f"a: [\nb: '{SECRET}' '{SECRET}'\n"))
    assert "YAML syntax error" in message
    assert "expected <document start>, but found" in error_of(write("[a]\nb = 1\n"))
