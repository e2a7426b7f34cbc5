"""What stands behind a value: the lines that were appended to it since its last commit.

How a server keeps them is its backend's; to everybody else they are a part of the value, and come
with it in every answer and wake-up.
"""

from __future__ import annotations


def appended(value: bytes, version: int, *lines: bytes) -> bytes:
    """``value`` with ``lines`` behind it, and behind those that are there already.

    ``version``: of the value; with lines behind it, it may be any. Each call copies all of it.
    """
    _, feed, behind = value.partition(b"\n")
    committed = behind.partition(b" ")[0] if feed else b"%d" % version
    return (b"\n%b " % committed).join((value, *lines))
