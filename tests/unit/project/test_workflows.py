"""The workflows and issue forms are well-formed, and jobs run only valid calls of ``.ci/run``."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[3]
WORKFLOWS = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
FORMS = sorted((ROOT / ".github" / "ISSUE_TEMPLATE").glob("*.yml"))
SCRIPT = ROOT / ".ci/run"


def _read(file: Path) -> dict[Any, Any]:
    document = yaml.safe_load(file.read_text())
    assert isinstance(document, dict)
    return document


def _calls(job: dict[str, Any]) -> list[str]:
    """Return the job's commands without ``sudo env``, once for each entry of its matrix."""
    commands = [step["run"] for step in job["steps"] if "run" in step]
    for name, values in job.get("strategy", {}).get("matrix", {}).items():
        expression = "${{ matrix." + name + " }}"
        commands = [command.replace(expression, value) for command in commands for value in values]
    return [re.sub(r'^(sudo )?env ("\S+" )+', "", command) for command in commands]


def _calls_in(workflow: str) -> set[str]:
    jobs = _read(ROOT / ".github" / "workflows" / workflow)["jobs"]
    return {call for job in jobs.values() for call in _calls(job)}


def _choices(name: str) -> list[str]:
    [words] = re.findall(rf"^all_{name}=\((.+)\)$", SCRIPT.read_text(), re.MULTILINE)
    return words.split()


def _dry_run(*arguments: str) -> int:
    return subprocess.run([SCRIPT, "--dry-run", *arguments], check=False).returncode


@pytest.mark.parametrize("file", WORKFLOWS, ids=lambda file: file.stem)
def test_each_job_has_a_time_limit_and_versioned_actions(file: Path) -> None:
    workflow = _read(file)
    assert {"name", True, "permissions", "jobs"} <= workflow.keys()  # YAML 1.1 reads "on" as true
    for job in workflow["jobs"].values():
        assert job["timeout-minutes"] <= 120
        for step in job["steps"]:
            assert ("run" in step) != bool(re.fullmatch(r"[\w/-]+@[\w./]+", step.get("uses", "")))


@pytest.mark.parametrize("file", WORKFLOWS, ids=lambda file: file.stem)
def test_each_job_runs_only_one_valid_call_of_the_ci_script(file: Path) -> None:
    for job in _read(file)["jobs"].values():
        assert sum("run" in step for step in job["steps"]) <= 1
        for call in _calls(job):
            assert not re.search(r"[\n;&|]", call)
            program, *arguments = shlex.split(call)
            assert program == ".ci/run"
            assert _dry_run(*arguments) == 0, call


@pytest.mark.parametrize(
    "call", ["typo", "fast now", "matrix 3.1", "worlds 5", "campaigns", "campaigns redis 1m"]
)
def test_ci_script_refuses_an_invalid_call(call: str) -> None:
    assert _dry_run(*call.split()) == 2


def test_ci_script_names_only_existing_make_targets() -> None:
    targets = re.findall(r"^([a-z-]+):.*  ## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    named = re.findall(r"^ +make_step (\S+)", SCRIPT.read_text(), re.MULTILINE)
    assert named
    assert set(named) <= set(targets)


def test_test_workflow_runs_the_gate_and_each_supported_python() -> None:
    pythons = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert _choices("entries") == ["oldest", *pythons]
    matrix = {f".ci/run matrix {entry}" for entry in _choices("entries")}
    assert _calls_in("test.yml") == {".ci/run", ".ci/run fast", *matrix}


def test_nightly_workflow_and_release_checklist_run_all_parts() -> None:
    assert _calls_in("night.yml") >= {
        *(f".ci/run full {part}" for part in _choices("parts")),
        *(f".ci/run campaigns {store}" for store in _choices("stores")),
        ".ci/run check build/parts/*/results.tsv",
    }
    assert "`.ci/run full`" in (ROOT / "docs/development/release.md").read_text()


@pytest.mark.parametrize("file", FORMS, ids=lambda file: file.stem)
def test_issue_forms_have_the_required_fields(file: Path) -> None:
    form = _read(file)
    if file.stem == "config":
        assert form.keys() == {"blank_issues_enabled"}
        return
    assert form["name"]
    assert form["description"]
    for question in form["body"]:
        assert question["type"] in ("textarea", "input", "markdown", "dropdown", "checkboxes")
        assert question["attributes"]["label"]
