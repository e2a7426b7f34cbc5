"""Bytes in the store: what was written is read; anything else is refused, never guessed."""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob.errors import RecordError
from distjob.rules import codec
from distjob.rules.async_job import adopt, amend, detach
from distjob.rules.codec import decode, encode
from distjob.rules.jobs import AgentJob, AsyncJob, Job, mask_of
from distjob.rules.record import MAX_QUEUE_LENGTH, JobRecord
from distjob.rules.ticket import Holder, Owner, Ticket

OWNER = Owner("ctl", "host", 7)


def ticket(number, **facts):
    return Ticket(
        id=f"s{number}.1",
        session=f"s{number}",
        owner=OWNER,
        api="API \U0001f512",
        asked=1.5,
        **facts,
    )


def full():
    record = JobRecord()
    wanted = [
        ticket(1, job=Job.ASYNC, kind=AsyncJob.SAVE),
        ticket(2, job=Job.QUERY, agent=AgentJob.MODIFY),
        ticket(3, job=Job.MODIFY),
        ticket(1, job=Job.MODIFY, agent=AgentJob.QUERY),
    ]
    for number, one in enumerate(wanted):
        one = msgspec.structs.replace(one, id=f"t{number}")  # noqa: PLW2901
        record = record.request(one, wall=2.25)[1]
    return amend(record, "t0", mask=mask_of([Job.QUERY]), wall=0.0)


VALUE = encode(full().at(5))


def test_what_was_written_is_read():
    assert decode("vm", 5, VALUE) == full().at(5)
    assert decode("vm", 9, encode(full())) == full().at(9)


def test_an_idle_vm_has_no_value():
    assert encode(JobRecord()) is None
    assert decode("vm", 0, None) == JobRecord()


def test_a_person_can_read_it():
    head, crc, body = VALUE.split(b" ", 2)
    assert head == b"distjob/2"
    assert len(crc) == 8
    assert msgspec.json.decode(body)["sync"]["ticket"]["job"] == "query"


@pytest.mark.parametrize("number", [0, 3])
def test_another_format_is_named(number):
    why = rf"'vm-7'.*format {number}, but this distjob reads formats up to 2. Upgrade"
    with pytest.raises(RecordError, match=why):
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
def test_garbage_is_refused(garbage):
    with pytest.raises(RecordError, match="'vm-7'"):
        decode("vm-7", 5, garbage)


@given(st.integers(0, len(VALUE) - 1), st.integers(1, 255))
def test_every_changed_byte_is_noticed(position, change):
    broken = bytearray(VALUE)
    broken[position] ^= change
    with pytest.raises(RecordError):
        decode("vm", 5, bytes(broken))


@given(st.integers(0, len(VALUE) - 1))
def test_every_cut_is_noticed(length):
    with pytest.raises(RecordError):
        decode("vm", 5, VALUE[:length])


@given(st.binary(max_size=60))
def test_random_bytes_are_refused(garbage):
    with pytest.raises(RecordError):
        decode("vm", 5, garbage)


def test_what_no_rules_could_make_is_refused():
    record = full().at(5)
    replace = msgspec.structs.replace
    impossible = {
        "larger than": record,  # read at an older version
        "no sync job": replace(record, sync=Holder(record.async_.ticket, 1.0)),
        "no agent job": replace(record, agent=Holder(record.async_.ticket, 1.0)),
        "no async job": replace(record, async_=replace(record.async_, ticket=record.queue[0])),
        "occurs twice": replace(record, queue=(record.queue[0], record.queue[0])),
        "twice": replace(record, queue=(record.sync.ticket,)),
    }
    for why, flawed in impossible.items():
        with pytest.raises(RecordError, match=why):
            decode("vm", 4 if flawed is record else 5, encode(flawed))


def value_of(body):
    """Whatever it is, as a value with a right checksum."""
    return b"distjob/2 %08x %b" % (zlib.crc32(body), body)


@pytest.mark.parametrize("forged", ["async", "async nested"])
def test_a_mask_lets_in_no_second_async_job(forged):
    """Whoever can write to the store could have had one granted beside the first."""
    body = VALUE.split(b" ", 2)[2]
    broken = body.replace(b'"mask":["query"', b'"mask":["%b"' % forged.encode(), 1)
    assert broken != body
    with pytest.raises(RecordError, match=r"'vm-7'.*mask contains 'async'"):
        decode("vm-7", 5, value_of(broken))


OWN = b'{"controller":"ctl","host":"host","pid":7}'


@pytest.mark.parametrize(
    "said",
    [b'"progress":{"done":1.0,"x":%b}', b'"abort":{"by":' + OWN + b',"asked":1.0,"x":%b}'],
    ids=["progress", "abort"],
)
@pytest.mark.parametrize("depth", [0, 1, 100_000])
def test_unknown_fields_of_what_is_said_are_refused(said, depth):
    body = VALUE.split(b" ", 2)[2]
    more = said % (b"[" * depth + b"1" + b"]" * depth)
    forged = body.replace(b'"async":{', b'"async":{' + more + b",", 1)
    assert forged != body
    with pytest.raises(RecordError, match="unknown field `x`"):
        decode("vm", 5, value_of(forged))


@pytest.mark.parametrize("error", [RecursionError("too deep"), ValueError("too many digits")])
def test_whatever_reading_raises_is_told_of_the_record(monkeypatch, error):
    class Decoder:
        def decode(self, body):
            raise error

    monkeypatch.setattr(codec, "_decoder", Decoder())
    with pytest.raises(RecordError, match=f"'vm-7'.*{error}"):
        decode("vm-7", 5, VALUE)


def test_a_line_that_is_too_long_is_refused():
    line = tuple(ticket(number, job=Job.MODIFY) for number in range(MAX_QUEUE_LENGTH + 1))
    record = msgspec.structs.replace(full().at(5), queue=line)
    with pytest.raises(RecordError, match=f"'vm-7'.*more than {MAX_QUEUE_LENGTH} wait"):
        decode("vm-7", 5, encode(record))
    longest = msgspec.structs.replace(record, queue=line[1:])
    assert decode("vm-7", 5, encode(longest)) == longest


@pytest.mark.parametrize(
    ("place", "change", "what"),
    [
        (b"{", b'"quota":1,', "field `quota`"),
        (b'"ticket":{', b'"quota":1,', "field `quota`"),
        (b'"requests":[{', b'"quota":1,', "field `quota`"),
        (b'"job":"', b"clone ", "'clone query'"),
    ],
    ids=["of a record", "of a ticket", "of one in line", "a job"],
)
def test_what_only_a_newer_version_understands_is_refused(place, change, what):
    """It says of which VM, in which format, what it is, and what to do."""
    body = VALUE.split(b" ", 2)[2]
    assert place in body
    newer = value_of(body.replace(place, place + change, 1))
    why = f"'vm-7'.*format 2.*a newer version.*{what}.*Upgrade this controller"
    with pytest.raises(RecordError, match=why):
        decode("vm-7", 5, newer)


@pytest.mark.parametrize("row", [b"-1", b"9", b"9" * 5000])
def test_a_row_that_is_not_there_is_refused(row):
    body = VALUE.split(b" ", 2)[2]
    for table in (b'"sessions":[["s3",', b'"tickets":[['):
        assert table + b"0" in body
        with pytest.raises(RecordError, match="'vm-7'"):
            decode("vm-7", 5, value_of(body.replace(table + b"0", table + row, 1)))


def crowd(size, *, sessions):
    """Controllers on 40 hosts, with ids as Redis has them."""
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


@pytest.mark.parametrize(("sessions", "most"), [(1000, 80), (1, 40)])
def test_a_waiter_takes_few_bytes(sessions, most):
    alone = full().at(5)
    line = crowd(1000, sessions=sessions)
    longer = msgspec.structs.replace(alone, queue=alone.queue + line)
    assert len(encode(longer)) - len(encode(alone)) <= most * 1000


# -- neighbouring versions -------------------------------------------------------------------------


def more(text):
    return msgspec.Raw(b'{"newer": "%b"}' % text)


def test_what_a_newer_version_adds_is_carried_along():
    """Whatever this version makes of the record: they change places, and end."""
    replace = msgspec.structs.replace
    first, second, third = (ticket(n, job=Job.MODIFY, more=more(b"t%d" % n)) for n in (1, 2, 3))
    long = ticket(4, job=Job.ASYNC, kind=AsyncJob.SAVE, more=more(b"t4"))
    record = replace(JobRecord(), more=more(b"vm"))
    for one in (long, first, second, third):
        record = record.request(one, wall=0.0)[1]
    record = replace(record, async_=replace(record.async_, more=more(b"job")))

    def passed(record, version):
        return decode("vm", version, encode(record))

    record = passed(amend(passed(record, 5), long.id, wall=0.0, mask=mask_of([Job.MODIFY])), 6)
    assert record.sync.ticket == first
    record = passed(record.end(first.id, wall=0.0), 7)
    assert record.sync.ticket == second
    assert record.queue == (third,)
    record = passed(detach(record, long.id, wall=0.0), 8)
    record = passed(adopt(record, ticket(5, job=Job.ASYNC, kind=AsyncJob.SAVE))[1], 9)
    assert record.async_.more == more(b"job")
    assert record.more == more(b"vm")
