"""On a real Redis, the end of a job keeps the joins that it has not seen; see rules/tail.py.

In each test the holder knows of the first waiter only, and later waiters append to the record.
"""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import distjob
from compat.releases import RELEASES, environment_for
from distjob import Job
from distjob.config import load, open_backend
from distjob.store import Committed, Stale
from distjob_redis.layout import COMMIT
from support.wait import until

TIMEOUT = 60.0
OLD_CONTROLLER = """if True:
    import json, sys, distjob
    from distjob.protocol.tries import Tries
    Tries.crowded = property(lambda self: sys.argv[2] == "appends" and self.refused)
    with distjob.connect(json.loads(sys.argv[1])) as jobs:
        with jobs.begin("vm", "modify", wait=60) as job:
            print(distjob.__file__, job.token, flush=True)
            sys.stdin.read()
"""


class Crowd:
    """A holder, whose commits are recorded and go through a proxy, and the waiters behind it."""

    def __init__(self, settings, proxy, stack):
        self.settings, self.stack = settings, stack
        self.pool = stack.enter_context(ThreadPoolExecutor(4))
        store = open_backend(load(settings | {"redis": {"url": f"redis://{proxy.address}"}}))
        self.replies, commit = [], store.commit

        def recorded(*args):
            self.replies.append(type(reply := commit(*args)))
            return reply

        store.commit = recorded
        self.holder = stack.enter_context(distjob.Client(store, ttl=TIMEOUT))
        self.observer = stack.enter_context(distjob.connect(settings))
        self.lease = self.holder.begin("vm", Job.MODIFY)
        self.replies.clear()

    def join(self, start):
        """Call ``start``, which begins a job in the background, and wait until that is queued."""
        before = len(self.observer.status("vm").waiters)
        started = start()
        until(lambda: len(self.observer.status("vm").waiters) > before, TIMEOUT)
        until(lambda: self.holder._state.cache.snapshots["vm"].record.queue, TIMEOUT)
        return started

    def wait_for_job(self):
        """Queue a request of a new client, and return the future of its lease."""
        client = self.stack.enter_context(distjob.connect(self.settings))
        return self.join(lambda: self.pool.submit(client.begin, "vm", Job.MODIFY, wait=TIMEOUT))


@pytest.fixture
def crowd(redis_server, fresh_namespace, proxy):
    # With this TTL no waiter polls in time, so a missing wake-up fails the test.
    session = {"ttl": 4 * TIMEOUT}
    settings = {"redis": {"url": redis_server.url}, "namespace": fresh_namespace}
    with ExitStack() as stack:
        yield Crowd(settings | {"session": session}, proxy, stack)


def end_in_order(crowd, futures):
    """Check that each waiter gets the job in turn, with the token that the record shows."""
    tokens = [crowd.lease.token]
    for future in futures:
        with future.result(TIMEOUT) as lease:
            assert crowd.observer.status("vm").holders[0].token == lease.token > tokens[-1]
            tokens.append(lease.token)
    assert crowd.observer.list() == []


def test_end_is_not_refused_for_unseen_joins(crowd):
    futures = [crowd.wait_for_job() for _ in range(3)]
    crowd.lease.end()
    assert crowd.replies == [Committed]
    end_in_order(crowd, futures)


def test_end_whose_reply_is_lost_keeps_each_join_once(crowd, proxy):
    futures = [crowd.wait_for_job() for _ in range(3)]
    proxy.drop_next_reply(COMMIT.digest.encode())
    crowd.lease.end()
    assert crowd.replies == [], "the first commit was applied, so no other is needed"
    assert len(crowd.observer.status("vm").waiters) == 2
    end_in_order(crowd, futures)


def test_end_that_frees_a_slot_is_refused_and_then_grants_the_unseen_waiter(crowd):
    with crowd.observer.begin_agent("vm", "query") as agent_job:
        other = crowd.stack.enter_context(distjob.connect(crowd.settings))
        first = crowd.join(lambda: crowd.pool.submit(other.begin_agent, "vm", "query", wait=60))
        second = crowd.wait_for_job()
        crowd.lease.end()
        assert crowd.replies == [Stale, Committed]
        second.result(TIMEOUT).end()
        agent_job.check()
    first.result(TIMEOUT).end()


def test_controllers_of_the_last_release_are_kept_and_read_kept_joins(crowd, start, tmp_path):
    [release] = [release for release in RELEASES if release.version == "0.2.0"]
    if not release.is_in_clone():
        pytest.skip(f"this checkout lacks commit {release.commit}")
    release.check_out(tmp_path)

    def start_old(how):
        command = [sys.executable, "-P", "-c", OLD_CONTROLLER, json.dumps(crowd.settings), how]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return crowd.join(lambda: start(command, env=environment_for(tmp_path), **pipes))

    old = [start_old("commits"), start_old("appends")]
    new = crowd.wait_for_job()
    crowd.lease.end()
    assert crowd.replies == [Committed]
    last_token = crowd.lease.token
    for process in old:
        file, token = process.stdout.readline().split()
        assert file == f"{tmp_path}/distjob/__init__.py"
        assert crowd.observer.status("vm").holders[0].token == int(token) > last_token
        last_token = int(token)
        process.stdin.close()
        assert process.wait(TIMEOUT) == 0
    end_in_order(crowd, [new])
