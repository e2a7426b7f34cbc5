"""Makes the fixtures of `support.backends.zookeeper` available to the tests in this folder."""

from __future__ import annotations

from support.backends.zookeeper import (
    admin,
    hosts,
    layout,
    no_thread_left,
    open_zookeeper,
    proxy,
    proxy_hosts,
)

__all__ = ["admin", "hosts", "layout", "no_thread_left", "open_zookeeper", "proxy", "proxy_hosts"]
