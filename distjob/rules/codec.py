"""A record as bytes: ``distjob/<format> <crc32> <JSON>``, readable by people.

The format number stands before everything that may change with it, and the checksum is of the
JSON. Behind it stand the lines of the record's tail, if it has one: see tail.py. Bytes that are not
exactly what some distjob wrote are refused: never a grant on a guess.

**Two neighbouring versions work on one record.** What a version adds, and an older one may ignore,
stands in a ``more``: older ones carry it along, and write it again as it was. Everything else must
be understood: a field, or a word, that a version does not know makes it refuse the record. So a
new field outside of ``more`` needs a default that leaves it out, and is written for those only who
use it. The format number rises if an older version would misread what it knows.
"""

from __future__ import annotations

import zlib

import msgspec

from distjob.errors import RecordError
from distjob.rules import format1
from distjob.rules.jobs import PLAIN_JOBS, Job
from distjob.rules.packed import PackedLine, pack, unpack
from distjob.rules.record import LONGEST_LINE, JobRecord
from distjob.rules.tail import committed_at, fold, has_leaves, unnotified
from distjob.rules.ticket import UNSAID, AsyncHolder, Eviction, Holder

FORMAT = 2
_MAGIC = b"distjob/"
_HEAD = b"distjob/%d" % FORMAT
_PLAIN = frozenset(PLAIN_JOBS)


class _Written(
    msgspec.Struct,
    frozen=True,
    gc=False,
    omit_defaults=True,
    rename={"async_": "async"},
    forbid_unknown_fields=True,
):
    """A `JobRecord` as it is written. One without a line is written alike by itself."""

    sync: Holder | None = None
    agent: Holder | None = None
    async_: AsyncHolder | None = None
    queue: PackedLine | None = None
    evicted: tuple[Eviction, ...] = ()
    more: msgspec.Raw = UNSAID

    def read(self, version: int) -> JobRecord:
        """As the value of ``version``, every token filled in."""
        return JobRecord(
            self.sync and self.sync.minted(version),
            self.agent and self.agent.minted(version),
            self.async_ and self.async_.minted(version),
            unpack(self.queue) if self.queue else (),
            self.evicted,
            self.more,
        )


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_Written)


def encode(record: JobRecord) -> bytes | None:
    """The value to store; None for an idle VM, which has none."""
    if record.idle:
        return None
    written: JobRecord | _Written = record
    if record.queue:
        line = pack(record.queue)
        written = _Written(
            record.sync, record.agent, record.async_, line, record.evicted, record.more
        )
    body = _encoder.encode(written)
    return b"%b %08x %b" % (_HEAD, zlib.crc32(body), body)


def decode(vm: str, version: int, value: bytes | None) -> JobRecord:
    """The record that is the value of ``version``, every token filled in, its tail folded in.

    Raises RecordError, naming ``vm``, for bytes of another format, or of none, and for what only a
    newer version understands.
    """
    if value is None:
        return JobRecord()
    value, _, tail = value.partition(b"\n")
    head, _, rest = value.partition(b" ")
    if head not in (_HEAD, format1.HEADER):
        raise _foreign(vm, head)
    crc, _, body = rest.partition(b" ")
    if crc != b"%08x" % zlib.crc32(body):
        raise _broken(vm, "its checksum is wrong")
    try:
        committed = committed_at(tail) if tail else version
        if head == _HEAD:
            record = _decoder.decode(body).read(committed)
        else:
            record, tail = format1.decode_body(body, committed), format1.strip_version_line(tail)
        if tail:
            record = fold(record, tail)
    except msgspec.ValidationError as error:  # it is JSON, and its checksum is right
        raise RecordError(
            f"VM {vm!r}: its record, of format {FORMAT}, says what this distjob does not know"
            f" ({error}): a newer version is at work there. Upgrade this controller: until"
            " then it begins and ends no job of this VM"
        ) from error
    except (msgspec.DecodeError, ValueError, IndexError, RecursionError) as error:
        # Of Python's own: bytes that are no UTF-8, an integer of too many digits, deep nesting.
        raise _broken(vm, str(error)) from error
    if flaw := _flaw(record, committed):
        raise _broken(vm, flaw)
    return record


def sessions_to_notify(vm: str, value: bytes | None) -> frozenset[str]:
    """Return the sessions that a commit must wake when it replaces the tail of ``value``.

    ``value`` must have passed `decode`.
    """
    committed, _, tail = (value or b"").partition(b"\n")
    if not tail or not has_leaves(tail):
        return frozenset()
    record = decode(vm, committed_at(tail), committed)
    return unnotified(record, format1.strip_version_line(tail))


def _flaw(record: JobRecord, version: int) -> str:
    """What no sequence of rules could have made."""
    if record.sync and record.sync.ticket.job in (None, Job.ASYNC):
        return "the sync slot holds no sync job"
    if record.agent and record.agent.ticket.agent is None:
        return "the agent slot holds no agent job"
    if record.async_ and (
        record.async_.ticket.job is not Job.ASYNC or record.async_.ticket.kind is None
    ):
        return "the async slot holds no async job"
    if record.async_ and not _PLAIN.issuperset(record.async_.mask):
        return "a mask lets in what is never masked in"
    asked = (*(holder.ticket for _, holder in record.holders()), *record.queue)
    if not all(_PLAIN.issuperset(ticket.mask) for ticket in asked if ticket.mask):
        return "a ticket's mask lets in what is never masked in"
    if any(not 0 <= holder.token <= version for _, holder in record.holders()):
        return "a token is larger than the record's version"
    if len(record.queue) > LONGEST_LINE:
        return f"more than {LONGEST_LINE} wait"
    waiting = {ticket.id for ticket in record.queue}
    if len(waiting) < len(record.queue) or any(h.ticket.id in waiting for h in record.owners()):
        return "a ticket stands in it twice"
    return ""


def _foreign(vm: str, head: bytes) -> RecordError:
    """What does not begin as a record of this format."""
    number = head.removeprefix(_MAGIC)
    if not head.startswith(_MAGIC) or not number.isdigit():
        return _broken(vm, "it does not begin with 'distjob/'")
    return RecordError(
        f"VM {vm!r}: its record has format {int(number[:9])}, this distjob reads format {FORMAT}:"
        " run one version on all controllers"
    )


def _broken(vm: str, why: str) -> RecordError:
    return RecordError(
        f"VM {vm!r}: the store holds a broken record ({why}). Nothing is granted on it: find out"
        " who else writes to this namespace; once the VM has no job under way, delete its record"
    )
