"""All backends agree on which TLS alerts a retry cannot fix."""

from __future__ import annotations

import pytest

from distjob import BackendUnavailable, ConfigError, DistjobError, connect
from distjob.testing.contract.faults.servers import fake_server

pytestmark = pytest.mark.third_tier


@pytest.mark.parametrize("backend", ["redis", "etcd", "zookeeper"])
@pytest.mark.parametrize(
    ("alert", "kind", "text"),
    [
        (10, BackendUnavailable, "UNEXPECTED_MESSAGE.*check the log"),
        (70, ConfigError, "PROTOCOL_VERSION.*TLS versions"),
        (112, BackendUnavailable, "UNRECOGNIZED_NAME.*has a route"),
    ],
)
def test_alert_is_permanent_only_if_it_names_a_wrong_setting(
    backend: str, alert: int, kind: type[DistjobError], text: str
) -> None:
    with fake_server(b"\x15\x03\x03\x00\x02\x02" + bytes([alert])) as address:
        section = {
            "redis": {"url": f"rediss://{address}"},
            "etcd": {"endpoints": [f"https://{address}"]},
            "zookeeper": {"hosts": address, "tls": True},
        }[backend]
        with pytest.raises(kind, match=text):
            connect({backend: {**section, "timeout": 5.0}})
