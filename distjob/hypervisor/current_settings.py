"""The host's settings for a service, read again for each decision as the hook reads them.

Nothing is cached. ``distjob.conf`` is a shell script that may read any file, and the store's
settings refer to variables and to more files. So no file's time or content shows every change.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from distjob.errors import ConfigError
from distjob.hypervisor.settings import HostSettings, Source, read_variables

if TYPE_CHECKING:
    from distjob.config import Settings

T = TypeVar("T")
log = logging.getLogger("distjob")
_RETRY_DELAY = 0.2


class CurrentSettings:
    """Reads the hook's ``file``, and the store's settings that it or ``source`` names.

    The methods are thread-safe, and raise ConfigError while the settings are invalid.
    """

    def __init__(self, file: Path, source: Source) -> None:
        self._file, self._source, self._environment = file, source, dict(os.environ)
        self._loading = threading.Lock()
        self._warnings: set[str] = set()
        self._piped: Settings | None = None
        if isinstance(source, Path) and source.is_fifo():  # it can be read only once
            self._piped = self._load(self.host())

    def host(self) -> HostSettings:
        """Return the host's settings."""
        settings = _try_twice(lambda: HostSettings(read_variables(self._file, self._environment)))
        if not settings.placement:
            raise ConfigError(
                "the lock driver needs the hook's claims; set DISTJOB_HOOK_PLACEMENT=yes in the"
                " hook's distjob.conf"
            )
        return settings

    def store(self, host: HostSettings) -> Settings:
        """Return the store's settings. Each warning about them is logged only once."""
        return self._piped or _try_twice(lambda: self._load(host))

    def _load(self, host: HostSettings) -> Settings:
        loader = threading.get_ident()

        def is_new(record: logging.LogRecord) -> bool:
            if record.thread != loader:  # it is not about the settings
                return True
            is_known = record.getMessage() in self._warnings
            self._warnings.add(record.getMessage())
            return not is_known

        with self._loading:
            log.addFilter(is_new)
            try:
                return host.store(self._source)
            finally:
                log.removeFilter(is_new)


def _try_twice(read: Callable[[], T]) -> T:
    """Repeat a failed read, because libvirt does not repeat a refused call.

    An editor may be writing the file. And systemd's SIGTERM also ends the shell that reads it.
    """
    try:
        return read()
    except ConfigError:
        threading.Event().wait(_RETRY_DELAY)
    return read()
