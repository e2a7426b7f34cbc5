"""Fuzz targets for the code that parses bytes from a store: the decoders and the HTTP/2 client.

A target adds valid checksums to its input, so that the input reaches the code behind them. It
suppresses the documented error and lets every other one pass. ``tests/scripts/fuzz.py`` runs the
targets with atheris, and ``tests/unit/test_fuzzing.py`` runs a short, seeded sample.
"""

from __future__ import annotations

import base64
import json
import random
import sqlite3
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple

from h2.config import H2Configuration
from h2.connection import H2Connection

from compat.data.recordings import read_recordings
from compat.releases import RELEASES
from distjob.errors import RecordError
from distjob.history import codec as history
from distjob.limits.announcements import ANNOUNCEMENT
from distjob.limits.kind import RESOURCE
from distjob.placement import rules as placement
from distjob.protocol.state import Snapshot
from distjob.protocol.status import _record_status
from distjob.rules import codec
from distjob.rules.keys import Key
from distjob.rules.vm import VM
from distjob_etcd.client.call import Call, framed
from distjob_etcd.client.wire import Wire

VERSION = 2**62
REQUEST = ((":method", "POST"), (":scheme", "http"), (":path", "/x"), (":authority", "etcd"))
ODD_JSON = (
    *(b"null", b"true", b"0", b"-1", b"1e308", b"-1e308", b"1e999", b"9" * 20, b"9" * 400),
    *(b'""', b'"."', b'"\xff"', b'"\\ud800"', b"[]", b"{}", b"[[]]", b"[" * 3000 + b"]" * 3000),
)


class Target(NamedTuple):
    run: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]


# -- stored values ---------------------------------------------------------------------------------
# An input is the JSON of a record, followed by one line for each log entry or batch of a history.


def checksummed(body: bytes, *log: bytes) -> bytes:
    lines = [b"%d %08x %b" % (VERSION, zlib.crc32(entry), entry) for entry in log]
    return b"\n".join([b"distjob/2 %08x %b" % (zlib.crc32(body), body), *lines])


def history_value(body: bytes, *batches: bytes) -> bytes:
    """Return a stored history whose JSON ``body`` has ``batches`` in place of ``"BATCHES"``."""
    compressed = (b'"%b"' % base64.b64encode(zlib.compress(batch)) for batch in batches)
    return checksummed(body.replace(b'"BATCHES"', b",".join(compressed), 1))


def run_record(data: bytes) -> None:
    value = checksummed(*data.split(b"\n"))
    for kind in VM, RESOURCE, ANNOUNCEMENT:
        for stored in value, value.replace(b"/2", b"/1", 1):
            try:
                record = kind.decode("vm", VERSION, stored)
            except RecordError:
                continue
            # A record that was accepted must be usable.
            _record_status(Key(kind, "vm"), Snapshot(VERSION, record), set(), 0.0)
            codec.sessions_to_notify(stored, kind.decode)


def run_history(data: bytes) -> None:
    value, now = history_value(*data.split(b"\n")), history.Stamp("host", 2e9, 1.0)
    with suppress(RecordError):
        history.decode("vm", value)
    with suppress(RecordError):
        history.expire(value, now.confirm(now.wall), history.MAX_BYTES)
    with suppress(RecordError):
        history.extend("vm", value, history.StoredHistory(1, 1e9), now, 0)


def run_placement(data: bytes) -> None:
    with suppress(RecordError):
        placement.encode(placement.decode("vm", VERSION, checksummed(*data.split(b"\n"))))


def released_records() -> Iterator[bytes]:
    """Yield the JSON of each value that the releases have stored in SQLite."""
    parts = (part for release in RELEASES for part in read_recordings(release.version).values())
    for part in parts:
        with closing(sqlite3.connect(":memory:")) as sql:
            sql.executescript("\n".join(part["sqlite"]["store"]))
            for (value,) in sql.execute("SELECT value FROM record"):
                yield b"\n".join(line.split(b" ", 2)[2] for line in value.split(b"\n"))


def record_seeds() -> list[bytes]:
    seeds = [s for s in released_records() if b'"history"' not in s and b'"placement"' not in s]
    more = {"resource": "host-a/out", "ticket": "s.2", "labels": {"a": "b"}}
    owner = {"controller": "c", "host": "h", "pid": 1}
    ticket = {"api": "a", "job": "modify", "id": "s.1", "session": "s", "owner": owner, "asked": 1}
    log = json.dumps({"joins": ticket}).encode(), b'{"leave":["s.1"]}'
    announced = {"more": {"waiting": {"queue": [ticket | {"more": more}]}}}
    return [*seeds, *(b"\n".join((seed, *log)) for seed in seeds), json.dumps(announced).encode()]


def history_seeds() -> list[bytes]:
    seeds = []
    for record in map(json.loads, (s for s in released_records() if b'"history"' in s)):
        packed = record["more"]["history"]
        texts = [
            zlib.decompressobj(zdict=history._DICTIONARY).decompress(base64.b64decode(batch))
            for batch in packed["batches"]
        ]
        packed.update(batches=["BATCHES"], stamp=["other", 1e9, 1.0, 1e9])
        seeds.append(b"\n".join((json.dumps(record).encode(), *texts, *texts)))
    return seeds


def placement_seeds() -> list[bytes]:
    return [seed for seed in released_records() if b'"placement"' in seed]


def mutate_json(data: bytes, rng: random.Random) -> bytes:
    """Replace, repeat or remove one value in one line. Return ``data`` if that line is not JSON."""
    lines = data.split(b"\n")
    index = rng.randrange(len(lines))
    try:
        root = [json.loads(lines[index])]
        parent, key = rng.choice(list(_positions(root)))
        if (choice := rng.random()) < 0.7 or parent is root:
            parent[key] = "ODD"
        elif choice < 0.85 and isinstance(parent, list):
            parent.append(parent[key])
        else:
            del parent[key]
        lines[index] = json.dumps(root[0]).encode().replace(b'"ODD"', rng.choice(ODD_JSON))
    except (ValueError, RecursionError):
        return data
    return b"\n".join(lines)


def _positions(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from _positions(value[key])


# -- HTTP/2 ----------------------------------------------------------------------------------------
# The first byte of an input is the size of the parts in which the rest arrives from the server.


def _start_calls(wire: Wire) -> list[list[object]]:
    """Start a unary call, a stream, a call that stays open and a large call; return the results."""
    results: list[list[object]] = [[], [], [], []]
    for result, request in zip(results, (b"a", None, b"b", bytes(70_000)), strict=True):
        call = Call(REQUEST, result.append, request, urgent=False)
        call.stays_open = request == b"b"
        wire.start(call)
    return results


def run_http2(data: bytes) -> None:
    """`Wire` raises nothing: it ends its calls with a `Failure`, and gives each one result."""
    wire, size = Wire(), (data[0] if data else 0) or 2**16
    results = _start_calls(wire)
    wire.receive_data(bytes(3) + b"\x04" + bytes(5))  # empty settings
    for start in range(1, len(data), size):
        wire.data_to_send()
        if wire.finished:
            break
        wire.receive_data(data[start : start + size])
    assert len(results[0]) <= 1
    assert len(results[3]) <= 1


def http2_seeds() -> list[bytes]:
    wire, server = Wire(), H2Connection(H2Configuration(client_side=False))
    server.initiate_connection()
    _start_calls(wire)
    wire.receive_data(server.data_to_send())
    server.receive_data(wire.data_to_send())
    server.ping(bytes(8))
    server.increment_flow_control_window(9000)
    server.increment_flow_control_window(9000, 7)
    for stream_id in 1, 3, 5:
        server.send_headers(stream_id, [(":status", "200"), ("content-type", "application/grpc")])
        server.send_data(stream_id, framed(b"reply"), pad_length=stream_id)
    server.send_headers(1, [("grpc-status", "0")], end_stream=True)
    server.send_headers(3, [("grpc-status", "14"), ("grpc-message", "a%20b")], end_stream=True)
    start = server.data_to_send()
    server.send_headers(7, [(":status", "502")], end_stream=True)
    server.reset_stream(5, 7)
    server.close_connection(last_stream_id=3)
    return [size + start + end for end in (b"", server.data_to_send()) for size in (b"\0", b"\7")]


def mutate_bytes(data: bytes, rng: random.Random) -> bytes:
    start = rng.randrange(len(data))
    return data[:start] + rng.randbytes(rng.choice((0, 1, 1, 1, 4))) + data[start + 1 :]


TARGETS = {
    "record": Target(run_record, record_seeds),
    "history": Target(run_history, history_seeds),
    "placement": Target(run_placement, placement_seeds),
    "http2": Target(run_http2, http2_seeds),
}
