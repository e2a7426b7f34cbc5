"""deploy/libvirt/distjob-hook, run with the arguments, environment and XML that libvirt passes."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import distjob
from support.servers import Libvirtd, require_libvirt

pytestmark = pytest.mark.xdist_group("libvirt")
HOOK = Path(__file__).parent.parent.parent.parent / "deploy" / "libvirt" / "distjob-hook"


class HookRunner:
    """Installs the hook in ``folder``, and runs it as libvirt would for one guest."""

    def __init__(self, daemon: Libvirtd, folder: Path, **settings: str) -> None:
        guest = require_libvirt().open(daemon.uri("test")).lookupByName("test")
        self.vm = guest.UUIDString()
        self._xml = guest.XMLDesc()
        (folder / "qemu.d").mkdir()
        self._hook = shutil.copy(HOOK, folder / "qemu.d" / "distjob")
        settings["DISTJOB"] = str(Path(sys.executable).parent / "distjob")
        lines = [f"{name}={shlex.quote(value)}\n" for name, value in settings.items()]
        (folder / "distjob.conf").write_text("".join(lines))

    def run(self, operation: str) -> tuple[int, str]:
        """Run the hook and return its exit status and stderr. It must not write to stdout."""
        result = subprocess.run(
            [self._hook, "test", *operation.split(), "-"],
            input=self._xml,
            env={"LC_ALL": "C", "PATH": "/usr/bin:/bin", "HOME": "/"},
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert result.stdout == ""
        return result.returncode, result.stderr


def test_a_guest_starts_only_under_a_job(libvirtd: Libvirtd, tmp_path: Path) -> None:
    settings = tmp_path / "distjob.yaml"
    settings.write_text(f"sqlite: {{path: {tmp_path / 'jobs.db'}}}\n")
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=str(settings))
    with distjob.connect(settings) as jobs:
        status, stderr = hook.run("prepare begin")
        assert status == 1
        assert f"no job is held that allows starting test ({hook.vm})" in stderr
        assert hook.run("reconnect begin") == (0, "")
        with jobs.begin_async(hook.vm, "start"):
            assert hook.run("prepare begin") == (0, "")
        with jobs.begin_async(hook.vm, "save"):
            assert hook.run("prepare begin")[0] == 1
        with jobs.begin(hook.vm, "query", agent="modify"):
            assert hook.run("prepare begin")[0] == 1
        with jobs.begin(hook.vm, "modify", agent="modify"):
            assert hook.run("prepare begin") == (0, "")


@pytest.mark.parametrize(("choice", "status"), [("refuse", 1), ("allow", 0)])
def test_unreachable_store_refuses_or_allows_the_start_as_configured(
    libvirtd: Libvirtd, tmp_path: Path, choice: str, status: int
) -> None:
    settings = tmp_path / "distjob.yaml"
    settings.write_text(f"backend: redis\nredis: {{url: 'unix://{tmp_path}/missing.sock'}}\n")
    choices = {"DISTJOB_CONFIG": str(settings), "DISTJOB_HOOK_NO_STORE": choice}
    hook = HookRunner(libvirtd, tmp_path, **choices)
    exit_status, stderr = hook.run("prepare begin")
    assert exit_status == status
    assert f"of test ({hook.vm}) from the store; DISTJOB_HOOK_NO_STORE={choice}" in stderr
