"""Encoding of commands in RESP."""

from __future__ import annotations

import pytest

from distjob_redis.client.wire import encode_command, pack_command


@pytest.mark.parametrize(
    "command",
    [
        ("PING",),
        ("SET", b"k\x00\r\n", "\N{SNOWMAN}", "PX", 10_000),
        ("EVALSHA", "0" * 40, 3, b"a", b"", -1, 1 << 62, b"x" * 70_000),
    ],
)
def test_encoding_is_the_same_with_and_without_hiredis(command: tuple[object, ...]) -> None:
    arguments = [
        argument if isinstance(argument, bytes) else str(argument).encode() for argument in command
    ]
    lines = b"".join(b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in arguments)
    assert pack_command(command) == encode_command(command) == b"*%d\r\n%b" % (len(command), lines)
