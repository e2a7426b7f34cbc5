"""A client of each store works under the system call filter of each shipped systemd unit."""

from __future__ import annotations

import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest

from distjob import connect
from support.fixtures.serve import TOKEN, run_serve
from support.fixtures.stores import settings_of
from support.servers.plan import DEPLOYMENTS, skip_missing
from support.wait import until

pytestmark = pytest.mark.third_tier
FILTERS = {
    lines: unit.name
    for unit in sorted(DEPLOYMENTS.rglob("*.service"))
    if (lines := tuple(re.findall(r"(?m)^SystemCallFilter=(.*)", unit.read_text())))
}
"""Each distinct filter, and one unit that has it."""
# A forbidden call kills the process here, even if the unit makes it fail with an error, so that no
# failure is hidden. libseccomp is a dependency of systemd.
LOAD_FILTER = """
import ctypes
KILL_PROCESS, ALLOW = ctypes.c_uint32(0x80000000), 0x7FFF0000
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(KILL_PROCESS))
for name in {names}:
    if (number := seccomp.seccomp_syscall_resolve_name(name.encode())) >= 0:
        assert seccomp.seccomp_rule_add(rules, ALLOW, number, 0) == 0
assert seccomp.seccomp_load(rules) == 0
"""


@cache
def expand(name: str) -> frozenset[str]:
    """Return the system calls in a group such as ``@chown``, or the call ``name`` itself."""
    if not name.startswith("@"):
        return frozenset([name])
    analyze = shutil.which("systemd-analyze") or skip_missing("no systemd-analyze")
    _, *lines = subprocess.check_output([analyze, "syscall-filter", name], text=True).splitlines()
    members = [line.strip() for line in lines if line.strip() and "#" not in line]
    return frozenset().union(*map(expand, members))


def allowed_calls(lines: tuple[str, ...]) -> list[str]:
    allowed = expand("@default")
    for line in lines:
        named = frozenset().union(*map(expand, line.removeprefix("~").split()))
        allowed = allowed - named if line.startswith("~") else allowed | named
    return sorted(allowed)


@pytest.mark.parametrize("lines", FILTERS, ids=FILTERS.get)
@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
def test_store_is_read_and_written_without_a_forbidden_system_call(
    kind: str,
    lines: tuple[str, ...],
    request: pytest.FixtureRequest,
    tmp_path: Path,
    fresh_namespace: str,
) -> None:
    setup = LOAD_FILTER.format(names=allowed_calls(lines))
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    with connect(settings) as jobs, run_serve(settings, tmp_path, setup=setup) as server:
        jobs.begin_async("vm", "backup", on_owner_loss="orphan").detach()
        until(lambda: server.request("/v1/vms").json.get("vms"))
        assert server.request("/v1/discard", {"vm": "vm"}, token=TOKEN).status == 200
        server.process.terminate()
        assert server.process.wait(60) == 0
