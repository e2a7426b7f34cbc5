"""Make very many calls on one name from one client, and print what became of them as JSON.

Usage: busy_client.py SETTINGS API SCENARIO

This is a process of its own, so that its peak memory is that of the client.
"""

import asyncio
import json
import re
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import distjob
from distjob import aio

CALLS = 1000
THREADS = 250
"""The size of the pool. Each thread that makes a call takes about 50 kB, on any name."""
SCENARIOS = {
    "shared": lambda jobs, _: jobs.acquire("template", shared=True, wait=200),
    "shared without waiting": lambda jobs, _: jobs.acquire("template", shared=True, wait=0),
    "limits": lambda jobs, number: jobs.begin(
        f"vm-{number}", "modify", limits={"template": "shared"}, wait=200
    ),
    "timeouts": lambda jobs, _: jobs.begin("other", "modify", wait=5),
}


def outcome(result):
    return type(result).__name__ if isinstance(result, BaseException) else "ok"


def failure_or(call):
    try:
        return call()
    except distjob.DistjobError as error:
        return error


def in_threads(settings, begin):
    with distjob.connect(settings) as jobs, ThreadPoolExecutor(THREADS) as pool:
        other = jobs.begin("other", "modify")
        begun = list(pool.map(lambda n: failure_or(lambda: begin(jobs, n)), range(CALLS)))
        holders = len(jobs.resource("template").holders)
        leases = [lease for lease in begun if outcome(lease) == "ok"]
        ended = list(pool.map(lambda lease: failure_or(lease.end), leases))
        other.end()  # raises if the job was lost
        return begun, holders, ended


async def in_tasks(settings, begin):
    async with aio.connect(settings) as jobs:
        other = await jobs.begin("other", "modify")
        calls = (begin(jobs, number) for number in range(CALLS))
        begun = await asyncio.gather(*calls, return_exceptions=True)
        holders = len((await jobs.resource("template")).holders)
        leases = [lease for lease in begun if outcome(lease) == "ok"]
        ended = await asyncio.gather(*(lease.end() for lease in leases), return_exceptions=True)
        await other.end()
        return begun, holders, ended


def peak_bytes():
    """Return the peak memory. ``getrusage`` would include that of the parent at the fork."""
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def main(settings, api, scenario):
    arguments = json.loads(settings), SCENARIOS[scenario]
    if api == "asyncio":
        begun, holders, ended = asyncio.run(in_tasks(*arguments))
    else:
        begun, holders, ended = in_threads(*arguments)
    report = {
        "begun": Counter(map(outcome, begun)),
        "holders": holders,
        "ended": Counter(map(outcome, ended)),
        "bytes": peak_bytes(),
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
