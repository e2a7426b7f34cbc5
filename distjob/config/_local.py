"""Find out whether the settings of a store name only this host."""

from __future__ import annotations

from urllib.parse import urlsplit

from distjob.backend.transport import stays_here


def has_only_local_addresses(section: object) -> bool:
    """Return whether each address in a backend's ``section`` is on loopback or is a Unix socket.

    The result is False for a section without a known address, such as a third-party backend's.
    """
    for name in "sentinel", "cluster":
        section = getattr(section, name, None) or section
    found = [getattr(section, name, ()) for name in ("url", "endpoints", "hosts")]
    addresses = [one for each in found for one in (each.split(",") if type(each) is str else each)]
    urls = [urlsplit(one if "://" in one else f"//{one.strip()}") for one in addresses]
    return bool(urls) and all(
        url.scheme == "unix" or stays_here(url.hostname or "") for url in urls
    )
