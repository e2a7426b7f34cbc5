"""The stored format of a record: ``distjob/<format> <crc32> <JSON>``.

The format number comes first, so that any version can read it. The checksum covers the JSON. Log
entries (waiters that joined or left since) may follow on further lines; see tail.py. Bytes that
fail any check are refused, because a job must never be granted on a guess.

**Two consecutive releases can share a record.** Data that an older release may ignore goes into a
``more`` field, which the older release preserves. Any other unknown field or enum value makes a
release refuse the record. A new field outside ``more`` therefore needs a default that is omitted,
so that it is written only for VMs that use the new feature. The format number rises if an older
release would misread a field that it knows.

A resource's record (resource.py) is stored in the ``more`` field of an idle VM's record. Releases
that know no resources therefore neither list nor change it.

A job's fencing *token* is the record version of the commit that granted it. That commit stores 0,
because its version is not known yet; decoding fills the token in (``minted``).
"""

from __future__ import annotations

import zlib

import msgspec

from distjob.errors import RecordError
from distjob.rules import format1
from distjob.rules.jobs import PLAIN_JOBS, Job
from distjob.rules.packed import PackedQueue, pack, unpack
from distjob.rules.record import MAX_QUEUE_LENGTH, JobRecord
from distjob.rules.reserved import MIN_KEY_CHARS, RESOURCES, noun, subject
from distjob.rules.resource import MAX_PLACES, Place, ResourceRecord, terms_of
from distjob.rules.tail import committed_at, fold, has_leaves, unnotified
from distjob.rules.ticket import NO_EXTENSION, AsyncHolder, Eviction, Holder

FORMAT = 2
_MAGIC = b"distjob/"
_HEAD = b"distjob/%d" % FORMAT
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
        return JobRecord(
            self.sync and self.sync.minted(version),
            self.agent and self.agent.minted(version),
            self.async_ and self.async_.minted(version),
            unpack(self.queue) if self.queue else (),
            self.evicted,
            self.more,
        )


class _StoredResource(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """The stored form of a `ResourceRecord`."""

    places: tuple[Place, ...] = ()
    queue: PackedQueue | None = None
    evicted: tuple[Eviction, ...] = ()
    more: msgspec.Raw = NO_EXTENSION


class _ResourceExtension(msgspec.Struct, frozen=True, gc=False):
    """The JSON object in the ``more`` field of the record that contains a resource."""

    resource: _StoredResource


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_StoredRecord)


def encode(record: JobRecord) -> bytes | None:
    """Return the bytes to store, or None for an idle VM, whose value is deleted."""
    if record.idle:
        return None
    stored: JobRecord | _StoredRecord = record
    if isinstance(record, ResourceRecord):
        stored = _wrap_resource(record)
    elif record.queue:
        queue = pack(record.queue)
        stored = _StoredRecord(
            record.sync, record.agent, record.async_, queue, record.evicted, record.more
        )
    return frame(stored)


def frame(stored: JobRecord | _StoredRecord) -> bytes:
    """Return the header and the JSON of a record whose queue, if it has one, is packed."""
    body = _encoder.encode(stored)
    return b"%b %08x %b" % (_HEAD, zlib.crc32(body), body)


def decode(vm: str, version: int, value: bytes | None) -> JobRecord:
    """Decode the value stored at ``version``: fill in the tokens and apply the log entries.

    Raises:
        RecordError: The value is corrupt, or was written by a newer release. The message names
            ``vm``.
    """
    if value is None:
        return JobRecord()
    value, _, tail = value.partition(b"\n")
    head, _, rest = value.partition(b" ")
    if head not in (_HEAD, format1.HEADER):
        raise _unknown_format(vm, head)
    crc, _, body = rest.partition(b" ")
    if crc != b"%08x" % zlib.crc32(body):
        raise _broken(vm, "its checksum is wrong")
    try:
        committed = committed_at(tail) if tail else version
        if head == _HEAD:
            record = _decoder.decode(body).to_record(committed)
        else:
            record, tail = format1.decode_body(body, committed), format1.strip_version_line(tail)
        if tail:
            record = fold(record, tail)
        if len(vm) >= MIN_KEY_CHARS and RESOURCES.name_of(vm):
            record = _unwrap_resource(record, committed)
    except msgspec.ValidationError as error:  # the checksum and the JSON syntax are correct
        raise RecordError(
            f"{subject(vm)}: its record (format {FORMAT}) has data from a newer version of distjob"
            f" ({error}). Upgrade this controller; until then it cannot begin or end jobs of"
            f" this {noun(vm)}"
        ) from error
    except (msgspec.DecodeError, ValueError, IndexError, RecursionError) as error:
        # Python raises the last three for invalid UTF-8, a huge integer, a bad index or deep
        # nesting.
        raise _broken(vm, str(error)) from error
    if problem := _find_inconsistency(record, committed):
        raise _broken(vm, problem)
    return record


def _wrap_resource(record: ResourceRecord) -> JobRecord:
    """Return the record of an idle VM that has ``record`` as its extension data."""
    queue = pack(record.queue) if record.queue else None
    stored = _StoredResource(record.places, queue, record.evicted, record.more)
    return JobRecord(more=msgspec.Raw(_encoder.encode(_ResourceExtension(stored))))


def _unwrap_resource(wrapper: JobRecord, version: int) -> ResourceRecord:
    """Undo `_wrap_resource`, and fill in the tokens. Raises the errors that `decode` handles."""
    if not wrapper.idle:
        raise ValueError("it has the jobs of a VM")
    stored = msgspec.json.decode(wrapper.more, type=_ResourceExtension).resource
    queue = unpack(stored.queue) if stored.queue else ()
    tickets = (*(place.ticket for place in stored.places), *queue)
    if not all(0 <= terms_of(ticket).limit <= MAX_PLACES for ticket in tickets):
        raise ValueError("a limit is out of range")
    if len({ticket.id for ticket in tickets}) < len(tickets):
        raise ValueError("a ticket occurs twice")
    record = ResourceRecord(
        places=stored.places, queue=queue, evicted=stored.evicted, more=stored.more
    )
    return record.at(version)


def sessions_to_notify(vm: str, value: bytes | None) -> frozenset[str]:
    """Return the sessions that a commit must wake when it replaces the log entries of ``value``.

    These are the waiters whose predecessor in the queue has left by a log entry. ``value`` must
    have passed `decode`.
    """
    committed, _, tail = (value or b"").partition(b"\n")
    if not tail or not has_leaves(tail):
        return frozenset()
    record = decode(vm, committed_at(tail), committed)
    return unnotified(record, format1.strip_version_line(tail))


def _find_inconsistency(record: JobRecord, version: int) -> str:
    """Describe a state that the rules cannot produce, or return "" if the record is valid."""
    if record.sync and record.sync.ticket.job in (None, Job.ASYNC):
        return "the sync slot holds no sync job"
    if record.agent and record.agent.ticket.agent is None:
        return "the agent slot holds no agent job"
    if record.async_ and (
        record.async_.ticket.job is not Job.ASYNC or record.async_.ticket.kind is None
    ):
        return "the async slot holds no async job"
    if record.async_ and not _PLAIN.issuperset(record.async_.mask):
        return "the async job's mask contains 'async' or 'async nested'"
    tickets = (*(holder.ticket for _, holder in record.holders()), *record.queue)
    if not all(_PLAIN.issuperset(ticket.mask) for ticket in tickets if ticket.mask):
        return "a ticket's mask contains 'async' or 'async nested'"
    if any(not 0 <= holder.token <= version for _, holder in record.holders()):
        return "a token is larger than the record's version"
    if len(record.queue) > MAX_QUEUE_LENGTH:
        return f"the queue has more than {MAX_QUEUE_LENGTH} waiters"
    waiting = {ticket.id for ticket in record.queue}
    if len(waiting) < len(record.queue) or any(h.ticket.id in waiting for h in record.owners()):
        return "a ticket occurs twice"
    return ""


def _unknown_format(vm: str, head: bytes) -> RecordError:
    """Return the error for a value whose header is not that of a supported format."""
    number = head.removeprefix(_MAGIC)
    if not head.startswith(_MAGIC) or not number.isdigit():
        return _broken(vm, "it does not begin with 'distjob/'")
    return RecordError(
        f"{subject(vm)}: its record has format {int(number[:9])}, but this distjob reads formats"
        f" up to {FORMAT}. Upgrade this controller"
    )


def _broken(vm: str, reason: str) -> RecordError:
    return RecordError(
        f"{subject(vm)}: the store holds a broken record ({reason}), so no job is granted."
        " Check what else writes to this namespace, and delete the record once no job of the"
        f" {noun(vm)} is running"
    )
