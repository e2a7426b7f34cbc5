"""Convert a store URL to settings, with the parser of the backend that knows its scheme."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from distjob._util.text import line_break_hint, suggestion, without_line_end
from distjob.backend.sections import InvalidSetting
from distjob.config import backends
from distjob.errors import ConfigError


def url_to_mapping(url: str) -> Mapping[str, Any]:
    """Convert a store URL to the equivalent settings mapping.

    Raises:
        ConfigError: The URL is invalid. The message omits it, because it may contain a password.
    """
    url = without_line_end(url)
    scheme = url.partition(":")[0].lower()
    schemes: list[str] = []
    for name in _candidates(scheme):
        try:
            parsers = backends.find(name).urls
        except ConfigError:
            if name == scheme:
                raise
            continue  # A broken backend is reported only when it is selected.
        schemes += parsers
        if scheme in parsers:
            try:
                return {"backend": name, name: parsers[scheme](url)}
            except InvalidSetting as error:
                raise ConfigError(f"store URL: {error.right}{line_break_hint(url)}") from None
    listed = ", ".join(f"{item}://" for item in sorted(schemes))
    raise ConfigError(
        f"unknown store URL scheme {scheme}://{suggestion(scheme, schemes)} (known: {listed})"
    )


def _candidates(scheme: str) -> Iterator[str]:
    """Yield the names of all backends, starting with the one named ``scheme``.

    That one usually handles the URL, so the others need not be imported.
    """
    known = backends.installed()
    if scheme in known:
        yield scheme
    yield from (name for name in sorted(known) if name != scheme)
