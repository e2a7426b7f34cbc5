"""The messages and advice for redis-py's errors.

tests/fault/redis tests on real servers what the errors mean for a write in progress.
"""

from __future__ import annotations

import pytest
from redis.exceptions import AuthenticationError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError

from distjob.errors import RecordError
from distjob_redis.faults import Redirection, to_fault
from distjob_redis.layout import parse_value


def test_authentication_error_gets_advice_about_credentials() -> None:
    message = str(to_fault(AuthenticationError("Authentication required."), "here:1"))
    assert message.startswith("Redis at here:1: Authentication required: authentication failed")


@pytest.mark.parametrize(
    "error_text",
    [
        "Error 111 connecting to here:1. Connection refused.",
        "Error 111 connecting to here:1. Connect call failed ('127.0.0.1', 1).",
    ],
)
def test_unreachable_server_gets_advice_about_the_address(error_text: str) -> None:
    message = str(to_fault(RedisConnectionError(error_text), "here:1"))
    assert (
        message
        == f"Redis at here:1: {error_text[:-1]}: check that the server is running at this address"
    )


def test_exception_that_the_application_is_handling_is_not_taken_for_the_cause() -> None:
    error = RedisConnectionError("Connection closed by server.")
    error.__context__ = FileNotFoundError()
    # `permanent` marks a permanent error.
    assert not to_fault(error, "h:1", tls=True).permanent


@pytest.mark.parametrize("kind", ["MOVED", "ASK"])
def test_redirection_is_recognized_in_the_plain_error_of_redis_py_5(kind: str) -> None:
    fault = to_fault(ResponseError(f"{kind} 42 10.0.0.2:7000"), "h:1")
    assert fault.why == Redirection(("10.0.0.2", 7000), kind == "MOVED", 42)


def test_error_reply_is_not_mistaken_for_a_connection_error() -> None:
    assert (
        to_fault(ResponseError("ERR connecting to nobody"), "h:1").advice
        == "the server rejected a command"
    )


def test_malformed_value_gets_advice_to_delete_the_key() -> None:
    with pytest.raises(RecordError, match="delete the key"):
        parse_value(b"garbage", "vm")
