"""Parsing of ``redis.url``.

Error messages never quote the URL, which may contain a password. The parser is stricter than
redis-py's, which reads a non-numeric database as 0 and passes unknown options on to the connection.
It accepts redis-py's own options, so that an application can use one URL for both.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

import msgspec

from distjob._util.redact import Secret
from distjob._util.text import suggestion
from distjob._util.url import split_url
from distjob.backend.sections import InvalidSetting, host_and_port

SCHEMES = {
    "redis": "redis",
    "rediss": "rediss",
    "valkey": "redis",
    "valkeys": "rediss",
    "unix": "unix",
}
"""Maps each accepted scheme to the one that redis-py has for it."""
MAX_DB = 65535
_MAX_SOCKET_PATH = 107
"""Linux's limit, in bytes, on the path of a Unix socket."""
_TCP_EXAMPLE = "redis://user:password@host:6379/0"
_SOCKET_EXAMPLE = "unix:///run/redis/redis.sock"
_TLS_FILES = {"ssl_ca_certs": "ca_file", "ssl_certfile": "cert_file", "ssl_keyfile": "key_file"}
_TLS_OPTIONS = (
    "ssl_ca_data",
    "ssl_ca_path",
    "ssl_ciphers",
    "ssl_exclude_verify_flags",
    "ssl_include_verify_flags",
    "ssl_min_version",
    "ssl_password",
    "ssl_validate_ocsp",
    "ssl_validate_ocsp_stapled",
)
"""Options that are passed on to redis-py."""
_IGNORED_OPTIONS = (
    "client_name",
    "decode_responses",
    "encoding",
    "encoding_errors",
    "health_check_interval",
    "legacy_responses",
    "lib_name",
    "lib_version",
    "max_connections",
    "protocol",
    "retry_on_error",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_keepalive_options",
    "socket_read_size",
    "socket_timeout",
    "timeout",
)
"""Options that tune the application's own client. distjob's timeouts must fit the session TTL, and
it must never resend a command."""
_FALSE = ("0", "f", "false", "n", "no", "off")
_VERIFYING = ("required", "optional", "1", "2")
"""The values of ``ssl_cert_reqs`` with which a client verifies the server's certificate."""
_OPTIONS = (
    *("db", "username", "password", "ssl", "ssl_cert_reqs", "ssl_check_hostname"),
    *_TLS_FILES,
    *_TLS_OPTIONS,
    *_IGNORED_OPTIONS,
)


class Url(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed URL: either the ``path`` of a Unix socket, or ``host``, ``port`` and ``tls``."""

    path: str = ""
    host: str = ""
    port: int = 0
    tls: bool = False
    db: int = 0
    user: str = ""
    password: str = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""
    tls_options: Mapping[str, str] = {}
    """Further ``ssl_*`` options of redis-py, as written in the URL."""

    def __repr__(self) -> str:
        return f"Url of {self.path or self.host}"  # never show the password

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return [("server", self.path or self.host)]


def parse_url(url: str) -> Url:
    """Parse a Redis URL. Raises `InvalidSetting` if it is invalid."""
    parts = split_url(url)
    if parts is None or parts.scheme not in SCHEMES:
        raise _invalid_url(
            f"must begin with redis://, rediss:// for TLS or unix:// ({_TCP_EXAMPLE})"
        )
    scheme, host_port, path = SCHEMES[parts.scheme], parts.hosts, parts.path
    # An unencoded "/", "?" or "#" in the password ends the authority early.
    ends_early = "@" in path or (not parts.login and "@" in parts.query)
    # A socket's path may contain "@".
    if parts.fragment or (ends_early and (scheme != "unix" or host_port)):
        raise _invalid_url(
            "special characters in user and password must be percent-encoded; or write them "
            "as they are in redis.user and redis.password"
        )
    user, password = unquote(parts.user), unquote(parts.password)
    options = _parse_options(parts.query.removeprefix("?"))
    if (user and "username" in options) or (password and "password" in options):
        raise _invalid_url("has the user or the password twice: remove one")
    user, password = options.get("username", user), options.get("password", password)
    url_with_login = Url(user=user, password=password, **_parse_tls(scheme, options))
    if scheme == "unix":
        db = _parse_db(options.get("db", "0"), f"after '?db=' ({_SOCKET_EXAMPLE}?db=0)")
        path = _check_socket_path(host_port, unquote(path))
        return msgspec.structs.replace(url_with_login, path=path, db=db)
    host, port = _parse_host_port(host_port)
    db = _parse_db(_db_text(path, options), f"after the host's '/' ({_TCP_EXAMPLE})")
    return msgspec.structs.replace(url_with_login, host=host, port=port, db=db)


def _parse_tls(scheme: str, options: Mapping[str, str]) -> dict[str, Any]:
    """Return the TLS fields of a `Url`. Raises `InvalidSetting` if a check is turned off."""
    tls = scheme == "rediss"
    if flag := options.get("ssl"):
        tls = flag.lower() not in _FALSE
        if scheme == ("unix" if tls else "rediss"):
            raise _invalid_url(f"has the option 'ssl', which contradicts {scheme}://: remove it")
    if not tls:
        if not flag and (name := next((name for name in options if "ssl_" in name), "")):
            raise _invalid_url(f"has the option {name!r}, but no TLS: begin it with rediss://")
        return {}
    verification = options.get("ssl_cert_reqs") or "required"
    for name, is_safe in (
        ("ssl_cert_reqs", verification.lower().rpartition("cert_")[2] in _VERIFYING),
        ("ssl_check_hostname", options.get("ssl_check_hostname", "").lower() not in _FALSE),
    ):
        if not is_safe:
            raise _invalid_url(
                f"has an unsafe value of {name!r}: remove the option; certificates are always "
                "verified, against the CA in redis.ca_file"
            )
    files = {key: options.get(name, "") for name, key in _TLS_FILES.items()}
    if any("\0" in path for path in files.values()):
        raise _invalid_url("the path of a TLS file must not contain NUL")
    passed_on = {name: Secret(options[name]) for name in _TLS_OPTIONS if options.get(name)}
    return {"tls": True, "tls_options": passed_on, **files}


def _invalid_url(requirement: str) -> InvalidSetting:
    return InvalidSetting("url", requirement)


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
    in_path = path.removeprefix("/").removesuffix("/")
    if in_path and options.get("db", in_path) != in_path:
        raise _invalid_url("has the database twice: remove one")
    return in_path or options.get("db", "0")


def _parse_db(text: str, where: str) -> int:
    if re.fullmatch(r"[0-9]{1,5}", text) and int(text) <= MAX_DB:
        return int(text)
    raise _invalid_url(f"the database must be a number from 0 to {MAX_DB}, {where}")


def _parse_options(query: str) -> dict[str, str]:
    """Parse the query string. Raises `InvalidSetting` for an unknown or repeated option."""
    found: dict[str, str] = {}
    for option in filter(None, query.split("&")):
        name, _, value = option.partition("=")
        if name not in _OPTIONS:  # do not show the name: it may be part of a password
            hint = suggestion(name, _OPTIONS) or "; only those of redis-py are accepted"
            raise _invalid_url(f"has an unknown option after the '?'{hint}")
        if name in found:
            raise _invalid_url(f"has the option {name!r} twice: remove one")
        found[name] = unquote(value)
    return found
