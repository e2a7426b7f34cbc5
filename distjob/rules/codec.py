"""The stored format of a record: ``distjob/<format> <crc32> <JSON>``.

The format number comes first, so that any version can read it. The checksum covers the JSON. Log
entries (waiters that joined or left since) may follow on further lines; see tail.py. Bytes that
fail any check are refused, because a job must never be granted on a guess.

**Two consecutive releases can share a record.** New data therefore goes under a new top-level key
of a ``more`` field, which the previous release ignores:

- A holder's ``more`` stays until the job ends, also through adoptions; see `ticket.with_fields`.
- A ticket's ``more`` belongs to one request. An adoption or ``set_labels`` drops the key.
- The record's ``more`` stays until the VM is idle.

**Never add a field to a struct with** ``forbid_unknown_fields``, **or a value to a stored enum.**
An omitted default does not make that safe. Once one request sets the field, a client that does not
know it refuses the whole record: it cannot begin a job of that VM, or end one that it holds. The
other structs, such as `Acceptance`, tolerate a new field, but such a client drops it when it
rewrites them. tests/unit/rules/stored_fields.txt lists both kinds. The format number rises if the
previous release would misread a field that it knows.

Every other kind of value is stored in the ``more`` field of an idle VM's record (`wrap`).

The commit that grants a job stores the token 0, because its version is not known yet; decoding
fills the token in (``minted``).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from distjob._util.keys import VMS, KeySpace
from distjob.errors import RecordError
from distjob.rules.jobs import PLAIN_JOBS, Job
from distjob.rules.packed import PackedQueue, pack, unpack
from distjob.rules.queue import MAX_QUEUE_LENGTH, Record
from distjob.rules.record import JobRecord
from distjob.rules.tail import committed_at, fold, has_leaves, unnotified
from distjob.rules.ticket import NO_EXTENSION, AsyncHolder, Eviction, Holder

T = TypeVar("T")
H = TypeVar("H", bound=Holder)

FORMAT = 2
MALFORMED = msgspec.DecodeError, ValueError, LookupError, RecursionError
"""The errors for invalid JSON, invalid UTF-8 or a huge integer, a bad index, and deep nesting."""
_MAGIC = b"distjob/"
_HEAD = b"distjob/%d" % FORMAT
_HEAD_1 = b"distjob/1"
_PLAIN = frozenset(PLAIN_JOBS)


class _StoredRecord(
    msgspec.Struct,
    frozen=True,
    gc=False,
    omit_defaults=True,
    rename={"async_": "async"},
    forbid_unknown_fields=True,
):
    """The stored form of a `JobRecord`. Without a queue, both types give the same JSON."""

    sync: Holder | None = None
    agent: Holder | None = None
    async_: AsyncHolder | None = None
    queue: PackedQueue | None = None
    evicted: tuple[Eviction, ...] = ()
    more: msgspec.Raw = NO_EXTENSION

    def to_record(self, version: int) -> JobRecord:
        """Return the record as committed at ``version``, with all tokens filled in."""
        sync, agent, async_ = self.sync, self.agent, self.async_
        if self.queue:  # each waiter remembers the holders that it has seen
            sync, agent, async_ = _copied(sync), _copied(agent), _copied(async_)
        return JobRecord(
            sync and sync.minted(version),
            agent and agent.minted(version),
            async_ and async_.minted(version),
            queue=unpack(self.queue) if self.queue else (),
            evicted=self.evicted,
            more=self.more,
        )


def _copied(holder: H | None) -> H | None:
    """Copy the extension data of a holder. A decoded `Raw` keeps the whole record in memory."""
    if holder is None:
        return None
    ticket = replace(holder.ticket, more=holder.ticket.more.copy())
    return replace(holder, ticket=ticket, more=holder.more.copy())


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_StoredRecord)
_decoder_1 = msgspec.json.Decoder(JobRecord)


def encode(record: JobRecord) -> bytes | None:
    """Return the bytes to store, or None for an idle VM, whose value is deleted."""
    if record.idle:
        return None
    stored: JobRecord | _StoredRecord = record
    if record.queue:
        queue = pack(record.queue)
        stored = _StoredRecord(
            record.sync, record.agent, record.async_, queue, record.evicted, record.more
        )
    return _frame(stored)


def _frame(stored: JobRecord | _StoredRecord | dict[str, object]) -> bytes:
    """Return the header and the JSON of a record whose queue, if it has one, is packed."""
    body = _encoder.encode(stored)
    return b"%b %08x %b" % (_HEAD, zlib.crc32(body), body)


def wrap(extension: object) -> bytes:
    """Return the stored form of an idle VM's record that has ``extension`` as its ``more``."""
    return _frame({"more": extension})


def decode(vm: str, version: int, value: bytes | None) -> JobRecord:
    """Decode the record of ``vm`` at ``version``: fill in the tokens and apply the log entries.

    Raises:
        RecordError: The value is corrupt, or was written by a newer release.
    """
    return JobRecord() if value is None else parse(VMS, vm, version, value, _check_consistency)


def parse(  # noqa: PLR0917
    space: KeySpace,
    name: str,
    version: int,
    value: bytes,
    convert: Callable[[Any, int], T],
    unwrap: Callable[[JobRecord, int], Record] = lambda record, _: record,
) -> T:
    """Decode a value, and return ``convert(record, version of its commit)``. Raises as `decode`.

    ``unwrap`` returns the record to which the log entries apply. Both functions raise ValueError or
    a decoding error of msgspec if the record is invalid.
    """
    value, _, tail = value.partition(b"\n")
    head, _, rest = value.partition(b" ")
    crc, _, body = rest.partition(b" ")
    try:
        if head not in (_HEAD, _HEAD_1):
            number = head.removeprefix(_MAGIC)
            if not head.startswith(_MAGIC) or not number.isdigit():
                raise ValueError("it does not begin with 'distjob/'")
            raise RecordError(
                f"{space.noun} {name!r}: its record has format {int(number[:9])}, but this distjob"
                f" reads formats up to {FORMAT}. Upgrade this controller"
            )
        if crc != b"%08x" % zlib.crc32(body):
            raise ValueError("its checksum is wrong")
        committed = committed_at(tail) if tail else version
        if head == _HEAD:
            record = _decoder.decode(body).to_record(committed)
        else:
            record, tail = _decode_format_1(body, committed), _strip_version_line(tail)
        inner = unwrap(record, committed)
        return convert(fold(inner, tail) if tail else inner, committed)
    except msgspec.ValidationError as error:  # the checksum and the JSON syntax are correct
        raise RecordError(
            f"{space.noun} {name!r}: its record (format {FORMAT}) has data from a newer version of"
            f" distjob ({error}). Upgrade this controller; until then it cannot begin or end jobs"
            f" of this {space.noun}"
        ) from error
    except MALFORMED as error:
        raise RecordError(
            f"{space.noun} {name!r}: the store holds a broken record ({error}), so no job is"
            " granted. Check what else writes to this namespace, and delete the record once no job"
            f" of the {space.noun} is running"
        ) from error


def _decode_format_1(body: bytes, version: int) -> JobRecord:
    """Decode a stored record of format 1.

    Its queue is a plain list of tickets, and an async job has no field ``outlives``: that followed
    from its ticket's ``on_owner_loss``.
    """
    record = _decoder_1.decode(body).at(version)
    if (running := record.async_) and running.ticket.stays:
        return record.with_async_holder(running, replace(running, outlives=True))
    return record


def _strip_version_line(tail: bytes) -> bytes:
    """Return ``tail`` (the lines after the JSON) without a backend's version line, if any.

    Fencing tokens are filled in from the record's version, which changes when a backend migrates
    the record. The backend therefore appends a line with only the original version.
    """
    first_line, _, rest = tail.partition(b"\n")
    return tail if first_line.partition(b" ")[2] else rest


def sessions_to_notify(
    value: bytes | None, decode: Callable[[str, int, bytes], Record] = decode
) -> frozenset[str]:
    """Return the sessions that a commit must wake when it replaces the log entries of ``value``.

    These are the waiters whose predecessor in the queue has left by a log entry. ``value`` must
    have passed ``decode``.
    """
    committed, _, tail = (value or b"").partition(b"\n")
    if not tail or not has_leaves(tail):
        return frozenset()
    record = decode("", committed_at(tail), committed)
    return unnotified(record, _strip_version_line(tail))


def _check_consistency(record: JobRecord, version: int) -> JobRecord:
    """Return ``record``, or raise ValueError for a state that the rules cannot produce."""
    if record.sync and record.sync.ticket.job in (None, Job.ASYNC):
        raise ValueError("the sync slot holds no sync job")
    if record.agent and record.agent.ticket.agent is None:
        raise ValueError("the agent slot holds no agent job")
    if record.async_ and (
        record.async_.ticket.job is not Job.ASYNC or record.async_.ticket.kind is None
    ):
        raise ValueError("the async slot holds no async job")
    if record.async_ and not _PLAIN.issuperset(record.async_.mask):
        raise ValueError("the async job's mask contains 'async' or 'async nested'")
    tickets = (*(holder.ticket for _, holder in record.holders()), *record.queue)
    if not all(_PLAIN.issuperset(ticket.mask) for ticket in tickets if ticket.mask):
        raise ValueError("a ticket's mask contains 'async' or 'async nested'")
    if any(not 0 <= holder.token <= version for _, holder in record.holders()):
        raise ValueError("a token is larger than the record's version")
    if len(record.queue) > MAX_QUEUE_LENGTH:
        raise ValueError(f"the queue has more than {MAX_QUEUE_LENGTH} waiters")
    waiting = {ticket.id for ticket in record.queue}
    if len(waiting) < len(record.queue) or any(h.ticket.id in waiting for h in record.owners()):
        raise ValueError("a ticket occurs twice")
    return record
