"""The GitHub workflows and issue forms are well-formed and use only existing make targets."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[3]
WORKFLOWS = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
FORMS = sorted((ROOT / ".github" / "ISSUE_TEMPLATE").glob("*.yml"))
MAKE_TARGETS = re.findall(r"^([a-z-]+):.*  ## ", (ROOT / "Makefile").read_text(), re.MULTILINE)


def _read(file: Path) -> dict[Any, Any]:
    document = yaml.safe_load(file.read_text())
    assert isinstance(document, dict)
    return document


def _commands(workflow: dict[Any, Any]) -> list[str]:
    steps = [step for job in workflow["jobs"].values() for step in job["steps"]]
    return [re.sub(r'^sudo env ("\S+" )+', "", step["run"]) for step in steps if "run" in step]


@pytest.mark.parametrize("file", WORKFLOWS, ids=lambda file: file.stem)
def test_workflow_steps_run_only_make_targets_or_the_ci_script(file: Path) -> None:
    workflow = _read(file)
    assert {"name", True, "permissions", "jobs"} <= workflow.keys()  # YAML 1.1 reads "on" as true
    for command in _commands(workflow):
        match = re.fullmatch(r"make ([a-z-]+)( [A-Z]+=\S.*)?|\.ci/run( (full|check) .+)?", command)
        assert match, command
        assert match[1] is None or match[1] in MAKE_TARGETS, command
    for job in workflow["jobs"].values():
        assert job["timeout-minutes"] <= 120
        for step in job["steps"]:
            assert ("run" in step) != bool(re.fullmatch(r"[\w/-]+@[\w./]+", step.get("uses", "")))


def test_test_workflow_runs_all_contributor_checks() -> None:
    commands = _commands(_read(ROOT / ".github" / "workflows" / "test.yml"))
    wanted = {f"make {target}" for target in ("venv", "lint", "types", "docs", "fast", "matrix")}
    assert wanted | {".ci/run"} == set(commands)


def test_nightly_workflow_and_release_checklist_run_all_parts() -> None:
    night = _read(ROOT / ".github" / "workflows" / "night.yml")
    [parts] = re.findall(r"^all_parts=\((.+)\)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert night["jobs"]["full"]["strategy"]["matrix"] == {"part": parts.split()}
    assert ".ci/run full ${{ matrix.part }}" in _commands(night)
    assert ".ci/run check build/parts/*/results.tsv" in _commands(night)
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
