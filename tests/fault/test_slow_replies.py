"""With a higher timeout and TTL, calls and leases work on a store whose replies take over 2 s."""

import re
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from queue import SimpleQueue

import pytest

import distjob
from distjob import aio
from distjob.hooks import Renewed, SessionLost
from distjob.testing.sync_adapter import BlockingWrapper, LoopThread
from support.overload.servers import settings_for
from support.servers.plan import KINDS
from support.slow_link import SlowLink, slow_replies

pytestmark = pytest.mark.timeout(300)

DELAY = 2.1
FAILURES_PAGE = Path(__file__).parents[2] / "docs/reference/failures.md"


def slow_settings(kind, link, namespace, timeout=10, ttl=40):
    settings = settings_for(kind, [link.address], namespace)
    settings[kind]["timeout"] = timeout
    return settings | {"session": {"ttl": ttl}, "history": True}


@contextmanager
def connected(api, settings, hooks=()):
    with ExitStack() as stack:
        if api == "blocking":
            yield stack.enter_context(distjob.connect(settings, hooks=hooks))
        else:
            thread = stack.enter_context(closing(LoopThread()))
            client = thread.run(aio.connect(settings, hooks=hooks))
            yield stack.enter_context(BlockingWrapper(thread, client))


@pytest.fixture
def link(kind, request):
    with SlowLink(request.getfixturevalue(f"{kind}_server").address) as link:
        yield link


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("kind", KINDS)
def test_short_calls_and_the_history_work(kind, api, link, fresh_namespace):
    settings = slow_settings(kind, link, fresh_namespace)
    with connected(api, settings) as jobs, slow_replies([link], DELAY):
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


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("kind", KINDS)
def test_advised_settings_keep_a_lease_at_replies_of_4_seconds(kind, api, link, fresh_namespace):
    row = rf"stores/{kind}\.md#slow.*`timeout: (\d+)`, `ttl: (\d+)`"
    timeout, ttl = map(int, re.search(row, FAILURES_PAGE.read_text()).groups())
    settings, events = slow_settings(kind, link, fresh_namespace, timeout, ttl), SimpleQueue()
    with connected(api, settings, [events.put]) as jobs:
        job = jobs.begin_async("vm", "backup")
        with slow_replies([link], 4):
            renewals = 0
            while renewals < 4:  # they span more than the TTL
                event = events.get()
                assert not isinstance(event, SessionLost), event
                renewals += isinstance(event, Renewed)
            jobs.try_begin("other", "modify").end()
            job.end()
