"""PostgreSQL and MariaDB from Debian's packages, on loopback and in a temporary folder.

Only the second tier imports this module, because the drivers come with the ``dev`` extra.
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pymysql

from support.servers.machine import TIMEOUT, free_port
from support.servers.node import wait_for_server
from support.servers.plan import skip_missing

ERRORS = (psycopg.Error, pymysql.Error)
_IS_ROOT = os.geteuid() == 0
_AS_NOBODY = ["--reuid=nobody", "--regid=nogroup", "--clear-groups"] if _IS_ROOT else []
"""Options of setpriv. Both servers refuse to run as root."""


class Database(NamedTuple):
    """The address of a database on a test server."""

    server: str
    """``PostgreSQL`` or ``MariaDB``."""
    port: int
    name: str | None = None

    def connect(self, *, autocommit: bool = False) -> Any:
        options = {"host": "127.0.0.1", "port": self.port, "user": "test", "autocommit": autocommit}
        if self.server == "PostgreSQL":
            return psycopg.connect(dbname=self.name or "postgres", **options)
        return pymysql.connect(database=self.name, **options)

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Run and commit one statement on a new connection, and return its rows."""
        with self.connect(autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute(statement, values or None)
            return list(cursor.fetchall()) if cursor.description else []

    def create(self) -> Database:
        """Create an empty database on the same server."""
        name = f"test_{secrets.token_hex(4)}"
        self.query(f"CREATE DATABASE {name}")
        return self._replace(name=name)

    def answers(self) -> bool:
        try:
            return bool(self.query("SELECT 1"))
        except ERRORS:
            return False


def postgresql_program() -> Path:
    """Return the path of the PostgreSQL server; skip the test if there is none."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    if not found:
        skip_missing("no PostgreSQL server; run: sudo apt-get install postgresql")
    return found[-1]


@contextmanager
def postgresql() -> Iterator[Database]:
    """Run a PostgreSQL server until the block ends."""
    program = postgresql_program()
    with _folder() as folder:
        initdb = [program.with_name("initdb"), "-D", "data", "-U", "test", "-A", "trust"]
        options = ["--no-sync", "--encoding=UTF8", "--no-locale"]
        subprocess.run(["setpriv", *_AS_NOBODY, *initdb, *options], cwd=folder, check=True)
        database = Database("PostgreSQL", free_port())
        listen = ["-h", "127.0.0.1", "-p", str(database.port), "-k", ""]
        command = [str(program), "-D", "data", "-F", *listen]
        with _running(command, folder, database.answers, stop=signal.SIGQUIT):
            yield database


@contextmanager
def mariadb() -> Iterator[Database]:
    """Run a MariaDB server, with the character set of Debian's settings, until the block ends."""
    program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        skip_missing("no MariaDB server; run: sudo apt-get install mariadb-server-core")
    with _folder() as folder:
        database = Database("MariaDB", free_port())
        command = [
            *(program, "--no-defaults", f"--datadir={folder}", f"--socket={folder}/socket"),
            *("--bind-address=127.0.0.1", f"--port={database.port}", "--skip-grant-tables"),
            *("--character-set-server=utf8mb4", "--innodb-flush-log-at-trx-commit=0"),
        ]
        with _running(command, folder, database.answers, stop=signal.SIGKILL):
            yield database


@contextmanager
def _folder() -> Iterator[Path]:
    """Create a folder for a server. The user nobody cannot enter pytest's folders."""
    with tempfile.TemporaryDirectory(prefix="distjob-sql-") as name:
        if _IS_ROOT:
            shutil.chown(name, "nobody")
        yield Path(name)


@contextmanager
def _running(
    command: list[str], folder: Path, answers: Callable[[], bool], stop: signal.Signals
) -> Iterator[None]:
    """Run a server. It gets the signal ``stop`` when the block ends, or if pytest is killed."""
    setpriv = ["setpriv", *_AS_NOBODY, f"--pdeathsig={stop.name}"]
    process = subprocess.Popen([*setpriv, *command], cwd=folder)
    try:
        wait_for_server(answers, f"an answer of {command[0]}")
        yield
    finally:
        process.send_signal(stop)
        process.wait(TIMEOUT)
