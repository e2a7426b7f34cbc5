"""The ZooKeeper baseline: a multi with one setData, on a client configured like distjob's."""

from __future__ import annotations

import re

from kazoo.exceptions import NoNodeError

from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_zookeeper.client.factory import client_factory

_BATCH_SIZE = 1000
_RANGE_VALUE = re.compile(r"/range(/[^/]+){4}")
"""The path of a value in a range, whose children have no children."""


class ZookeeperBaseline:
    """The `distjob.bench.baselines.Baseline` for ZooKeeper."""

    library = "kazoo"

    def __init__(self, settings: Settings) -> None:
        new_client, chroot = client_factory(settings.section, 30.0)
        self._client = new_client()
        self._client.start(timeout=30.0)
        self._roots = (f"{chroot}/distjob/{settings.namespace}", f"/{settings.namespace}")
        self._path = f"{self._roots[1]}/bare"
        self._path_exists = False

    @property
    def server(self) -> str:
        """The server's name and version, from the "srvr" command, which is enabled by default."""
        reply = str(self._client.command(b"srvr"))
        version = re.search(r"^Zookeeper version: ([\d.]+)", reply)
        return f"ZooKeeper {version[1]}" if version else "ZooKeeper"

    def write(self) -> object:
        """Run one multi with one setData."""
        if not self._path_exists:
            self._client.ensure_path(self._path)
            self._path_exists = True
        transaction = self._client.transaction()
        transaction.set_data(self._path, VALUE)
        return transaction.commit()

    def stored_bytes(self) -> float:
        """Return the size of all paths and values, if the server allows the command "mntr"."""
        size = re.search(r"approximate_data_size\s(\d+)", str(self._client.command(b"mntr")))
        return float(size[1] if size else "nan")

    def clear_namespace(self) -> None:
        """Delete distjob's nodes for the namespace, and those of other libraries' locks."""
        self._path_exists = False
        for root in self._roots:
            self._delete_tree(root)

    def _delete_tree(self, root: str) -> None:
        """Delete ``root`` recursively. Requests are pipelined, as there may be 100,000 nodes."""
        paths, leaves = [root], list[str]()
        visited = 0
        while visited < len(paths):
            batch = paths[visited : visited + _BATCH_SIZE]
            requests = [self._client.get_children_async(path) for path in batch]
            for path, request in zip(batch, requests, strict=True):
                found = leaves if _RANGE_VALUE.fullmatch(path, len(root)) else paths
                try:
                    found += [f"{path}/{name}" for name in request.get(timeout=30.0)]
                except NoNodeError:  # An ephemeral node whose session has just ended.
                    continue
            visited += len(batch)
        paths += leaves
        while paths:
            batch = [paths.pop() for _ in range(min(_BATCH_SIZE, len(paths)))]
            transaction = self._client.transaction()
            for path in batch:
                transaction.delete(path)
            if not any(isinstance(result, Exception) for result in transaction.commit()):
                continue
            for request in [self._client.delete_async(path) for path in batch]:
                try:
                    request.get(timeout=30.0)
                except NoNodeError:
                    continue

    def close(self) -> None:
        """Close the client."""
        self._client.stop()
        self._client.close()
