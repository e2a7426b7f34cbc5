"""A lost reply while opening a session leaks no etcd lease, on blocking and asyncio stores.

The fixture `proxied_store` is a store that connects through the fault proxy.
"""

from __future__ import annotations

import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob.store import Store
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from support.servers import EtcdNode, wait_for


# The bytes select the request whose reply is lost: the write of the session's keys, or the lease
# grant (the protobuf encoding of TTL=2, followed by the tag of the ID field).
@pytest.mark.parametrize("holding", [b"/owner/", b"\x08\x02\x10"])
def test_lost_reply_while_opening_a_session_leaks_no_lease(
    proxied_store: Store, proxy: Proxy, etcd_server: EtcdNode, holding: bytes
) -> None:
    def leases() -> set[str]:
        return set(re.findall(r"[0-9a-f]{14,16}", etcd_server.cli("lease", "list")))

    def granted() -> int:
        """Return the total number of leases that the server has granted."""
        with urllib.request.urlopen(f"http://{etcd_server.address}/metrics", timeout=10) as page:
            text = page.read().decode()
        match = re.search(r"(?m)^etcd_debugging_lease_granted_total (\S+)$", text)
        assert match
        return round(float(match[1]))

    leases_before, granted_before = leases(), granted()
    proxy.swallow_replies(to=holding)
    with ThreadPoolExecutor(1) as pool:
        opening = pool.submit(proxied_store.open_session, 2.0, "me")
        assert proxy.dropped.wait(10.0)
        wait_for(lambda: granted() == granted_before + 1, "a lease")
        proxy.cut()
        # The call raises `BackendUnavailable` with an unknown outcome.
        assert failed(opening.result).unanswered
    wait_for(lambda: leases() <= leases_before, "the lease to end")
