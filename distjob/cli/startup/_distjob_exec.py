"""Call ``distjob.libvirt.install()`` when the program imports libvirt.

``distjob libvirt exec`` puts this folder in ``PYTHONPATH``. At Python's start, ``distjob-exec.pth``
imports this file if distjob is installed there, and ``sitecustomize.py`` does so otherwise. That
can be any Python from 3.6 on. The file therefore uses no newer syntax, and imports almost nothing
until the program imports libvirt.
"""

# Importing pathlib or typing would slow down every process.
# ruff: noqa: PTH118, PTH120, PTH123

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

_FOLDER = os.path.dirname(__file__)
_MODULES = ("libvirt", "libvirt_qemu", "distjob.libvirt")
"""The modules that install() needs. The last two import libvirt before they are complete."""


class _Finder:
    """Calls `_install` after the outermost import of one of `_MODULES`."""

    def __init__(self) -> None:
        self._active = False

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "ModuleSpec | None":
        if name not in _MODULES or self._active:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                loader: Any = _Loader(spec.loader, self._load)
                spec.loader = loader
                return spec
        return None

    def _load(self, loader: "Any", module: "Any") -> None:
        module.__loader__ = module.__spec__.loader = loader
        self._active = True
        try:
            loader.exec_module(module)
            _install()
        except BaseException:
            self._active = False
            sys.modules.pop("libvirt", None)  # a later import must not find it unprotected
            raise


class _Loader:
    """Forwards everything to ``loader``, except that ``load`` executes the module."""

    def __init__(self, loader: "Any", load: "Callable[[Any, ModuleType], None]") -> None:
        self._loader, self._load = loader, load

    def __getattr__(self, name: str) -> "Any":
        return getattr(self._loader, name)

    def exec_module(self, module: "ModuleType") -> None:
        self._load(self._loader, module)


def _install() -> None:
    """Put the changing calls under jobs, or refuse them if that is impossible."""
    try:
        from distjob.libvirt import install
    except Exception as error:  # noqa: BLE001  an old Python raises SyntaxError
        _refuse_changes(
            f"{sys.executable} cannot import distjob.libvirt.install ({error}). Install distjob for"
            " that Python, or add it to PYTHONPATH"
        )
        return
    try:
        values = os.environ.get("DISTJOB_EXEC_KEEPALIVE")
        interval, _, count = (values or "").partition(",")
        keepalive = (int(interval), int(count)) if values else None
        install(keepalive=keepalive)
    except Exception as error:  # noqa: BLE001  the program's queries must still work
        _refuse_changes(f"install() failed: {error}")


def _refuse_changes(cause: str) -> None:
    """Make every changing call raise a libvirtError with ``cause``."""
    import libvirt

    def refusal(name: str) -> "Callable[..., None]":
        def refuse(*_args: object, **_kwargs: object) -> None:
            message = f"distjob refuses {name}, because {cause}"
            error = libvirt.libvirtError(message)  # takes the text of libvirt's last error, if any
            code, level = libvirt.VIR_ERR_OPERATION_DENIED, libvirt.VIR_ERR_ERROR
            error.args = (message,)
            error.err = (code, libvirt.VIR_FROM_NONE, message, level, None, None, None, -1, -1)
            raise error

        return refuse

    for owner, name in list(_changing_calls()):
        setattr(owner, name, refusal(name))


def _changing_calls() -> "Iterator[tuple[object, str]]":
    """Yield the owner and name of each call that needs more than a query job, or is unknown."""
    import re

    import libvirt
    import libvirt_qemu

    with open(os.path.join(_FOLDER, "..", "..", "libvirt", "calls.tsv"), encoding="utf-8") as file:
        rows = [line.split("\t") for line in file if not line.startswith("#")]
    is_query = {}
    for kind, name, _, needs, _ in rows:
        jobs = {part.rpartition(": ")[2] for part in re.split(r" \+ | \| |; ", needs)}
        is_query[kind, name] = jobs <= {"none", "query", "agent query"}
    for kind in ("virDomain", "virDomainSnapshot", "virDomainCheckpoint"):
        for name in vars(getattr(libvirt, kind)):
            is_query.setdefault((kind, name), name.startswith("_"))
    for (kind, name), harmless in is_query.items():
        owner = libvirt_qemu if kind == "libvirt_qemu" else getattr(libvirt, kind)
        if not harmless and hasattr(owner, name):
            yield owner, name


sys.meta_path.insert(0, _Finder())
