"""Apply the arguments of the application's kazoo client to distjob's own ZooKeeper sessions.

The hosts and the chroot always come from the settings.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from kazoo.client import KazooClient
from msgspec.structs import asdict

from distjob._util.redact import Secret
from distjob.errors import ConfigError
from distjob_zookeeper.settings import ZookeeperSettings, _WithFactory, full_timeout, parse_hosts

if TYPE_CHECKING:
    from distjob.config._own_client import OwnClient

CONTROLLED = ("client_id", "handler", "logger", "connection_retry", "command_retry", "read_only")
_TLS = (
    *("use_ssl", "verify_certs", "check_hostname"),
    *("ca", "certfile", "keyfile", "keyfile_password"),
)
_DEFAULT_HOSTS = [("127.0.0.1", 2181)]
_DEFAULT_TIMEOUT = 10.0


def section_for(section: ZookeeperSettings, own: OwnClient) -> _WithFactory:
    """Return ``section`` with the arguments of the client. Raises `ConfigError`."""
    client = own.client
    if not isinstance(client, KazooClient):
        raise ConfigError(f"client: must be a KazooClient, got a {type(client).__name__}")
    hosts, _ = parse_hosts(section.hosts)
    if client.hosts != _DEFAULT_HOSTS:
        own.check_addresses("hosts", client.hosts, "zookeeper.hosts", hosts)

    keys = asdict(section)
    arguments = {"randomize_hosts": client.randomize_hosts, **_session_timeout(own)}
    if client.default_acl:
        arguments["default_acl"] = client.default_acl
    if sasl := client._connection.sasl_options:  # noqa: SLF001  kazoo keeps it only there
        arguments["sasl_options"] = {name: _hidden(value) for name, value in sasl.items()}
    if section.tls:  # distjob makes the handshake, and kazoo's options would be ignored
        keys |= _tls_keys(client)
    else:
        arguments |= {key: _hidden(getattr(client, key)) for key in _TLS}
    logins = [(scheme, _hidden(credential)) for scheme, credential in client.auth_data.copy()]

    def make(**from_settings: Any) -> KazooClient:
        # The login of the settings stays, because the other controllers' nodes require it.
        auth_data = {*from_settings.pop("auth_data", ()), *logins}
        return KazooClient(**from_settings | arguments, auth_data=auth_data)

    return _WithFactory(**keys, make=make)


def _session_timeout(own: OwnClient) -> dict[str, Any]:
    """Return the ``timeout`` of a partial. That of an existing client is for its own session."""
    timeout = own.keywords.get("timeout", _DEFAULT_TIMEOUT)
    if timeout == _DEFAULT_TIMEOUT:
        return {}
    if timeout < (needed := full_timeout(own.settings.session.ttl)):
        raise ConfigError(
            f"client: timeout={timeout:g} could end the ZooKeeper session while a job is held;"
            f" remove that argument, or raise it to {needed:g}"
        )
    return {"timeout": timeout}


def _tls_keys(client: KazooClient) -> dict[str, str]:
    """Return the client's TLS files as keys of the section."""
    if client.keyfile_password or not client.verify_certs:
        name = "keyfile_password" if client.keyfile_password else "verify_certs"
        raise ConfigError(
            f"client: with zookeeper.tls, distjob must control {name}; remove one of the two"
        )
    keys = {}
    if client.ca:
        keys["ca_file"] = os.fspath(client.ca)
    if client.certfile:
        keys.update(cert_file=os.fspath(client.certfile), key_file=os.fspath(client.keyfile or ""))
    return keys


def _hidden(value: Any) -> Any:
    return Secret(value) if isinstance(value, str) else value
