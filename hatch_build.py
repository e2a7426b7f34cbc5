"""Build hook that turns the README into the package's long description.

The README's relative links would be broken on a package index. If ``[project.urls]`` has a
``Source``, they are made absolute. Otherwise links are replaced by their text and images removed.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_LINK = re.compile(r"(!?)\[([^][]*)\]\((?![a-z]+:|#)([^()\s]+)\)")


def for_the_index(readme: str, version: str, source: str) -> str:
    """Return ``readme`` with its relative links rewritten for a package index.

    Args:
        readme: The Markdown text.
        version: The version whose tag the links point to.
        source: The repository's web address. If empty, links and images are removed.
    """

    def link(match: re.Match[str]) -> str:
        picture, text, path = match.groups()
        if source:
            kind = "raw" if picture else "blob"
            return f"{picture}[{text}]({source.rstrip('/')}/{kind}/v{version}/{path})"
        return "" if picture else text

    return _LINK.sub(link, readme)


class ReadmeHook(MetadataHookInterface):
    """Provides the dynamic ``readme`` field to Hatchling."""

    def update(self, metadata: dict[str, Any]) -> None:
        text = (Path(self.root) / "README.md").read_text(encoding="utf-8")
        source = metadata.get("urls", {}).get("Source", "")
        metadata["readme"] = {
            "content-type": "text/markdown",
            "text": for_the_index(text, metadata["version"], source),
        }
