"""A busy host does not pass for an outage. CI runs this alone, because it starves other tests."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import distjob
from distjob.hypervisor.outage import OutageMemory
from distjob.hypervisor.settings import HostSettings, read_variables
from distjob.placement.host import Host
from support.fixtures.hosts import HOOK
from support.fixtures.stores import settings_of

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(
    ("kind", "no_store"),
    [("redis", "allow"), ("redis", "refuse"), ("etcd", "allow"), ("zookeeper", "allow")],
)
def test_100_simultaneous_starts_on_two_cores_are_all_checked(
    kind, no_store, request, tmp_path, fresh_namespace
) -> None:
    store = settings_of(kind, request, tmp_path, fresh_namespace)
    (config := tmp_path / "distjob.yaml").write_text(json.dumps(store))
    (tmp_path / "qemu.d").mkdir()
    (hook := tmp_path / "qemu.d/distjob").symlink_to(HOOK)
    (tmp_path / "distjob.conf").write_text(
        f"DISTJOB={Path(sys.executable).with_name('distjob')} DISTJOB_CONFIG={config}\n"
        f"DISTJOB_HOST=b DISTJOB_HOOK_STATE={tmp_path}/state DISTJOB_HOOK_REQUIRE_JOB=no\n"
        f"DISTJOB_HOOK_NO_STORE={no_store}\n"
    )
    cores = ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))
    owners = {str(uuid.uuid4()): host for host in "ab" * 50}
    with distjob.connect(store) as jobs:
        for vm in list(owners)[::2]:
            Host(jobs, "a").start(vm, vm)

    memory = OutageMemory(HostSettings(read_variables(tmp_path / "distjob.conf")))
    if no_store == "allow":  # the store has just returned, so that the first calls may be brief
        (tmp_path / "state").mkdir()
        memory.note_silence(math.inf)
        assert memory.is_recent()

    def start(vm: str) -> tuple[str, int, str]:
        command = "taskset", "-c", cores, "sh", hook, vm, "prepare", "begin", "-"
        xml = f"<domain><uuid>{vm}</uuid></domain>"
        end = subprocess.run(command, input=xml, capture_output=True, text=True, check=False)
        return owners[vm], end.returncode, "on a" if "is on host 'a'" in end.stderr else end.stderr

    with ThreadPoolExecutor(len(owners)) as pool:
        assert Counter(pool.map(start, owners)) == {("a", 1, "on a"): 50, ("b", 0, ""): 50}
    with distjob.connect(store) as jobs:
        assert {one.vm: "".join(one.hosts) for one in jobs.placements()} == owners
