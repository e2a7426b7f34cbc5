"""On ZooKeeper: a multi that sets data, by a client made as distjob makes its own."""

from __future__ import annotations

import re

from kazoo.exceptions import NoNodeError

from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_zookeeper.client.factory import recipe

_AT_ONCE = 1000


class ZookeeperYardstick:
    """See `distjob.bench.baselines.Yardstick`."""

    library = "kazoo"

    def __init__(self, settings: Settings) -> None:
        made, chroot = recipe(settings.section, 30.0)
        self._client = made()
        self._client.start(timeout=30.0)
        self._roots = (f"{chroot}/distjob/{settings.namespace}", f"/{settings.namespace}")
        self._path = f"{self._roots[1]}/bare"
        self._made = False

    @property
    def server(self) -> str:
        """By the command "srvr", which every ZooKeeper answers unless it was told not to."""
        said = str(self._client.command(b"srvr"))
        found = re.search(r"^Zookeeper version: ([\d.]+)", said)
        return f"ZooKeeper {found[1]}" if found else "ZooKeeper"

    def write(self) -> object:
        """One multi with one setData."""
        if not self._made:
            self._client.ensure_path(self._path)
            self._made = True
        transaction = self._client.transaction()
        transaction.set_data(self._path, VALUE)
        return transaction.commit()

    def empty(self) -> None:
        """All below the namespace, and what others' locks have made beside."""
        self._made = False
        for root in self._roots:
            self._remove(root)

    def _remove(self, root: str) -> None:
        """Many requests at a time: there may be 100,000 nodes."""
        paths = [root]
        at = 0
        while at < len(paths):
            some = paths[at : at + _AT_ONCE]
            asked = [self._client.get_children_async(path) for path in some]
            for path, answer in zip(some, asked, strict=True):
                try:
                    paths += [f"{path}/{name}" for name in answer.get(timeout=30.0)]
                except NoNodeError:  # that of a session which has just ended
                    continue
            at += len(some)
        while paths:
            some, paths = paths[-_AT_ONCE:][::-1], paths[:-_AT_ONCE]
            for answer in [self._client.delete_async(path) for path in some]:
                try:
                    answer.get(timeout=30.0)
                except NoNodeError:
                    continue

    def close(self) -> None:
        """Let go of the client."""
        self._client.stop()
        self._client.close()
