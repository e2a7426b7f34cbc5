"""Delete a namespace behind the back of its clients, as a loss of data does."""

import sqlite3
from contextlib import closing, suppress

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from support.backends.redis import raw_client
from support.wait import until


def erase(kind, server, folder, namespace, key=""):
    """Delete the namespace, or only one of its keys, without closing any connection.

    ``server`` returns the fixture of a given name, and ``folder`` has the SQLite file.
    """
    if kind == "sqlite":
        with closing(sqlite3.connect(folder / "jobs.db")) as sql, sql:
            for table in [key] if key else ["identity", "session", "record"]:
                sql.execute(f"DELETE FROM {table}")
    elif kind == "etcd":
        server("etcd_server").cli("del", "--prefix", f"distjob/{namespace}/{key}")
    elif kind == "zookeeper":
        with closing(KazooClient(server("zookeeper_server").hosts)) as admin:
            admin.start(60)
            try:
                until(lambda: _delete_at_once(admin, f"/distjob/{namespace}/{key}".rstrip("/")))
            finally:
                admin.stop()
    else:
        for node in _redis_primaries(kind, server):
            with raw_client(node) as admin:
                for name in admin.keys(f"distjob:{{{namespace}[:}}]*{key}"):
                    admin.delete(name)


def _delete_at_once(admin, root):
    """Delete a ZooKeeper tree in one transaction. Return False if a client has changed it.

    During a recursive delete, a client that still finds the identity creates its nodes again.
    """
    paths = [root]
    for path in paths:
        with suppress(NoNodeError):
            paths.extend(f"{path}/{child}" for child in admin.get_children(path))
    transaction = admin.transaction()
    for path in reversed(paths):
        transaction.delete(path)
    return not any(isinstance(result, Exception) for result in transaction.commit())


def _redis_primaries(kind, server):
    if kind == "redis-cluster":
        return server("redis_cluster").primaries()
    if kind == "redis-sentinel":
        return [server("redis_sentinel").primary()]
    return [server("redis_server")]
