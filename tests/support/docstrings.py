"""The part of a blocking method's docstring that its asyncio counterpart must have too."""

from __future__ import annotations

import inspect


def shared_doc(method: object) -> str:
    """Return the docstring without the entries for ``cancel`` and its error."""
    kept, skipping = [], False
    for line in (inspect.getdoc(method) or "").splitlines():
        continued = skipping and line.startswith(" " * 8)
        skipping = continued or line.startswith(("    cancel: ", "    JobCancelled: "))
        if not skipping:
            kept.append(line)
    return "\n".join(kept)
