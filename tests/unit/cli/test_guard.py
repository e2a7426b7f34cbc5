"""Tests of `distjob guard`."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cli import invoke


def test_stale_fence_is_rejected_until_the_marks_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def guard(command: str, *args: str, **variables: str) -> tuple[int, str]:
        for name in ("DISTJOB_VM", "DISTJOB_FENCE"):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        result = invoke("guard", command, "--volatile", tmp_path / "marks.db", *args)
        return result.exit_code, result.output

    old, new = "async:sync=5,agent=5,async=5", "sync:sync=7,agent=7,async=7"
    assert guard("admit", DISTJOB_VM="vm", DISTJOB_FENCE=old) == (0, "")
    assert guard("admit", "--vm", "vm", "--fence", new) == (0, "")
    code, message = guard("admit", DISTJOB_VM="vm", DISTJOB_FENCE=old)
    assert (code, message.count("\n")) == (1, 1)
    assert message.startswith("distjob: token 5 of VM 'vm' (async slot) is stale: ")
    assert guard("marks", "vm") == (0, "sync\t7\nagent\t7\nasync\t7\n")
    assert guard("admit", DISTJOB_VM="other", DISTJOB_FENCE=old) == (0, "")
    assert guard("forget", "vm") == (0, "VM 'vm': marks deleted\n")
    assert guard("admit", DISTJOB_VM="vm", DISTJOB_FENCE=old) == (0, "")


def test_inherited_fence_is_rejected_for_another_vm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a script could change a second VM on which it holds no job."""
    monkeypatch.setenv("DISTJOB_VM", "vm-42")
    monkeypatch.setenv("DISTJOB_FENCE", "sync:sync=7,agent=7,async=7,vm=vm-42")
    result = invoke("guard", "admit", "--volatile", tmp_path / "marks.db", "--vm", "vm-43")
    assert result.exit_code == 2
    assert "the fence belongs to 'vm-42', not to 'vm-43'" in result.stderr
    assert invoke("guard", "admit", "--volatile", tmp_path / "marks.db").exit_code == 0


@pytest.mark.parametrize(
    ("variables", "code", "message"),
    [
        ({"DISTJOB_VM": "vm"}, 2, "Missing option '--fence'"),
        ({"DISTJOB_FENCE": "sync:sync=7,agent=7,async=7"}, 2, "Missing option '--vm'"),
        ({"DISTJOB_VM": "vm", "DISTJOB_FENCE": ""}, 2, "Missing option '--fence'"),
        ({"DISTJOB_VM": "vm", "DISTJOB_FENCE": "7"}, 2, "'7' is not a fence; expected 'sync:"),
    ],
)
def test_missing_or_malformed_fence_or_vm_is_a_usage_error(
    variables: dict[str, str],
    code: int,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("DISTJOB_VM", "DISTJOB_FENCE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    result = invoke("guard", "admit", "--volatile", tmp_path / "marks.db")
    assert result.exit_code == code
    assert message in result.output


def test_corrupt_file_exits_with_65_and_missing_folder_with_75(tmp_path: Path) -> None:
    (tmp_path / "marks.db").write_bytes(b"not a database" * 100)
    args = ("--volatile", tmp_path / "marks.db", "--vm", "vm", "--fence")
    result = invoke("guard", "admit", *args, "sync:sync=7,agent=7,async=7")
    assert result.exit_code == 65
    missing = tmp_path / "no" / "marks.db"
    assert invoke("guard", "marks", "--volatile", missing, "vm").exit_code == 75
