"""Unsafe servers: clock steps, eviction policies, weak persistence and unprotected connections.

A clock step is a sudden change of the server's clock. A renewal returns `Void` if it has
invalidated the session. A finding is a result of ``distjob doctor``, and ``what`` is its message.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distjob import Client, Job, LeaseLost
from distjob.backend.findings import Finding
from distjob.store import Store, Void
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings, doctor, safety
from support.backends.redis import (
    SECRET,
    TTL,
    Connect,
    open_blocking_store,
    open_store,
    with_arguments,
)
from support.servers import RedisClock, RedisServer
from support.wait import until

# -- the server's clock ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("api", "offset"), [("threads", 2.0), ("asyncio", -60.0)], ids=["forward", "back"]
)
def test_clock_step_loses_the_leases_at_the_next_renewal(
    redis_clock: RedisClock, fresh_namespace: str, api: str, offset: float
) -> None:
    """This holds even if the session would survive, because the next step may be larger."""
    ttl = 4.0
    store = open_store(api, RedisSettings(url=redis_clock.url), fresh_namespace, ttl)
    with Client(store, ttl=ttl) as jobs:
        lease, lost = jobs.begin("vm", Job.MODIFY), threading.Event()
        lease.on_lost(lost.set)
        redis_clock.set_offset(offset)
        assert lost.wait(ttl), "the loss was not reported within the TTL"
        with pytest.raises(LeaseLost, match="jumped by") as raised:
            lease.check()
        measured = re.search(r"jumped by (\S+) s", str(raised.value))[1]
        assert float(measured) == pytest.approx(offset, abs=0.5)
        jobs.begin("vm", Job.MODIFY, wait=ttl).end()  # the old session was ended explicitly


def test_renewal_reports_clock_steps_above_a_tenth_of_the_ttl(
    redis_clock: RedisClock, fresh_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A smaller step is safe, because a holder gives up its leases a tenth of the TTL early.

    A step that expired the session is reported too.
    """
    store = open_blocking_store(RedisSettings(url=redis_clock.url), fresh_namespace)
    session = store.open_session(TTL, "me")
    redis_clock.set_offset(0.8 * TTL / 10)
    assert store.keep_alive(session)
    for offset in (TTL / 2, -TTL, 3 * TTL):
        redis_clock.set_offset(offset)
        renewal = store.keep_alive(session)
        assert isinstance(renewal, Void)
        assert "clock" in renewal.why
        assert "ending the session" in caplog.text
        assert store.remaining([session]) == {session: 0.0}
        session = store.open_session(TTL, "me")
        assert store.keep_alive(session)
    store.close()


def test_dead_session_ends_although_the_clock_was_set_back(
    redis_clock: RedisClock, fresh_namespace: str
) -> None:
    dead, store = (
        open_blocking_store(RedisSettings(url=redis_clock.url), fresh_namespace) for _ in range(2)
    )
    dead_session = dead.open_session(TTL, "dead")
    with Client(store, ttl=TTL) as jobs:
        redis_clock.set_offset(-3600.0)
        assert 0 < store.remaining([dead_session])[dead_session] <= TTL
        until(lambda: not store.remaining([dead_session])[dead_session])
        assert not dead.keep_alive(dead_session)
        jobs.begin("vm", Job.MODIFY).end()
    dead.close()


def test_only_a_session_that_is_not_renewed_for_its_ttl_is_overdue() -> None:
    overdue = safety.OverdueSessions()
    # Pairs of the remaining time that the server reports and the local time. The TTL is 4 s. A
    # session that reports much more is overdue, and gets one TTL from when that was first seen.
    seen = [(60.0, 0.0), (58.0, 2.0), (3.9, 3.9), (60.0, 4.0), (59.0, 5.0), (56.0, 8.0)]
    remaining = [overdue.remaining("session", reported, 4.0, now) for reported, now in seen]
    assert remaining == [4, 2, 3.9, 4, 3, 0]
    assert overdue.remaining("another", 4.3, 4.0, 9.0) == 4.3, "a step that no renewal notices"


def test_doctor_reports_clock_skew(redis_clock: RedisClock, fresh_namespace: str) -> None:
    store = open_blocking_store(RedisSettings(url=redis_clock.url), fresh_namespace)
    assert not [finding for finding in findings_of(store) if "clock" in finding.what]
    redis_clock.set_offset(5.0)
    [found] = [finding for finding in findings_of(store) if "clock" in finding.what]
    assert found.level == "warning"
    assert "never step them" in found.advice
    store.close()


def test_renewal_with_its_checks_takes_one_round_trip(proxied_store: Store, proxy: Proxy) -> None:
    session = proxied_store.open_session(TTL, "me")
    before = proxy.requests
    assert proxied_store.keep_alive(session)
    assert proxy.requests == before + 1


# -- eviction --------------------------------------------------------------------------------------


def test_renewals_fail_while_the_policy_evicts(
    connect: Connect, configure_server: Callable[..., None]
) -> None:
    """Leases then expire, instead of outliving records that may be evicted."""
    store = connect()
    session = store.open_session(TTL, "me")
    configure_server(maxmemory_policy="volatile-ttl", maxmemory="1gb")
    for operation in (lambda: store.keep_alive(session), lambda: store.open_session(TTL, "me")):
        assert "volatile-ttl" in str(error := failed(operation))
        assert "noeviction" in str(error)
    configure_server(maxmemory_policy="noeviction")
    assert store.keep_alive(session)


# -- persistence --------------------------------------------------------------------------------


def test_durable_is_claimed_only_with_appendfsync_always(
    connect: Connect,
    configure_server: Callable[..., None],
    redis_server: RedisServer,
    acl_login: str,
) -> None:
    """A user who may not read the configuration gets no such guarantee."""
    for fsync in ("everysec", "always"):
        configure_server(appendfsync=fsync)
        assert connect().guarantees.durable is (fsync == "always")
    assert not connect(f"redis://{acl_login}{redis_server.address}/0").guarantees.durable


@pytest.mark.parametrize(
    ("info", "level", "message"),
    [
        ({"appendfsync": "always"}, "ok", "to disk before it replies"),
        ({"appendfsync": "everysec"}, "warning", "last two seconds"),
        ({}, "ok", "does not let this user read"),
        ({"appendfsync": "always", "aof_delayed_fsync": 3}, "warning", "wait 3 time"),
        ({"appendfsync": "always", "aof_last_write_status": "err"}, "danger", "cannot write"),
    ],
)
def test_doctor_rates_the_persistence_settings(
    info: dict[str, Any], level: str, message: str
) -> None:
    found = list(doctor._check_persistence("it", {"aof_enabled": 1, **info}))
    assert [finding.level for finding in found if message in finding.what] == [level]


# -- unprotected connections --------------------------------------------------------------------


def findings_of(store: Any) -> list[Finding]:
    return list(doctor.examine(store))


def test_password_without_tls_logs_a_warning(
    redis_server: RedisServer,
    fresh_namespace: str,
    acl_login: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Loopback is exempt, so the test makes it count as a network."""
    section = RedisSettings(url=f"redis://{acl_login}{redis_server.address}/0")
    open_blocking_store(section, fresh_namespace).close()
    assert "without TLS" not in caplog.text
    monkeypatch.setattr(safety, "stays_here", lambda _: False)
    store = open_blocking_store(section, fresh_namespace)
    assert "is reached without TLS: the password" in caplog.text
    assert SECRET not in caplog.text
    assert [finding.level for finding in findings_of(store) if "without TLS" in finding.what] == [
        "warning"
    ]
    store.close()


def test_unverified_certificate_logs_a_warning(
    redis_server: RedisServer,
    fresh_namespace: str,
    configure_server: Callable[..., None],
    acl_login: str,
    certificates: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Only the user's client can turn off the verification."""
    if not redis_server.tls:
        pytest.skip(f"redis of {redis_server.kind} was built without TLS")
    configure_server(
        tls_cert_file=redis_server.copy_in(certificates / "server.crt"),
        tls_key_file=redis_server.copy_in(certificates / "server.key"),
        tls_ca_cert_file=redis_server.copy_in(certificates / "ca.crt"),
        tls_auth_clients="no",
        tls_port=redis_server.inner_tls_port,
    )
    monkeypatch.setattr(safety, "stays_here", lambda _: False)

    kind = with_arguments("threads", ssl=True, ssl_cert_reqs="none", ssl_check_hostname=False)
    url = f"rediss://{acl_login}127.0.0.1:{redis_server.tls_port}/0"
    store = open_blocking_store(kind(url=url), fresh_namespace)
    assert "ssl_cert_reqs" in caplog.text
    assert [finding.level for finding in findings_of(store) if "ssl_cert_reqs" in finding.what] == [
        "warning"
    ]
    store.close()


# -- fail-overs ------------------------------------------------------------------------------------


@pytest.mark.parametrize("setting", ["down-after-milliseconds", "cluster-node-timeout"])
def test_doctor_warns_of_a_fail_over_timeout_longer_than_the_ttl(setting: str) -> None:
    # The timeout is in milliseconds, and the TTL in seconds.
    assert not list(doctor._check_failover_time("it", setting, 5000, 10.0))
    [found] = doctor._check_failover_time("it", setting, 15_000, 10.0)
    assert setting in found.what
    assert setting in found.advice
