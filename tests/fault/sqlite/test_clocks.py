"""Containers that share a database but not a clock or boot id do not expire live sessions."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from distjob import JobTimeout, connect
from support.plugins.processes import end

TTL = 3.0
HOLDER = """
import sys, distjob
with distjob.connect(sys.argv[1]) as jobs, jobs.begin("vm", "modify") as lease:
    print("held", flush=True)
    sys.stdin.read()
    lease.check()
print("ended", flush=True)
"""
# Command prefixes that run a process with a shifted boot clock, or with another boot id.
OWN_CLOCK = ("unshare", "--time", "--boottime", "100000", "--fork", "--kill-child")
OWN_BOOT_ID = (
    *("unshare", "--mount", "sh", "-c"),
    'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"',
)


def prefix_or_skip(prefix: tuple[str, ...], folder: Path) -> tuple[str, ...]:
    """Return the complete ``unshare`` command prefix, or skip the test if it cannot run here."""
    if "--mount" in prefix:
        (folder / "boot_id").write_text("11111111-2222-3333-4444-555555555555\n")
        prefix = (*prefix, str(folder / "boot_id"))
    if not shutil.which("unshare") or os.geteuid():
        pytest.skip("creating namespaces requires root and unshare")
    if subprocess.run([*prefix, "true"], check=False, capture_output=True).returncode:
        pytest.skip("this kind of namespace is not available")
    return prefix


@pytest.mark.parametrize("prefix", [OWN_CLOCK, OWN_BOOT_ID], ids=["clock", "boot id"])
@pytest.mark.third_tier
def test_holder_with_another_clock_or_boot_id_expires_only_after_it_dies(
    prefix: tuple[str, ...], tmp_path: Path
) -> None:
    config = tmp_path / "distjob.json"  # JSON is YAML
    settings = {"session": {"ttl": TTL}, "sqlite": {"path": str(tmp_path / "jobs.db")}}
    config.write_text(json.dumps(settings))
    holder = subprocess.Popen(
        [*prefix_or_skip(prefix, tmp_path), sys.executable, "-c", HOLDER, str(config)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert holder.stdin
    assert holder.stdout
    try:
        assert holder.stdout.readline() == "held\n"
        with connect(config) as jobs:
            with pytest.raises(JobTimeout):  # the wait is longer than the holder's TTL
                jobs.begin("vm", "modify", wait=2 * TTL)
            holder.kill()
            jobs.begin("vm", "modify", wait=20 * TTL).end()  # the dead holder's session expires
    finally:
        end(holder)
