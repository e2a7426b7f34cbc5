"""The error of a call names the server that hangs, although its retry has no time left."""

from __future__ import annotations

import pytest

import distjob
from distjob.testing.tcp_proxy import Proxy


@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
def test_read_that_uses_up_the_time_of_its_call_is_reported(kind, request, fresh_namespace):
    server = request.getfixturevalue(f"{kind}_server")
    with Proxy((server.host, server.port)) as proxy:
        where = {
            "redis": {"url": f"redis://{proxy.address}"},
            "etcd": {"endpoints": [proxy.address]},
            "zookeeper": {"hosts": proxy.address},
        }
        section = where[kind] | {"timeout": 8}
        settings = {
            kind: section,
            "namespace": fresh_namespace,
            "session": {"ttl": 40},
            "disposable": True,
        }
        with distjob.connect(settings) as jobs:
            proxy.stall()
            with pytest.raises(distjob.BackendUnavailable) as caught:
                jobs.abort("vm")
            proxy.flow()
        assert proxy.address in str(caught.value)
