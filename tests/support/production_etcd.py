"""Checks of the production setup that are specific to etcd."""

import json
import socket
import ssl

import pytest

from distjob.backend._net.tls_setup import wrap_socket

ETCDCTL = "docker compose run --rm -T etcdctl"
KEY = "distjob/prod/format"


def leader(site):
    members = json.loads(site.on_server(0, f"{ETCDCTL} endpoint status --cluster -w json").stdout)
    [url] = [
        member["Endpoint"]
        for member in members
        if member["Status"]["leader"] == member["Status"]["header"]["member_id"]
    ]
    return [f"https://{address}:2379" for address in site.addresses].index(url)


def as_user(site, user, command):
    """Run etcdctl with the certificate of ``user``, or with none."""
    login = f"--cert {user}.pem --key {user}.key" if user else ""
    script = (
        f"docker run --rm --network host -v {site.secrets}:/secrets -w /secrets {site.image}"
        f" etcdctl --endpoints https://{site.addresses[0]}:2379 --cacert ca.pem {login} {command}"
    )
    return site.on_controller(script, check=False)


def ask_version(site, port, user):
    context = ssl.create_default_context(cafile=site.secrets / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    if user:
        context.load_cert_chain(site.secrets / f"{user}.pem", site.secrets / f"{user}.key")
    with (
        socket.create_connection((site.addresses[0], port), timeout=60) as plain,
        wrap_socket(context, plain, server_hostname=site.addresses[0]) as connection,
    ):
        connection.sendall(b"GET /version HTTP/1.0\r\n\r\n")
        return connection.recv(1000)


def assert_refuses_strangers(site):
    assert KEY in as_user(site, "distjob", f"get {KEY}").stdout
    for command in (f"get {KEY}", f"put {KEY} x"):
        assert as_user(site, None, command).returncode
        assert "permission denied" in as_user(site, "server", command).stderr
    for command in ("get other", "put distjob/other/format x", "auth disable"):
        assert "permission denied" in as_user(site, "distjob", command).stderr

    assert b"200 OK" in ask_version(site, 2380, "server")
    for port, user in ((2379, None), (2380, None), (2380, "distjob")):
        with pytest.raises((ssl.SSLError, ConnectionError)):
            ask_version(site, port, user)
