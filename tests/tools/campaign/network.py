"""The TCP fault proxies between a campaign's workers and the servers, one for each pair."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from distjob.testing.tcp_proxy import Proxy


class Links:
    """The fault proxies of all workers, by worker name and server address."""

    def __init__(self) -> None:
        self._proxies: dict[str, dict[str, Proxy]] = {}

    def add_worker(
        self, worker: str, servers: Iterable[str], replaces: str = ""
    ) -> Mapping[str, str]:
        """Give ``worker`` a proxy to each server. Return the proxy addresses by server.

        A worker that ``replaces`` a dead one takes over its proxies, with their current fault.
        Stalled data of the dead worker is still delivered.
        """
        proxies = self._proxies[worker] = self._proxies.pop(replaces, {})
        for server in set(servers) - proxies.keys():
            host, _, port = server.rpartition(":")
            proxies[server] = Proxy((host, int(port)))
        return {server: proxy.address for server, proxy in proxies.items()}

    def workers(self) -> list[str]:
        """Return the names of the workers."""
        return sorted(self._proxies)

    def select(self, worker: str = "", server: str = "") -> list[Proxy]:
        """Return the proxies, optionally only those of one worker or to one server."""
        return [
            proxy
            for name, proxies in list(self._proxies.items())
            for address, proxy in proxies.items()
            if worker in ("", name) and server in ("", address)
        ]

    def close(self) -> None:
        """Close all proxies."""
        for proxy in self.select():
            proxy.close()
