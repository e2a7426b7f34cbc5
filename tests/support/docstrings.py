"""The part of a blocking method's docstring that its asyncio counterpart must have too."""

from __future__ import annotations

import inspect


def shared_doc(method: object) -> str:
    """Return the docstring without its example, and the entries for ``cancel`` and its error."""
    kept, skipping = [], False
    doc = (inspect.getdoc(method) or "").partition("\n\nExample:\n")[0]
    for line in doc.splitlines():
        continued = skipping and line.startswith(" " * 8)
        skipping = continued or line.startswith(("    cancel: ", "    JobCancelled: "))
        if not skipping:
            kept.append(line)
    return "\n".join(kept)
