"""A write that may have been applied is in doubt, although it takes more than one command."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import MovedError, NoScriptError

from distjob.backend.connection import StoreError
from distjob.backend.runtime import run_sync
from distjob.backend.threads import Threads
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.client.server import Router
from distjob_redis.epoch import Epoch
from distjob_redis.faults import to_fault
from distjob_redis.layout import COMMIT
from distjob_redis.settings import ClusterSettings


class FailingServer(Router):
    """Answers each command with the next of ``errors``, and then loses its connection."""

    name, timeout = "here:1", 60.0

    def __init__(self, *errors):
        self._errors = list(errors)

    async def exchange(self, commands, *, is_write=False):
        if not self._errors:
            raise to_fault(RedisConnectionError("reset"), self.name, is_write=is_write)
        return [to_fault(self._errors.pop(0), self.name, is_write=is_write)] * len(commands)

    async def server(self):
        return self

    async def close(self):
        pass


def applied_after(operation):
    with pytest.raises(StoreError, match="reset") as caught:
        run_sync(operation)
    return caught.value.applied


def test_script_is_in_doubt_if_the_reply_to_its_text_is_lost():
    assert applied_after(FailingServer(NoScriptError()).run_script(COMMIT)) == "unknown"


def test_write_is_in_doubt_if_the_reply_is_lost_after_a_redirection():
    nodes = {"old": FailingServer(MovedError("1 new:1")), "new": FailingServer()}
    factory = SimpleNamespace(runtime=Threads(), data=lambda address: nodes[address[0]])
    router = ClusterRouter(factory, ClusterSettings(hosts=("old:1",)), b"{prefix}")
    run_sync(router._switch_to(nodes["old"]))
    assert applied_after(router.run_script(COMMIT, 1, b"{prefix}")) == "unknown"


def test_write_is_in_doubt_if_the_read_of_the_replicas_offsets_fails():
    epoch = Epoch(FailingServer(), b"epoch", Threads(), enforced=True)
    assert applied_after(epoch.replicate(b"id", 1)) == "unknown"
