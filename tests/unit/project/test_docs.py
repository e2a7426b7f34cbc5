"""Check the README and docs: examples run, settings load, commands parse and links resolve.

Every fenced code block must use a language in `KINDS`, because an example that is never checked
soon becomes outdated. Blocks of ``text``, ``toml`` and ``json`` are allowed but not checked.
A ``text`` block after the word "prints:" must be the output of the Python block before it.
Blocks of ``sql`` run in tests/fault/test_sql_recipes.py.
"""

from __future__ import annotations

import os
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import click
import pytest

from distjob import fencing
from distjob.cli.app import cli
from distjob.config import load
from distjob.config.guarantees_table import cells
from support.cli import python
from support.servers import require_libvirt

ROOT = Path(__file__).parents[3]
README = ROOT / "README.md"
CONTRIBUTING = ROOT / "CONTRIBUTING.md"
PAGES = [
    *(README, CONTRIBUTING, ROOT / "CHANGELOG.md", ROOT / "SECURITY.md"),
    *sorted((ROOT / "docs").rglob("*.md")),
]
KINDS = {"python", "yaml", "console", "sh", "text", "toml", "json", "sql"}
SPHINX_DIRECTIVES = {"{toctree}", "{literalinclude}", "{include}"}  # checked in test_site.py
_CODE_BLOCK = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_LINK = re.compile(r"\]\(([^()\s]+)\)")
_PATH = re.compile(r"`((?:\.ci|backends|deploy|distjob|docs|tests)/[\w./-]+)`")
DEMO_COMMAND = (
    "python3 -m venv .venv && .venv/bin/pip install -q '.[cli]' && .venv/bin/distjob demo"
)
TEST_COMMAND = (
    "python3 -m venv .venv && .venv/bin/pip install -q -e '.[test]' && .venv/bin/python -m pytest"
)


class Block(NamedTuple):
    """A code block in a page. ``kind`` is its language."""

    page: Path
    line: int
    kind: str
    text: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


def _blocks() -> Iterator[Block]:
    for page in PAGES:
        text = page.read_text()
        for match in _CODE_BLOCK.finditer(text):
            yield Block(page, text.count("\n", 0, match.start()) + 2, match[1], match[2])


BLOCKS = list(_blocks())
_INDENTED = [
    Block(page, number, "console", "$ " + line.strip().removeprefix("$ "))
    for page in PAGES
    for number, line in enumerate(_CODE_BLOCK.sub("", page.read_text()).splitlines(), 1)
    if re.match(r"(?: {4}|\t)(?:\$ )?(?:distjob|python3?) ", line)
]


def _page_id(page: Path) -> str:
    return str(page.relative_to(ROOT))


def _blocks_of_kind(*kinds: str) -> list[Block]:
    return [block for block in BLOCKS if block.kind in kinds]


def _commands(block: Block) -> Iterator[str]:
    """Yield the commands of a console or shell block, with continuation lines joined."""
    lines = block.text.replace("\\\n", " ").splitlines()
    if block.kind == "console":
        yield from (line[2:] for line in lines if line.startswith("$ "))
    else:
        yield from (line for line in lines if line.strip() and not line.lstrip().startswith("#"))


COMMANDS = [
    pytest.param(args, id=f"{block}: {shlex.join(args)}")
    for block in [*_blocks_of_kind("console", "sh"), *_INDENTED]
    for command in _commands(block)
    for part in re.findall(r"""(?:'[^']*'|"[^"]*"|[^;|])+""", command.replace("&&", ";"))
    if (args := shlex.split(re.sub(r"\s\d?[<>].*", "", part), comments=True))
]
DISTJOB_COMMANDS = [case for case in COMMANDS if Path(case.values[0][0]).name == "distjob"]
MODULE_COMMANDS = [
    case for case in COMMANDS if case.values[0][1:2] == ["-m"] and "distjob" in case.values[0][2]
]


def test_pages_blocks_and_commands_are_collected() -> None:
    assert len(PAGES) >= 8
    assert len(BLOCKS) > 10
    assert DISTJOB_COMMANDS
    assert MODULE_COMMANDS


FAILURES, STORES = "reference/failures.md", "howto/stores.md"


def _stores_by_value(column):
    """Return the stores that have each value in a column of `distjob config backends`."""
    titles, *rows = cells()
    stores = {}
    for row in rows:
        stores.setdefault(row[titles.index(column)], set()).add(row[0].replace("`", ""))
    return stores


def test_page_of_failures_has_the_time_after_which_each_store_ends_a_job():
    text = (ROOT / "docs" / FAILURES).read_text()
    rows = re.findall(r"(?m)^\| (.+) \| (TTL.*) \| (\d+) s \|$", text)
    documented = {time: set(names.lower().split(", ")) for names, time, _ in rows}
    promised = _stores_by_value("a dead controller's jobs end within")
    assert documented == {
        time: {store.split()[0] for store in stores} for time, stores in promised.items()
    }
    default_ttl = load({"sqlite": {"path": "jobs.db"}}).session.ttl
    for _, time, seconds in rows:
        assert int(seconds) == default_ttl + sum(map(int, re.findall(r"\d+", time)))


REDIS = {"redis single", "redis sentinel", "redis cluster"}
ETCD, ZOOKEEPER = {"etcd single", "etcd cluster"}, {"zookeeper single", "zookeeper ensemble"}


@pytest.mark.parametrize(
    ("page", "words", "column", "usual", "exceptions"),
    [
        (FAILURES, "etcd needs a TTL of at least 2 s", "shortest TTL", "any", {"2 s": ETCD}),
        (
            FAILURES,
            "On Redis, they survive only with `appendfsync always`",
            "survives a restart",
            "yes",
            {"only with `appendfsync always`": REDIS},
        ),
        (
            FAILURES,
            "no job begin for one TTL after a failover",
            "fail-over",
            "none",
            {
                "grants pause for one TTL": {"redis sentinel", "redis cluster"},
                "quorum": {"etcd cluster", "zookeeper ensemble"},
            },
        ),
        (
            FAILURES,
            "can be too low on a ZooKeeper cluster",
            "tokens rise across loss of all data",
            "yes",
            {"no": {"zookeeper ensemble"}},
        ),
        (STORES, "A VM without jobs needs no space", "an idle VM leaves", "nothing", {}),
        (
            STORES,
            "On etcd and ZooKeeper, the record of one VM can have up to 1,000,000 bytes",
            "largest record",
            "-",
            {"1,000,000 bytes": ETCD | ZOOKEEPER},
        ),
        (STORES, "Redis, etcd and ZooKeeper notify", "wake-ups", "pushed", {"polled": {"sqlite"}}),
    ],
)
def test_page_agrees_with_the_guarantees_of_the_stores(page, words, column, usual, exceptions):
    assert words in (ROOT / "docs" / page).read_text()
    promised = _stores_by_value(column)
    del promised[usual]
    assert promised == exceptions


@pytest.mark.parametrize(
    "page",
    [
        *("howto/quickstart.md", "tutorial/two-controllers.md", "howto/jobs.md"),
        *("howto/errors.md", "howto/stores.md", "howto/services.md", "howto/async-jobs.md"),
        *("explanation/fencing.md", "reference/backends.md"),
        *("howto/deploy-controller.md", "howto/sql-guard.md"),
    ],
)
def test_page_about_the_lock_has_no_terms_of_optional_parts(page):
    """It may name such a part, in order to link to it."""
    glossary = (ROOT / "docs" / "reference" / "glossary.md").read_text()
    terms = set(re.findall(r"(?m)^### (.+)", glossary.partition("\n## Limits")[2].lower()))
    assert "resume token" in terms
    names_of_parts = {"history", "worker"}
    ordinary_words = {"attempt", "guest", "handler", "step", "stop"}
    pattern = rf"\b(?:{'|'.join(terms - names_of_parts - ordinary_words)})s?\b"
    assert re.findall(pattern, (ROOT / "docs" / page).read_text().lower()) == []


def test_readme_has_a_screenshot_of_the_status_page() -> None:
    assert re.search(r"!\[.+\]\(docs/images/serve-.+\.png\)", README.read_text())


def test_make_targets_in_the_docs_exist() -> None:
    targets = re.findall(r"^([a-z-]+):.*  ## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for page in PAGES:
        assert set(re.findall(r"`make ([a-z-]+)", page.read_text())) <= set(targets), page


@pytest.mark.parametrize("block", BLOCKS, ids=str)
def test_every_code_block_has_a_known_language(block: Block) -> None:
    assert block.kind in KINDS or block.kind.partition(" ")[0] in SPHINX_DIRECTIVES


@pytest.mark.second_tier
@pytest.mark.parametrize(
    "page", sorted({block.page for block in _blocks_of_kind("python")}), ids=_page_id
)
def test_python_blocks_run_and_print_the_output_shown(page, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(fencing, "IN_MEMORY", frozenset())  # tmp_path may be on tmpfs
    settings = "{namespace: docs, job: {wait: 5}, sqlite: {path: %s}}"
    Path("distjob.yaml").write_text(settings % (tmp_path / "jobs.db"))
    monkeypatch.setenv("DISTJOB_CONFIG", "distjob.yaml")
    names: dict[str, Any] = {"__name__": "docs"}
    blocks = [block for block in _blocks_of_kind("python") if block.page == page]
    if any("import libvirt\n" in block.text for block in blocks):
        require_libvirt()
    # These calls change the whole process.
    if any(re.search(r"libvirt\.install\(|settings\.configure\(", block.text) for block in blocks):
        done = python("__name__ = 'docs'\n" + "".join(block.text for block in blocks))
        assert (done.returncode, "Warning" in done.stderr) == (0, False), done.stderr
        for block in blocks:
            assert re.search(_output_pattern(block), done.stdout), f"{block}: {done.stdout}"
        return
    for block in blocks:
        code = "\n" * (block.line - 1) + block.text  # keep line numbers in tracebacks
        exec(compile(code, str(page), "exec"), names)
        output = capsys.readouterr().out
        assert re.fullmatch(_output_pattern(block), output), f"{block}: {output}"


def _output_pattern(program):
    """Return a pattern for the output that the page shows. Long numbers and "..." can vary."""
    later = (block for block in BLOCKS if block.page == program.page and block.line > program.line)
    output = next(later, None)
    if output is None or output.kind != "text":
        return "(?s).*"
    introduction = program.page.read_text().splitlines()[output.line - 4]
    if not introduction.endswith("prints:"):
        return "(?s).*"
    pattern = ".*".join(map(re.escape, output.text.split("...")))
    return "(?s)" + re.sub(r"\d{4,}", r"\\d+", pattern)


@pytest.mark.parametrize("block", _blocks_of_kind("yaml"), ids=str)
def test_yaml_blocks_load(block: Block, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = block.text
    for number, path in enumerate(re.findall(r"_file: *\"?(/[^\s,}\"]+)", text)):
        secret_file = tmp_path / f"secret{number}"
        secret_file.write_text("redis://localhost:6379/0\n")
        text = text.replace(path, str(secret_file))
    for name in re.findall(r"\$\{(\w+)\}", text):
        monkeypatch.setenv(name, "10")
    if not re.search(r"(?m)^(backend|sqlite|redis|etcd|zookeeper):", text):
        text += "\nredis:"  # the block shows keys to add to a file
    file = tmp_path / "distjob.yaml"
    file.write_text(text)
    assert load(file).section is not None


@pytest.mark.parametrize("args", DISTJOB_COMMANDS)
def test_distjob_commands_parse(
    args: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # click refuses a file that the user cannot read, such as a host's settings.
    args = [f"{tmp_path}{arg}" if arg.startswith(("/etc/", "/run/")) else arg for arg in args]
    monkeypatch.setenv("DISTJOB_VM", "vm")  # set by `distjob run`
    monkeypatch.setenv("DISTJOB_FENCE", "sync:sync=1,agent=1,async=1")
    _parse(cli, args[0], args[1:])


def _parse(command: click.Command, name: str, args: list[str]) -> None:
    """Parse ``args`` recursively through the subcommands, without running any command."""
    try:
        context = command.make_context(name, list(args))
    except click.exceptions.Exit as exit_request:  # --help, --version
        if exit_request.exit_code:
            raise
        return
    with context:
        if isinstance(command, click.Group):
            rest = [*getattr(context, "_protected_args", ()), *context.args]
            assert rest, f"{shlex.join([name, *args])} names no subcommand"
            _, subcommand, remaining = command.resolve_command(context, rest)
            assert subcommand is not None
            _parse(subcommand, rest[0], remaining)


@pytest.mark.second_tier
@pytest.mark.parametrize("args", MODULE_COMMANDS)
def test_module_commands_use_existing_options_and_files(args: list[str]) -> None:
    module = args[2]
    command = [sys.executable, "-m", module, "--help"]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    for arg in args[3:]:
        if arg.startswith("--"):
            assert re.search(rf"{re.escape(arg.partition('=')[0])}\b", output), arg
        elif "/" in arg and ":" not in arg:
            assert (ROOT / arg).exists(), arg


@pytest.mark.parametrize("page", PAGES, ids=_page_id)
def test_relative_links_and_anchors_resolve(page: Path) -> None:
    text = _CODE_BLOCK.sub("", page.read_text())
    for link in _LINK.findall(text):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, heading = link.partition("#")
        target = page.parent / path if path else page
        assert target.exists(), link
        assert not heading or heading in _headings(target), link


def _headings(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of ``page``."""
    if page.samefile(ROOT / "docs" / "reference" / "changelog.md"):  # it includes the whole file
        page = ROOT / "CHANGELOG.md"
    text = _CODE_BLOCK.sub("", page.read_text())
    titles = re.findall(r"^#+ +(.+?) *$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=_page_id)
def test_mentioned_files_exist(page: Path) -> None:
    missing = [name for name in _PATH.findall(page.read_text()) if not (ROOT / name).exists()]
    assert missing == []


def _mapped_paths() -> set[Path]:
    match = _CODE_BLOCK.search(CONTRIBUTING.read_text().partition("## Map")[2])
    assert match
    return {ROOT / name for name in re.findall(r"^[^#\s]+", match[2], re.MULTILINE)}


def test_paths_in_the_contributing_map_exist() -> None:
    assert [path for path in _mapped_paths() if not path.exists()] == []


@pytest.mark.parametrize("folder", ["distjob", "backends"])
def test_contributing_map_has_every_top_level_module_and_package(folder: str) -> None:
    modules = set((ROOT / folder).glob("*.py"))
    packages = {file.parent for file in (ROOT / folder).glob("*/*.py")}
    assert packages
    assert (modules | packages) - _mapped_paths() == set()


@pytest.mark.parametrize("command", [DEMO_COMMAND, TEST_COMMAND])
def test_readme_has_the_demo_and_test_commands_once_each(command: str) -> None:
    lines = [
        line for block in _blocks_of_kind("sh") if block.page == README for line in _commands(block)
    ]
    assert lines.count(command) == 1


def test_ci_runs_the_readme_commands() -> None:
    run = [str(ROOT / ".ci" / "run"), "show"]
    output = subprocess.run(run, capture_output=True, text=True, check=True, timeout=60).stdout
    assert output.splitlines() == [DEMO_COMMAND, TEST_COMMAND]
    assert os.access(run[0], os.X_OK)


def test_drawings_are_up_to_date() -> None:
    """To regenerate the drawings, run ``python docs/drawings.py``."""
    drawings = runpy.run_path(str(ROOT / "docs" / "drawings.py"))["DRAWINGS"]
    text = "".join(page.read_text() for page in PAGES)
    for name, draw in drawings.items():
        file = ROOT / "docs" / "images" / f"{name}.svg"
        assert file.read_text() == str(draw())
        ElementTree.fromstring(file.read_text())
        assert f"images/{name}.svg)" in text
