"""redis-py's ``ssl_*`` options, in the URL and in a user's client, apply to distjob's context."""

from __future__ import annotations

import inspect
import ssl
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest
import redis
from cryptography.hazmat.primitives import serialization

from distjob import ConfigError
from distjob.config import Settings, open_backend, open_backend_async
from distjob.testing.sync_adapter import OnLoop
from distjob_redis import RedisSettings
from support.backends.redis import with_arguments


@pytest.fixture
def section(own):
    return own.start_with_tls()


@pytest.fixture
def attempt(api, section):
    def attempt(query="", client=None, **keys):
        kind = RedisSettings if client is None else with_arguments(api, ssl=True, **client)
        combined = kind(**section | {"url": f"{section['url']}?{query}"} | keys)
        settings = Settings(backend="redis", section=combined, disposable=True)
        on_loop = partial(open_backend_async, settings)
        with closing(OnLoop(on_loop) if api == "asyncio" else open_backend(settings)) as store:
            assert store.read("vm").value is None

    return attempt


def test_ca_in_the_url_is_trusted(attempt, section):
    attempt(f"ssl_ca_data={quote(Path(section['ca_file']).read_text())}", ca_file="")


@pytest.mark.parametrize("query", ["ssl_min_version=772", "ssl_ciphers=AES256-SHA"])
def test_restriction_in_the_url_refuses_a_server(attempt, own, query):
    own.configure("tls-protocols", "TLSv1.2")
    attempt()
    with pytest.raises(ConfigError, match="the TLS handshake failed"):
        attempt(query)


@pytest.mark.parametrize("api", ["blocking"])  # redis.asyncio 5.3 lacks the option
def test_password_in_the_url_decrypts_the_key(attempt, section):
    file, encryption = Path(section["key_file"]), serialization.BestAvailableEncryption(b"right")
    key = serialization.load_pem_private_key(file.read_bytes(), None)
    file.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    )
    attempt("ssl_password=right")
    with pytest.raises(ConfigError, match=r"redis\.key_file"):
        attempt("ssl_password=wrong")


def test_verify_flags_apply(attempt):
    if "ssl_include_verify_flags" not in inspect.signature(redis.Redis.__init__).parameters:
        pytest.skip("this redis-py has no verify flags")
    flags = [ssl.VERIFY_CRL_CHECK_LEAF]
    attempt(client={"ssl_include_verify_flags": flags, "ssl_exclude_verify_flags": flags})
    with pytest.raises(ConfigError, match="CRL"):
        attempt(client={"ssl_include_verify_flags": flags})


def test_only_the_ca_of_a_users_client_adds_to_those_of_the_system(
    attempt, section, certificates, monkeypatch
):
    monkeypatch.setenv("SSL_CERT_FILE", section["ca_file"])
    other = str(certificates / "ca.crt")
    attempt(client={"ssl_ca_certs": other})
    with pytest.raises(ConfigError, match="to the CA that signed it"):
        attempt(client={}, ca_file=other)
