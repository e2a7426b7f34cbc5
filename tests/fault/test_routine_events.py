"""While a lease is valid, no routine event of the store fails a call of its owner.

The clients have the default settings. The calls of one case run together, each on its own VM.
"""

from __future__ import annotations

import inspect
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from distjob import AsyncJobLease, LeaseLost, Left
from distjob.config import load, open_backend, open_backend_async
from distjob.testing.tcp_proxy import Proxy
from support.fixtures.stores import AsyncOpener, Opener, settings_of
from support.servers.node import ServerNotReadyError
from support.wait import until

pytestmark = pytest.mark.timeout(240)

TTL = 10.0
APIS = ["blocking", "asyncio"]

# -- the calls -------------------------------------------------------------------------------------
# Each function prepares its VM and yields. It then makes its call, and yields again. After the
# event, it checks the result in the store.


def migration(jobs, vm, **options):
    return jobs.begin_async(vm, "migration out", **options)


def nested(jobs, vm):
    job = migration(jobs, vm)
    yield
    step = job.nested()
    yield
    assert step.token in [holder.token for holder in jobs.status(vm).holders]
    step.end()
    job.end()


def change(method, arguments, is_stored, jobs, vm):
    job = migration(jobs, vm, mask=["query", "suspend"])
    yield
    getattr(job, method)(*arguments)
    yield
    until(lambda: is_stored(jobs.status(vm)))  # progress may be written in the background
    job.end()


def add_limits(jobs, vm):
    job = migration(jobs, vm)
    yield
    job.add_limits({vm: 1})
    yield
    assert not jobs.resource(vm).idle
    job.end()


def check(jobs, vm):
    job = migration(jobs, vm, limits={f"{vm}-pool": 1})
    yield
    job.check(ask=True)
    yield
    job.end()


def detach(jobs, vm):
    job = migration(jobs, vm)
    yield
    job.detach()
    yield
    assert jobs.status(vm).long.left is Left.DETACHED
    jobs.discard(vm)


def end(begin, jobs, vm):
    lease = begin(jobs, vm)
    yield
    lease.end()
    yield


def end_nested(jobs, vm):
    job = migration(jobs, vm)
    step = job.nested()
    yield
    step.end()
    yield
    assert len(jobs.status(vm).holders) == 1
    job.end()


CALLS = {
    "nested": nested,
    "allow": partial(change, "allow", ["query"], lambda vm: "suspend" not in vm.mask),
    "set_phase": partial(change, "set_phase", ["copy"], lambda vm: vm.long.phase == "copy"),
    "set_labels": partial(change, "set_labels", [{"to": "b"}], lambda vm: "to" in vm.long.labels),
    "set_progress": partial(change, "set_progress", [1, 2], lambda vm: vm.long.progress),
    "add_limits": add_limits,
    "check": check,
    "detach": detach,
    "end": partial(end, migration),
    "end-sync": partial(end, lambda jobs, vm: jobs.begin(vm, "modify")),
    "end-limited": partial(end, lambda jobs, vm: migration(jobs, vm, limits={f"{vm}-pool": 1})),
    "end-many": partial(end, lambda jobs, vm: jobs.begin_many({vm: "backup", f"{vm}2": "modify"})),
    "end-nested": end_nested,
}
LOCAL_CALLS = {"on_abort", "on_lost", "wait_abort"}
"""These send no request."""


def test_table_has_every_method_of_a_lease():
    methods = {name for name, _ in inspect.getmembers(AsyncJobLease, inspect.isfunction)}
    assert {name for name in methods if not name.startswith("_")} <= CALLS.keys() | LOCAL_CALLS


# -- the events ------------------------------------------------------------------------------------
# The calls start in the block. The event ends after the block, or else after the test.


@contextmanager
def pause(server):
    server.pause()
    resumes_at = time.monotonic() + TTL / 2
    yield
    time.sleep(max(0.0, resumes_at - time.monotonic()))
    server.resume()


@contextmanager
def fail_leader(fault, cluster):
    leader = cluster.leader()
    getattr(leader, fault)()
    yield


@contextmanager
def restart_member(role, cluster):
    leader = cluster.leader()
    member = leader if role == "leader" else next(n for n in cluster.nodes if n is not leader)
    member.stop()
    yield
    member.start()


@contextmanager
def fail_replica(fault, group):
    getattr(group.replica(), fault)()
    yield


CLUSTER_EVENTS = {
    "killed leader": partial(fail_leader, "kill"),
    "silent leader": partial(fail_leader, "pause"),
    "restarted leader": partial(restart_member, "leader"),
    "restarted follower": partial(restart_member, "follower"),
}
REPLICA_EVENTS = {
    "stopped replica": partial(fail_replica, "stop"),
    "silent replica": partial(fail_replica, "pause"),
}
EVENTS = {"pause": pause} | CLUSTER_EVENTS | REPLICA_EVENTS
SERVERS = ["redis", "etcd", "zookeeper"]
CLUSTERS = ["etcd-cluster", "zookeeper-cluster"]
CASES = [
    *((kind, "pause") for kind in SERVERS),
    *((kind, event) for kind in CLUSTERS for event in CLUSTER_EVENTS),
    *(("redis-sentinel", event) for event in REPLICA_EVENTS),
]


@pytest.fixture
def servers(kind, request):
    return request.getfixturevalue(kind.replace("-", "_") if "-" in kind else f"{kind}_server")


@pytest.fixture
def settings(kind, request, tmp_path, fresh_namespace):
    return settings_of(kind, request, tmp_path, fresh_namespace)


@contextmanager
def client(api, settings):
    if api == "asyncio":
        opener = AsyncOpener(partial(open_backend_async, load(settings)))
    else:
        opener = Opener(partial(open_backend, load(settings)))
    with ExitStack() as stack:
        jobs = opener.client(ttl=TTL)
        stack.push(jobs.__exit__)
        yield jobs


@contextmanager
def rerun_after_slow_election(kind):
    """The manual allows a loss if the election takes over half a TTL, as on a busy machine.

    Such a run shows nothing, so it does not pass.
    """
    try:
        yield
    except LeaseLost as error:
        if kind in CLUSTERS and "could not be renewed in time" in str(error):
            raise ServerNotReadyError(f"the election was too slow: {error}") from error
        raise


def finish(jobs, calls):
    """Check the results of the calls, and that no job or permit is left."""
    for call in calls:
        next(call, None)
    until(lambda: not jobs.resources())  # a permit may be released in the background
    assert not jobs.list()


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(("kind", "event"), CASES)
def test_every_call_outlasts_the_event(api, kind, event, servers, settings):
    with client(api, settings) as jobs, rerun_after_slow_election(kind):
        witness = jobs.begin("witness", "modify")
        calls = [call(jobs, name) for name, call in CALLS.items()]
        with ThreadPoolExecutor(len(calls)) as pool:
            list(pool.map(next, calls))
            with EVENTS[event](servers):
                results = [pool.submit(next, call) for call in calls]
        witness.end()
        assert dict(zip(CALLS, (each.exception() for each in results), strict=True)) == (
            dict.fromkeys(CALLS)
        )
        finish(jobs, calls)


@pytest.mark.third_tier
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("fault", ["drop_next_reply", "swallow_replies"])
@pytest.mark.parametrize("kind", SERVERS)
def test_every_call_outlasts_a_lost_reply(api, kind, fault, servers, settings):
    """Each call has its own client, because a series of hanging connections is a long outage."""

    def run(name):
        with Proxy((servers.host, servers.port)) as proxy:
            section = {
                "redis": {"url": f"redis://{proxy.address}/0"},
                "etcd": {"endpoints": [proxy.address]},
                "zookeeper": {"hosts": proxy.address},
            }[kind]
            namespace = f"{settings['namespace']}-{list(CALLS).index(name)}"
            with client(api, settings | {kind: section, "namespace": namespace}) as jobs:
                next(call := CALLS[name](jobs, f"vm-{name}"))
                getattr(proxy, fault)(to=f"vm-{name}".encode())
                next(call)
                assert proxy.dropped.wait(TTL), name
                finish(jobs, [call])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(run, CALLS))


# -- whole migrations ------------------------------------------------------------------------------


def migrate(jobs, vm):
    """Do what the README's example does."""
    with jobs.begin_async(vm, "migration out") as job:
        with job.nested():
            job.set_phase("copy")
        time.sleep(0.1)
        assert not job.abort_requested
        with job.nested():
            pass


@pytest.mark.parametrize("kind", CLUSTERS)
def test_no_vm_stays_locked_after_three_elections(kind, servers, settings):
    stop, counts = threading.Event(), [0] * 20

    def keep_migrating(number):
        while not stop.is_set():
            migrate(jobs, f"vm-{number}")
            counts[number] += 1

    def await_a_migration_of_each_vm():
        before = list(counts)
        until(lambda: any(t.done() for t in threads) or all(map(int.__gt__, counts, before)), 60)

    with client("blocking", settings) as jobs, rerun_after_slow_election(kind):
        witness = jobs.begin("witness", "modify")
        with ThreadPoolExecutor(len(counts)) as pool:
            threads = [pool.submit(keep_migrating, number) for number in range(len(counts))]
            try:
                for fault in "kill", "pause", "stop":
                    await_a_migration_of_each_vm()
                    getattr(servers.leader(), fault)()
                    await_a_migration_of_each_vm()
                    servers.heal()
            finally:
                stop.set()
        witness.end()
        assert [each.exception() for each in threads] == [None] * len(counts)
        assert not jobs.list()
