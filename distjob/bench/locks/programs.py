"""Measure Go and Java locks through small helper programs, which are built on first use.

A program's arguments are the servers, a lock name, the number of contenders and a TTL. It prints
``"ready"`` when every contender has a session. Then it answers each command on its standard input
with one line of JSON, until the input ends:

- ``pairs TIMES``: the first contender acquires and releases the lock TIMES times. The reply lists
  the seconds of each pair.
- ``contend HOLD SECONDS [PAUSE]``: all contenders compete for SECONDS. Each holds the lock for HOLD
  seconds, and requests it again after 0.5 to 1.5 times PAUSE. The reply has a list of
  ``[granted, requested, released]`` times for each contender, in seconds on one clock.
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

from distjob.bench.comparison import MeasurementFailed
from distjob.bench.locks import on_etcd, on_zookeeper
from distjob.bench.locks.lock import TTL
from distjob.config import Settings

REPLY_TIMEOUT = 120.0
"""Seconds to wait for a program's reply."""
_HERE = Path(__file__).parent
_JARS = [
    f"/usr/share/java/{name}.jar"
    for name in (
        "curator-client",
        "curator-framework",
        "curator-recipes",
        "zookeeper",
        "zookeeper-jute",
        "guava",
        "slf4j-api",
        "slf4j-nop",
    )
]


class Program(NamedTuple):
    """How to build and run one helper program."""

    source: str
    tools: Sequence[str]
    """The executables that must be on the PATH to build and run the program."""
    build: Callable[[Path, Path], Sequence[str]]
    """Returns the build command, given the source file and the output directory."""
    command: Callable[[Path], Sequence[str]]
    """Returns the command that runs the program, given the output directory."""
    servers: Callable[[Settings], str]
    """Returns the program's argument for the server addresses."""
    single_process: bool
    """Whether all contenders run in one process. Otherwise each has its own process."""
    package: str
    """The Debian package that provides the lock library."""


def _go_build_command(source: Path, output_dir: Path) -> Sequence[str]:
    return ("go", "build", "-o", str(output_dir / source.stem), str(source))


GO = Program(
    "etcd_mutex.go",
    ("go",),
    _go_build_command,
    lambda output_dir: (str(output_dir / "etcd_mutex"),),
    lambda settings: ",".join(on_etcd.plaintext_servers(settings)),
    single_process=False,
    package="golang-etcd-server-dev",
)
JAVA = Program(
    "CuratorMutex.java",
    ("java", "javac"),
    lambda source, output_dir: (
        "javac",
        "-cp",
        ":".join(_JARS),
        "-d",
        str(output_dir),
        str(source),
    ),
    lambda output_dir: ("java", "-cp", ":".join((*_JARS, str(output_dir))), "CuratorMutex"),
    on_zookeeper.plaintext_servers,
    single_process=True,
    package="libcurator-recipes-java",
)


def build_once(program: Program) -> Sequence[str]:
    """Build ``program`` unless it is in the user's cache, and return the command that runs it.

    Raises:
        MeasurementFailed: A tool is missing, or the build failed.
    """
    if missing := [tool for tool in program.tools if shutil.which(tool) is None]:
        raise MeasurementFailed(f"{' and '.join(missing)} not found on the PATH")
    source = _HERE / program.source
    root = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "distjob-bench"
    folder = root / f"{source.stem}-{hashlib.sha256(source.read_bytes()).hexdigest()[:16]}"
    if not folder.exists():
        root.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=root) as temp_dir:
            output_dir = Path(temp_dir, "made")
            output_dir.mkdir()
            _build(program, source, output_dir)
            output_dir.rename(folder)
    return program.command(folder)


def _build(program: Program, source: Path, output_dir: Path) -> None:
    paths = [*filter(None, [os.environ.get("GOPATH")]), "/usr/share/gocode"]
    env = os.environ | {"GO111MODULE": "off", "GOPATH": ":".join(paths)}
    command = program.build(source, output_dir)
    try:
        result = subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=600, check=False
        )
    except subprocess.TimeoutExpired:
        raise MeasurementFailed(f"{command[0]} did not finish the build within 600 s") from None
    if result.returncode:
        first_error = next(filter(None, result.stderr.splitlines()), "no error output")
        raise MeasurementFailed(
            f"build failed ({first_error}); on Debian, install {program.package}"
        )


class RunningProgram:
    """A running helper program."""

    def __init__(self, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        self._process = process
        self._errors = errors

    def request(self, command: str) -> Any:
        """Send one command and return the decoded reply. Raises as `read_reply` does."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{command}\n".encode())
        return self.read_reply()

    def read_reply(self) -> Any:
        """Return the next line of output, decoded from JSON.

        Raises:
            MeasurementFailed: The program exited, or did not reply within `REPLY_TIMEOUT`.
        """
        out = self._process.stdout
        assert out is not None
        if not select.select([out], [], [], REPLY_TIMEOUT)[0]:
            raise MeasurementFailed(f"the program did not reply within {REPLY_TIMEOUT:g} s")
        if line := out.readline():
            return json.loads(line)
        self._errors.seek(0)
        errors = self._errors.read().decode(errors="replace").splitlines()
        raise MeasurementFailed(
            f"the program exited: {errors[-1] if errors else 'no error output'}"
        )


@contextmanager
def start_program(
    program: Program, settings: Settings, name: str, contenders: int
) -> Iterator[RunningProgram]:
    """Start ``program`` and wait until its contenders are connected.

    Leaving the block closes the program's standard input, and kills the program if it does not
    exit.

    Raises:
        MeasurementFailed: The program could not be built or started.
    """
    lock_path = f"/{settings.namespace}/{name}"
    arguments = (program.servers(settings), lock_path, str(contenders), str(TTL))
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            [*build_once(program), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            bufsize=0,
            process_group=0,  # Ctrl-C must reach only the benchmark.
        ) as process,
    ):
        try:
            running = RunningProgram(process, errors)
            running.read_reply()
            yield running
            assert process.stdin is not None
            process.stdin.close()
            process.wait(10.0)
        except subprocess.TimeoutExpired:
            pass  # The finally clause kills the program.
        finally:
            process.kill()
