"""The time at which an async job's progress last changed. It is for display only.

It is stored in the job's extension data as ``{"progress": [TIME, DONE]}``, which earlier releases
preserve without reading it. Such a release can take over the job and change the progress but not
the time, so the time is valid only while ``DONE`` equals `Progress.done`.
"""

from __future__ import annotations

import msgspec

from distjob.rules.ticket import AsyncHolder, Progress


class _Extension(msgspec.Struct):
    progress: tuple[float, float]


def with_progress_time(more: msgspec.Raw, progress: Progress, wall: float) -> msgspec.Raw:
    """Return the extension data ``more`` with ``wall`` as the time of ``progress``."""
    try:
        fields = msgspec.json.decode(more, type=dict[str, msgspec.Raw]) if more else {}
    except (msgspec.DecodeError, UnicodeDecodeError):
        return more  # Data of another shape belongs to a newer release, and must be preserved.
    return msgspec.Raw(msgspec.json.encode({**fields, "progress": (wall, progress.done)}))


def progress_time(holder: AsyncHolder) -> float | None:
    """Return the wall-clock time of the last change of the progress, or None if it is unknown."""
    if holder.progress is None or not holder.more:
        return None
    try:
        wall, done = msgspec.json.decode(holder.more, type=_Extension).progress
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return wall if done == holder.progress.done else None
