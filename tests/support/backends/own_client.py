"""The settings section that ``connect(source, client=...)`` builds, for tests of a store."""

from __future__ import annotations

from typing import Any

from distjob.config import SessionSettings, Settings
from distjob.config._own_client import with_client


def section_with_client(backend: str, section: Any, client: object, *, api: str = "threads") -> Any:
    """Return ``section`` combined with ``client``. An asyncio channel needs its running loop."""
    # The test chooses the TTL when it opens the store, which checks the timeouts against it again.
    session = SessionSettings(ttl=max(10.0, section.timeout))
    settings = Settings(backend=backend, section=section, session=session)
    return with_client(settings, client, asyncio=api == "asyncio").section
