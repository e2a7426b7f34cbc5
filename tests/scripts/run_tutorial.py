"""Run a tutorial's commands in terminals, and compare their output with the page.

    python3 tests/scripts/run_tutorial.py docs/tutorial/two-controllers.md [STORE]

The page's fenced code blocks are processed in order:

- A Python or YAML block that begins with ``# NAME`` is written to the file NAME.
- A ``sh`` block is typed into terminal 1, or into terminal N if it begins with ``# terminal N``.
  It must exit with status 0, unless a ``text`` block follows it.
- A ``text`` block must appear in the terminal's output. Numbers and whitespace may differ, and
  ``...`` matches anything.

If the page has a variant of a block for each store, STORE (default: sqlite) selects one.
The command above also runs the installation steps, and leaves the folder ``tutorial`` behind.
This script needs only Python and bash.
"""

from __future__ import annotations

import fcntl
import os
import pty
import re
import signal
import struct
import subprocess
import sys
import termios
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Self

BLOCK_TIMEOUT = 90.0
"""The default timeout of one code block in seconds. It is long enough for the installation."""
_CODE_BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_HEADER = re.compile(r"# (?:terminal (\d+)|([\w.-]+\.\w+))\n")
_STATUS_DELIMITER = "\x1e"
_ESCAPE = re.compile(r"\x1b\[[\d;?]*[a-zA-Z]")


class Terminal:
    """A shell whose output goes to a terminal of 100 columns."""

    def __init__(self, name: str, folder: Path, environ: Mapping[str, str], limit: float) -> None:
        self.name, self._timeout = name, limit
        self._output_changed = threading.Condition()
        self._output, self._command_offset, self._commands_sent, self._delimiters_read = "", 0, 0, 0
        self._master_fd, slave_fd = pty.openpty()
        fcntl.ioctl(slave_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 100, 0, 0))
        self._shell = subprocess.Popen(
            ["bash", "--norc", "--noprofile"],
            stdin=subprocess.PIPE,
            stdout=slave_fd,
            stderr=slave_fd,
            text=True,
            cwd=folder,
            env=dict(environ),
            start_new_session=True,
        )
        os.close(slave_fd)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        while True:
            try:
                chunk = os.read(self._master_fd, 65536)
            except OSError:  # Linux raises EIO when no process has the terminal open
                return
            with self._output_changed:
                self._output += chunk.decode(errors="replace")
                self._delimiters_read = self._output.count(_STATUS_DELIMITER)
                self._output_changed.notify_all()

    def type(self, text: str) -> None:
        """Wait for the previous command to finish, then send ``text`` to the shell."""
        self._wait_until_idle()
        with self._output_changed:
            self._command_offset = len(self._output)
            self._commands_sent += 1
        assert self._shell.stdin
        self._shell.stdin.write(f"{{\n{text}\n}} </dev/null; printf '\\036%s\\036' $?\n")
        self._shell.stdin.flush()

    def expect_success(self) -> None:
        """Wait for the last command to finish, and check that its exit status is 0."""
        self._wait_until_idle()
        if (status := self._output.split(_STATUS_DELIMITER)[-2]) != "0":
            raise AssertionError(f"terminal {self.name}: status {status}: {self._command_output()}")

    def _wait_until_idle(self) -> None:
        with self._output_changed:
            if not self._output_changed.wait_for(
                lambda: self._delimiters_read == 2 * self._commands_sent, self._timeout
            ):
                raise AssertionError(
                    f"terminal {self.name} is still busy: {self._command_output()}"
                )

    def _command_output(self) -> str:
        """Return the output since the last command was sent, without control sequences."""
        text = _ESCAPE.sub("", self._output[self._command_offset :])
        return re.sub(f"{_STATUS_DELIMITER}\\d*{_STATUS_DELIMITER}?", "", text).replace("\r", "")

    def expect_lines(self, lines: list[str]) -> None:
        """Wait until ``lines`` have appeared in the output, in this order."""
        patterns = [_line_pattern(line) for line in lines]
        with self._output_changed:
            if not self._output_changed.wait_for(
                lambda: _match_in_order(patterns, self._command_output()), self._timeout
            ):
                raise AssertionError(
                    f"terminal {self.name}: no {lines} in: {self._command_output()}"
                )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        os.killpg(self._shell.pid, signal.SIGKILL)
        assert self._shell.stdin
        self._shell.stdin.close()
        self._shell.wait()
        self._reader.join(BLOCK_TIMEOUT)
        os.close(self._master_fd)


def _line_pattern(line: str) -> re.Pattern[str]:
    """Return a pattern for an expected line in which numbers, hosts and whitespace may differ."""
    parts = re.findall(r"\.\.\.|\([^()]+, pid \d+\)|\d[\d.]*|\s+|[^\s\d.(]+|.", line.strip())
    return re.compile("".join(map(_part_pattern, parts)))


def _part_pattern(part: str) -> str:
    if part == "...":
        return ".*"
    if part.isspace():
        return r"\s+"
    if part[0].isdigit():
        return r"\d[\d.]*"
    return r"\(.*, pid \d+\)" if ", pid " in part else re.escape(part)


def _match_in_order(patterns: list[re.Pattern[str]], text: str) -> bool:
    rest = iter(text.splitlines())
    return all(any(pattern.search(line) for line in rest) for pattern in patterns)


def fences(page: str, store: str) -> Iterator[tuple[str, str, str]]:
    """Yield the language, terminal or file name, and text of each code block for ``store``."""
    for match in _CODE_BLOCK.finditer(page):
        kind, text = match.groups()
        store_match = re.search(r"backend: (\w+)\n|deploy/(\w+)/", text)
        if store_match and store not in store_match.groups():
            continue
        header = _HEADER.match(text)
        name = (header[1] or header[2]) if header else ""
        yield kind, name, text[header.end() :] if header and header[1] else text


def follow(
    page: str,
    folder: Path,
    *,
    store: str = "sqlite",
    environ: Mapping[str, str] = os.environ,
    limit: float = BLOCK_TIMEOUT,
) -> int:
    """Run the code blocks of ``page``, and return their number.

    Terminals start in ``folder``, and files are written to its subfolder ``tutorial``. ``limit`` is
    the timeout of one block in seconds.
    """
    terminals: dict[str, Terminal] = {}
    last, checked, count = "1", True, 0
    with ExitStack() as stack:

        def terminal(name: str) -> Terminal:
            if name not in terminals:
                terminals[name] = stack.enter_context(Terminal(name, folder, environ, limit))
            return terminals[name]

        for kind, name, text in fences(page, store):
            count += 1
            if kind == "text":
                terminal(name or last).expect_lines(text.splitlines())
                checked = True
                continue
            if not checked:
                terminal(last).expect_success()
            checked = True
            if kind == "sh":
                last, checked = name or "1", False
                terminal(last).type(text)
            else:
                (folder / "tutorial" / name).write_text(text)
        if not checked:
            terminal(last).expect_success()
    return count


if __name__ == "__main__":
    root = Path(__file__).parents[2]
    store_name = sys.argv[2] if len(sys.argv) > 2 else "sqlite"
    block_count = follow((root / sys.argv[1]).read_text(), root, store=store_name)
    print(f"{sys.argv[1]} on {store_name}: all {block_count} steps are as it says")
