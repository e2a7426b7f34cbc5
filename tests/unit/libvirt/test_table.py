"""The table of libvirt calls is complete and gives the right jobs."""

from __future__ import annotations

import inspect
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import distjob

IMPORT_WITHOUT_LIBVIRT = """
import sys
sys.modules["libvirt"] = None  # as if it were not installed
try:
    import distjob.libvirt
except ModuleNotFoundError as error:
    print(error)
"""


def test_without_libvirt_the_error_names_the_extra_and_the_package() -> None:
    command = [sys.executable, "-c", IMPORT_WITHOUT_LIBVIRT]
    result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    for word in ('pip install "distjob-vm[libvirt]"', "libvirt-dev", "python3-libvirt"):
        assert word in result.stdout


def test_every_libvirt_method_is_in_the_table(libvirt: Any, calls: Any) -> None:
    counted = {}
    table = {key for key, row in calls.table().items() if not row.source.startswith("since ")}
    for class_name in ("virDomain", "virDomainSnapshot", "virDomainCheckpoint"):
        libvirt_class = getattr(libvirt, class_name)
        methods = {name for name in vars(libvirt_class) if not name.startswith("_")}
        known = {name for cls, name in table if cls == class_name}
        assert known <= methods, class_name
        # Methods of newer versions are refused as unknown calls.
        if libvirt.getVersion() < 9_001_000:
            assert methods <= known, class_name
        counted[class_name] = len(known)
    assert counted == {"virDomain": 167, "virDomainSnapshot": 14, "virDomainCheckpoint": 10}
    for class_name, name in table:
        owner = (
            import_module(class_name)
            if class_name == "libvirt_qemu"
            else getattr(libvirt, class_name)
        )
        assert callable(getattr(owner, name)), name


def test_every_row_has_a_source_and_valid_conditions(libvirt: Any, calls: Any) -> None:
    for row in calls.table().values():
        assert row.source
        for condition, _ in row.alternatives[:-1]:
            if row.class_name == "libvirt_qemu":
                method = getattr(import_module(row.class_name), row.name)
            else:
                assert isinstance(getattr(libvirt, condition.constant), int)
                method = getattr(getattr(libvirt, row.class_name), row.name)
            assert condition.argument in inspect.signature(method).parameters


@pytest.mark.parametrize(
    ("name", "arguments", "expected"),
    [
        ("suspend", {}, "suspend"),
        ("resume", {}, "modify"),
        ("info", {}, "none"),
        ("memoryStats", {}, "query"),
        ("abortJob", {}, "abort"),
        ("managedSaveRemove", {}, "modify"),
        ("managedSaveDefineXML", {}, "modify"),
        ("pMSuspendForDuration", {}, "modify + agent modify"),
        ("migrateSetMaxSpeed", {}, "migration operation"),
        ("fsFreeze", {}, "agent modify"),
        ("authorizedSSHKeysSet", {}, "agent query"),
        ("setTime", {}, "modify + agent modify"),
        ("shutdownFlags", {"flags": 0}, "modify + agent modify"),
        ("shutdownFlags", {"flags": "VIR_DOMAIN_SHUTDOWN_GUEST_AGENT"}, "agent modify"),
        ("shutdownFlags", {"flags": "VIR_DOMAIN_SHUTDOWN_ACPI_POWER_BTN"}, "modify"),
        ("setVcpusFlags", {"flags": "VIR_DOMAIN_VCPU_GUEST"}, "agent modify"),
        ("setVcpusFlags", {"flags": 0}, "modify"),
        ("vcpusFlags", {"flags": 0}, "none"),
        ("hostname", {"flags": 0}, "agent query"),
        ("hostname", {"flags": "VIR_DOMAIN_GET_HOSTNAME_LEASE"}, "query"),
        ("interfaceAddresses", {"source": 0}, "none"),
        ("interfaceAddresses", {"source": 1}, "agent query"),
        ("save", {}, "async save: query destroy abort"),
        ("create", {}, "async start: destroy"),
        ("snapshotCreateXML", {"flags": 0}, "async snapshot: destroy"),
        (
            "snapshotCreateXML",
            {"flags": "VIR_DOMAIN_SNAPSHOT_CREATE_QUIESCE"},
            "agent modify + async snapshot: destroy",
        ),
        ("backupBegin", {}, "async backup: query destroy suspend modify abort"),
        (
            "migrate3",
            {},
            (
                "async migration out: query destroy suspend abort migration operation"
                " modify migration safe"
            ),
        ),
    ],
)
def test_call_needs_the_jobs_that_libvirt_begins(
    libvirt: Any, calls: Any, name: str, arguments: dict[str, Any], expected: str
) -> None:
    flags = {
        key: getattr(libvirt, value) if isinstance(value, str) else value
        for key, value in arguments.items()
    }
    needs = calls.table()["virDomain", name].required_jobs(
        flags, lambda word: getattr(libvirt, word)
    )
    parts = [str(needs.job)] if needs.job else []
    parts += [f"agent {needs.agent}"] if needs.agent else []
    parts += [f"async {needs.kind}: {' '.join(needs.mask)}"] if needs.kind else []
    assert (" + ".join(parts) or "none") == expected


@pytest.mark.parametrize(
    ("command", "job"),
    [
        ('{"execute": "query-status"}', "query"),
        ('{"execute": "qom-get", "arguments": {}}', "query"),
        ("info block", "query"),
        (
            '{"execute": "human-monitor-command", "arguments": {"command-line": "info cpus"}}',
            "query",
        ),
        ('{"execute": "human-monitor-command", "arguments": {"command-line": "stop"}}', "modify"),
        ('{"execute": "stop"}', "modify"),
        ('{"execute": "query-status"}{"execute": "stop"}', "modify"),
        ("info block\nstop", "modify"),
        ("system_reset", "modify"),
        ("[]", "modify"),
    ],
)
def test_monitor_command_is_a_query_only_if_it_reads(calls: Any, command: str, job: str) -> None:
    for name in ("qemuMonitorCommand", "qemuMonitorCommandWithFiles"):
        assert calls.table()["libvirt_qemu", name].required_jobs({"cmd": command}, int).job == job


@pytest.mark.usefixtures("libvirt")
def test_table_is_read_from_a_zip_archive(tmp_path: Path) -> None:
    root = Path(distjob.__file__).parents[1]
    archive = shutil.make_archive(str(tmp_path / "app"), "zip", root, "distjob")
    program = (
        f"import sys; sys.path.insert(0, {archive!r}); from distjob.libvirt._calls import calls; "
        "assert 'app.zip' in calls.__file__ and calls.table()"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
