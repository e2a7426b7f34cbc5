"""A client that makes very many calls on one name keeps its session and its other jobs.

tests/unit/limits/test_busy_records.py checks each cause step by step.
"""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from distjob import OutcomeUnknown
from fault.test_slow_replies import connected
from support.fixtures.stores import settings_of
from support.overload.servers import settings_for
from support.servers.plan import KINDS
from support.slow_link import SlowLink, slow_replies

pytestmark = pytest.mark.timeout(300)

SCRIPT = Path(__file__).parents[1] / "scripts/busy_client.py"
APIS = ["blocking", "asyncio"]
ALL_HELD = {"begun": {"ok": 1000}, "holders": 1000, "ended": {"ok": 1000}}
ALL_TIMED_OUT = {"begun": {"JobTimeout": 1000}, "holders": 0, "ended": {}}


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("kind", "scenario", "expected"),
    [
        *((kind, "shared", ALL_HELD) for kind in ("sqlite", *KINDS)),
        *((kind, "timeouts", ALL_TIMED_OUT) for kind in ("sqlite", *KINDS)),
        ("redis", "shared without waiting", ALL_HELD),
        ("redis", "limits", ALL_HELD),
    ],
    ids=lambda value: value if isinstance(value, str) else next(iter(value["begun"])),
)
def test_thousand_calls_on_one_name(
    kind, scenario, expected, api, request, quick_folder, fresh_namespace
):
    settings = json.dumps(settings_of(kind, request, quick_folder, fresh_namespace))
    command = [sys.executable, SCRIPT, settings, api, scenario]
    # glibc keeps freed buffers in eight arenas for each core. The bound must hold on any machine.
    env = os.environ | {"MALLOC_ARENA_MAX": "4"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=env)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report.pop("bytes") < 100_000_000
    assert report == expected


@pytest.fixture
def link(kind, request):
    with SlowLink(request.getfixturevalue(f"{kind}_server").address) as link:
        yield link


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("kind", KINDS)
def test_ends_succeed_although_together_they_take_longer_than_the_deadline_of_one(
    kind, api, link, fresh_namespace
):
    """A session's deadline is at most 9 s away, and 40 replies take 10 s."""
    with connected(api, settings_for(kind, [link.address], fresh_namespace)) as jobs:
        permits = [jobs.acquire("template", shared=True) for _ in range(40)]
        with slow_replies([link], 0.25), ThreadPoolExecutor(len(permits)) as pool:
            for end in [pool.submit(permit.end) for permit in permits]:
                end.result()
        assert jobs.resources() == []


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("kind", KINDS)
def test_queued_ends_report_a_store_that_does_not_answer(kind, api, link, fresh_namespace):
    with connected(api, settings_for(kind, [link.address], fresh_namespace)) as jobs:
        permits = [jobs.acquire("template", shared=True) for _ in range(40)]
        with slow_replies([link], 60), ThreadPoolExecutor(len(permits)) as pool:
            ends = [pool.submit(permit.end) for permit in permits]
            assert {type(end.exception()) for end in ends} == {OutcomeUnknown}
