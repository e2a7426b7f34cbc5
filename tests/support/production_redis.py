"""The Redis checks for a `support.production.Site`."""

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

SERVER, SENTINEL = 6379, 26379
KEY = "distjob:{prod}:identity"


def ask(site, address, port, command, **options):
    """Send one command with the controllers' certificate, and by default without a password."""
    tls = {
        "ssl": True,
        "ssl_ca_certs": str(site.secrets / "ca.pem"),
        "ssl_certfile": str(site.secrets / "distjob.pem"),
        "ssl_keyfile": str(site.secrets / "distjob.key"),
    }
    retry = Retry(NoBackoff(), 0)
    with redis.Redis(address, port, protocol=2, retry=retry, **tls | options) as client:
        return client.execute_command(*command.split())


def login(site, user="distjob", secret="distjob"):
    """Return the options of `ask` for a user, with the password that it was prepared with."""
    return {"username": user, "password": (site.secrets / f"{secret}.password").read_text().strip()}


def leader(site) -> int:
    """Return the number of the primary, once the site is ready for a fail-over."""
    words = site.on_server(0, "docker compose exec -T redis redisctl wait").stdout.split()
    [number] = [number for number, address in enumerate(site.addresses) if address in words]
    return number


def assert_refuses_strangers(site):
    needs_login = {
        SERVER: (f"GET {KEY}", f"SET {KEY} other"),
        SENTINEL: ("SENTINEL MASTER distjob", "SENTINEL FAILOVER distjob"),
    }
    needs_administrator = {
        SERVER: ("GET other", "SET other 1", "FLUSHALL", "CONFIG GET *", "REPLICAOF NO ONE"),
        SENTINEL: ("SENTINEL FAILOVER distjob", "SENTINEL REMOVE distjob", "SENTINEL CONFIG GET *"),
    }
    for address in site.addresses:
        for port in (SERVER, SENTINEL):
            assert ask(site, address, port, "PING", **login(site))
            for transport in ({"ssl": False}, {"ssl_certfile": None, "ssl_keyfile": None}):
                with pytest.raises((redis.ConnectionError, redis.InvalidResponse)):
                    ask(site, address, port, "PING", **login(site), **transport)
            for command in needs_login[port]:
                with pytest.raises(redis.AuthenticationError):
                    ask(site, address, port, command)
            for command in (*needs_administrator[port], "ACL SETUSER distjob +@all"):
                with pytest.raises(redis.exceptions.NoPermissionError):
                    ask(site, address, port, command, **login(site))
