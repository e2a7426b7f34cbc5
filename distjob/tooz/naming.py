"""Translate tooz's lock names, member ids and URLs to VM names, controller names and settings."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any
from urllib.parse import SplitResult, parse_qsl, urlencode

import msgspec

from distjob.config import Settings, has_key, load
from distjob.config.backends import url_to_mapping
from distjob.errors import ConfigError
from distjob.validation import MAX_LABEL, MAX_VM_BYTES

PREFIX = "distjob+"
NAMESPACE = "tooz"
"""The default namespace. It differs from distjob's, so that locks and VMs cannot collide."""
OPTIONS = ("config", "namespace", "timeout")


def vm_name(name: bytes) -> str:
    """Return the VM name for a lock: its name, or a digest if that is too long or not UTF-8."""
    if len(name) <= MAX_VM_BYTES:
        try:
            return name.decode()
        except UnicodeDecodeError:
            pass
    return f"sha256:{sha256(name).hexdigest()}"


def controller_name(member: bytes) -> str:
    """Return a printable controller name for a member id, escaping it if necessary."""
    try:
        text = member.decode()
    except UnicodeDecodeError:
        text = "\n"  # not printable, so the escaped form is used
    return (text if text.isprintable() else repr(member)[2:-1])[:MAX_LABEL] or "unknown"


def settings_from_url(parsed: SplitResult, options: Mapping[str, Any], member: bytes) -> Settings:
    """Build distjob settings from a coordinator's URL and options.

    The option ``config`` names a settings file. That file must set the namespace, and the URL must
    then contain nothing else. Without ``config``, the URL gives the store's address, the option
    ``namespace`` gives the namespace, and ``timeout`` gives the seconds after which the locks of a
    dead member are released. Other query parameters stay in the store's URL.

    Args:
        parsed: The coordinator's URL.
        options: The URL's query parameters and the keyword arguments of ``get_coordinator``. Each
            value is a list, of which the last item is used.
        member: The member id, which becomes the controller name.

    Raises:
        ConfigError: An option is unknown or invalid.
    """
    backend = parsed.scheme.removeprefix(PREFIX)
    query = dict(parse_qsl(parsed.query))
    driver_options = {name: options[name][-1] for name in OPTIONS if name in options}
    for name in options:
        if name not in driver_options and name not in query:
            known = ", ".join(OPTIONS)
            raise ConfigError(f"{parsed.scheme}: unknown option {name!r} (known: {known})")
    if "config" in driver_options:
        settings = load(file := driver_options.pop("config"))
        if driver_options or parsed.netloc or settings.backend != backend:
            raise ConfigError(
                f"{parsed.scheme}: config= cannot be combined with a host, other options or another"
                f" store's scheme. Use {PREFIX}{settings.backend}://?config=FILE"
            )
        # No default is safe: members with a plain URL use "tooz", and members of earlier releases
        # with such a file use "default".
        if not has_key(file, "namespace"):
            raise ConfigError(
                f"{parsed.scheme}: the settings file names no namespace. Add 'namespace: default'"
                f" if running members use this file, or 'namespace: {NAMESPACE}' to share locks"
                " with members that use a plain URL"
            )
    else:
        store_query = urlencode(
            [(name, text) for name, text in query.items() if name not in OPTIONS]
        )
        url = f"{backend}://{parsed.netloc}{parsed.path}" + (
            f"?{store_query}" if store_query else ""
        )
        session = (
            {"ttl": _parse_timeout(driver_options["timeout"])}
            if "timeout" in driver_options
            else {}
        )
        namespace = driver_options.get("namespace", NAMESPACE)
        settings = load({**url_to_mapping(url), "namespace": namespace, "session": session})
    return msgspec.structs.replace(settings, controller=controller_name(member))


def _parse_timeout(text: object) -> float:
    try:
        return float(str(text))
    except ValueError:
        raise ConfigError(f"timeout must be a number of seconds, got {text!r}") from None
