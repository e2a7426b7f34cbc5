"""A controller that stalls at one point of a libvirt call, for test_stale_calls.py.

Arguments: API URI VM SETTINGS KEEPALIVE STALL POINT. POINT is a fraction of the way from the start
of the call, through its lease check, to the entry into libvirt's C library at 1.
"""

import asyncio
import ctypes
import json
import math
import os
import signal
import sys
import threading

import libvirt

import distjob
import distjob.aio
from distjob.libvirt import Domains
from distjob.libvirt.aio import AsyncDomains

api, uri, vm, settings, keepalive, stall, point = sys.argv[1:]
keepalive = json.loads(keepalive)
ARGUMENTS = (libvirt.VIR_DOMAIN_METADATA_TITLE, "old", None, None, libvirt.VIR_DOMAIN_AFFECT_CONFIG)


class Steps:
    """Counts the function calls on the way to libvirt, in any thread, and stalls at one of them."""

    def __init__(self) -> None:
        self.count, self.stall_at, self.active = 0, 0, False

    def __call__(self, _frame, event, function) -> None:
        is_client = threading.current_thread().name.startswith("distjob-")
        if self.active and (not is_client or threading.current_thread().name == "distjob-libvirt"):
            self.count += 1
            is_last = event == "c_call" and function.__name__ == "virDomainSetMetadata"
            self.active = not is_last
            if self.stall_at and (is_last or self.count >= self.stall_at):
                self.active = False
                stall_now()

    def measure(self) -> None:
        self.active = True

    def arm(self) -> None:
        """Wait for the test, and then prepare the stall."""
        say("ready")
        sys.stdin.readline()
        self.stall_at = math.inf if point == "1" else math.ceil(float(point) * self.count) or 1
        self.count, self.active = 0, True


def say(text: str) -> None:
    print(text, flush=True)


def stall_now() -> None:
    say("stalled")
    if stall == "freeze":
        os.kill(os.getpid(), signal.SIGSTOP)
    elif stall == "gil":
        ctypes.PyDLL(None).getchar()  # PyDLL keeps the GIL
    else:  # the test cuts the network, and lets the call go on
        sys.stdin.readline()


def with_domains() -> None:
    domains = Domains(distjob.connect(settings), keepalive=keepalive)
    dom = domains.domain(libvirt.open(uri).lookupByUUIDString(vm))
    with dom.job("modify"):
        for prepare in (steps.measure, steps.arm):
            prepare()
            dom.setMetadata(*ARGUMENTS)
        say("called")


async def with_async_domains() -> None:
    async with distjob.aio.connect(settings) as jobs:
        domains = AsyncDomains(jobs, keepalive=keepalive)
        dom = domains.domain(libvirt.open(uri).lookupByUUIDString(vm))
        async with dom.job("modify"):
            for prepare in (steps.measure, steps.arm):
                await asyncio.to_thread(prepare)
                await dom.setMetadata(*ARGUMENTS)
            say("called")


def with_exec() -> None:
    dom = libvirt.open(uri).lookupByUUIDString(vm)
    dom.setMetadata(*ARGUMENTS)  # connects to the store
    for prepare in (steps.measure, steps.arm):
        prepare()
        dom.setMetadata(*ARGUMENTS)
    say("called")


libvirt.registerErrorHandler(lambda *_: None, None)
steps = Steps()
sys.setprofile(steps)
threading.setprofile(steps)
try:
    if api == "asyncio":
        asyncio.run(with_async_domains())
    else:
        {"Domains": with_domains, "exec": with_exec}[api]()
except (libvirt.libvirtError, distjob.DistjobError) as error:
    say(f"{type(error).__name__}: {error}")
os._exit(0)
