"""Translate the URL of one of tooz's own drivers to the settings of the same store in distjob.

Each translator removes the options that it understands from the dict that it is given. Errors never
quote the URL, which may contain a password.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, quote, unquote, urlencode

from distjob.config.backends import find
from distjob.config.urls import url_to_mapping
from distjob.errors import ConfigError

Options = dict[str, list[Any]]
"""tooz's options. Each has a list of values, because a query parameter can be repeated."""
FILE_NAME = "distjob.db"
"""The SQLite file that is created in the directory of a ``file://`` URL."""
TUNING = (
    "api_version",
    "command_retry",
    "connection_retry",
    "encoding",
    "handler",
    "health_check_interval",
    "membership_timeout",
    "randomize_hosts",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_timeout",
)
"""Options of tooz's drivers that have no effect: distjob has its own timeouts and retries."""


def last(options: Options, name: str, default: str = "") -> str:
    """Remove an option, and return its last value as text."""
    value = options.pop(name, [None])[-1]
    if value is None:
        return default
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _flag(options: Options, name: str, default: str = "false") -> bool:
    """Remove an option, and return whether tooz reads it as true."""
    return last(options, name, default).strip().lower() in ("1", "t", "true", "on", "y", "yes")


def _all(options: Options, name: str) -> list[str]:
    """Remove an option, and return all its values. A keyword argument may itself be a list."""
    lists = (v if isinstance(v, list | tuple) else [v] for v in options.pop(name, []))
    return [str(value) for values in lists for value in values]


def _tls_files(options: Options, names: tuple[str, str, str], *, tls: bool) -> dict[str, str]:
    """Remove the options for the CA, the certificate and the key, and return them as settings.

    Deployment tools write them also if TLS is off, and tooz then ignores them.
    """
    paths = [last(options, name) for name in names]
    pairs = zip(("ca_file", "cert_file", "key_file"), paths, strict=True)
    return {key: path for key, path in pairs if path and tls}


def _section(backend: str, url: str) -> dict[str, Any]:
    return dict(url_to_mapping(url)[backend])


def _redis(scheme: str, url: SplitResult, options: Options) -> dict[str, Any]:
    if "sentinel" in options:
        return _sentinel(scheme, url, options)
    for name in ("sentinel_fallback", "sentinel_ssl", "sentinel_username", "sentinel_password"):
        if name in options:
            raise ConfigError(f"{name} requires the option 'sentinel', the name of the primary")
    if not url.netloc.rpartition("@")[2] and url.path.strip("/"):
        scheme = "unix"
    return {"url": _with_options(scheme, url, options)}


def _with_options(scheme: str, url: SplitResult, options: Options) -> str:
    """Return a store URL with the remaining options, which the backend checks."""
    # A backend does not read "+" as a space.
    query = urlencode([(name, last(options, name)) for name in list(options)], quote_via=quote)
    return f"{scheme}://{url.netloc}{url.path}" + (f"?{query}" if query else "")


def own_url(scheme: str, url: SplitResult, options: Options) -> dict[str, Any]:
    """Translate the URL of a backend from another package. The scheme is the backend's name."""
    if scheme not in find(scheme).urls:
        raise ConfigError(f"backend {scheme!r} has no URL: use distjob+{scheme}://?config=FILE")
    return _section(scheme, _with_options(scheme, url, options))


def _sentinel(scheme: str, url: SplitResult, options: Options) -> dict[str, Any]:
    login, _, first = url.netloc.rpartition("@")
    user, _, password = map(unquote, login.partition(":"))
    tls = _flag(options, "ssl") or scheme == "rediss"
    if _flag(options, "sentinel_ssl", str(scheme == "rediss")) != tls:
        raise ConfigError(
            "ssl and sentinel_ssl differ: distjob uses TLS for the servers and the sentinels, or"
            " for neither"
        )
    db = last(options, "db", url.path.strip("/") or "0")
    sentinel = {
        # Deployment tools may list the first sentinel again.
        "hosts": list(dict.fromkeys([first, *_all(options, "sentinel_fallback")])),
        "name": last(options, "sentinel"),
        "user": last(options, "sentinel_username"),
        "password": last(options, "sentinel_password"),
    }
    return {
        "sentinel": sentinel,
        "user": user if password or user != "default" else "",
        "password": password,
        "db": int(db) if db.isdecimal() else db,
        "tls": tls,
        **_tls_files(options, ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile"), tls=tls),
    }


def _etcd(scheme: str, url: SplitResult, options: Options) -> dict[str, Any]:
    section = _section("etcd", f"etcd://{url.netloc or 'localhost'}{url.path}")
    if tls := scheme.endswith("+https"):
        section["endpoints"] = [f"https://{endpoint}" for endpoint in section["endpoints"]]
    elif not scheme.endswith("+http"):
        return section  # The caller refuses any TLS options, whose author expects TLS.
    return section | _tls_files(options, ("ca_cert", "cert_cert", "cert_key"), tls=tls)


def _zookeeper(_scheme: str, url: SplitResult, options: Options) -> dict[str, Any]:
    login, at, first = url.netloc.rpartition("@")
    hosts = ",".join(filter(None, [first, *_all(options, "hosts")])) or "localhost"
    section = _section("zookeeper", f"zookeeper://{login}{at}{hosts}{url.path}")
    tls, verify = _flag(options, "use_ssl"), _flag(options, "verify_certs", "true")
    if tls and not verify:
        raise ConfigError("verify_certs must be true: set the option 'ca' to the servers' CA")
    if last(options, "keyfile_password") and tls:
        raise ConfigError("keyfile_password is not supported: use a key that is not encrypted")
    return section | {"tls": tls} | _tls_files(options, ("ca", "certfile", "keyfile"), tls=tls)


def _sqlite(_scheme: str, url: SplitResult, _options: Options) -> dict[str, Any]:
    return _section("sqlite", f"sqlite://{url.netloc}{url.path}")


def _directory(scheme: str, url: SplitResult, _options: Options) -> dict[str, Any]:
    """Return the settings of a file in the URL's directory. Create the directory, as tooz does."""
    if not url.path.startswith("/"):
        raise ConfigError(f"{scheme}:// must be followed by the absolute path of a directory")
    try:
        Path(url.path).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot create the directory {url.path}: {error.strerror}") from error
    return {"path": str(Path(url.path, FILE_NAME))}


SCHEMES: Mapping[str, tuple[str, Callable[[str, SplitResult, Options], dict[str, Any]]]] = {
    **dict.fromkeys(("redis", "rediss"), ("redis", _redis)),
    **dict.fromkeys(("etcd", "etcd3", "etcd3+http", "etcd3+https"), ("etcd", _etcd)),
    **dict.fromkeys(("zookeeper", "kazoo"), ("zookeeper", _zookeeper)),
    "sqlite": ("sqlite", _sqlite),
    "file": ("sqlite", _directory),
}
"""The backend and the translator of each URL scheme, without the prefix ``distjob+``."""
