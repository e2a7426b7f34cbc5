"""Wake-ups: large values, and forged or malformed messages.

A wake-up is a Pub/Sub message that tells a session about a changed record. It carries a secret that
is stored in the session's key. The event `Missed` says that wake-ups may have been lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from distjob import Client, Job
from distjob.protocol.state import HOUSEKEEPING
from distjob.store import Committed, Missed, Woken
from support.backends.redis import TTL, Connect, commit_and_wake
from support.wait import until

if TYPE_CHECKING:
    import redis


def test_a_large_value_is_not_pushed(connect: Connect) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    # The value is too large for a wake-up, so the event has None instead.
    version = commit_and_wake(store, session, b"x" * 70_000)
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, None)]


# -- forged messages ----------------------------------------------------------------------------


def channel_of(namespace: str, session: str) -> str:
    """Return the Pub/Sub channel of a session, whose id is "<channel suffix>.<number>"."""
    return f"distjob:{{{namespace}}}:session:{session.rpartition('.')[0]}"


def wake_up_message(session: str, secret: bytes, key: str, payload: bytes) -> bytes:
    """Return a wake-up message in the format of commit.lua."""
    number = session.rpartition(".")[2].encode()
    return b"%b:%b:%d:%b%b" % (number, secret, len(key), key.encode(), payload)


def test_forged_wake_up_is_dropped(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    """Publishing needs no key permission, so anyone could otherwise fake a grant."""
    store, other = connect(), connect()
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    assert list(store.receive(session, 0.0)) == []
    channel, key = channel_of(fresh_namespace, session), f"distjob:{{{fresh_namespace}}}:vm:vm"
    secret = secret_of(admin, fresh_namespace, session)
    other_secret = secret_of(admin, fresh_namespace, other_session)
    assert secret != other_secret
    forged = [
        b"",
        b"x",
        b"1",
        b":::",
        wake_up_message(session, b"", key, b"7:forged"),
        wake_up_message(session, b"0" * len(secret), key, b"7:forged"),
        wake_up_message(session, secret[:-1], key, b"7:forged"),
        wake_up_message(session, other_secret, key, b"7:forged"),
        b"1:%d:%b7:forged" % (len(key), key.encode()),  # the old format, without a secret
        wake_up_message("x.77", secret, key, b"7:of no session"),
    ]
    for message in forged:
        assert admin.publish(channel, message) == 1
    version = commit_and_wake(other, other_session)
    reply = other.commit("vm", version, b"true", other_session, (session,))
    assert isinstance(reply, Committed)
    assert list(store.receive(session, 5.0)) == [Woken("vm", reply.version, b"true")]
    assert list(store.receive(session, 0.1)) == []


def test_forged_end_message_only_triggers_a_renewal(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    """The "ended" message has no secret, because the secret is deleted with the session."""
    jobs = Client(connect(), ttl=TTL)
    with jobs.begin("vm", Job.MODIFY) as lease:
        session = jobs._state.session
        assert session is not None
        deadline = session.deadline
        # Wait until housekeeping, the client's background task, is the one that receives events.
        until(lambda: jobs._state.waiting.receiver is HOUSEKEEPING)
        number = session.id.rpartition(".")[2].encode()
        admin.publish(channel_of(fresh_namespace, session.id), b"ended:" + number)
        # The client checks the message with a renewal, which moves the deadline.
        until(lambda: session.deadline > deadline)
        lease.check()
    jobs.close()


def test_malformed_wake_up_with_a_valid_secret_reports_missed(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    secret = secret_of(admin, fresh_namespace, session)
    channel = channel_of(fresh_namespace, session)
    for payload in (b"", b"x:", b"3:vm"):
        admin.publish(channel, b"1:" + secret + b":" + payload)
        assert list(store.receive(session, 5.0)) == [Missed()]


def secret_of(admin: redis.Redis, namespace: str, session: str) -> bytes:
    stored: Any = admin.get(f"distjob:{{{namespace}}}:session:{session}")
    _, secret, _ = stored.split(b":", 2)
    assert isinstance(secret, bytes)
    assert len(secret) == 32
    return secret
