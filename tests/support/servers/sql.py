"""PostgreSQL, PgBouncer, MariaDB and Galera from Debian's packages, on loopback.

The first tier does not import this module, because the drivers come with the ``dev`` extra.
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import psycopg
import pymysql

from support.servers.machine import TIMEOUT, free_port
from support.servers.node import wait_for_server
from support.servers.plan import skip_missing

ERRORS = (psycopg.Error, pymysql.Error)
_IS_ROOT = os.geteuid() == 0
_AS_NOBODY = ["--reuid=nobody", "--regid=nogroup", "--clear-groups"] if _IS_ROOT else []
"""Options of setpriv. Both servers refuse to run as root."""
_EMPTY_TRANSFER = """#!/bin/sh
position=$(dirname "$0")/position
value() { echo "$arguments" | sed -n "s/.*--$1 \\([^ ]*\\).*/\\1/p"; }
arguments=$*
if [ "$(value role)" = joiner ]; then
    echo "ready $(value address)"
    timeout 60 sh -c 'until [ -s "$0" ]; do sleep 0.1; done; cat "$0"' "$position"
else
    timeout 1 cat >/dev/null  # the server fails if it cannot write its credentials here
    echo "$(value gtid) 0" >"$position"
    echo "done $(value gtid)"
fi
"""
"""Galera's state transfer between nodes with the same files: only the position is passed on."""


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
    with _folder() as folder, _mariadb_in(folder) as database:
        yield database


@contextmanager
def _mariadb_in(
    folder: Path, *options: str, stop: signal.Signals = signal.SIGKILL
) -> Iterator[Database]:
    program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        skip_missing("no MariaDB server; run: sudo apt-get install mariadb-server-core")
    database = Database("MariaDB", free_port())
    command = [
        *(program, "--no-defaults", f"--datadir={folder}", f"--socket={folder}/socket"),
        *("--bind-address=127.0.0.1", f"--port={database.port}", "--skip-grant-tables"),
        *("--character-set-server=utf8mb4", "--innodb-flush-log-at-trx-commit=0", *options),
    ]
    with _running(command, folder, database.answers, stop=stop):
        yield database


@contextmanager
def galera() -> Iterator[tuple[Database, Database]]:
    """Run a cluster of two MariaDB nodes. Skip the test if Galera is not installed."""
    provider = Path("/usr/lib/galera/libgalera_smm.so")
    if not provider.exists():
        skip_missing("no Galera; run: sudo apt-get install galera-4")

    def node(
        folder: Path, address: str, peer: str, **stop: Any
    ) -> AbstractContextManager[Database]:
        tuning = f"gmcast.listen_addr=tcp://{address};ist.recv_addr=127.0.0.1:{free_port()}"
        tuning += ";gcache.size=16M;evs.suspect_timeout=PT30S;evs.inactive_timeout=PT60S"
        return _mariadb_in(
            folder,
            "--innodb-log-file-size=8M",
            *("--binlog-format=ROW", "--innodb-autoinc-lock-mode=2", "--wsrep-on=ON"),
            *(f"--wsrep-provider={provider}", f"--wsrep-provider-options={tuning}"),
            *(f"--wsrep-cluster-address=gcomm://{peer}", f"--wsrep-node-address={address}"),
            *("--wsrep-sst-method=empty", f"--wsrep-sst-receive-address=127.0.0.1:{free_port()}"),
            **stop,
        )

    one, two = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with (
        _folder() as scripts,
        _folder() as files,
        _folder() as copy,
        patch.dict(os.environ, PATH=f"{os.environ['PATH']}:{scripts}"),
    ):
        (scripts / "wsrep_sst_empty").write_text(_EMPTY_TRANSFER)
        (scripts / "wsrep_sst_empty").chmod(0o755)
        (files / "mysql").mkdir()  # Galera creates its tables there
        shutil.chown(files / "mysql", files.owner())
        with node(files, f"127.0.0.1:{free_port()}", "", stop=signal.SIGTERM):
            pass
        subprocess.run(["cp", "-a", f"{files}/.", copy], check=True)
        with node(files, one, "") as first, node(copy, two, one) as second:
            state = "SHOW STATUS LIKE 'wsrep_local_state_comment'"
            wait_for_server(lambda: second.query(state)[0][1] == "Synced", "the second Galera node")
            yield first, second


@contextmanager
def pgbouncer(target: Database) -> Iterator[Database]:
    """Run PgBouncer in transaction mode, in front of ``target``."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        skip_missing("no PgBouncer; run: sudo apt-get install pgbouncer")
    with _folder() as folder:
        pooled = target._replace(port=free_port())
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={target.port} user=test\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {pooled.port}\n"
            "unix_socket_dir =\nauth_type = any\npool_mode = transaction\n"
        )
        with _running([program, "pgbouncer.ini"], folder, pooled.answers, stop=signal.SIGKILL):
            yield pooled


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
