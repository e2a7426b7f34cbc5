"""Run the tutorial's commands on SQLite and Redis. They kill and freeze real controllers."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from pathlib import Path

import pytest

from scripts.run_tutorial import fences, follow
from support.servers import RedisServer

PAGE = Path(__file__).parent.parent.parent / "docs" / "tutorial" / "two-controllers.md"
INSTALL_COMMANDS = re.compile(r"^(?:python3 -m venv|pip install|docker compose) .*\n", re.MULTILINE)


def _run_tutorial(text: str, store: str) -> None:
    """Run the tutorial without its installation commands, in the current virtual environment."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:  # guards need a disk
        folder = Path(name)
        (folder / "tutorial").mkdir()
        (folder / "tutorial" / ".venv").symlink_to(sys.prefix)
        clean_environ = {
            k: v for k, v in os.environ.items() if not k.startswith(("DISTJOB_", "PYTHON"))
        }
        environ = clean_environ | {"TERM": "xterm"}
        # `follow` returns the number of code blocks that it ran; `limit` is the seconds for each.
        assert (
            follow(
                INSTALL_COMMANDS.sub("true\n", text), folder, store=store, environ=environ, limit=40
            )
            > 20
        )


def test_tutorial_works_on_sqlite() -> None:
    _run_tutorial(PAGE.read_text(), "sqlite")


def test_tutorial_works_on_redis(redis_server: RedisServer) -> None:
    text = PAGE.read_text()
    assert "redis://localhost:6379/0" in text
    _run_tutorial(text.replace("redis://localhost:6379/0", redis_server.url), "redis")


def test_runner_detects_a_failed_command_and_wrong_output(tmp_path: Path) -> None:
    follow("```sh\necho 7 things\n```\n\n```text\n9 things\n```\n", tmp_path)
    with pytest.raises(AssertionError, match="status 3"):
        follow("```sh\n(exit 3)\n```\n\n```sh\ntrue\n```\n", tmp_path)
    page = "```sh\necho things\n```\n\n```text\nsomething else\n```\n"
    with pytest.raises(AssertionError, match="something else"):
        follow(page, tmp_path, limit=0.2)


def test_redis_variant_differs_only_in_settings_and_one_command() -> None:
    text = PAGE.read_text()
    # `fences` yields the language, terminal or file name, and text of each code block.
    sqlite, redis = (list(fences(text, store)) for store in ("sqlite", "redis"))
    redis_only = [block[:2] for block in redis if block not in sqlite]
    assert redis_only == [("sh", ""), ("yaml", "distjob.yaml")]
    assert [block[:2] for block in sqlite if block not in redis] == [("yaml", "distjob.yaml")]
