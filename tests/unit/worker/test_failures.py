"""A stored exception returns with its own class, where that is safe."""

from __future__ import annotations

import errno
import json
import subprocess

import msgspec
import pytest

from distjob import JobFailed, StaleToken
from distjob.worker.failures import Failure


class QuotaError(OSError):
    def __init__(self, *, pool):
        super().__init__(errno.EDQUOT, f"{pool} is full")
        self.pool = pool


class OwnStaleToken(StaleToken):
    """Has a unique name. The libvirt wrapper creates a second class that is named StaleToken."""


class ReplyError(Exception):
    def __str__(self):
        return self.reply.decode()


def restored(error):
    return msgspec.json.decode(msgspec.json.encode(Failure.of(error)), type=Failure).exception()


@pytest.mark.parametrize(
    "error",
    [
        Exception(),
        KeyError("vda"),
        ValueError(("host", 22), b"bytes"),
        ValueError("long\n" * 1000),
        FileNotFoundError(errno.ENOENT, "no such file", "/pool/disk"),
        TimeoutError(errno.ETIMEDOUT, "timed out"),
        QuotaError(pool="cold"),
        json.JSONDecodeError("no value", "{", 1),
        subprocess.CalledProcessError(1, ["qemu-img", "resize"], stderr=b"\xff is full"),
        OwnStaleToken("token 3 is stale", vm="vm", slot="sync", token=3, highest=4),
    ],
    ids=lambda error: type(error).__name__,
)
def test_error_keeps_its_class_and_attributes(error):
    new = restored(error)
    assert (type(new), vars(new)) == (type(error), vars(error))
    assert getattr(new, "errno", None) == getattr(error, "errno", None)


def test_error_that_was_stored_with_its_password_keeps_its_class():
    text = "https://me:word@host"
    described = f"a step has failed -- errors: ValueError: {text}"
    failure = Failure("failed", described, "builtins.ValueError", arguments=json.dumps([text]))
    assert repr(failure.exception()) == repr(ValueError(text))


def test_error_that_needs_unstored_state_becomes_a_failure():
    error = ReplyError()
    error.reply = bytearray(b"denied")
    new = restored(error)
    assert (type(new), str(new)) == (JobFailed, "a step has failed -- errors: ReplyError: denied")


def test_large_and_opaque_attributes_can_still_be_read():
    new = restored(subprocess.CalledProcessError(1, "cp", output=object(), stderr="x" * 5000))
    assert (new.output, new.stderr) == (None, "x" * 1000)


def test_group_becomes_a_failure():
    assert type(restored(ExceptionGroup("tasks", [OSError(), KeyError()]))) is JobFailed


@pytest.mark.parametrize("name", ["", "builtins.SystemExit", "not_imported.Error"])
def test_only_an_imported_ordinary_exception_is_restored(name):
    assert type(Failure("failed", "full", name).exception()) is JobFailed
