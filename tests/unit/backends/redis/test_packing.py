"""Encoding of commands in RESP."""

from __future__ import annotations

import hiredis
import pytest

from distjob_redis.client import wire


@pytest.mark.parametrize(
    "command",
    [
        ("PING",),
        ("SET", b"k\x00\r\n", "\N{SNOWMAN}", "PX", 10_000),
        ("EVALSHA", "0" * 40, 3, b"a", b"", -1, 1 << 62, b"x" * 70_000),
    ],
)
def test_encoding_is_the_same_as_that_of_hiredis(command):
    assert wire.pack_command(command) == hiredis.pack_command(command)
