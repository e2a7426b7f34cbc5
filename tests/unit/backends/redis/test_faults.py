"""What a person is told of redis-py's errors: what happened, and what helps.

What they mean for a change that was under way is tested on servers, in tests/fault/redis.
"""

from __future__ import annotations

import pytest
from redis.exceptions import AuthenticationError, ResponseError
from redis.exceptions import ConnectionError as RedisDown

from distjob.errors import RecordError
from distjob_redis.faults import add_tls_advice, to_fault
from distjob_redis.layout import parse_value


def test_the_advice_follows_what_the_server_has_said() -> None:
    told = str(to_fault(AuthenticationError("Authentication required."), "here:1"))
    assert told.startswith("Redis at here:1: Authentication required: authentication failed")


@pytest.mark.parametrize(
    "said",
    [
        "Error 111 connecting to here:1. Connection refused.",
        "Error 111 connecting to here:1. Connect call failed ('127.0.0.1', 1).",
        "Error -2 connecting to here:1. Name or service not known.",
    ],
)
def test_where_nobody_listens_the_address_may_be_wrong(said: str) -> None:
    told = str(to_fault(RedisDown(said), "here:1"))
    assert told == f"Redis at here:1: {said[:-1]}: check that the server is running at this address"


def test_where_somebody_hangs_up_it_may_expect_tls() -> None:
    fault = to_fault(
        ConnectionError("Error 104 connecting to h:1. Connection reset by peer."), "h:1"
    )
    add_tls_advice(fault)
    assert "rediss://" in str(fault)


def test_a_redirection_is_not_taken_for_an_address_that_is_wrong() -> None:
    assert (
        to_fault(ResponseError("ERR connecting to nobody"), "h:1").advice
        == "the server rejected a command"
    )


def test_what_stands_in_place_of_a_record_is_to_be_deleted() -> None:
    with pytest.raises(RecordError, match="delete the key"):
        parse_value(b"garbage", "vm")
