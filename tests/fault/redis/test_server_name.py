"""``redis.server_name`` is the name that certificates must have, whichever address is announced."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest
import trustme

from distjob import ConfigError, aio, connect
from distjob.config import load, open_backend
from distjob_redis.doctor import examine
from support.servers import free_port
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

NAME = "redis.test"


@pytest.fixture(scope="module")
def sections(tmp_path_factory):
    """Provide the settings of each topology, whose certificate has only `NAME`."""
    ca, files = trustme.CA(), tmp_path_factory.mktemp("tls")
    ca.cert_pem.write_to_path(ca_file := str(files / "ca.pem"))
    ca.issue_cert(NAME).private_key_and_cert_chain_pem.write_to_path(pem := files / "server.pem")
    tls = f"tls-cert-file {pem}\ntls-key-file {pem}\ntls-ca-cert-file {ca_file}\n"

    def start(text, *flags):
        config, port = tmp_path_factory.mktemp("redis") / "redis.conf", free_port()
        config.write_text(f"{tls}tls-port {port}\ntls-auth-clients no\ntls-replication yes\n{text}")
        server = redis_process(process_plan("redis"), config.parent, *flags, config=config)
        stack.callback(server.kill)
        if not server.tls:
            pytest.skip(f"redis of {server.kind} was built without TLS")
        server.wait_until_ready()
        return server, port

    with ExitStack() as stack:
        _, primary = start("")
        _, sentinel = start(f"sentinel monitor distjob 127.0.0.1 {primary} 1", "--sentinel")
        node, node_port = start(
            f"cluster-enabled yes\ntls-cluster yes\ncluster-port {free_port()}\n"
            "cluster-announce-ip 127.0.0.1"
        )
        node.cli("CLUSTER", "ADDSLOTS", *map(str, range(16384)))
        until(lambda: "cluster_state:ok" in node.ask("CLUSTER", "INFO"))
        common = {"ca_file": ca_file, "timeout": 5}
        yield {
            "single": {"url": f"rediss://127.0.0.1:{primary}", **common},
            "sentinel": {"sentinel": {"hosts": f"127.0.0.1:{sentinel}"}, "tls": True, **common},
            "cluster": {"cluster": {"hosts": f"127.0.0.1:{node_port}"}, "tls": True, **common},
        }


def run_job(api, section):
    settings = {"redis": section, "disposable": True}

    async def on_asyncio():
        async with aio.connect(settings) as jobs, jobs.begin("vm", "modify"):
            pass

    if api == "asyncio":
        return asyncio.run(on_asyncio())
    with connect(settings) as jobs, jobs.begin("vm", "modify"):
        return None


@pytest.mark.parametrize("topology", ["single", "sentinel", "cluster"])
def test_certificate_is_verified_against_the_server_name(sections, topology, api):
    section = sections[topology]
    run_job(api, section | {"server_name": NAME})
    for wrong in section, section | {"server_name": "other.test"}:
        with pytest.raises(ConfigError, match=r"mismatch.*redis\.server_name.*announce"):
            run_job(api, wrong)


def test_doctor_uses_the_server_name_for_its_connection_without_a_login(sections):
    section = sections["single"] | {"server_name": NAME, "user": "default", "password": "unused"}
    store = open_backend(load({"redis": section, "disposable": True}))
    try:
        assert any("also serves clients without a password" in f.what for f in examine(store))
    finally:
        store.close()


@pytest.mark.parametrize(
    ("url", "problem"),
    [("redis://127.0.0.1:1", "requires TLS"), ("rediss://127.0.0.1:1?ssl_validate_ocsp=1", "OCSP")],
)
def test_server_name_that_would_have_no_effect_is_refused(url, problem):
    with pytest.raises(ConfigError, match=rf"redis\.server_name: .*{problem}"):
        connect({"redis": {"url": url, "server_name": NAME}})
