"""Split the URL of a store. All code that needs a part of such a URL gets it here.

`urllib.parse.urlsplit` is not suitable. It rejects brackets and some non-ASCII characters in a
password, and its error quotes them. It also knows no list of hosts, and drops line breaks.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_URL = re.compile(
    r"([A-Za-z][A-Za-z0-9+.-]*)://([^/?#]*@)?([^/?#]*)([^?#]*)(\?[^#]*)?(#.*)?", re.DOTALL
)


class SplitUrl(NamedTuple):
    """The parts of a URL, neither decoded nor validated. An absent part is empty."""

    scheme: str
    """In lower case."""
    login: str
    """``user:password@``, up to the last ``@`` before the path."""
    hosts: str
    """``host:port``, or several of them with commas."""
    path: str
    query: str
    """The options, with the leading ``?``."""
    fragment: str
    """The rest, with the leading ``#``."""

    def __repr__(self) -> str:
        return f"SplitUrl(scheme={self.scheme!r})"  # any other part may have a piece of a password

    @property
    def user(self) -> str:
        return self.login.removesuffix("@").partition(":")[0]

    @property
    def password(self) -> str:
        return self.login.removesuffix("@").partition(":")[2]

    @property
    def may_have_password(self) -> bool:
        """Whether the URL must be kept secret. An unencoded password can reach into any part."""
        return any("@" in part or "password" in part for part in self)

    def with_hosts(self, hosts: str) -> str:
        """Return the whole URL with other hosts."""
        return f"{self.scheme}://{self.login}{hosts}{self.path}{self.query}{self.fragment}"


def split_url(text: str) -> SplitUrl | None:
    """Return the parts of ``text``, or None if it does not begin with ``scheme://``."""
    match = _URL.fullmatch(text)
    return SplitUrl(match[1].lower(), *match.groups("")[1:]) if match else None


def scheme_pattern(*schemes: str) -> str:
    """Return a pattern for ``scheme://`` in any case. JSON Schema has no flag for that."""
    names = ("".join(f"[{letter.upper()}{letter}]" for letter in scheme) for scheme in schemes)
    return f"({'|'.join(names)})://"
