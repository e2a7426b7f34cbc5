"""A Redis whose memory is full lets jobs end and operators work. It refuses only new records."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest

import distjob
from distjob import BackendUnavailable, Job
from distjob.store import ABSENT, Committed, Marked, Paused, Versioned
from distjob.testing.sync_adapter import ProxyClient
from distjob_redis import RedisSettings
from distjob_redis.layout import COMMIT, Layout
from support.backends.redis import TTL, open_async_store, open_blocking_store
from support.leases import keep
from support.wait import until

TIMEOUT = 60.0


@pytest.fixture
def fill(configure_server):
    """A function that puts the server above its memory limit."""
    return partial(configure_server, maxmemory=1)


@pytest.fixture
def client(api, proxy, acl_login, fresh_namespace, fill):
    """A function that opens a client with the documented ACL. It closes on the full server."""
    section = RedisSettings(url=f"redis://{acl_login}{proxy.address}/0")

    def client():
        if api == "asyncio":
            jobs = ProxyClient(partial(open_async_store, section, fresh_namespace), ttl=TTL)
        else:
            jobs = distjob.Client(open_blocking_store(section, fresh_namespace), ttl=TTL)
        return stack.enter_context(jobs)

    with ExitStack() as stack:
        yield client


def test_end_hands_the_job_to_a_waiter(client, fill):
    jobs, other = client(), client()
    lease = jobs.begin("vm", Job.MODIFY)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(other.begin, "vm", Job.MODIFY, wait=TIMEOUT)
        until(lambda: jobs.status("vm").waiters, TIMEOUT)
        fill()
        lease.end()
        waiter.result().end()
    assert jobs.list() == []


def test_one_of_two_permits_is_released(client, fill):
    jobs = client()
    first, second = (jobs.acquire("template", shared=True) for _ in range(2))
    fill()
    first.end()
    second.end()


def test_reservation_ends_and_is_remembered(client, fill):
    jobs = client()
    jobs.reserve("vm", "maintenance", operation="resize")
    fill()
    jobs.end_reservation("vm", operation="resize", last_step=0)
    with pytest.raises(distjob.StepRefused, match="has already finished"):
        jobs.reserve("vm", "maintenance", operation="resize")


def test_step_ends_and_a_new_client_adopts_and_ends_the_detached_job(client, fill):
    backup = client().begin_async("vm", "backup", on_owner_loss="orphan")
    step = backup.nested()
    fill()
    step.end()
    backup.detach()
    successor = client()
    successor.adopt("vm", "backup").end()
    assert successor.list() == []


def test_end_whose_request_is_lost_is_settled_and_sent_again(client, fill, proxy):
    jobs = client()
    lease = jobs.begin("vm", Job.MODIFY)
    fill()
    proxy.drop_next_request(COMMIT.digest.encode())
    lease.end()
    assert jobs.list() == []


@pytest.mark.parametrize("wait", [0, TIMEOUT])
def test_begin_on_an_idle_vm_says_at_once_that_the_store_is_full(client, fill, wait):
    jobs = client()
    fill()
    started = time.monotonic()
    for begin in (
        partial(jobs.begin, "vm", Job.MODIFY),
        partial(jobs.begin_async, "vm", "backup", limits={"host": 1}),
        partial(jobs.begin_many, {"vm": Job.MODIFY, "vm2": Job.MODIFY}),
        partial(jobs.acquire, "host"),
    ):
        with pytest.raises(BackendUnavailable, match="the store is full") as caught:
            begin(wait=wait)
        assert caught.value.full
    assert time.monotonic() - started < TIMEOUT / 2
    assert jobs.list() == []


def test_append_and_renewal_work(connect, fill):
    store = connect()
    session = store.open_session(TTL, "me")
    made = store.commit("vm", ABSENT, b"x", session, ())
    fill()
    reply = store.append("vm", b"leave", session)
    assert store.read("vm") == Versioned(reply.version, b"x\n%d leave" % made.version)
    assert store.keep_alive(session) is True


def test_pause_starts_and_ends(connect, fill, admin, fresh_namespace):
    store = connect(ttl=1.0, timeout=1.0)
    session = store.open_session(1.0, "me")
    admin.pexpire(Layout(fresh_namespace).session(session), int(1000 * TIMEOUT))
    made = store.commit("vm", ABSENT, b"x", session, ())
    admin.delete(Layout(fresh_namespace).epoch)
    fill()
    grant = Marked(b"y")
    grant.exclusive = True
    commit = partial(store.commit, "vm", made.version, grant, session, ())
    assert isinstance(commit(), Paused)
    until(lambda: isinstance(commit(), Committed), TIMEOUT)


@pytest.mark.third_tier
def test_job_ends_on_a_full_cluster(redis_cluster, fresh_namespace):
    hosts = [f"{host}:{port}" for host, port in redis_cluster.startup]
    settings = {
        "redis": {"cluster": {"hosts": hosts}},
        "namespace": fresh_namespace,
        "disposable": True,
    }
    with ExitStack() as stack:
        jobs = stack.enter_context(distjob.connect(settings))
        backup = jobs.begin_async("vm", "backup", on_owner_loss="orphan")
        for node in redis_cluster.nodes:
            stack.callback(node.ask, "CONFIG", "SET", "maxmemory", "0")
            node.ask("CONFIG", "SET", "maxmemory", "1")
        backup.detach()  # waits for the replicas
        with distjob.connect(settings) as successor:
            successor.adopt("vm", "backup").end()
        assert jobs.list() == []


def test_operator_can_look(redis_server, fresh_namespace, fill, tmp_path):
    settings = {
        "redis": {"url": redis_server.url},
        "namespace": fresh_namespace,
        "disposable": True,
    }
    file = tmp_path / "distjob.yaml"
    file.write_text(json.dumps(settings | {"session": {"ttl": 2}}))

    def run(*words):
        command = [sys.executable, "-m", "distjob", "--config", file, *words]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        return result.returncode, result.stdout

    with distjob.connect(settings | {"history": True}) as jobs:
        keep(jobs.begin("vm-1", Job.MODIFY))
        fill()
        for words in (["ls"], ["status", "vm-1"]):
            code, output = run(*words)
            assert code == 0
            assert "modify" in output
        code, output = run("doctor")
    assert code == 75
    assert "of its maxmemory" in output
    assert "the store is full" in output


def test_client_that_connects_to_the_full_server_gets_a_job_that_is_handed_over(client, fill):
    """Redis 8.8 refuses its subscription, so it must poll."""
    lease = client().begin("vm", Job.MODIFY)
    other = client()
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(other.begin, "vm", Job.MODIFY, wait=TIMEOUT)
        until(lambda: other.status("vm").waiters, TIMEOUT)
        fill()
        late = client()
        last = pool.submit(late.begin, "vm", Job.MODIFY, wait=TIMEOUT)
        lease.end()
        with waiter.result():
            until(lambda: late.status("vm").waiters, TIMEOUT)
        last.result().end()
