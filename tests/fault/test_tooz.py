"""Run tooz's own lock tests against the distjob driver for each store."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.fixtures.stores import section_of

SCRIPT = Path(__file__).parent.parent / "scripts" / "run_tooz_suite.py"
SHARED_LOCK_TESTS = {
    "test_get_lock_locking_exclusive_and_shared",
    "test_get_lock_locking_shared_and_exclusive",
    "test_get_shared_lock",
    "test_get_shared_lock_locking_same_lock_twice",
    "test_get_shared_lock_locking_two_lock",
}
"""These tests are skipped because the driver raises tooz.NotImplemented for shared locks."""
HEARTBEAT_TESTS = {"test_heartbeat", "test_heartbeat_loop"}
NETWORK_TESTS = {"test_connection_error_bad_host"}


def coordinator_url(kind: str, request: pytest.FixtureRequest, folder: Path) -> str:
    section = section_of(kind, request, folder)
    match kind:
        case "sqlite":
            return f"distjob+sqlite://{section['path']}"
        case "redis":
            return f"distjob+{section['url']}"
        case "etcd":
            return f"distjob+etcd://{','.join(section['endpoints'])}"
    return f"distjob+zookeeper://{section['hosts']}"


@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
def test_tooz_lock_suite_passes(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    pytest.importorskip("tooz.tests.test_coordination")
    url = coordinator_url(kind, request, tmp_path)
    separator = "&" if "?" in url else "?"
    environment = os.environ | {"TOOZ_TEST_URL": f"{url}{separator}namespace={fresh_namespace}"}
    result = subprocess.run(
        [sys.executable, str(SCRIPT)],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
        timeout=100,
    )
    report = json.loads(result.stdout)
    assert report["failed"] == {}
    assert {"test_get_lock", "test_get_lock_release_broken", *NETWORK_TESTS} <= {
        *report["passed"],
        *(NETWORK_TESTS if kind == "sqlite" else ()),
    }
    assert set(report["skipped"]) == SHARED_LOCK_TESTS | HEARTBEAT_TESTS | (
        NETWORK_TESTS if kind == "sqlite" else set()
    )
