"""Read qemu.conf by the grammar of libvirt's src/util/virconf.c, and keep the positions."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import NamedTuple

_SCALAR = rb'''(?>"""(?s:.*?)"""|"[^"\r\n]*"|'[^'\r\n]*'|[-+]?\d+)'''
_LIST = rb"\[[ \t\r\n]*(?:%s[ \t\r\n]*(?:,[ \t\r\n]*|(?=\])))*\]" % _SCALAR
_COMMENT = rb"#[^\r\n]*+"
_TOKEN = re.compile(
    rb"[ \t]*(?P<name>[A-Za-z]\w*)[ \t]*=[ \t]*(?P<value>%s|%s)[ \t]*(?:;|(?:%s)?(?:\r?\n|\r|\Z))"
    rb"|[ \t]*(?:%s|[\r\n]|\Z)|(?P<invalid>\xef\xbb\xbf|[^\r\n]+)"
    % (_SCALAR, _LIST, _COMMENT, _COMMENT)
)


class Entry(NamedTuple):
    """An assignment with its comment and separator, or text without a ``name`` that is invalid."""

    name: str
    string: str | None
    """The value, if it is a string."""
    start: int
    end: int


def entries(text: bytes) -> Iterator[Entry]:
    """Yield the assignments and the invalid parts of a file. libvirt uses a name's first value."""
    if text.isspace():  # libvirt accepts an empty file, but not a blank one
        yield Entry("", None, 0, len(text))
    for token in _TOKEN.finditer(text):
        if token["name"] or token["invalid"]:
            quoted = re.fullmatch(rb'''(?s)("""|"|')(.*)\1''', token["value"] or b"")
            string = os.fsdecode(quoted[2]) if quoted else None
            yield Entry((token["name"] or b"").decode(), string, *token.span())
