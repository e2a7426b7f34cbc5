"""Find out whether the settings of a store name only this host."""

from __future__ import annotations

from distjob._util.url import split_url
from distjob.backend.sections import InvalidSetting, host_and_port
from distjob.backend.transport import stays_here


def has_only_local_addresses(section: object) -> bool:
    """Return whether each address in a backend's ``section`` is on loopback or is a Unix socket.

    The result is False for a section without a known address, such as a third-party backend's.
    """
    for name in "sentinel", "cluster":
        section = getattr(section, name, None) or section
    found = [getattr(section, name, ()) for name in ("url", "endpoints", "hosts")]
    addresses = [one for each in found for one in ([each] if isinstance(each, str) else each)]
    return bool(addresses) and all(map(_is_local, addresses))


def _is_local(address: str) -> bool:
    """Return whether a URL, or a list such as ``host:port,host:port/path``, is local."""
    url = split_url(address)
    if url and url.scheme == "unix":
        return True
    servers = url.hosts if url else address.partition("/")[0]
    try:
        hosts = [host_and_port(host.strip(), 0, "")[0] for host in servers.split(",")]
    except InvalidSetting:  # a third-party backend has a format of its own
        return False
    return all(stays_here(host.lower()) for host in hosts)
