"""Controllers of 0.3.0 share a namespace with ours, although they run another commit script.

Their end of a job keeps the joins that it has not seen. The record that it writes, and the wake-up,
then have appended entries, and a later version than the grant.
"""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import distjob
from compat.releases import RELEASES, environment_for
from distjob_redis.layout import Layout
from support.wait import until

TIMEOUT = 60.0
OLD_CONTROLLER = """if True:
    import json, sys, distjob
    with distjob.connect(json.loads(sys.argv[1])) as jobs:
        with jobs.begin("vm", "modify", wait=60) as job:
            print(distjob.__file__, job.token, flush=True)
            sys.stdin.readline()
            print(len(jobs.status("vm").waiters), flush=True)
            sys.stdin.read()
"""


def test_waiter_is_woken_by_an_end_that_keeps_a_join(
    redis_server, fresh_namespace, admin, start, tmp_path
):
    [release] = [release for release in RELEASES if release.version == "0.3.0"]
    if not release.is_in_clone():
        pytest.skip(f"this checkout lacks commit {release.commit}")
    release.check_out(tmp_path)
    # With this TTL no waiter polls in time, so a missing wake-up fails the test.
    settings = {"redis": {"url": redis_server.url}, "namespace": fresh_namespace}
    settings["session"] = {"ttl": 4 * TIMEOUT}

    def start_old():
        command = [sys.executable, "-P", "-c", OLD_CONTROLLER, json.dumps(settings)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return start(command, env=environment_for(tmp_path), **pipes)

    def token_of(process):
        file, token = process.stdout.readline().split()
        assert file == f"{tmp_path}/distjob/__init__.py"
        return int(token)

    first = start_old()
    first_token = token_of(first)
    with ThreadPoolExecutor(1) as pool, distjob.connect(settings) as jobs:
        waiter = pool.submit(jobs.begin, "vm", "modify", wait=TIMEOUT)
        until(lambda: jobs.status("vm").waiters, TIMEOUT)
        print(file=first.stdin, flush=True)
        assert first.stdout.readline() == "1\n", "the holder must know of the first waiter"
        last = start_old()
        until(lambda: len(jobs.status("vm").waiters) == 2, TIMEOUT)
        first.stdin.close()
        with waiter.result(TIMEOUT) as lease:
            assert b"\n" in admin.get(Layout(fresh_namespace).vm("vm")), "the join was not kept"
            assert jobs.status("vm").holders[0].token == lease.token > first_token
        assert token_of(last) > lease.token
        last.stdin.close()
        assert (first.wait(TIMEOUT), last.wait(TIMEOUT)) == (0, 0)
        assert jobs.list() == []
