"""Send distjob's requests on the application's etcd3 client or gRPC channel.

A channel does not reveal its credentials, so it is shared and not copied. `distjob_etcd.connecting`
checks that it leads to the cluster of the settings.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import grpc
import grpc.aio
from msgspec.structs import asdict

from distjob.errors import ConfigError
from distjob_etcd.settings import EtcdSettings, _WithClient, _WithUnverifiedClient

if TYPE_CHECKING:
    from distjob.config._own_client import OwnClient

CONTROLLED = ()


def section_for(section: EtcdSettings, own: OwnClient) -> _WithClient:
    """Return ``section`` with the client. Raises `ConfigError`."""
    client, kind = own.client, type(own.client).__name__
    if own.asyncio:
        if not isinstance(client, grpc.aio.Channel):
            raise ConfigError(
                f"client: the asyncio API needs a grpc.aio channel, got {kind}; an etcd3 client"
                " would block the event loop, so put its login and TLS files in the settings"
            )
        if getattr(client, "_loop", None) not in (None, asyncio.get_running_loop()):
            raise ConfigError("client: belongs to another event loop; create it in this one")
    elif not isinstance(getattr(client, "channel", client), grpc.Channel):
        raise ConfigError(f"client: must be a blocking etcd3 client or grpc channel, got {kind}")
    # With store_id, every connection already refuses another cluster.
    if own.settings.store_id:
        return _WithClient(**asdict(section), client=client)
    return _WithUnverifiedClient(**asdict(section), client=client)
