"""A value that 0.3.0 stored is encoded again to the bytes that 0.3.0 would write."""

from __future__ import annotations

import sqlite3
import zlib
from contextlib import closing
from math import inf

import msgspec
import pytest

from compat.data.recordings import read_recording
from distjob._util.keys import HISTORIES, PLACEMENTS
from distjob.history import codec as history_codec
from distjob.limits.kind import RESOURCE
from distjob.placement import rules as placement_rules
from distjob.rules.vm import VM


def recorded(space, part="features"):
    """Return the name, version and value of each value of this key space that 0.3.0 stored."""
    statements = read_recording("0.3.0", "sqlite", part)["store"]
    with closing(sqlite3.connect(":memory:")) as sql:
        sql.executescript("\n".join(statements))
        rows = sql.execute("SELECT vm, version, value FROM record").fetchall()
    named = [(space.name_of(key.decode()), version, value) for key, version, value in rows]
    return [row for row in named if row[0] is not None]


@pytest.mark.parametrize(
    ("kind", "part", "count"), [(VM, "jobs", 4), (VM, "features", 4), (RESOURCE, "features", 7)]
)
def test_record_is_encoded_to_the_same_bytes(kind, part, count):
    rows = recorded(kind.space, part)
    assert len(rows) == count
    for name, version, value in rows:
        # A commit omits the token that it grants. Every release writes it with the next commit.
        encoded = kind.encode(kind.decode(name, version, value))
        assert body(encoded).replace(b',"token":%d' % version, b"") == body(value)


def test_placement_is_encoded_to_the_same_bytes():
    rows = recorded(PLACEMENTS)
    assert len(rows) == 3
    for vm, version, value in rows:
        assert placement_rules.encode(placement_rules.decode(vm, version, value)) == value


def test_history_is_encoded_to_the_same_bytes_except_for_its_stamp():
    """Each batch is compared uncompressed, because builds of zlib compress differently."""
    [(vm, _, value)] = recorded(HISTORIES)
    packed = history_codec._unpack(vm, value)
    assert body(history_codec._frame(packed)).replace(b',"stamp":null', b"") == body(value)
    for stored in packed.batches:
        [batch] = history_codec._decompress([stored])
        entries = history_codec._from_columns(batch.columns)
        history = history_codec.StoredHistory(1, inf, entries, batch.gaps, batch.removed_until)
        assert uncompressed(history_codec._compress(history)) == uncompressed(stored)


def body(value):
    """Return the format and the JSON of a value, without its checksum."""
    head, _, text = value.split(b" ", 2)
    return head + text


def uncompressed(batch):
    data = msgspec.json.decode(batch, type=bytes)
    return zlib.decompressobj(zdict=history_codec._DICTIONARY).decompress(data)
