"""Classification of gRPC and etcd errors, mainly by whether a write may have been applied."""

from __future__ import annotations

import pytest

from distjob_etcd.faults import Code, EtcdError, Failure, channel_closed, watch_refused

MAYBE_APPLIED = (
    (Code.DEADLINE_EXCEEDED, "Deadline Exceeded"),
    (Code.UNAVAILABLE, "Socket closed"),
    (Code.UNAVAILABLE, "recvmsg:Connection reset by peer"),
    (Code.UNAVAILABLE, "etcdserver: request timed out"),
    (Code.UNAVAILABLE, "etcdserver: leader changed"),
    (Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to previous leader failure"),
    (Code.UNAVAILABLE, "etcdserver: server stopped"),
    (Code.CANCELLED, "Channel closed!"),
    (Code.UNKNOWN, "etcdserver: something new"),
    (Code.INTERNAL, "Received RST_STREAM with error code 2"),
    (Code.RESOURCE_EXHAUSTED, "CLIENT: Received message larger than max (5 vs. 4)"),
    (Code.DATA_LOSS, "etcdserver: corrupt cluster"),
)
NOT_APPLIED = (
    (Code.UNAVAILABLE, "failed to connect to all addresses; last error: UNKNOWN: refused"),
    (Code.UNAVAILABLE, "DNS resolution failed for nowhere:2379"),
    (Code.UNAVAILABLE, "errors resolving nowhere:2379: [field:hostname lookup error:not found]"),
    (Code.UNAVAILABLE, "etcdserver: no leader"),
    (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    (Code.PERMISSION_DENIED, "etcdserver: permission denied"),
    (Code.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    (Code.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    (Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"),
    (Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old"),
)


def fault(code: Code, text: str, *, change: bool = True) -> EtcdError:
    return Failure(code, text).fault("here:1", change=change)


@pytest.mark.parametrize(("code", "text"), MAYBE_APPLIED)
def test_ambiguous_errors_leave_the_outcome_of_a_write_unknown(code: Code, text: str) -> None:
    error = fault(code, text)
    assert error.applied == "unknown"
    assert "here:1" in str(error)
    assert text in str(error)
    assert fault(code, text, change=False).applied == "no"


@pytest.mark.parametrize(("code", "text"), NOT_APPLIED)
def test_definite_errors_mean_the_write_was_not_applied(code: Code, text: str) -> None:
    error = fault(code, text)
    assert error.applied == "no"
    assert text in str(error)


def test_write_rejected_for_lack_of_space_may_have_been_applied() -> None:
    """Trying another member does not help, because the alarm applies to the whole cluster."""
    full = Failure(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
    assert full.fault("here:1", change=True).applied == "unknown"
    assert full.fault("here:1", change=False).applied == "no"
    assert "NOSPACE" in str(full.fault("here:1", change=True))
    assert not full.unchanged
    assert not full.try_next_member


KINDS = ("auth_off", "lease_ended", "request_too_large", "response_too_large", "untrusted")


@pytest.mark.parametrize(
    ("code", "text", "kind", "permanent"),
    [
        (Code.PERMISSION_DENIED, "etcdserver: permission denied", "", True),
        (Code.UNAUTHENTICATED, "etcdserver: invalid auth token", "", True),
        (
            Code.INVALID_ARGUMENT,
            "etcdserver: authentication failed, invalid user ID or password",
            "",
            True,
        ),
        (
            Code.FAILED_PRECONDITION,
            "etcdserver: authentication is not enabled",
            "auth_off",
            False,
        ),
        (Code.NOT_FOUND, "etcdserver: requested lease not found", "lease_ended", False),
        (Code.INVALID_ARGUMENT, "etcdserver: request is too large", "request_too_large", False),
        (
            Code.RESOURCE_EXHAUSTED,
            "Received message larger than max (5 vs. 4)",
            "response_too_large",
            False,
        ),
        (
            Code.UNAVAILABLE,
            "failed to connect to all addresses; SSL_ERROR_SSL: CERTIFICATE_VERIFY_FAILED",
            "untrusted",
            True,
        ),
        (Code.UNAVAILABLE, "etcdserver: no leader", "", False),
    ],
)
def test_errors_are_classified_by_kind_and_as_permanent_or_not(
    code: Code, text: str, kind: str, permanent: bool
) -> None:
    failure = Failure(code, text)
    assert [name for name in KINDS if getattr(failure, name)] == [kind][: bool(kind)]
    assert failure.fault("here:1", change=True).permanent == permanent
    assert failure.fault("here:1", change=True).failure is failure


def test_next_member_is_tried_after_ambiguous_connection_and_no_leader_errors() -> None:
    for code, text in MAYBE_APPLIED:
        assert Failure(code, text).try_next_member
    retried = [text for code, text in NOT_APPLIED if Failure(code, text).try_next_member]
    assert retried == [text for _, text in NOT_APPLIED[:4]]


def test_permission_error_names_the_missing_grant() -> None:
    """The message includes the namespace's key prefix, if that is known."""
    denied = Failure(Code.PERMISSION_DENIED, "etcdserver: permission denied")
    assert denied.forbidden
    assert not Failure(Code.UNAUTHENTICATED, "etcdserver: invalid auth token").forbidden
    advice = "readwrite --prefix=true distjob/prod/)"
    assert advice in str(denied.fault("here:1", change=True, prefix="distjob/prod/"))
    refused = watch_refused("here:1", "etcdserver: permission denied", "distjob/prod/")
    assert advice in str(refused)
    assert refused.permanent
    assert "prefix distjob/<namespace>/ " in str(denied.fault("here:1", change=True))


def test_closed_channel_means_the_write_was_not_applied() -> None:
    assert (
        channel_closed("here:1", ValueError("Cannot invoke RPC on closed channel!")).applied == "no"
    )
