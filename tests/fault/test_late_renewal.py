"""A lease survives an outage that ends less than one request timeout before its deadline."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest

from distjob.config import load, open_backend, open_backend_async
from distjob.hooks import RenewalFailed
from support.fixtures.stores import AsyncOpener, Opener, settings_of
from support.wait import until

TTL, TIMEOUT = 12.0, 3.6
"""The first renewal is due 6.8 s before the deadline, so it fails with 3.2 s left."""


@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
@pytest.mark.real_time
def test_lease_is_renewed_after_a_timeout_close_to_its_deadline(
    kind, request, tmp_path, fresh_namespace
):
    raw = settings_of(kind, request, tmp_path, fresh_namespace)
    raw[kind]["timeout"] = TIMEOUT
    settings = load({**raw, "session": {"ttl": TTL}})
    server, failed, leases = request.getfixturevalue(f"{kind}_server"), set(), []

    def note_failure(event):
        if isinstance(event, RenewalFailed):
            failed.add(event.session)

    with ExitStack() as closing:
        for opener in (
            Opener(partial(open_backend, settings)),
            AsyncOpener(partial(open_backend_async, settings)),
        ):
            client = opener.client(ttl=TTL, hooks=[note_failure])
            closing.callback(client.__exit__, None, None, None)
            leases.append(client.begin(f"vm-{len(leases)}", "modify"))
        server.pause()
        until(lambda: len(failed) == len(leases))
        server.resume()
        until(lambda: all(lease.lost or lease.remaining > TTL / 2 for lease in leases))
        for lease in leases:
            lease.end()
