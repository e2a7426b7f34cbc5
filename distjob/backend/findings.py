"""Results of a backend's server checks (`Backend.examine`), shown by ``distjob doctor``.

``ok``, ``warning`` and ``danger`` create a `Finding` of that level from ``(what, advice)``.
"""

from __future__ import annotations

from functools import partial
from typing import Literal

import msgspec


class Finding(msgspec.Struct, frozen=True):
    """The result of one check of a server."""

    level: Literal["ok", "warning", "danger"]
    """The severity. "danger" means that jobs can be lost or granted twice."""
    what: str
    """The result of the check."""
    advice: str = ""
    """The recommended action for the operator."""


ok, warning, danger = (partial(Finding, level) for level in ("ok", "warning", "danger"))
