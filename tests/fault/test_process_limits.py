"""A connect that reaches a limit of the process names that limit, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.fixtures.stores import settings_of

SCRIPT = Path(__file__).parents[1] / "scripts" / "connect_at_limits.py"
MESSAGES = {"threads": ("too many threads", "TasksMax"), "files": ("open files", "LimitNOFILE")}


@pytest.mark.parametrize("limit", MESSAGES)
@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
def test_connect_fails_cleanly_at_each_step(kind, api, limit, request, tmp_path, fresh_namespace):
    settings = json.dumps(settings_of(kind, request, tmp_path, fresh_namespace) | {"history": True})
    # With a name, the lookup needs a thread and files too.
    command = [sys.executable, SCRIPT, limit, api, settings.replace("127.0.0.1", "localhost")]
    environment = os.environ | {"MALLOC_ARENA_MAX": "1"}
    result = subprocess.run(
        command, env=environment, capture_output=True, text=True, check=False, timeout=200
    )
    assert result.returncode == 0, result.stderr
    *failures, success = map(json.loads, result.stdout.splitlines())
    assert failures
    assert success == {"error": None, "left": {}}, result.stdout
    for failure in failures:
        assert failure["left"] == {}, result.stdout
        assert failure["error"].startswith("BackendUnavailable: "), result.stdout
        assert all(text in failure["error"] for text in MESSAGES[limit]), result.stdout
    assert "Traceback" not in result.stderr
    assert "never closed" not in result.stderr


@pytest.mark.parametrize("room", [0, 1, 2])
def test_first_wait_without_free_files_is_an_error_of_the_store(room):
    """A client's thread may begin that wait only after connect has returned."""
    code = f"""if True:
        from connect_at_limits import limited, usage
        from distjob.backend.connection import StoreError
        from distjob.backend.runtime import run_sync
        from distjob.backend.threads import Threads
        import os
        wakeup, (file, _), before = Threads().wakeup, os.pipe(), usage()
        try:
            with limited("files", {room}):
                run_sync(wakeup.wait(0, [file]))
        except StoreError as error:
            print(error, usage() == before)
        run_sync(wakeup.wait(0, [file]))
    """
    output = subprocess.check_output([sys.executable, "-c", code], cwd=SCRIPT.parent, text=True)
    assert output.endswith("Too many open files True\n")
