"""Choose one launcher among several copies.

libvirt runs every executable file in ``qemu.d``, including an editor's backup. Two launchers would
refuse every incoming migration, because its mark admits only one call. The hook makes the choice,
so that it also covers a backup that was never updated.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

_LAUNCHER = re.compile(rb'(?ms)^settings=([^\n]+).*^[^#\n]* libvirt hook call "\$0" ')


def is_spare(file: Path, planned: bytes = b"") -> bool:
    """Return whether ``file`` is a launcher whose calls another one, with its settings, handles.

    ``planned`` is the content of the launcher that setup is about to install beside it.
    """
    if file.parent.name != "qemu.d" or not (settings := _settings_of(file)):
        return False
    return settings in _LAUNCHER.findall(planned) or any(
        _rank(other) < _rank(file) and _settings_of(other) == settings
        for other in file.parent.iterdir()
    )


def _rank(file: Path) -> tuple[bool, int, str]:
    return file.name != "distjob", len(file.name), file.name  # a backup has a longer name


def _settings_of(file: Path) -> bytes | None:
    """Return the name of a launcher's settings file, or None if ``file`` is no active launcher."""
    with suppress(OSError):
        if file.is_file() and os.access(file, os.X_OK):
            found = _LAUNCHER.search(file.read_bytes())
            return found[1] if found else None
    return None
