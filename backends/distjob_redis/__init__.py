"""distjob on Redis or Valkey, 6.2 or later: ``pip install distjob-vm[redis]``.

One server, a primary behind sentinels, or a cluster. Begin with source.py.

    settings.py url.py  the keys of the ``redis`` section, and the recipe; ``redis.url``
    guarantees.py       what each of the three promises, as data
    source.py           the verbs: `distjob.backend.source.Source`
    layout.py           the keys, and how values, sessions and wake-ups are written; pure
    commit.lua          the script of a commit: compare, set, wake; settle.lua: of a settling;
                        overdue.lua: ends what a clock that was set back would keep
    epoch.py            the pause after a fail-over or restart; epoch.lua, register.lua: its scripts
    feed.py             what the servers tell: wake-ups
    connecting.py       what is checked and agreed on at connect, and a rehearsal
    agreement.py        the identity and the format of a namespace, in every shard
    watch.py            clocks that were set, policies that evict, ways that others read
    faults.py           what redis-py's errors mean
    migration.py        migration of a namespace of distjob 0.1.0
    doctor.py           what an operator should know of the servers
    client/             one server, sentinels or a cluster: nothing is sent twice unnoticed

A source is one server, or one slot of a cluster, with a session of its own: shards fail alone.
Held as long as the servers keep their word: one that crashes without having its writes on disk, or
a replica that takes over, may have forgotten who holds what. Grants then pause for the longest TTL.
Versions (tokens) go on rising, so that a guard at the resource still decides; across a fail-over,
as long as the new primary's clock is not behind the old one's by longer than that took.
"""

from __future__ import annotations

from distjob.backend.sections import check_timeout, later
from distjob.store import Backend
from distjob_redis.guarantees import PROMISES
from distjob_redis.settings import ClusterSettings, RedisRecipe, RedisSettings, SentinelSettings

__all__ = ["ClusterSettings", "RedisRecipe", "RedisSettings", "SentinelSettings", "backend"]


backend = Backend(
    settings=RedisSettings,
    check=check_timeout,
    source=later("distjob_redis.connecting:connected"),
    shards=lambda settings: settings.cluster.shards if settings.cluster else 1,
    extra="redis",
    promises=PROMISES,
    examine=later("distjob_redis.doctor:examine"),
    urls=dict.fromkeys(("redis", "rediss", "unix"), lambda url: {"url": url}),
    identifies=True,
    pending_migration=later("distjob_redis.connecting:pending_migration"),
)
