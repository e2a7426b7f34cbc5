"""Tests of `distjob config`."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path

import pytest
from rich.console import Console

from distjob.config import load
from distjob.config.dump import as_yaml
from support.cli import invoke

ROOT = Path(__file__).parents[3]


def test_check_prints_effective_settings_without_connecting(config: Path, tmp_path: Path) -> None:
    result = invoke("config", "check", config)
    assert result.exit_code == 0
    assert "namespace: default" in result.output
    assert "  wait: 5.0" in result.output
    assert "backend: sqlite" in result.output
    assert str(tmp_path / "jobs.db") in result.output
    assert not (tmp_path / "jobs.db").exists(), "checked without --connect"


def test_check_with_connect_prints_the_guarantees(config: Path, tmp_path: Path) -> None:
    result = invoke("config", "check", "--connect", config)
    assert result.exit_code == 0
    expected = (
        "# reached sqlite: guarantees: shared within this host, survives a restart, no failover"
    )
    assert result.output.splitlines()[-1] == expected
    assert (tmp_path / "jobs.db").exists()


def test_check_hides_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_SECRET", "hunter2")
    path = tmp_path / "distjob.yaml"
    path.write_text('backend: redis\nredis: {url: "redis://me:${REDIS_SECRET}@localhost/0"}\n')
    result = invoke("config", "check", path)
    assert result.exit_code == 0
    assert "hunter2" not in result.output
    assert "localhost" in result.output


def test_check_reports_an_error_with_file_line_and_key(tmp_path: Path) -> None:
    path = tmp_path / "distjob.yaml"
    path.write_text("job:\n  wiat: 3\n")
    result = invoke("config", "check", path)
    assert (result.exit_code, result.stdout) == (78, "")
    assert result.stderr.startswith(f"distjob: {path}:2: job.wiat: ")
    assert result.stderr.count("\n") == 1


def test_schema_lists_the_top_level_keys() -> None:
    schema = json.loads(invoke("config", "schema").output)
    assert {"namespace", "job", "session", "backend", "sqlite"} <= set(schema["properties"])


@pytest.mark.parametrize(
    "file",
    sorted((ROOT / "deploy").rglob("*distjob.yaml")),
    ids=lambda file: f"{file.parent.name}-{file.name}",
)
def test_check_output_loads_to_the_same_settings(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in re.findall(r"\$\{(\w+)\}", file.read_text()):
        monkeypatch.setenv(name, "10")
    monkeypatch.setenv("DISTJOB_STORE_ID", "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10")
    text = re.sub(r"^(\s*)\w+_file: .*\n", "", file.read_text(), flags=re.MULTILINE)
    if file.match("redis/production/*"):  # Redis refuses a user whose password was just removed
        text = re.sub(r"(?m)^ +user: .*\n", "", text)
    plain = tmp_path / "plain.yaml"
    plain.write_text(text)
    result = invoke("config", "check", plain)
    assert result.exit_code == 0, result.output
    dumped = tmp_path / "again.yaml"
    dumped.write_text(result.output)
    assert load(dumped) == load(plain)


def test_yaml_dump_hides_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PASS", "hunter2")
    (tmp_path / "word").write_text("hunter3")
    base = {"backend": "redis", "redis": {}}
    for url, expected in (
        ("redis://me:hunter1@h/0", 'url: "redis://me:***@h/0"  # replace *** with the real value'),
        ("redis://me:${PASS}@h/0", 'url: "redis://me:${PASS}@h/0"'),
    ):
        output = as_yaml(load(base | {"redis": {"url": url}}))
        assert expected in output
        assert "hunter" not in output
    output = as_yaml(
        load(
            {
                "backend": "etcd",
                "etcd": {"user": "me", "password_file": str(tmp_path / "word")},
            }
        )
    )
    assert "  # password: ***  # a secret, or read from a file: fill it in" in output
    assert "hunter" not in output


def test_check_without_a_file_uses_distjob_config(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    output = invoke("config", "check").output
    assert output.startswith(f"# checked: {config}\n")
    assert str(tmp_path / "jobs.db") in output


def test_guarantees_table_fits_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    from distjob.cli.output import tables
    from distjob.config.guarantees_table import cells

    rows = cells()
    for width in (80, 140, 300):
        console = Console(width=width, record=True, file=io.StringIO())
        monkeypatch.setattr(tables, "Console", lambda console=console: console)
        tables.print_transposed(rows)
        text = console.export_text()
        assert max(map(len, text.splitlines())) <= width
        assert "…" not in text
        for name, *_ in rows[1:]:
            assert name.split()[0].strip("`") in text
    assert invoke("config", "backends").output.startswith("| store |")
