"""Decoder for record format 1, which distjob 0.1.0 wrote. Nothing encodes this format any more.

Format 1 differs from format 2 in two ways. The queue is a plain list of tickets, and an async job
has no field ``outlives``: that followed from its ticket's ``on_owner_loss``. The first commit
replaces such a record with one of the current format.
"""

from __future__ import annotations

import msgspec

from distjob.rules.record import JobRecord

HEADER = b"distjob/1"
_decoder = msgspec.json.Decoder(JobRecord)


def decode_body(body: bytes, version: int) -> JobRecord:
    """Decode the JSON of a record that was committed at ``version``, and fill in its tokens.

    Raises:
        msgspec.DecodeError: The JSON is not a record.
    """
    record = _decoder.decode(body).at(version)
    # `stays`: the job was requested to outlive its owner's session.
    if record.async_ and record.async_.ticket.stays:
        async_job = msgspec.structs.replace(record.async_, outlives=True)
        return msgspec.structs.replace(record, async_=async_job)
    return record


def strip_version_line(tail: bytes) -> bytes:
    """Return ``tail`` (the lines after the JSON) without a backend's version line, if any.

    Fencing tokens are filled in from the record's version, which changes when a backend migrates
    the record. The backend therefore appends a line with only the original version.
    """
    first_line, _, rest = tail.partition(b"\n")
    return tail if first_line.partition(b" ")[2] else rest
