"""Calls without a ``wait`` argument work on a store whose replies take longer than their 2 s."""

from contextlib import ExitStack, closing

import pytest

import distjob
from distjob import aio
from distjob.testing.sync_adapter import BlockingWrapper, LoopThread
from support.overload.servers import settings_for
from support.servers.plan import KINDS
from support.slow_link import SlowLink, slow_replies

pytestmark = pytest.mark.timeout(300)

DELAY = 2.1


def slow_settings(kind, link, namespace):
    settings = settings_for(kind, [link.address], namespace)
    settings[kind]["timeout"] = 10
    return settings | {"session": {"ttl": 40}, "history": True}


@pytest.fixture
def link(kind, request):
    with SlowLink(request.getfixturevalue(f"{kind}_server").address) as link:
        yield link


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("kind", KINDS)
def test_short_calls_and_the_history_work(kind, api, link, fresh_namespace):
    settings = slow_settings(kind, link, fresh_namespace)
    with ExitStack() as stack:
        if api == "blocking":
            jobs = stack.enter_context(distjob.connect(settings))
        else:
            thread = stack.enter_context(closing(LoopThread()))
            client = thread.run(aio.connect(settings))
            jobs = stack.enter_context(BlockingWrapper(thread, client))
        with slow_replies([link], DELAY):
            with jobs.begin_async("vm", "backup") as job:
                token = job.token
                assert jobs.try_begin("vm", "modify") is None
                assert jobs.abort("vm").token == token
                job.check(ask=True)
            jobs.close()
    with distjob.connect(settings) as reader:
        assert [entry.token for entry in reader.history("vm").entries] == [token]


@pytest.mark.parametrize("kind", ["redis"])
def test_first_call_of_a_new_client_works(kind, link, fresh_namespace):
    settings = slow_settings(kind, link, fresh_namespace)
    with slow_replies([link], DELAY), distjob.connect(settings) as jobs:
        lease = jobs.try_begin("vm", "modify")
        assert lease is not None
        lease.end()
