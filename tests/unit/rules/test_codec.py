"""Encoding of records: a valid value decodes to the same record, and any other value raises.

The 5 in ``decode(vm, 5, value)`` and ``record.at(5)`` is the version of the commit that stored the
record. New grants get that version as their token.
"""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob.errors import RecordError
from distjob.rules import codec
from distjob.rules.async_job import adopt, amend
from distjob.rules.codec import decode, encode
from distjob.rules.jobs import AgentJob, AsyncJob, Job, mask_of
from distjob.rules.queue import MAX_QUEUE_LENGTH
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Holder, Owner, Ticket

OWNER = Owner("ctl", "host", 7)


def ticket(number, **fields):
    return Ticket(
        id=f"s{number}.1",
        session=f"s{number}",
        owner=OWNER,
        api="API \U0001f512",
        asked=1.5,
        **fields,
    )


def sample_record():
    """Return a record with a holder in each slot (sync, agent, async) and two waiters."""
    record = JobRecord()
    tickets = [
        ticket(1, job=Job.ASYNC, kind=AsyncJob.SAVE),
        ticket(2, job=Job.QUERY, agent=AgentJob.MODIFY),
        ticket(3, job=Job.MODIFY),
        ticket(1, job=Job.MODIFY, agent=AgentJob.QUERY),
    ]
    for number, request in enumerate(tickets):
        request = msgspec.structs.replace(request, id=f"t{number}")  # noqa: PLW2901
        record = record.request(request, wall=2.25)[1]
    return amend(record, "t0", mask=mask_of([Job.QUERY]), wall=0.0)


VALUE = encode(sample_record().at(5))


def test_record_survives_a_round_trip():
    assert decode("vm", 5, VALUE) == sample_record().at(5)
    assert decode("vm", 9, encode(sample_record())) == sample_record().at(9)


def test_idle_record_is_encoded_as_no_value():
    assert encode(JobRecord()) is None
    assert decode("vm", 0, None) == JobRecord()


def test_value_is_a_format_tag_a_checksum_and_json():
    head, crc, body = VALUE.split(b" ", 2)
    assert head == b"distjob/2"
    assert len(crc) == 8
    assert msgspec.json.decode(body)["sync"]["ticket"]["job"] == "query"


@pytest.mark.parametrize("number", [0, 3])
def test_error_for_an_unsupported_format_names_its_number(number):
    pattern = rf"'vm-7'.*format {number}, but this distjob reads formats up to 2. Upgrade"
    with pytest.raises(RecordError, match=pattern):
        decode("vm-7", 5, b"distjob/%d whatever it is" % number)


@pytest.mark.parametrize(
    "garbage",
    [
        b"",
        b"null",
        b"\xff\xfe\x00",
        b"distjob/",
        b"distjob/x 0 {}",
        b"distjob/2",
        b"distjob/-1 0 {}",
        b"distjob/2 00000000 {}",
        b"distjob/" + b"9" * 5000 + b" 0 {}",
        "distjob/٣ 0 {}".encode(),
    ],
)
def test_malformed_value_is_refused(garbage):
    with pytest.raises(RecordError, match="'vm-7'"):
        decode("vm-7", 5, garbage)


@given(st.integers(0, len(VALUE) - 1), st.integers(1, 255))
def test_any_changed_byte_is_detected(position, change):
    broken = bytearray(VALUE)
    broken[position] ^= change
    with pytest.raises(RecordError):
        decode("vm", 5, bytes(broken))


@given(st.integers(0, len(VALUE) - 1))
def test_any_truncation_is_detected(length):
    with pytest.raises(RecordError):
        decode("vm", 5, VALUE[:length])


@given(st.binary(max_size=60))
def test_random_bytes_are_refused(garbage):
    with pytest.raises(RecordError):
        decode("vm", 5, garbage)


def test_inconsistent_record_is_refused():
    record = sample_record().at(5)
    replace = msgspec.structs.replace
    impossible = {
        "larger than": record,  # decoded at a version below its tokens
        "no sync job": replace(record, sync=Holder(record.async_.ticket, 1.0)),
        "no agent job": replace(record, agent=Holder(record.async_.ticket, 1.0)),
        "no async job": replace(record, async_=replace(record.async_, ticket=record.queue[0])),
        "occurs twice": replace(record, queue=(record.queue[0], record.queue[0])),
        "twice": replace(record, queue=(record.sync.ticket,)),
    }
    for pattern, flawed in impossible.items():
        with pytest.raises(RecordError, match=pattern):
            decode("vm", 4 if flawed is record else 5, encode(flawed))


def with_header(body):
    """Return ``body`` as a stored value, with the format tag and a valid checksum."""
    return b"distjob/2 %08x %b" % (zlib.crc32(body), body)


@pytest.mark.parametrize("forged", ["async", "async nested"])
def test_mask_that_allows_a_second_async_job_is_refused(forged):
    """Otherwise a forged value in the store could cause a second async job to be granted."""
    body = VALUE.split(b" ", 2)[2]
    broken = body.replace(b'"mask":["query"', b'"mask":["%b"' % forged.encode(), 1)
    assert broken != body
    with pytest.raises(RecordError, match=r"'vm-7'.*mask contains 'async'"):
        decode("vm-7", 5, with_header(broken))


OWNER_JSON = b'{"controller":"ctl","host":"host","pid":7}'


@pytest.mark.parametrize(
    "template",
    [b'"progress":{"done":1.0,"x":%b}', b'"abort":{"by":' + OWNER_JSON + b',"asked":1.0,"x":%b}'],
    ids=["progress", "abort"],
)
@pytest.mark.parametrize("depth", [0, 1, 100_000])
def test_unknown_fields_in_progress_or_abort_request_are_refused(template, depth):
    body = VALUE.split(b" ", 2)[2]
    extra = template % (b"[" * depth + b"1" + b"]" * depth)
    forged = body.replace(b'"async":{', b'"async":{' + extra + b",", 1)
    assert forged != body
    with pytest.raises(RecordError, match="unknown field `x`"):
        decode("vm", 5, with_header(forged))


@pytest.mark.parametrize("error", [RecursionError("too deep"), ValueError("too many digits")])
def test_decoder_errors_are_raised_as_record_error(monkeypatch, error):
    class Decoder:
        def decode(self, body):
            raise error

    monkeypatch.setattr(codec, "_decoder", Decoder())
    with pytest.raises(RecordError, match=f"'vm-7'.*{error}"):
        decode("vm-7", 5, VALUE)


def test_queue_above_the_maximum_length_is_refused():
    queue = tuple(ticket(number, job=Job.MODIFY) for number in range(MAX_QUEUE_LENGTH + 1))
    record = msgspec.structs.replace(sample_record().at(5), queue=queue)
    with pytest.raises(RecordError, match=f"'vm-7'.*more than {MAX_QUEUE_LENGTH} wait"):
        decode("vm-7", 5, encode(record))
    longest = msgspec.structs.replace(record, queue=queue[1:])
    assert decode("vm-7", 5, encode(longest)) == longest


@pytest.mark.parametrize(
    ("anchor", "change", "detail"),
    [
        (b"{", b'"quota":1,', "field `quota`"),
        (b'"ticket":{', b'"quota":1,', "field `quota`"),
        (b'"requests":[{', b'"quota":1,', "field `quota`"),
        (b'"job":"', b"clone ", "'clone query'"),
    ],
    ids=["record field", "ticket field", "waiter field", "job type"],
)
def test_unknown_field_or_job_type_is_refused_with_advice_to_upgrade(anchor, change, detail):
    """The message names the VM, the format, the unknown item and the remedy."""
    body = VALUE.split(b" ", 2)[2]
    assert anchor in body
    newer = with_header(body.replace(anchor, anchor + change, 1))
    pattern = f"'vm-7'.*format 2.*a newer version.*{detail}.*Upgrade this controller"
    with pytest.raises(RecordError, match=pattern):
        decode("vm-7", 5, newer)


@pytest.mark.parametrize("row", [b"-1", b"9", b"9" * 5000])
def test_table_index_out_of_range_is_refused(row):
    # Waiters are stored in tables that refer to each other by row number.
    body = VALUE.split(b" ", 2)[2]
    for table in (b'"sessions":[["s3",', b'"tickets":[['):
        assert table + b"0" in body
        with pytest.raises(RecordError, match="'vm-7'"):
            decode("vm-7", 5, with_header(body.replace(table + b"0", table + row, 1)))


def make_waiters(size, *, sessions):
    """Return ``size`` queue entries of up to 40 controllers, with Redis-style session ids."""
    names = [f"{number:032x}.1" for number in range(sessions)]
    return tuple(
        Ticket(
            id=f"{names[number % sessions]}.{number}",
            session=names[number % sessions],
            owner=Owner(f"ctl-{number % sessions % 40}", "host17.example.org", 4000 + number),
            api="virDomainAttachDevice",
            asked=1797645000.125 + number,
            job=Job.MODIFY,
        )
        for number in range(size)
    )


@pytest.mark.parametrize(("sessions", "max_bytes"), [(1000, 80), (1, 40)])
def test_encoded_size_per_waiter_is_bounded(sessions, max_bytes):
    base = sample_record().at(5)
    queue = make_waiters(1000, sessions=sessions)
    longer = msgspec.structs.replace(base, queue=base.queue + queue)
    assert len(encode(longer)) - len(encode(base)) <= max_bytes * 1000


# -- compatibility with newer versions ------------------------------------------------------------


def more(text):
    """Return content for a ``more`` field, where newer versions store their additional data."""
    return msgspec.Raw(b'{"newer": "%b"}' % text)


def test_extension_fields_of_a_newer_version_are_preserved():
    """They survive while this version grants, ends, detaches and adopts jobs."""
    replace = msgspec.structs.replace
    first, second, third = (ticket(n, job=Job.MODIFY, more=more(b"t%d" % n)) for n in (1, 2, 3))
    async_job = ticket(4, job=Job.ASYNC, kind=AsyncJob.SAVE, more=more(b"t4"))
    record = replace(JobRecord(), more=more(b"vm"))
    for request in (async_job, first, second, third):
        record = record.request(request, wall=0.0)[1]
    record = replace(record, async_=replace(record.async_, more=more(b"job")))

    def round_trip(record, version):
        return decode("vm", version, encode(record))

    record = round_trip(
        amend(round_trip(record, 5), async_job.id, wall=0.0, mask=mask_of([Job.MODIFY])), 6
    )
    assert record.sync.ticket == first
    record = round_trip(record.end(first.id, wall=0.0), 7)
    assert record.sync.ticket == second
    assert record.queue == (third,)
    record = round_trip(record.detach(async_job.id, wall=0.0), 8)
    record = round_trip(adopt(record, ticket(5, job=Job.ASYNC, kind=AsyncJob.SAVE))[1], 9)
    assert msgspec.json.decode(record.async_.more)["newer"] == "job"  # beside the earlier tickets
    assert record.more == more(b"vm")
