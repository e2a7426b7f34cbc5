"""Find a secret in what an error tracker records: the reprs of each frame's variables."""

from __future__ import annotations

import gc
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import FrameType, FunctionType, ModuleType

TESTS = Path(__file__).parents[1]


def in_error(error: BaseException | None, secret: str) -> Iterator[str]:
    """Yield the places that show ``secret`` in an error and its causes, also in other packages."""
    while error is not None:
        if secret in f"{error} {error!r} {vars(error)}":
            yield type(error).__name__
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if not Path(file := frame.f_code.co_filename).is_relative_to(TESTS):
                for name, value in frame.f_locals.items():
                    if shows(value, secret):
                        yield f"{file}: {frame.f_code.co_name}: {name}"
        error = error.__cause__ or error.__context__


def in_objects(root: object, secret: str) -> Iterator[str]:
    """Yield the types of distjob's objects that show ``secret``, and that ``root`` leads to."""
    seen, pending = {}, [root]
    while pending:
        value = pending.pop()
        if id(value) in seen or isinstance(value, type | ModuleType | FrameType):
            continue
        seen[id(value)] = value
        if str(type(value).__module__).startswith("distjob") and shows(value, secret):
            yield type(value).__name__
        is_function = isinstance(value, FunctionType)  # its globals lead to the whole process
        pending += value.__closure__ or () if is_function else gc.get_referents(value)


def shows(value: object, secret: str) -> bool:
    """Return whether ``secret`` is in the repr of a value, or in the one for rich's tracebacks."""
    fields = list(value.__rich_repr__()) if hasattr(type(value), "__rich_repr__") else ()
    return secret in f"{value!r} {fields}"
