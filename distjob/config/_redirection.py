"""Replace the store in a program's settings with the store of a test."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from distjob.config import backends
from distjob.config.loading import load, load_and_check, read_source
from distjob.config.settings import Settings
from distjob.config.tree import Node
from distjob.errors import ConfigError

_STORE_FIELDS = ("backend", "section", "namespace", "store_id", "disposable", "templates")


def store_keys() -> set[str]:
    """Return the keys of a settings file that select a store or a namespace."""
    keys = {"backend", "namespace", "store_id", "disposable", *backends.installed()}
    return keys | {f"{key}_file" for key in keys}


def load_or_use_memory(source: Any) -> Settings:
    """Load a program's settings. If they name no store, select one in this process's memory."""
    try:
        return load_and_check(source, backend="memory")[0]
    finally:
        del source  # a traceback can show arguments, and this one may have a password


class Redirection:
    """Replaces a program's store, and each top-level key that the settings file ``path`` has.

    The file is all that it depends on, so each process of a test gets the same result.

    Raises:
        ConfigError: The file is missing or invalid.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.settings = load(path)
        self._keys = {*_STORE_FIELDS, *read_source(path)[1].value}

    def load(self, source: Any) -> Settings:
        """Load a program's settings, even if this machine lacks the secrets of its store."""
        try:
            return load_or_use_memory(source)
        except ConfigError:
            if not _store_needs_secrets(source):
                raise
            return load_and_check(source, ignored=store_keys(), backend="memory")[0]
        finally:
            del source  # a traceback can show arguments, and this one may have a password

    def apply(self, named: Settings) -> Settings:
        """Return the settings to use in place of those that a program has named."""
        if named.section == self.settings.section:  # the test may have varied its settings
            namespace = self._namespace_for(named.namespace)
            return replace(named, namespace=namespace, disposable=self.settings.disposable)
        changes = {key: value for key, value in asdict(self.settings).items() if key in self._keys}
        return replace(named, **changes)

    def _namespace_for(self, named: str) -> str:
        """Keep a program's own namespaces apart from each other, and from others on a server."""
        own = self.settings.namespace
        if self.settings.backend == "sqlite" or named.startswith(own):  # only this test uses it
            return named
        return f"{own}-{hashlib.sha256(named.encode()).hexdigest()[:16]}"


def _store_needs_secrets(source: Any) -> bool:
    """Return whether a key of the store gets its value from a variable or a file."""
    try:
        _, root = read_source(os.environ.get("DISTJOB_CONFIG") if source is None else source)
    except ConfigError:
        return False
    nodes = root.value if isinstance(root.value, dict) else {}
    return any(_is_external(key, nodes[key]) for key in store_keys() & nodes.keys())


def _is_external(key: str, node: Node) -> bool:
    if isinstance(node.value, dict):
        return any(_is_external(*item) for item in node.value.items())
    if isinstance(node.value, list):
        return any(_is_external(key, item) for item in node.value)
    if node.value is None:  # from os.getenv
        return True
    return key.endswith("_file") or "${" in str(node.value)
