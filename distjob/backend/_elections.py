"""The check of ``distjob doctor`` that a lease outlasts the election of a new leader."""

from __future__ import annotations

import math

from distjob.backend.findings import Finding, ok, warning


def check_election(seconds: float, basis: str, remedy: str, timeout: float, ttl: float) -> Finding:
    """Compare the outage after a silent leader with half the TTL, which every lease survives.

    A leader is silent if its host has lost its power or its network. No connection is closed then,
    so the other servers and the clients notice the failure only by their timeouts.

    Args:
        seconds: The time in which the other servers elect a new leader.
        basis: The servers' settings from which ``seconds`` follows.
        remedy: How to shorten the election.
        timeout: The client's request timeout, which it can spend on the old leader afterwards.
        ttl: The session TTL.
    """
    outage = seconds + timeout
    summary = (
        f"a silent leader stops renewals for up to {outage:.3g} s: {seconds:.3g} s for an election "
        f"({basis}) and the timeout of {timeout:g} s"
    )
    if outage <= ttl / 2:
        return ok(summary)
    return warning(
        f"{summary}; with session.ttl={ttl:g}, all leases can be lost",
        f"raise session.ttl to {math.ceil(2 * outage)}, or {remedy}",
    )
