"""Delete a namespace behind the back of its clients, as a loss of data does."""

import sqlite3
from contextlib import closing

from kazoo.client import KazooClient

from support.backends.redis import raw_client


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
            admin.delete(f"/distjob/{namespace}/{key}".rstrip("/"), recursive=True)
            admin.stop()
    else:
        for node in _redis_primaries(kind, server):
            with raw_client(node) as admin:
                for name in admin.keys(f"distjob:{{{namespace}[:}}]*{key}"):
                    admin.delete(name)


def _redis_primaries(kind, server):
    if kind == "redis-cluster":
        return server("redis_cluster").primaries()
    if kind == "redis-sentinel":
        return [server("redis_sentinel").primary()]
    return [server("redis_server")]
