"""Test a controller that is killed or stopped while it waits for a job that can be orphaned.

The holder's end grants the job to that controller, because its session has not expired yet. The
controller never started the work, so the job must not become an orphan when the session expires.
"""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distjob import Job, connect
from support.wait import until

TTL = 2.0
WAITER_PROGRAM = """
import sys, distjob
with distjob.connect(sys.argv[1]) as jobs:
    jobs.begin_async("vm", "backup", on_owner_loss="orphan", wait=60)
"""


@pytest.mark.parametrize(
    ("config", "signum"),
    [
        ("sqlite", signal.SIGKILL),
        ("redis", signal.SIGSTOP),
        ("etcd", signal.SIGKILL),
        ("zookeeper", signal.SIGSTOP),
    ],
    indirect=["config"],
)
def test_job_granted_to_a_dead_waiter_does_not_become_an_orphan(
    config: Path, signum: signal.Signals, start: Callable[..., Any]
) -> None:
    settings = json.loads(config.read_text()) | {"session": {"ttl": TTL}}
    config.write_text(json.dumps(settings))
    with connect(config) as jobs:
        lease = jobs.begin("vm", Job.MODIFY)
        waiter = start([sys.executable, "-c", WAITER_PROGRAM, str(config)])
        until(lambda: jobs.status("vm").waiters)
        waiter.send_signal(signum)
        lease.end()
        [holder] = jobs.status("vm").holders
        assert holder.pid == waiter.pid
        jobs.begin("vm", Job.MODIFY, wait=60).end()
        assert jobs.status("vm").idle
