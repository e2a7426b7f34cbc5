"""``EtcdStore`` and ``distjob_etcd.aio.open_store`` of 0.1.0."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from distjob._compat.handover import ConfiguredStore, settings_for
from distjob.config import open_backend_async
from distjob.errors import ConfigError
from distjob.store import AsyncStore
from distjob_etcd import EtcdRecipe


class EtcdStore(ConfiguredStore):
    """A store on ``client``, a `grpc.Channel` or an etcd3 client, which it does not close."""

    def __init__(self, client: Any, namespace: str, ttl: float, timeout: float = 2.0) -> None:
        section = EtcdRecipe(client=client, timeout=timeout)
        super().__init__(settings_for("etcd", section, namespace, ttl))


@grpc.aio.Channel.register
class _BorrowedChannel:
    """The caller's channel, which stays open when the store closes."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def close(self) -> None:
        """Do nothing."""


async def open_store(channel: Any, namespace: str, ttl: float, timeout: float = 2.0) -> AsyncStore:
    """Open an asyncio store on ``channel``, a `grpc.aio.Channel`, which it does not close.

    Raises:
        ConfigError: ``channel`` has another type, or belongs to another event loop.
        BackendUnavailable: The cluster does not answer within ``timeout`` seconds.
    """
    if not isinstance(channel, grpc.aio.Channel):
        raise ConfigError(f"expected a grpc.aio.Channel, got a {type(channel).__name__}")
    if getattr(channel, "_loop", None) not in (None, asyncio.get_running_loop()):
        raise ConfigError("this grpc.aio.Channel belongs to another event loop: create it in this")
    section = EtcdRecipe(
        endpoints=("the-channel-given:2379",),  # only shown in messages
        make=lambda _module, _endpoint: _BorrowedChannel(channel),
        timeout=timeout,
    )
    return await open_backend_async(settings_for("etcd", section, namespace, ttl))
