"""The tooz coordinators. Each one owns a distjob client from ``start()`` to ``stop()``.

tooz reads a driver's guarantees from the class attribute ``CHARACTERISTICS``. The guarantees depend
on the store, so there is one class per store.
"""

from __future__ import annotations

import logging
from typing import Any, NoReturn

import tooz
from tooz import coordination, utils
from tooz.coordination import Characteristics

from distjob._util.redact import parsing_secrets
from distjob.config import Settings
from distjob.errors import BackendUnavailable, ConfigError, OutcomeUnknown
from distjob.hooks.logs import LogHook
from distjob.sync.client import Client, connect
from distjob.tooz.lock import Lock, tooz_errors
from distjob.tooz.naming import settings_from_url
from distjob.tooz.store_locks import EtcdLock, FileLock, ZooKeeperLock

log = logging.getLogger("distjob")

_SINGLE_HOST = (
    Characteristics.DISTRIBUTED_ACROSS_THREADS,
    Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
)
_MULTI_HOST = (*_SINGLE_HOST, Characteristics.DISTRIBUTED_ACROSS_HOSTS)


class Driver(coordination.CoordinationDriver):
    """A tooz coordinator whose locks are distjob jobs.

    The session is renewed in the background, so ``heartbeat()`` need not be called. The coordinator
    and its locks are thread-safe.

    A coordinator may be started before a fork, as in a preloading WSGI server. Each child then
    connects on first use, has its own session, and does not hold its parent's locks.

    Another package's backend NAME registers this class, or a subclass with ``CHARACTERISTICS``, as
    ``distjob+NAME`` in the entry point group ``tooz.backends``.
    """

    def __init__(self, member_id: bytes, parsed_url: Any, options: dict[str, Any]) -> None:
        """Create an unstarted coordinator. `naming.settings_from_url` describes the options."""
        super().__init__(utils.to_binary(member_id), parsed_url, options)
        self._url = parsed_url
        self._options = options
        self._client: Client | None = None
        self._settings = Settings()
        self._acquired: set[Lock] = set()
        """The locks that are held."""

    def get_lock(self, name: bytes) -> Lock:
        """Create a lock without acquiring it.

        Args:
            name: The name of the lock. It must not be empty.

        Returns:
            A new lock object. All locks with the same name exclude each other, unless both are
            acquired shared.
        """
        return self._new_lock(utils.to_binary(name))

    def _new_lock(self, name: bytes) -> Lock:
        return Lock(self._started_client, name, self._acquired)

    def _start(self) -> None:
        with tooz_errors():
            with parsing_secrets():
                self._settings = settings_from_url(self._url, self._options, self._member_id)
            try:
                self._client = connect(self._settings, hooks=[LogHook()])
            except ConfigError as error:
                if "session.ttl" not in str(error):
                    raise
                raise ConfigError(f"{error}, which is at least twice tooz's timeout") from error

    def _stop(self) -> None:
        client, self._client = self._client, None
        if client is None:
            return
        with tooz_errors():
            try:
                client.close()
            except (BackendUnavailable, OutcomeUnknown) as error:
                # The client is closed despite the error.
                log.warning("distjob: %s; the locks are released when the session expires", error)
            finally:
                self._acquired.clear()

    def _started_client(self) -> Client:
        if (client := self._client) is None:
            raise tooz.ToozError("this coordinator is not started; call start() first")
        return client

    def watch_join_group(self, group_id: bytes, callback: object) -> NoReturn:  # noqa: ARG002
        """Raise tooz.NotImplemented: groups are not supported."""
        raise tooz.NotImplemented("distjob does not support groups")

    watch_leave_group = watch_join_group
    watch_elected_as_leader = watch_join_group


class SqliteDriver(Driver):
    """The coordinator for ``distjob+sqlite:///var/lib/app/locks.db`` and ``distjob+file://``."""

    CHARACTERISTICS = (*_SINGLE_HOST, Characteristics.LINEARIZABLE, Characteristics.SERIALIZABLE)

    def _new_lock(self, name: bytes) -> Lock:
        if self._url.scheme != "distjob+file":
            return super()._new_lock(name)
        return FileLock(self._started_client, name, self._acquired, lambda: self._settings)


class EtcdDriver(Driver):
    """The coordinator for ``distjob+etcd://host1,host2,host3`` and ``distjob+etcd3+http://``."""

    CHARACTERISTICS = (
        *_MULTI_HOST,
        Characteristics.LINEARIZABLE,
        Characteristics.SERIALIZABLE,
        Characteristics.SAME_VIEW_UNDER_PARTITIONS,
    )

    def _new_lock(self, name: bytes) -> Lock:
        return EtcdLock(self._started_client, name, self._acquired)


class RedisDriver(Driver):
    """The coordinator for ``distjob+redis://host`` and ``distjob+rediss://host``.

    After a failover, no lock is granted until the earlier leases have expired.
    """

    CHARACTERISTICS = (*_MULTI_HOST, Characteristics.CAUSAL)


class ZooKeeperDriver(Driver):
    """The coordinator for ``distjob+zookeeper://host1,host2,host3`` and ``distjob+kazoo://``."""

    CHARACTERISTICS = (
        *_MULTI_HOST,
        Characteristics.SEQUENTIAL,
        Characteristics.SAME_VIEW_UNDER_PARTITIONS,
    )

    def _new_lock(self, name: bytes) -> Lock:
        return ZooKeeperLock(self._started_client, name, self._acquired)
