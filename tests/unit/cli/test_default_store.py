"""A command that takes a job says if no store was named, as under cron or sudo."""

from __future__ import annotations

import pytest

from support.cli import python

pytestmark = pytest.mark.second_tier


@pytest.mark.parametrize(
    ("command", "settings", "warns"),
    [
        ("run vm --job modify -- echo done", None, True),
        ("hold vm --reason done", None, True),
        ("run vm --job modify -- echo done", "namespace: prod", True),
        ("run vm --job modify -- echo done", "backend: sqlite", False),
    ],
)
def test_command_works_and_warns_unless_a_store_is_named(
    tmp_path, monkeypatch, command, settings, warns
):
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    if settings:
        (file := tmp_path / "distjob.yaml").write_text(settings)
        monkeypatch.setenv("DISTJOB_CONFIG", str(file))
    result = python(
        "import pathlib, sys, distjob.cli, distjob_sqlite.paths as paths\n"
        f"paths.ROOT_DIRECTORY = pathlib.Path({str(tmp_path)!r})\n"
        f"sys.argv[1:] = {command.split()!r}\n"
        "distjob.cli.main()"
    )
    assert (result.returncode, bool(result.stdout)) == (0, True), result.stderr
    assert result.stderr.count("no store is named") == warns
