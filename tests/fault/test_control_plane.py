"""Test docs/examples/control-plane, whose services run in containers with a real libvirt daemon."""

from __future__ import annotations

import os
import secrets
import subprocess
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from support.servers.plan import compose_command, prepared, run, skip_missing, skip_missing_libvirt
from support.servers.reaper import name_of_this_run

COMPOSE = Path(__file__).parent.parent.parent / "docs/examples/control-plane/compose.yaml"
IMAGE = os.environ.get("DISTJOB_LIBVIRT_IMAGE", "distjob-libvirt:debian")
Compose = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture
def compose() -> Iterator[Compose]:
    """Yield a function that runs `docker compose` on the example, and clean up afterwards."""
    redis = prepared("redis")
    if redis.origin != "docker":
        skip_missing(f"the example runs in Docker, and here it would be {redis}")
    if run("docker", "image", "inspect", IMAGE) is None:
        skip_missing_libvirt(f"no image {IMAGE}: deploy/build-images.sh libvirt")
    # The containers use this interpreter's packages, some of which are compiled.
    version = run("docker", "run", "--rm", "--network=none", IMAGE, "python3", "-V") or ""
    if not version.startswith(f"Python {sysconfig.get_python_version()}."):
        skip_missing_libvirt(f"run the tests with the image's Python, {version}")
    project = f"{name_of_this_run()}-{secrets.token_hex(4)}"
    environment = os.environ | {
        "DISTJOB_REDIS_IMAGE": redis.target,
        "DISTJOB_LIBVIRT_IMAGE": IMAGE,
        "CONTROL_PLANE_SITE": sysconfig.get_path("purelib"),
    }

    def compose(*args: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*compose_command().split(), "-f", str(COMPOSE), "-p", project, *args],
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=100,
        )

    try:
        yield compose
    finally:
        compose("down", "-v", "-t", "0")


def test_no_change_is_lost_and_the_others_continue_after_a_killed_controller(
    compose: Compose,
) -> None:
    result = compose("run", "--rm", "summary")
    output = f"{result.stdout}{result.stderr}{compose('logs', '--tail', '20').stdout}"
    assert result.returncode == 0, output
    for line in (
        "b: killed in round 5 while it held the job; responds: False",
        "the VM grew by 45056 KiB in 44 rounds of 1024 KiB; running: True",
        "left in the store: nothing",
    ):
        assert line in result.stdout, output
