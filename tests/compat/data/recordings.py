"""Read and write VERSION.json, which has all data that record.py has recorded for one release.

The file maps a part, such as "jobs", and then a store to a recording. A recording has the dumps
"store" and "guard", and the values that the release has read from its own data. Each stored key and
each of those values has one line, so that a search or a diff shows it whole.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
LEVELS = 4
"""The levels that are split into lines: parts, stores, the fields of a recording, their items."""
SHORT = 100
"""A field of up to this many characters stays on one line."""
Recording = dict[str, Any]


def path_of(version: str) -> Path:
    return HERE / f"{version}.json"


def read_recordings(version: str) -> dict[str, dict[str, Recording]]:
    """Return all recordings of a release, by part and store."""
    return json.loads(path_of(version).read_text())


def read_recording(version: str, store: str, part: str = "jobs") -> Recording:
    return read_recordings(version)[part][store]


def write_recording(version: str, store: str, part: str, recording: Recording) -> None:
    """Add or replace one recording. Two processes must not call this for the same release."""
    parts = read_recordings(version) if path_of(version).exists() else {}
    parts.setdefault(part, {})[store] = recording
    path_of(version).write_text(format_recordings(parts))


def format_recordings(parts: dict[str, dict[str, Recording]]) -> str:
    """Return the content of VERSION.json."""
    # A recording keeps its order: that of a host's files gives their times.
    in_order = {part: dict(sorted(parts[part].items())) for part in sorted(parts)}
    return _format(in_order, 0) + "\n"


def _format(value: Any, level: int) -> str:
    line = json.dumps(value)
    if level == LEVELS or len(line) <= SHORT:
        return line
    if isinstance(value, dict):
        items = [f"{json.dumps(key)}: {_format(item, level + 1)}" for key, item in value.items()]
    elif isinstance(value, list):
        items = [_format(item, level + 1) for item in value]
    else:
        return line
    indent = "  " * level
    body = ",\n".join(f"{indent}  {item}" for item in items)
    return f"{line[0]}\n{body}\n{indent}{line[-1]}"
