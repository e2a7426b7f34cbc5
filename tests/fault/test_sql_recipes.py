"""Run the SQL recipes of docs/howto/sql-guard.md on PostgreSQL and MariaDB."""

from __future__ import annotations

import itertools
import os
import random
import re
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from psycopg.errors import SerializationFailure
from pymysql import OperationalError

import distjob
from distjob import BadRequest, Fence, Slot, StaleToken
from distjob.rules.fence import MAX_TOKEN
from support.guards import Guard, granted, sync
from support.servers import sql
from support.sql_recipes import PAGE, recipe
from support.wait import until

pytestmark = pytest.mark.xdist_group("sql")
NAMES = ["a", "A", "a ", "ä", "a\u0308", "\N{PENGUIN}", "\N{TURTLE}", "x" * 255, "x" * 254 + "y"]
"""Names that a collation or a short column would confuse."""


class Resource:
    """A database with the recipe's table, and a counter that the recipe protects."""

    def __init__(self, database):
        self.database, self.recipe = database, recipe(database.server)

    @contextmanager
    def transaction(self, connection):
        try:
            with connection.cursor() as cursor:
                yield cursor
        except StaleToken:
            connection.rollback()
            raise
        connection.commit()

    def admit(self, connection, name, fence, kind="vm"):
        with self.transaction(connection) as cursor:
            self.recipe.admit(cursor, name, fence, kind)

    def read(self, cursor):
        cursor.execute("SELECT n FROM counter")
        return cursor.fetchone()[0]

    def increment(self, connection, fence, name="vm"):
        """Read and write the counter in one fenced transaction; return the new value."""
        with self.transaction(connection) as cursor:
            self.recipe.admit(cursor, name, fence)
            value = self.read(cursor) + 1
            cursor.execute("UPDATE counter SET n = %s", (value,))
        return value

    @property
    def counter(self):
        return self.database.query("SELECT n FROM counter")[0][0]


@pytest.fixture(scope="module", params=[sql.postgresql, sql.mariadb])
def server(request):
    with request.param() as database:
        yield database


def create_resource(server):
    resource = Resource(server.create())
    for statement in (
        resource.recipe.create,
        "CREATE TABLE counter (n bigint)",
        "INSERT INTO counter VALUES (0)",
    ):
        resource.database.query(statement)
    return resource


@pytest.fixture
def resource(server):
    return create_resource(server)


def refusal(admit, *arguments):
    """Return the details of the StaleToken that ``admit`` raises, or None."""
    try:
        admit(*arguments)
    except StaleToken as error:
        return error.vm, error.slot, error.token, error.highest
    return None


def random_fence(rng, now, name):
    """Return the fence of a grant on ``name`` around the token ``now``."""
    token, *others = (now - rng.randrange(150) for _ in range(4))
    if rng.random() < 0.3:
        return granted(token, "resource", name)
    own = rng.choice([*((slot,) for slot in Slot), (Slot.SYNC, Slot.AGENT)])
    floors = (token if slot in own else rng.choice([token, *others]) for slot in Slot)
    return Fence(own, *floors, "vm", name)


@pytest.mark.parametrize("first", [1000, MAX_TOKEN - 2000], ids=["small", "largest"])
def test_recipe_and_guard_agree_on_random_fences(resource, tmp_path, first):
    rng, outcomes = random.Random(first), Counter()
    with (
        Guard(tmp_path / "marks.db") as guard,
        resource.database.connect() as connection,
    ):
        for now in range(first, first + 600):
            fence = random_fence(rng, now, name := rng.choice(NAMES))
            expected = refusal(guard.admit, name, fence)
            for _ in range(2):  # the second call changes no row
                assert refusal(resource.admit, connection, name, fence, fence.kind) == expected
            outcomes[expected and expected[1]] += 1
    assert min(outcomes[slot] for slot in (None, "sync", "agent", "async")) > 10


@pytest.mark.parametrize("form", [lambda fence: fence, str], ids=["object", "text"])
def test_fence_of_another_name_or_kind_is_refused_and_changes_no_mark(resource, form):
    with resource.database.connect() as connection:
        for name in NAMES:
            resource.admit(connection, name, form(granted(5, "vm", name)))
            others = [granted(9, "vm", other) for other in NAMES if other != name]
            for fence in (*others, granted(9, "resource", name)):
                with pytest.raises(BadRequest, match="the fence belongs to"):
                    resource.admit(connection, name, form(fence))
                connection.commit()
    assert resource.database.query("SELECT sync_mark FROM marks") == [(5,)] * len(NAMES)


def test_real_holders_are_admitted_until_a_later_grant_supersedes_them(resource, tmp_path):
    with (
        distjob.connect({"sqlite": {"path": str(tmp_path / "jobs.db")}}) as jobs,
        resource.database.connect() as connection,
    ):
        with jobs.begin_async("x", "migration out") as migration:
            with jobs.begin("x", "query") as query, jobs.acquire("x") as permit:
                resource.admit(connection, "x", permit.fence, "resource")
                resource.admit(connection, "x", query.fence)
            resource.admit(connection, "x", migration.fence)
        with jobs.begin("x", "modify") as modify:
            resource.admit(connection, "x", modify.fence)
        with pytest.raises(StaleToken):
            resource.admit(connection, "x", migration.fence)


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_concurrent_writers_lose_no_update_and_write_in_the_order_of_their_tokens(resource, level):
    """All writers reach each VM together, so they also race to create its row."""
    writers, tokens, written = 6, itertools.count(1), []
    together = threading.Barrier(writers, timeout=60)

    def increment(connection, fence, name):
        while True:
            connection.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
            try:
                return resource.increment(connection, fence, name)
            except SerializationFailure:  # PostgreSQL above READ COMMITTED
                assert level != "READ COMMITTED"
                connection.rollback()

    def write(_):
        with resource.database.connect() as connection:
            for number in range(30):
                token = next(tokens)
                together.wait()
                for _ in range(3):
                    with suppress(StaleToken):
                        value = increment(connection, sync(token), f"vm-{number}")
                        written.append((value, token))
                together.wait()

    with ThreadPoolExecutor(writers) as pool:
        list(pool.map(write, range(writers)))
    values, order = zip(*sorted(written), strict=True)
    assert list(values) == list(range(1, resource.counter + 1))
    assert list(order) == sorted(order)
    assert all(order.count(newest) == 3 for newest in range(writers, 31 * writers, writers))
    assert len(written) < 30 * writers * 3, "no writer was refused"


@pytest.mark.parametrize(("fence_first", "lost"), [(True, 0), (False, 1)])
def test_update_is_lost_unless_the_fence_comes_before_the_first_read(resource, fence_first, lost):
    with resource.database.connect() as old, resource.database.connect() as new:
        with resource.transaction(new) as cursor:
            if fence_first:
                resource.recipe.admit(cursor, "vm", sync(2))
            value = resource.read(cursor)
        accepted = 1 + (refusal(resource.increment, old, sync(1)) is None)
        with resource.transaction(new) as cursor:
            resource.recipe.admit(cursor, "vm", sync(2))
            cursor.execute("UPDATE counter SET n = %s", (value + 1,))
    assert accepted - resource.counter == lost


FROZEN_HOLDER = """
import os, signal, sys
from support.guards import sync
from support.servers.sql import ERRORS, Database
from support.sql_recipes import recipe

server, port, name, setting = sys.argv[1:]
connection = Database(server, int(port), name).connect()
cursor = connection.cursor()
if setting == "timeout":
    cursor.execute(recipe(server).timeout)
recipe(server).admit(cursor, "vm", sync(1))
cursor.execute("UPDATE counter SET n = 100")
os.kill(os.getpid(), signal.SIGSTOP)
try:
    connection.commit()
    print("committed")
except ERRORS:
    print("disconnected")
"""


@pytest.fixture
def freeze(resource, start):
    """Return a function that starts a holder, which freezes inside its transaction."""

    def freeze(setting):
        command = [sys.executable, "-c", FROZEN_HOLDER, *map(str, resource.database), setting]
        holder = start(command, cwd=Path(__file__).parents[1], stdout=subprocess.PIPE, text=True)
        state = os.waitid(os.P_PID, holder.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        assert state.si_code == os.CLD_STOPPED
        return holder

    return freeze


def test_frozen_holder_blocks_the_next_one_without_the_timeout(resource, freeze):
    waiting = {
        "PostgreSQL": "SELECT 1 FROM pg_locks WHERE NOT granted",
        "MariaDB": "SELECT 1 FROM information_schema.global_status"
        " WHERE variable_name = 'INNODB_ROW_LOCK_CURRENT_WAITS' AND variable_value > 0",
    }[resource.database.server]
    holder = freeze("none")
    with resource.database.connect() as connection, ThreadPoolExecutor() as pool:
        newer = pool.submit(resource.increment, connection, sync(2))
        try:
            until(lambda: resource.database.query(waiting))
        finally:
            holder.send_signal(signal.SIGCONT)
        assert holder.communicate(timeout=60)[0] == "committed\n"
        assert newer.result() == 101


def test_timeout_rolls_a_frozen_holder_back_and_admits_the_next_one(resource, freeze):
    holder = freeze("timeout")
    with resource.database.connect() as connection:
        assert resource.increment(connection, sync(2)) == 1
    holder.send_signal(signal.SIGCONT)
    assert holder.communicate(timeout=60)[0] == "disconnected\n"
    assert resource.counter == 1


@pytest.mark.parametrize("server", [sql.postgresql], indirect=True)
def test_timeout_behind_pgbouncer_applies_to_the_fenced_transaction_alone(resource):
    show = "SHOW idle_in_transaction_session_timeout"
    with sql.pgbouncer(resource.database) as pooled, pooled.connect() as connection:
        with resource.transaction(connection) as cursor:
            cursor.execute(resource.recipe.timeout)
            resource.recipe.admit(cursor, "vm", sync(1))
            assert cursor.execute(show).fetchone() == ("5s",)
        assert pooled.query(show) == [("0",)]  # another program gets the same server connection


OLD_TABLE = """CREATE TABLE marks (
    kind varbinary(8), name varbinary(255), PRIMARY KEY (kind, name),
    sync_mark bigint NOT NULL, agent_mark bigint NOT NULL, async_mark bigint NOT NULL
) ENGINE = InnoDB"""
OLD_UPSERT = """INSERT INTO marks VALUES (%s, %s, %s, %s, %s)
ON DUPLICATE KEY UPDATE
    sync_mark = greatest(sync_mark, VALUES(sync_mark)),
    agent_mark = greatest(agent_mark, VALUES(agent_mark)),
    async_mark = greatest(async_mark, VALUES(async_mark))
RETURNING sync_mark, agent_mark, async_mark"""
"""The MariaDB recipe of 0.4.0."""


@pytest.fixture(scope="module")
def galera():
    with sql.galera() as nodes:
        yield nodes


def create_old_table(resource):
    resource.database.query("DROP TABLE marks")
    resource.database.query(OLD_TABLE)


def upgrade(resource):
    for statement in resource.recipe.upgrade:
        resource.database.query(statement)


@pytest.mark.parametrize("server", [sql.mariadb], indirect=True)
def test_upgraded_table_keeps_its_marks_and_serves_both_statements(resource):
    query = resource.database.query
    expected = query("SHOW CREATE TABLE marks")
    create_old_table(resource)
    query(OLD_UPSERT, "vm", "vm", 5, 5, 5)
    upgrade(resource)
    upgrade(resource)
    assert query("SHOW CREATE TABLE marks") == expected
    with resource.database.connect() as connection:
        assert refusal(resource.admit, connection, "vm", sync(4))
        resource.admit(connection, "vm", sync(6))
    assert query(OLD_UPSERT, "vm", "vm", 5, 5, 5) == [(6, 5, 5)]


@pytest.mark.parametrize("table", ["new", "upgraded"])
def test_galera_node_that_lags_commits_no_write_of_a_stale_holder(galera, table):
    resource = create_resource(galera[0])
    if table == "upgraded":
        create_old_table(resource)
        upgrade(resource)
    other = galera[1]._replace(name=resource.database.name)
    # Without a key, the other node scans the table for each changed row, and falls behind.
    resource.database.query("CREATE TABLE slow (n int)")
    resource.database.query("INSERT INTO slow SELECT seq FROM seq_1_to_3000")
    with resource.database.connect() as old, other.connect() as new:
        resource.admit(old, "vm", sync(1))
        with resource.transaction(new) as cursor:
            cursor.execute("SET wsrep_sync_wait = 7")  # until this node has all of the above
            cursor.execute("UPDATE slow SET n = n + 1 ORDER BY n DESC")
        resource.admit(new, "vm", sync(2))
        with pytest.raises((StaleToken, OperationalError), match=r"newer holder|1213"):
            resource.increment(old, sync(1))
    assert resource.counter == 0


def test_example_commits_its_change_unless_the_fence_is_stale(tmp_path):
    [code] = re.findall(r"(?s)```python\n(def add_memory.*?)```", PAGE.read_text())
    exec(code, names := {"admit": recipe("PostgreSQL").admit})
    settings = {"sqlite": {"path": str(tmp_path / "jobs.db")}}
    with sql.postgresql() as server, distjob.connect(settings) as jobs:
        database = create_resource(server).database
        database.query("CREATE TABLE vms AS SELECT 'vm' AS name, 1024 AS memory")
        with database.connect() as connection:
            names["add_memory"](jobs, connection, "vm", 512)
            database.query("UPDATE marks SET sync_mark = %s", MAX_TOKEN)
            with pytest.raises(StaleToken):
                names["add_memory"](jobs, connection, "vm", 512)
            assert database.query("SELECT memory FROM vms") == [(1536,)]
