"""An etcd that has exceeded its storage quota: rejected commits are resolved, it can be read,
and jobs end if that needs only a deletion.

etcd applies the write that exceeds the quota, but still rejects it. The same happens to concurrent
writes until the NOSPACE alarm is raised. After that, etcd applies only deletions, and rejects other
writes with the same error message.

`failed` asserts `BackendUnavailable` and returns the error, which is ``unanswered`` if the write
may have been applied. To settle a session is to make etcd reject its commits that are still in
transit.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from distjob import Client, Job, Lease, OutcomeUnknown
from distjob.backend.runtime import run_sync
from distjob.backend.wrappers import Blocking
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Reply, Stale, Store, Versioned
from distjob.testing.contract import try_until
from distjob.testing.contract.faults.base import failed
from distjob.testing.contract.ranges import list_all, put, with_ranges
from distjob.testing.sync_adapter import ProxyClient
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings, backend
from distjob_etcd.commit import Commit
from distjob_etcd.connecting import parse_version
from distjob_etcd.faults import Code, EtcdError, Failure
from distjob_etcd.store_connection import resolve_commit
from support.backends.etcd import connection_of, open_async_etcd, open_etcd
from support.production import blocks_of, shell
from support.servers import EtcdNode, etcd_fixtures
from support.servers.plan import process_plan
from support.wait import until

TTL = 10.0
HOUR = 3600.0
WORKERS = 12
NO_SPACE = "etcdserver: mvcc: database space exceeded"


@pytest.fixture
def small_server(spawn_etcd: Callable[..., EtcdNode]) -> EtcdNode:
    return spawn_etcd("--quota-backend-bytes=2000000")


def settings_for(node: EtcdNode) -> EtcdSettings:
    return EtcdSettings(endpoints=(node.address,), timeout=5.0)


def connected(node: EtcdNode) -> Blocking:
    return open_etcd(settings_for(node), "default", TTL)


def fill(store: Store, author: str, written: set[str]) -> None:
    """Commit large values until one fails, and add the names of the written VMs to ``written``.

    The number of commits varies, because etcd checks its size only periodically.
    """
    for number in range(3000):
        vm = f"big-{number}"
        assert isinstance(store.commit(vm, ABSENT, b"x" * 100_000, author, ()), Committed)
        written.add(vm)


def refuses_even_deletions(node: EtcdNode) -> bool:
    """Return whether this etcd release rejects every transaction when it is full."""
    version = parse_version(node.version)
    return version < (3, 4, 20) or (3, 5, 0) <= version < (3, 5, 7)


def free_space(node: EtcdNode) -> None:
    """Free space as an operator would: delete, compact, defragment, and disarm the alarm."""
    node.cli("del", "--prefix", "distjob/default/vm/big-")
    node.cli("del", "--prefix", "distjob/other/")
    node.cli("compact", str(node.status()["header"]["revision"]))
    node.cli("defrag")
    node.cli("alarm", "disarm")


def test_full_server_rejects_writes_but_lets_jobs_end(small_server: EtcdNode) -> None:
    with contextlib.closing(connected(small_server)) as store:
        session = store.open_session(TTL, "me")
        held = store.commit("vm", ABSENT, b"x", session, (session,))
        assert isinstance(held, Committed)
        error = failed(lambda: fill(store, session, set()))
        assert not error.unanswered
        assert "NOSPACE" in str(error)
        assert store.commit("vm", ABSENT, b"y", session, ()) == Stale(held.version, b"x")
        assert not failed(lambda: store.commit("vm", held.version, b"y", session, ())).unanswered
        assert store.read("vm") == Versioned(held.version, b"x")
        assert failed(lambda: store.open_session(TTL, "you")).unanswered
        assert store.keep_alive(session)
        assert store.read("vm").version == held.version
        if refuses_even_deletions(small_server):
            failed(lambda: store.remaining([session]))
            failed(lambda: store.commit("vm", held.version, None, session, ()))
        else:
            assert store.remaining([session])[session] > 0
            assert isinstance(store.commit("vm", held.version, None, session, ()), Committed)
        findings = [finding for finding in backend.examine(store) if finding.level == "danger"]
        assert any("NOSPACE" in finding.what for finding in findings)


def test_rejected_range_commit_is_not_mistaken_for_another_with_the_same_bytes(
    small_server: EtcdNode,
) -> None:
    with contextlib.closing(connected(small_server)) as opened:
        store, session = with_ranges(opened), opened.open_session(60.0, "me")
        replaced, current = (put(store, "r", "a", b"", session) for _ in range(2))
        fill_from_outside(small_server)
        assert failed(lambda: store.commit_range("r", "a", replaced.version, b"", session)).full
        error = failed(lambda: store.commit_range("r", "a", current.version, b"", session))
        assert not error.unanswered
        assert list_all(store, "r") == [("a", current)]
        put(store, "r", "a", None, session)


@pytest.fixture(params=["blocking", "asyncio"])
def new_client(request: pytest.FixtureRequest, small_server: EtcdNode) -> Callable[[], Any]:
    """Return a factory of blocking clients, or of asyncio clients behind a blocking wrapper.

    With their TTL and wait, a call that kept retrying would exceed the test's timeout.
    """
    arguments = settings_for(small_server), "default", HOUR
    if request.param == "asyncio":
        return lambda: ProxyClient(partial(open_async_etcd, *arguments), ttl=HOUR, wait=HOUR)
    return lambda: Client(open_etcd(*arguments), ttl=HOUR, wait=HOUR)


@pytest.fixture
def client(new_client: Callable[[], Any]) -> Iterator[Any]:
    with new_client() as client:
        yield client


def fill_from_outside(node: EtcdNode) -> None:
    """Use up the quota in another namespace."""
    if refuses_even_deletions(node):
        pytest.skip("this release of etcd rejects every transaction when it is full")
    with contextlib.closing(open_etcd(settings_for(node), "other", TTL)) as store:
        failed(lambda: fill(store, store.open_session(60.0, "me"), set()))


def test_documented_commands_free_a_server_that_is_full_of_old_revisions(tmp_path, request):
    plan = process_plan("etcd")  # etcd's official image has no shell
    small_server = etcd_fixtures._process(
        plan, tmp_path, "http", (), "--quota-backend-bytes=2000000"
    )
    request.addfinalizer(small_server.kill)
    small_server.start()

    def overwrite(store, session):
        version = ABSENT
        for _ in range(3000):
            version = store.commit("big", version, b"x" * 100_000, session, ()).version

    with contextlib.closing(open_etcd(settings_for(small_server), "other", TTL)) as store:
        assert "NOSPACE" in str(failed(lambda: overwrite(store, store.open_session(HOUR, "me"))))
        [commands] = blocks_of("reference/stores/etcd.md", "Full etcd")
        programs = f"{Path(plan.target).parent}:{os.environ['PATH']}"
        variables = {"PATH": programs, "ETCDCTL_ENDPOINTS": small_server.address}
        shell(commands, tmp_path, **{**plan.env, **variables})
        assert store.read("big").value == b"x" * 100_000
    with Client(connected(small_server)) as client:
        client.begin("vm", Job.MODIFY).end()


def test_full_server_refuses_at_once_and_lets_the_client_close(
    small_server: EtcdNode, new_client: Callable[[], Any]
) -> None:
    with new_client() as other, new_client() as client:
        alone = client.begin("vm-1", Job.MODIFY)
        backup = client.begin_async("vm-2", "backup", on_owner_loss="release")
        step = backup.nested()
        other_reader = other.acquire("template", shared=True)
        reader = client.acquire("template", shared=True)
        fill_from_outside(small_server)
        assert failed(lambda: client.begin("vm-3", Job.MODIFY)).full
        alone.end()
        for lease in (step, reader):  # the record is not empty afterwards
            with pytest.raises(OutcomeUnknown, match=r"has not ended yet.*the store is full"):
                lease.end()
        client.close()
        assert other.status("vm-2").idle
        other_reader.check()


def test_client_that_connects_to_a_full_server_reads_and_later_begins(
    small_server: EtcdNode, client: Any, new_client: Callable[..., Any]
) -> None:
    lease = client.begin("vm", Job.MODIFY)
    fill_from_outside(small_server)
    with new_client() as late:
        assert [status.vm for status in late.list()] == ["vm"]
        assert not late.status("vm").idle
        assert failed(lambda: late.begin("vm-2", Job.MODIFY)).full
    with Client(connected(small_server), ttl=TTL) as late:
        free_space(small_server)
        try_until(lambda: late.begin("vm-2", Job.MODIFY)).end()
    lease.end()


def test_commands_can_look_at_a_full_server(small_server: EtcdNode, tmp_path: Path) -> None:
    config = tmp_path / "distjob.yaml"
    config.write_text(
        json.dumps({"etcd": {"endpoints": [small_server.address]}, "disposable": True})
    )

    def run(*arguments: str) -> str:
        command = [sys.executable, "-m", "distjob", "--config", str(config), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    with Client(connected(small_server), ttl=TTL) as client, client.begin("vm-1", Job.MODIFY):
        fill_from_outside(small_server)
        assert "modify" in run("ls")
        assert "modify" in run("status", "vm-1")
        assert "has raised NOSPACE" in run("doctor")
    assert run("init").strip()


def test_begin_rejected_by_a_full_server_does_not_hold_the_job(
    small_server: EtcdNode, client: Any
) -> None:
    """Threads begin jobs while etcd fills up. Only the granted jobs may be stored."""
    held: dict[str, Lease] = {}
    refusals: list[str] = []
    filled: set[str] = set()

    def begin_until_refused(worker: int) -> None:
        for number in itertools.count():
            vm = f"vm-{worker}-{number}"
            try:
                held[vm] = client.begin(vm, Job.MODIFY, wait=0.3)
            except BackendUnavailable as error:
                refusals.append(str(error))
                return

    with contextlib.closing(connected(small_server)) as store:
        with ThreadPoolExecutor(WORKERS + 1) as pool:
            begins = [pool.submit(begin_until_refused, worker) for worker in range(WORKERS)]
            filling = pool.submit(fill, store, store.open_session(60.0, "me"), filled)
            assert isinstance(filling.exception(), BackendUnavailable)
            for future in begins:
                future.result()
        assert len(refusals) == WORKERS
        assert all("NOSPACE" in refusal for refusal in refusals)
        assert {vm for vm, _ in store.scan()} == held.keys() | filled
        assert all(store.read(vm).version == lease.token for vm, lease in held.items())
        if refuses_even_deletions(small_server):
            free_space(small_server)
        for lease in held.values():
            lease.end()
        assert not {vm for vm, _ in store.scan() if vm.startswith("vm-")}


def test_unanswered_commit_is_settled_once_space_is_freed(small_server: EtcdNode) -> None:
    """`settle` writes, so a full server rejects it and the commit's outcome stays unknown."""
    with Proxy((small_server.host, small_server.port)) as proxy, contextlib.ExitStack() as closing:
        store = connected(small_server)
        closing.callback(store.close)
        section = EtcdSettings(endpoints=(proxy.address,), timeout=0.5)
        proxied = open_etcd(section, "default", TTL)
        closing.callback(proxied.close)
        session = store.open_session(60.0, "me")
        proxy.hold_next_request(holding=b"/vm/vm")
        assert failed(lambda: proxied.commit("vm", ABSENT, b"late", session, ())).unanswered
        failed(lambda: fill(store, session, set()))
        assert "NOSPACE" in str(failed(lambda: store.settle(session)))
        free_space(small_server)
        store.settle(session)
        before = int(small_server.status()["raftAppliedIndex"])
        proxy.release()
        until(lambda: int(small_server.status()["raftAppliedIndex"]) > before)
        assert store.read("vm").value is None


# -- resolving a rejected commit from the key's history (the rejection is simulated) --------------

OWN_VALUE, OTHER_VALUE, REMOVED = b"mine", b"others", None


def resolve(store: Store, expected: int) -> Reply:
    """Resolve a commit of `OWN_VALUE` as if etcd had rejected it with NOSPACE; return its reply."""
    source = connection_of(store)
    refusal = Failure(Code.RESOURCE_EXHAUSTED, NO_SPACE).fault("here:1", change=True)
    commit = Commit(source.layout, "vm", expected, OWN_VALUE, "me", ())
    # `run_sync` runs a coroutine synchronously.
    return run_sync(resolve_commit(source.cluster, commit, refusal, source.cluster.deadline()))


def unresolved_outcome(store: Store, expected: int) -> str:
    """Assert that resolving raises the rejection again, and return whether the write was made."""
    with pytest.raises(EtcdError, match="NOSPACE") as caught:
        resolve(store, expected)
    # "no" or "unknown". A commit that is known to be applied raises no error.
    return caught.value.applied


Write = Callable[..., list[int]]


@pytest.fixture
def write(normal_store: Store) -> Write:
    """Return a function that commits values in order (None deletes) and returns their versions."""
    session = normal_store.open_session(60.0, "me")

    def write(*values: bytes | None) -> list[int]:
        versions = []
        for value in values:
            reply = normal_store.commit("vm", normal_store.read("vm").version, value, session, ())
            assert isinstance(reply, Committed)
            versions.append(reply.version)
        return versions

    return write


@pytest.fixture
def normal_store(etcd_server: EtcdNode, fresh_namespace: str) -> Iterator[Store]:
    with contextlib.closing(
        open_etcd(EtcdSettings(endpoints=(etcd_server.address,)), fresh_namespace)
    ) as store:
        yield store


def test_commit_was_not_applied_if_the_version_is_unchanged(
    normal_store: Store, write: Write
) -> None:
    assert unresolved_outcome(normal_store, ABSENT) == "no"
    (version,) = write(OTHER_VALUE)
    assert unresolved_outcome(normal_store, version) == "no"


@pytest.mark.parametrize(
    "later_values", [[], [OTHER_VALUE], [OTHER_VALUE, OTHER_VALUE, OTHER_VALUE]]
)
def test_applied_commit_is_found_in_the_history(
    normal_store: Store, write: Write, later_values: list[bytes]
) -> None:
    """The commit is also found if other writes have followed it."""
    applied_version, *_ = write(OWN_VALUE, *later_values)
    assert resolve(normal_store, ABSENT) == Committed(applied_version)
    expected, applied_version, *_ = write(OTHER_VALUE, OWN_VALUE, *later_values)
    assert resolve(normal_store, expected) == Committed(applied_version)


def test_commit_is_stale_if_another_write_came_first(normal_store: Store, write: Write) -> None:
    first, _, last = write(OTHER_VALUE, OTHER_VALUE, OTHER_VALUE)
    assert resolve(normal_store, ABSENT) == Stale(last, OTHER_VALUE)
    assert resolve(normal_store, first) == Stale(last, OTHER_VALUE)
    *_, last = write(REMOVED, OTHER_VALUE)
    assert resolve(normal_store, ABSENT) == Stale(last, OTHER_VALUE)


@pytest.mark.parametrize(
    "later_values", [[REMOVED], [REMOVED, OTHER_VALUE], [OWN_VALUE, REMOVED, OTHER_VALUE]]
)
def test_outcome_is_unknown_after_a_deletion(
    normal_store: Store, write: Write, later_values: list[bytes | None]
) -> None:
    first, *_ = write(OTHER_VALUE, *later_values)
    assert unresolved_outcome(normal_store, first) == "unknown"


def test_outcome_is_unknown_after_compaction(
    normal_store: Store, write: Write, etcd_server: EtcdNode
) -> None:
    first, *_, last = write(OTHER_VALUE, OWN_VALUE, OTHER_VALUE)
    # A version is etcd's revision plus the namespace's base.
    etcd_server.cli("compact", str(last - connection_of(normal_store).layout.base))
    assert unresolved_outcome(normal_store, first) == "unknown"
