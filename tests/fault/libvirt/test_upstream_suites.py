"""The tests of libvirt-python and of virt-manager have the same results with and without ``exec``.

`make programs` downloads their sources. Both use only libvirt's test driver.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

import pytest

import distjob
from support.servers.plan import skip_missing_libvirt
from support.under_exec import environment, exec_command, write_settings

ROOT = Path(__file__).parents[3]
PROGRAMS = ROOT / "build" / "programs"
CHANGED_GUESTS = ("6695eb01-f6a4-8304-79aa-97f2502e193f", "00000000-1111-2222-3333-444444444444")
"""One guest of each suite, whose history shows that the calls have taken jobs."""


def results(
    python: Sequence[str | Path], source: Path, home: Path, path: Sequence[Path]
) -> dict[str, str]:
    """Run the tests in ``source``, and return the result of each."""
    home.mkdir()
    report = home / "report.xml"
    variables = environment(
        HOME=home,
        LIBVIRT_DEFAULT_URI="test:///default",
        PYTHONPATH=os.pathsep.join(map(str, [ROOT, ROOT / "backends", *path])),
    )
    # Without -c, pytest would use this project's settings.
    options = [
        "-c",
        "tests/none.ini",
        "-q",
        "--tb=short",
        "--show-capture=no",
        f"--junitxml={report}",
    ]
    (source / "tests/none.ini").touch()
    done = subprocess.run(
        [*python, "-m", "pytest", *options, "tests"],
        cwd=source, env=variables, stdin=subprocess.DEVNULL, check=False,
    )  # fmt: skip
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    return {
        "{classname}.{name}".format_map(case.attrib): case[0].tag if len(case) else "passed"
        for case in ElementTree.parse(report).iter("testcase")
    }


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "python", "path"),
    [
        pytest.param("libvirt-python", PROGRAMS / "bin/python", [], id="libvirt-python"),
        pytest.param("virt-manager", "/usr/bin/python3", [PROGRAMS / "debian"], id="virt-manager"),
    ],
)
def test_results_are_the_same_under_exec(name, python, path, tmp_path) -> None:
    if not (source := PROGRAMS / "src" / name).exists():
        skip_missing_libvirt(f"the source of {name} is missing: run make programs")
    settings = {"sqlite": {"path": "jobs.db"}, "session": {"ttl": 120}, "history": True}
    config = write_settings(tmp_path / "distjob.yaml", settings)

    plain = results([python], source, tmp_path / "plain", path)
    assert list(plain.values()).count("passed") > 0.8 * len(plain)
    assert results([*exec_command(config), python], source, tmp_path / "exec", path) == plain
    with distjob.connect(config) as jobs:
        assert any(jobs.history(vm).entries for vm in CHANGED_GUESTS)
        assert not jobs.list()
