"""The messages and advice for redis-py's errors.

tests/fault/redis tests on real servers what the errors mean for a write in progress.
"""

from __future__ import annotations

import pytest
from redis.exceptions import AuthenticationError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError

from distjob.errors import RecordError
from distjob_redis.faults import add_tls_advice, to_fault
from distjob_redis.layout import parse_value


def test_authentication_error_gets_advice_about_credentials() -> None:
    message = str(to_fault(AuthenticationError("Authentication required."), "here:1"))
    assert message.startswith("Redis at here:1: Authentication required: authentication failed")


@pytest.mark.parametrize(
    "error_text",
    [
        "Error 111 connecting to here:1. Connection refused.",
        "Error 111 connecting to here:1. Connect call failed ('127.0.0.1', 1).",
        "Error -2 connecting to here:1. Name or service not known.",
    ],
)
def test_unreachable_server_gets_advice_about_the_address(error_text: str) -> None:
    message = str(to_fault(RedisConnectionError(error_text), "here:1"))
    assert (
        message
        == f"Redis at here:1: {error_text[:-1]}: check that the server is running at this address"
    )


def test_connection_reset_gets_advice_about_tls() -> None:
    fault = to_fault(
        ConnectionError("Error 104 connecting to h:1. Connection reset by peer."), "h:1"
    )
    add_tls_advice(fault)
    assert "rediss://" in str(fault)


def test_error_reply_is_not_mistaken_for_a_connection_error() -> None:
    assert (
        to_fault(ResponseError("ERR connecting to nobody"), "h:1").advice
        == "the server rejected a command"
    )


def test_malformed_value_gets_advice_to_delete_the_key() -> None:
    with pytest.raises(RecordError, match="delete the key"):
        parse_value(b"garbage", "vm")
