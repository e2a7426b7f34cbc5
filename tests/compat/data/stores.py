"""Dump a namespace to JSON and load it again, with each store's own client and without distjob.

Sessions are left out, as if they had expired. Bytes are stored as Latin-1 text. etcd and ZooKeeper
assign new revisions when data is loaded, so the loaders first advance the server to the recorded
one; otherwise a record would contain tokens above its own version.
"""

from __future__ import annotations

import base64
import json
import sqlite3
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import redis
from kazoo.client import KazooClient

STORES = ("sqlite", "redis", "etcd", "zookeeper")
Settings = dict[str, Any]
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def dump(settings: Settings) -> Any:
    backend = settings["backend"]
    return globals()[f"_dump_{backend}"](settings[backend], settings["namespace"])


def restore(settings: Settings, data: Any) -> None:
    backend = settings["backend"]
    globals()[f"_restore_{backend}"](settings[backend], settings["namespace"], data)


def wipe(settings: Settings) -> None:
    """Delete the namespace with its sessions. On SQLite, empty the whole file in place."""
    backend, namespace = settings["backend"], settings["namespace"]
    section = settings[backend]
    if backend == "sqlite":
        with closing(sqlite3.connect(section["path"], timeout=60)) as sql:
            tables = sql.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            sql.executescript("".join(f'DROP TABLE "{name}";' for (name,) in tables))
    elif backend == "redis":
        with redis.Redis.from_url(section["url"]) as client:
            client.delete(*client.keys(f"distjob:{{{namespace}}}:*"))
    elif backend == "etcd":
        prefix = f"distjob/{namespace}"
        etcd_request(section, "deleterange", key=f"{prefix}/", range_end=f"{prefix}0")
    else:
        with _kazoo(section) as client:
            client.delete(f"/distjob/{namespace}", recursive=True)


def dump_file(path: Path | str) -> list[str]:
    """Return the SQL statements that recreate an SQLite file."""
    with closing(sqlite3.connect(path)) as sql:
        (application_id,) = sql.execute("PRAGMA application_id").fetchone()
        (user_version,) = sql.execute("PRAGMA user_version").fetchone()
        sessions = ('INSERT INTO "session"', 'INSERT INTO "mail"')
        statements = [line for line in sql.iterdump() if not line.startswith(sessions)]
    pragmas = [f"PRAGMA application_id = {application_id};"]
    if user_version:
        pragmas.append(f"PRAGMA user_version = {user_version};")
    return [*pragmas, *statements]


def restore_file(path: Path | str, statements: list[str]) -> None:
    with closing(sqlite3.connect(path)) as sql:
        sql.executescript("\n".join(["PRAGMA synchronous = OFF;", *statements]))


def _dump_sqlite(section: Settings, namespace: str) -> list[str]:
    return [line.replace(namespace, "NAMESPACE") for line in dump_file(section["path"])]


def _restore_sqlite(section: Settings, namespace: str, data: list[str]) -> None:
    restore_file(section["path"], [line.replace("NAMESPACE", namespace) for line in data])


def _dump_redis(section: Settings, namespace: str) -> dict[str, Any]:
    prefix = f"distjob:{{{namespace}}}:"
    with redis.Redis.from_url(section["url"], decode_responses=True, encoding="latin-1") as client:
        keys = sorted(key for key in client.scan_iter(f"{prefix}*") if ":session:" not in key)
        return {
            key.removeprefix(prefix): (
                client.zrange(key, 0, -1) if client.type(key) == "zset" else client.get(key)
            )
            for key in keys
        }


def _restore_redis(section: Settings, namespace: str, data: dict[str, Any]) -> None:
    with redis.Redis.from_url(section["url"], encoding="latin-1") as client:
        for key, value in data.items():
            if isinstance(value, list):
                client.zadd(f"distjob:{{{namespace}}}:{key}", dict.fromkeys(value, 0))
            else:
                client.set(f"distjob:{{{namespace}}}:{key}", value)
        if "epoch" in data:  # it starts with the server's id, and another id means a fail-over
            server = client.info("replication")["master_replid"]
            client.setrange(f"distjob:{{{namespace}}}:epoch", 0, server)


def etcd_request(section: Settings, method: str, **fields: str) -> Any:
    """Send a request to etcd's JSON gateway."""
    address = section["endpoints"][0].removeprefix("http://")
    body = {
        name: base64.b64encode(text.encode("latin-1")).decode() for name, text in fields.items()
    }
    with _OPENER.open(f"http://{address}/v3/kv/{method}", json.dumps(body).encode()) as response:
        return json.load(response)


def _dump_etcd(section: Settings, namespace: str) -> list[tuple[str, str, int]]:
    prefix = f"distjob/{namespace}/"
    response = etcd_request(section, "range", key=prefix, range_end=f"distjob/{namespace}0")
    entries = []
    for kv in response["kvs"]:
        if "lease" not in kv:
            key, value = (base64.b64decode(kv[name]).decode("latin-1") for name in ("key", "value"))
            entries.append((key.removeprefix(prefix), value, int(kv["mod_revision"])))
    return sorted(entries, key=lambda entry: entry[2])


def _restore_etcd(section: Settings, namespace: str, data: list[tuple[str, str, int]]) -> None:
    for key, value, recorded_revision in data:
        revision = 0
        while revision < recorded_revision:
            response = etcd_request(section, "put", key=f"distjob/{namespace}/{key}", value=value)
            revision = int(response["header"]["revision"])


@contextmanager
def _kazoo(section: Settings) -> Iterator[KazooClient]:
    client = KazooClient(section["hosts"])
    client.start()
    try:
        yield client
    finally:
        client.stop()
        client.close()


def _dump_zookeeper(section: Settings, namespace: str) -> list[tuple[str, str, int, int]]:
    root, nodes, paths = f"/distjob/{namespace}", [], [""]
    with _kazoo(section) as client:
        while paths:
            path = paths.pop()
            value, stat = client.get(root + path)
            if not stat.ephemeralOwner:
                nodes.append((path, (value or b"").decode("latin-1"), stat.version, stat.mzxid))
                paths += [f"{path}/{name}" for name in client.get_children(root + path)]
    return sorted(nodes)


def _restore_zookeeper(section: Settings, namespace: str, data: list[Any]) -> None:
    root = f"/distjob/{namespace}"
    with _kazoo(section) as client:
        client.ensure_path(root)
        while client.set(root, b"").mzxid < max(zxid for *_, zxid in data):
            pass
        for path, text, version, _ in data[1:]:
            client.create(root + path, text.encode("latin-1"))
            for _ in range(version):
                client.set(root + path, text.encode("latin-1"))
