"""A seeded sample of the fuzz targets, and the inputs on which a decoder once failed."""

import json
import random

import pytest

from distjob.errors import RecordError
from distjob.history import codec as history
from distjob.limits.kind import RESOURCE
from distjob.placement import rules as placement
from distjob.rules.vm import VM
from support import fuzzing
from support.fuzzing import TARGETS, VERSION, checksummed, history_value


@pytest.mark.second_tier
@pytest.mark.parametrize("name", TARGETS)
def test_changed_input_raises_no_undocumented_error(name):
    target, rng = TARGETS[name], random.Random(1)
    seeds = target.seeds()
    for _ in range(1000):
        as_bytes = name == "http2" or rng.random() < 0.2
        mutate = fuzzing.mutate_bytes if as_bytes else fuzzing.mutate_json
        target.run(mutate(rng.choice(seeds), rng))


def test_seeds_pass_the_checksums():
    (seed, *_), (other, *_) = fuzzing.history_seeds(), fuzzing.placement_seeds()
    assert history.decode("vm", history_value(*seed.split(b"\n"))).entries
    assert placement.decode("vm", VERSION, checksummed(other)).claims
    assert not VM.decode("vm", VERSION, checksummed(fuzzing.record_seeds()[0])).idle


def test_resource_with_a_log_entry_without_terms_is_unreadable():
    seeds = (seed.split(b"\n") for seed in fuzzing.record_seeds())
    body, join, _ = next(lines for lines in seeds if b'"places"' in lines[0] and len(lines) == 3)
    assert RESOURCE.decode("r", VERSION, checksummed(body)).permits
    with pytest.raises(RecordError):
        RESOURCE.decode("r", VERSION, checksummed(body, join))


def test_record_with_a_huge_session_id_for_many_tickets_is_unreadable():
    def value(length):
        queue = {
            "controllers": [["c", "h"]],
            "sessions": [["s" * length, 0, 1]],
            "requests": [{"api": "a", "job": "modify"}],
            "tickets": [[0, f".{number}", 0, 1.0] for number in range(100)],
        }
        return checksummed(json.dumps({"queue": queue}).encode())

    assert len(VM.decode("vm", VERSION, value(1000)).queue) == 100
    with pytest.raises(RecordError):
        VM.decode("vm", VERSION, value(100_000))


@pytest.mark.parametrize(
    "change",
    [
        lambda batch: batch + b" " * 2**26,
        lambda batch: batch.replace(b'"pid":[', b'"pid":[' + b"[" * 100_000),
        lambda batch: batch.replace(b'"requested":[', b'"requested":[' + b"9" * 400),
    ],
    ids=["huge when decompressed", "deep nesting", "huge time"],
)
@pytest.mark.second_tier
def test_history_with_an_extreme_batch_is_unreadable(change):
    body, batch, *_ = fuzzing.history_seeds()[0].split(b"\n")
    with pytest.raises(RecordError):
        history.decode("vm", history_value(body, change(batch)))


def test_placement_with_invalid_utf8_is_unreadable():
    seed = fuzzing.placement_seeds()[0].replace(b'"host":"', b'"host":"\xff')
    with pytest.raises(RecordError):
        placement.decode("vm", VERSION, checksummed(seed))
