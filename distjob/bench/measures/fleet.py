"""Measure whole commands, each in a new process, beside many idle guests.

One namespace grows from size to size. The baseline of ``run`` and the hook is an empty namespace,
and that of ``ls`` and ``sync`` has the smallest default size.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import msgspec

from distjob.bench.comparison import Comparison, MeasurementFailed
from distjob.bench.context import BenchContext
from distjob.bench.fleet import GUESTS_PER_HOST, Fleet, guest
from distjob.placement import virsh
from distjob.placement.host import Host
from distjob.sync.client import connect

# A child's peak memory starts at that of its parent, so a small process starts the command.
_LAUNCHER = """if True:
    import os, sys, time
    pids = {"DAEMON_PID": str(os.getppid()), "HOOK_PID": str(os.getpid())}
    success, *command = (pids.get(word, word) for word in sys.argv[1:])
    start = time.perf_counter()
    _, status, usage = os.wait4(os.posix_spawn(command[0], command, os.environ), 0)
    print("", time.perf_counter() - start, usage.ru_maxrss)
    sys.exit(os.waitstatus_to_exitcode(status) != int(success))
"""
_DOMAIN = """<domain type='test'><name>{0.name}</name><uuid>{0.vm}</uuid><memory>1024</memory>
<os><type>hvm</type></os></domain>"""
_NEW_GUEST = guest(-1)
_HOOK_CALL = "call", "{}/qemu", "DAEMON_PID", "HOOK_PID", _NEW_GUEST.name, "prepare"
_HOOK_ALLOWS = 10
"""The exit code with which the hook admits a start."""
_COMMANDS = {
    "run NAME": ("run", guest(0).name, "--job", "modify", "--", "true"),
    "hook": ("libvirt", "hook", *_HOOK_CALL),
    "ls": ("ls",),
    "sync": ("libvirt", "sync", "--connect=test://{}/node.xml", "--hook-settings={}/hook.conf"),
}


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return the cases of each size, smallest first. ``--size`` can add further sizes."""
    defaults = bench.full_or_quick((1000, 10_000, 100_000), (30, 60))
    fleet, empty, small = (Fleet(bench, name) for name in ("fleet", "empty", "small"))
    cases = []
    for size in sorted({*defaults, *(n for n in bench.sizes if n >= GUESTS_PER_HOST)}):
        subjects = {"store": partial(_fill, fleet, size)}
        cases.append(Comparison(f"{size:,} guests", size, subjects, 1, "store"))
        for name in _COMMANDS:
            other, count = (small, defaults[0]) if name in ("ls", "sync") else (empty, 0)
            baseline = f"{name}, {count:,} guests" if count else f"{name}, empty namespace"
            subjects = {
                baseline: partial(_sample, bench, other, count, name),
                name: partial(_sample, bench, fleet, size, name),
            }
            rounds = bench.full_or_quick(5, 1)
            cases.append(Comparison(f"{size:,} guests", size, subjects, rounds, baseline))
    return cases


def _fill(fleet: Fleet, size: int) -> dict[str, float]:
    fleet.grow(size)
    return {"fill s": fleet.seconds, "MB per 10,000": fleet.stored_bytes / 1e6 * 10_000 / size}


def _sample(bench: BenchContext, fleet: Fleet, size: int, name: str) -> dict[str, float]:
    """Run one command on the first host of ``fleet``."""
    fleet.grow(size)
    settings = msgspec.structs.replace(bench.settings, namespace=fleet.namespace)
    keys = "namespace", "disposable", "backend", "session"
    config = {key: _plain(getattr(settings, key)) for key in keys}
    config[settings.backend] = _plain(settings.section)
    domains = "".join(_DOMAIN.format(guest(number)) for number in range(GUESTS_PER_HOST))
    with tempfile.TemporaryDirectory() as folder:  # only its owner can read the passwords
        Path(folder, "distjob.yaml").write_text(json.dumps(config), encoding="utf-8")
        Path(folder, "node.xml").write_text(f"<node>{domains}</node>", encoding="utf-8")
        Path(folder, "hook.conf").touch()
        figures = _run(name, folder)
    if name == "hook":
        with connect(settings) as jobs:
            Host(jobs, guest(0).hosts[0]).release(_NEW_GUEST.vm)
    return figures


def _run(name: str, folder: str) -> dict[str, float]:
    environment = {
        **{k: v for k, v in os.environ.items() if not k.startswith(("DISTJOB_", "LIBVIRT_"))},
        "DISTJOB_CONFIG": f"{folder}/distjob.yaml",
        "DISTJOB_HOST": guest(0).hosts[0],
        "DISTJOB_HOOK_REQUIRE_JOB": "no",
        "DISTJOB_HOOK_STATE": f"{folder}/state",
        "DISTJOB_HOOK_DEFINITIONS": folder,
        # The lookup must not ask this machine's daemon. Without a client, any URI is an error.
        "VIRSH_DEFAULT_CONNECT_URI": "test:///default" if virsh.has_client() else "",
        "watchdog": "yes",  # as the hook's launcher sets it
    }
    success, xml = (_HOOK_ALLOWS, _DOMAIN.format(_NEW_GUEST)) if name == "hook" else (0, "")
    command = [sys.executable, "-Sc", _LAUNCHER, str(success), sys.executable, "-m", "distjob"]
    command += [word.format(folder) for word in _COMMANDS[name]]
    result = subprocess.run(
        command, input=xml, env=environment, capture_output=True, text=True, check=False
    )
    if result.returncode:
        raise MeasurementFailed(result.stderr.strip().rpartition("\n")[2] or "the command failed")
    seconds, kibibytes = map(float, result.stdout.split()[-2:])
    return {"ms": 1000 * seconds, "peak MB": kibibytes * 1024 / 1e6}


def _plain(value: object) -> object:
    """Return a setting as a file would have it, with its secrets and without defaults."""
    if isinstance(value, msgspec.Struct):
        fields = ((field, getattr(value, field.name)) for field in msgspec.structs.fields(value))
        return {field.encode_name: _plain(item) for field, item in fields if item != field.default}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    return str(value).replace("${", "$${") if isinstance(value, str | Path) else value
