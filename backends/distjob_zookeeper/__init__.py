"""distjob on ZooKeeper, 3.5 or later: ``pip install distjob-vm[zookeeper]``.

    settings.py    the keys of the ``zookeeper`` section; the recipe of a program's own clients
    guarantees.py  what is promised, by topology, as data, and what the servers must grant for it
    source.py      the verbs: values and commits; begin here
    commit.py      what a commit writes, in one transaction; pure
    sessions.py    sessions of ours: opened, renewed, settled, ended
    witness.py     sessions of others: how long they live yet, and their end if they are dead
    layout.py      the nodes, and how values, versions and wake-ups are written
    beats.py       since when a session was not renewed, so that it may be ended
    feed.py        what the servers tell: wake-ups, ends of sessions, beats
    connecting.py  what all controllers agree on, and a rehearsal
    restore.py     keeps versions rising after a backup was restored
    faults.py      what errors mean
    migration.py   migration of a namespace of distjob 0.1.0
    doctor.py      what an operator should know of the servers
    client/        kazoo, bounded in time, and never silent about what may have been done

Held as long as a majority of the servers keeps its disks: what was acknowledged is never lost.
"""

from __future__ import annotations

from collections.abc import Mapping

from distjob.backend.sections import Mistake, check_timeout, later, url_parts
from distjob.store import Backend
from distjob_zookeeper.guarantees import PROMISES
from distjob_zookeeper.settings import ZookeeperRecipe, ZookeeperSettings

__all__ = ["ZookeeperRecipe", "ZookeeperSettings", "backend"]


def _section(url: str) -> Mapping[str, str]:
    right = "zookeeper://host1,host2,host3/chroot, with :port where it is not 2181"
    parts = url_parts(url, right)
    if not parts.hosts:
        raise Mistake("", f"must be {right}")
    return {"hosts": ",".join(parts.hosts) + parts.path.rstrip("/"), **parts.login}


backend = Backend(
    settings=ZookeeperSettings,
    check=check_timeout,
    source=later("distjob_zookeeper.source:connected"),
    extra="zookeeper",
    promises=PROMISES,
    examine=later("distjob_zookeeper.doctor:examine"),
    urls={"zookeeper": _section},
    identifies=True,
    pending_migration=later("distjob_zookeeper.migration:pending"),
)
