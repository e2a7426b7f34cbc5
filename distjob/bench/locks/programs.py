"""Locks in other languages, by small programs of ours that are built when they are first needed.

A program is given the servers, a name, a number of players and a TTL. It says ``"ready"`` when each
player has a session, and then answers each order with a line of JSON, until its stdin ends:

    pairs TIMES          the first player's: how many seconds each acquire and release took
    play HOLD SECONDS    for each player its turns, as [held, asked, ended] in seconds of one clock
"""

from __future__ import annotations

import hashlib
import json
import os
import select
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NamedTuple

from distjob.bench.comparison import Failed
from distjob.bench.locks import on_etcd, on_zookeeper
from distjob.bench.locks.lock import TTL
from distjob.config import Settings

PATIENCE = 120.0
"""Seconds until a program must have answered, and half of those in which one must be built."""
_HERE = Path(__file__).parent
_JARS = [
    f"/usr/share/java/{name}.jar"
    for name in (
        *("curator-client", "curator-framework", "curator-recipes"),
        *("zookeeper", "zookeeper-jute", "guava", "slf4j-api", "slf4j-nop"),
    )
]


class Program(NamedTuple):
    """One of them."""

    source: str
    tools: Sequence[str]
    """What must be on the PATH to build and run it."""
    build: Callable[[Path, Path], Sequence[str]]
    """(source, folder for what is made) -> the command that builds it."""
    command: Callable[[Path], Sequence[str]]
    """(that folder) -> the command that runs it."""
    place: Callable[[Settings], str]
    """The servers, as it takes them."""
    together: bool
    """Whether all players are in one process; else each has its own."""
    package: str
    """What Debian calls the library."""


def _go(source: Path, made: Path) -> Sequence[str]:
    return ("go", "build", "-o", str(made / source.stem), str(source))


GO = Program(
    "etcd_mutex.go",
    ("go",),
    _go,
    lambda made: (str(made / "etcd_mutex"),),
    lambda settings: ",".join(on_etcd.plain(settings)),
    together=False,
    package="golang-etcd-server-dev",
)
JAVA = Program(
    "CuratorMutex.java",
    ("java", "javac"),
    lambda source, made: ("javac", "-cp", ":".join(_JARS), "-d", str(made), str(source)),
    lambda made: ("java", "-cp", ":".join((*_JARS, str(made))), "CuratorMutex"),
    on_zookeeper.plain,
    together=True,
    package="libcurator-recipes-java",
)


def built(program: Program) -> Sequence[str]:
    """The command that runs it; built once for all runs. Raises `Failed` if that can't be."""
    if missing := [tool for tool in program.tools if shutil.which(tool) is None]:
        raise Failed(f"{' and '.join(missing)} not on the PATH")
    source = _HERE / program.source
    root = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "distjob-bench"
    folder = root / f"{source.stem}-{hashlib.sha256(source.read_bytes()).hexdigest()[:16]}"
    if not folder.exists():
        root.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=root) as work:
            made = Path(work, "made")
            made.mkdir()
            _build(program, source, made)
            made.rename(folder)
    return program.command(folder)


def _build(program: Program, source: Path, made: Path) -> None:
    paths = [*filter(None, [os.environ.get("GOPATH")]), "/usr/share/gocode"]
    surroundings = os.environ | {"GO111MODULE": "off", "GOPATH": ":".join(paths)}
    command = program.build(source, made)
    try:
        done = subprocess.run(
            command, env=surroundings, capture_output=True, text=True, timeout=600, check=False
        )
    except subprocess.TimeoutExpired:
        raise Failed(f"{command[0]} has not built it within 600 s") from None
    if done.returncode:
        said = next(filter(None, done.stderr.splitlines()), "no reason")
        raise Failed(f"can't be built ({said}); Debian's package is {program.package}")


class Running:
    """A program that runs."""

    def __init__(self, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        self._process = process
        self._errors = errors

    def ask(self, order: str) -> Any:
        """What it answers to ``order``. Raises `Failed`."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{order}\n".encode())
        return self.answer()

    def answer(self) -> Any:
        """The next line that it says. Raises `Failed`."""
        out = self._process.stdout
        assert out is not None
        if not select.select([out], [], [], PATIENCE)[0]:
            raise Failed(f"has not answered for {PATIENCE:g} s")
        if line := out.readline():
            return json.loads(line)
        self._errors.seek(0)
        said = self._errors.read().decode(errors="replace").splitlines()
        raise Failed(f"has ended: {said[-1] if said else 'without a word'}")


@contextmanager
def started(program: Program, settings: Settings, name: str, players: int) -> Iterator[Running]:
    """Run it for so many players; it ends with its stdin, or else by force. Raises `Failed`."""
    place = f"/{settings.namespace}/{name}"
    arguments = (program.place(settings), place, str(players), str(TTL))
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            [*built(program), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            bufsize=0,
            process_group=0,  # Ctrl-C is the bench's alone
        ) as process,
    ):
        try:
            running = Running(process, errors)
            running.answer()
            yield running
            assert process.stdin is not None
            process.stdin.close()
            process.wait(10.0)
        except subprocess.TimeoutExpired:
            pass  # it is killed
        finally:
            process.kill()
