"""Parsing of ``redis.url``.

Error messages never quote the URL, which may contain a password. The parser is stricter than
redis-py's, which reads a non-numeric database as 0 and passes unknown options on to the connection.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from urllib.parse import unquote

import msgspec

from distjob.backend.sections import Mistake, host_and_port

MAX_DB = 65535
_MAX_SOCKET_PATH = 107
"""Linux's limit, in bytes, on the path of a Unix socket."""
_TCP_EXAMPLE = "redis://user:password@host:6379/0"
_SOCKET_EXAMPLE = "unix:///run/redis/redis.sock"
_PARTS = re.compile(r"(redis|rediss|unix)://([^/?#]*)([^?#]*)(?:\?([^#]*))?(#.*)?", re.DOTALL)
_OPTIONS = ("db", "username", "password")
_TLS_FILES = {"ssl_ca_certs": "ca_file", "ssl_certfile": "cert_file", "ssl_keyfile": "key_file"}
_UNSUPPORTED_OPTIONS: Mapping[str, str] = {
    "ssl": "for TLS, begin the URL with rediss://",
    "ssl_cert_reqs": "certificates are always verified, against the CA in redis.ca_file",
    "ssl_check_hostname": "certificates are always verified, against the CA in redis.ca_file",
    **{option: f"set redis.{key} instead" for option, key in _TLS_FILES.items()},
    **dict.fromkeys(
        ("timeout", "socket_timeout", "socket_connect_timeout"), "set redis.timeout instead"
    ),
}
"""Unsupported URL options of redis-py, and the advice for each."""


class Url(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed URL: either the ``path`` of a Unix socket, or ``host``, ``port`` and ``tls``."""

    path: str = ""
    host: str = ""
    port: int = 0
    tls: bool = False
    db: int = 0
    user: str = ""
    password: str = ""

    def __repr__(self) -> str:
        return f"Url of {self.path or self.host}"  # never show the password


def parse_url(url: str) -> Url:
    """Parse a Redis URL. Raises `Mistake` if it is invalid."""
    found = _PARTS.fullmatch(url)
    if found is None:
        raise _invalid_url(
            f"must begin with redis://, rediss:// for TLS or unix:// ({_TCP_EXAMPLE})"
        )
    scheme, authority, path, query, fragment = found.groups()
    login, at, host_port = authority.rpartition("@")
    # An unencoded "/", "?" or "#" in the password ends the authority early.
    ends_early = "@" in path or (not at and "@" in (query or ""))
    # A socket's path may contain "@".
    if fragment or (ends_early and (scheme != "unix" or host_port)):
        raise _invalid_url(
            f"special characters in user and password must be percent-encoded ({_TCP_EXAMPLE})"
        )
    user, _, password = map(unquote, login.partition(":"))
    options = _parse_options(query or "")
    if (user and "username" in options) or (password and "password" in options):
        raise _invalid_url("has the user or the password twice: remove one")
    user, password = options.get("username", user), options.get("password", password)
    if scheme == "unix":
        db = _parse_db(options.get("db", "0"), f"after '?db=' ({_SOCKET_EXAMPLE}?db=0)")
        return Url(
            path=_check_socket_path(host_port, unquote(path)), db=db, user=user, password=password
        )
    host, port = _parse_host_port(host_port)
    db, tls = (
        _parse_db(_db_text(path, options), f"after the host's '/' ({_TCP_EXAMPLE})"),
        scheme == "rediss",
    )
    return Url(host=host, port=port, tls=tls, db=db, user=user, password=password)


def _invalid_url(requirement: str) -> Mistake:
    return Mistake("url", requirement)


def _parse_host_port(host_port: str) -> tuple[str, int]:
    host = unquote(host_port)
    if not host or host.startswith(":"):
        raise _invalid_url(f"the host is missing ({_TCP_EXAMPLE})")
    return host_and_port(host, 6379, "url")


def _check_socket_path(host_port: str, path: str) -> str:
    if host_port:
        raise _invalid_url(f"unix:// must be followed by an absolute path ({_SOCKET_EXAMPLE})")
    if path.strip("/") == "" or "\0" in path:
        raise _invalid_url(
            f"unix:// must be followed by the path of the server's socket ({_SOCKET_EXAMPLE})"
        )
    if len(os.fsencode(path)) > _MAX_SOCKET_PATH:
        raise _invalid_url(f"the path of a socket must have at most {_MAX_SOCKET_PATH} bytes")
    return path


def _db_text(path: str, options: Mapping[str, str]) -> str:
    in_path = path.removeprefix("/")
    if in_path and "db" in options:
        raise _invalid_url("has the database twice: remove one")
    return in_path or options.get("db", "0")


def _parse_db(text: str, where: str) -> int:
    if re.fullmatch(r"[0-9]{1,5}", text) and int(text) <= MAX_DB:
        return int(text)
    raise _invalid_url(f"the database must be a number from 0 to {MAX_DB}, {where}")


def _parse_options(query: str) -> dict[str, str]:
    """Parse the query string. Raises `Mistake` for an unknown or repeated option."""
    found: dict[str, str] = {}
    for option in filter(None, query.split("&")):
        name, _, value = option.partition("=")
        if name in _UNSUPPORTED_OPTIONS:
            raise _invalid_url(f"has the unsupported option {name!r}: {_UNSUPPORTED_OPTIONS[name]}")
        if name not in _OPTIONS:  # do not show the name: it may be part of a password
            known = ", ".join(_OPTIONS)
            raise _invalid_url(f"has an unknown option after the '?' (known: {known})")
        if name in found:
            raise _invalid_url(f"has the option {name!r} twice: remove one")
        found[name] = unquote(value)
    return found
