"""Python programs under ``distjob libvirt exec``, on libvirt's test driver."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import distjob
from distjob.cli.libvirt.exec import STARTUP
from support.cli import process
from support.servers import require_libvirt
from support.wait import until

pytestmark = pytest.mark.second_tier  # each test starts several processes
VM = "6695eb01-f6a4-8304-79aa-97f2502e193f"
SUSPEND = """
import libvirt
dom = libvirt.open("test:///default").lookupByName("test")
try:
    dom.suspend()
except libvirt.libvirtError as error:
    print(error.get_error_message())
print("running" if dom.state()[0] == libvirt.VIR_DOMAIN_RUNNING else "paused")
"""


@pytest.fixture(autouse=True)
def _without_settings(monkeypatch, tmp_path) -> None:
    require_libvirt()
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    monkeypatch.chdir(tmp_path)
    Path("distjob.yaml").write_text("{sqlite: {path: jobs.db}, job: {wait: 0.1}}")


def run(*arguments: object, **options) -> str:
    done = process("libvirt", "exec", *arguments, capture_output=True, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    "first",
    [
        "import os; os.chdir('/')",
        "import libvirt_qemu",
        "import distjob.libvirt.aio",
        "import importlib.util; importlib.util.find_spec('libvirt')",
        "import distjob.libvirt; distjob.libvirt.install()",
    ],
)
def test_call_waits_for_its_job_whatever_the_program_does_first(first) -> None:
    monitor = "import libvirt_qemu; print(hasattr(libvirt_qemu.qemuAgentCommand, '__wrapped__'))"
    script = f"{first}\n{SUSPEND}\n{monitor}"
    with distjob.connect("distjob.yaml") as jobs, jobs.begin(VM, "modify", api="other"):
        output = run("--config", "distjob.yaml", "--", sys.executable, "-c", script)
    assert "held by" in output
    assert output.endswith("\nrunning\nTrue\n")


def test_store_option_reaches_a_grandchild_and_overrides_the_environment(tmp_path, start) -> None:
    url = f"sqlite://{tmp_path}/other.db"
    distjob_exec = (sys.executable, "-m", "distjob", "libvirt", "exec")
    command = [*distjob_exec, "--store", url, "--", "sh", "-c", '"$@"; exit', "sh", *distjob_exec]
    with distjob.connect(url) as jobs, jobs.begin(VM, "modify"):
        program = start(
            [*command, "--", sys.executable, "-c", SUSPEND],
            env=os.environ | {"DISTJOB_CONFIG": "distjob.yaml"}, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        until(lambda: jobs.status(VM).waiters, 100)
    assert program.communicate()[0] == "paused\n"


def test_without_a_store_changes_are_refused() -> None:
    output = run("--", sys.executable, "-c", SUSPEND)
    assert "DISTJOB_CONFIG" in output
    assert output.endswith("\nrunning\n")


@pytest.fixture
def bare_python(tmp_path) -> Path:
    """Provide a Python that has libvirt-python, but not distjob."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", "bare"], check=True)
    [packages] = tmp_path.glob("bare/lib/*/site-packages")
    for name in ("libvirt", "libvirtmod", "libvirt_qemu", "libvirtmod_qemu"):
        file = Path(importlib.util.find_spec(name).origin)
        (packages / file.name).symlink_to(file)
    return tmp_path / "bare/bin/python"


def test_python_without_distjob_refuses_changes_with_the_cause(bare_python) -> None:
    output = run("--config", "distjob.yaml", "--", bare_python, "-c", SUSPEND)
    assert f"refuses suspend, because {bare_python} cannot import distjob" in output
    assert "No module named 'distjob'" in output
    assert output.endswith("\nrunning\n")


def test_python_without_distjob_refuses_the_calls_that_install_puts_under_jobs(
    bare_python, calls
) -> None:
    script = """
import libvirt, libvirt_qemu
owners = [libvirt_qemu, *(value for key, value in vars(libvirt).items() if key.startswith("vir"))]
for owner in owners:
    for name, value in vars(owner).items() if hasattr(owner, "__dict__") else ():
        if "distjob" in getattr(value, "__globals__", {}).get("__file__", "").split("/")[-4:]:
            print(name)
"""
    refused, patched = (
        set(run("--config", "distjob.yaml", "--", python, "-c", script).split())
        for python in (bare_python, sys.executable)
    )
    assert {"destroy", "defineXML", "qemuMonitorCommand"} <= refused
    # `install` also patches queries, for greenlets and to note what was read.
    changing = {row.name for row in calls.table().values() if row.may_change}
    assert refused == patched & changing


def add_pth_file(python: Path) -> None:
    shutil.copy(STARTUP / "distjob-exec.pth", *python.parents[1].glob("lib/*/site-packages"))


def test_pth_file_does_nothing_outside_exec(bare_python) -> None:
    (packages,) = bare_python.parents[1].glob("lib/*/site-packages")
    (packages / "other.pth").write_text("#")  # newer Pythons import a codec to read any such file
    command = [bare_python, "-c", "import sys; print(*sys.modules, sys.path, len(sys.meta_path))"]
    before = subprocess.check_output(command, stderr=subprocess.STDOUT)
    add_pth_file(bare_python)
    assert subprocess.check_output(command, stderr=subprocess.STDOUT) == before


@pytest.mark.parametrize("path", ["$PYTHONPATH", "$PWD:$PYTHONPATH"])
def test_hook_is_loaded_once_whichever_sitecustomize_comes_first(bare_python, path) -> None:
    add_pth_file(bare_python)
    Path("sitecustomize.py").touch()
    script = f"{SUSPEND}\nimport sys; print(str(sys.meta_path).count('_Finder'))"
    output = run("--", "sh", "-c", f'PYTHONPATH={path} "$@"', "sh", bare_python, "-c", script)
    assert output.endswith("\nrunning\n1\n")


@pytest.fixture
def launcher(monkeypatch) -> Path:
    """Provide opentelemetry-instrument, with all exporters off."""
    for kind in ("TRACES", "METRICS", "LOGS"):
        monkeypatch.setenv(f"OTEL_{kind}_EXPORTER", "none")
    return Path(sys.executable).with_name("opentelemetry-instrument")


@pytest.mark.third_tier
def test_call_under_opentelemetry_instrument_waits_for_its_job(launcher) -> None:
    with distjob.connect("distjob.yaml") as jobs, jobs.begin(VM, "modify"):
        output = run("--config", "distjob.yaml", "--", launcher, sys.executable, "-c", SUSPEND)
    assert "held by" in output
    assert output.endswith("\nrunning\n")


@pytest.mark.third_tier
@pytest.mark.parametrize("has_pth_file", [False, True])
def test_opentelemetry_instrument_causes_a_warning_only_without_the_pth_file(
    launcher, bare_python, has_pth_file
) -> None:
    if has_pth_file:
        add_pth_file(bare_python)
    script = f'PYTHONPATH=$PYTHONPATH:{sysconfig.get_path("purelib")} "$@"'  # as with --target
    command = ("sh", "-c", script, "sh", bare_python, launcher, "true")
    done = process("libvirt", "exec", "--", *command, capture_output=True)
    assert (done.returncode, "take no job" in done.stderr) == (0, not has_pth_file)
