"""A controller process that makes one call through the wrapper.

Its argument is a JSON object; see `Operation.controller`. It prints ``ready`` when it is connected,
makes the call after a line on stdin, and exits with 3 after an error of libvirt or distjob.
"""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any

import libvirt

import distjob


def call(domain: Any, target: Any, request: dict[str, Any]) -> Any:
    print("ready", flush=True)
    sys.stdin.readline()
    if request["call"] in ("create", "destroy"):
        return getattr(domain, request["call"])()
    to = target if request["call"] == "migrate3" else request["target"]
    return getattr(domain, request["call"])(to, request["parameters"], request["flags"])


def run_blocking(raw: Any, target: Any, request: dict[str, Any]) -> None:
    from distjob.libvirt import Domains

    with distjob.connect(request["store"]) as jobs:
        call(Domains(jobs, wait=request["wait"]).domain(raw), target, request)


async def run_asyncio(raw: Any, target: Any, request: dict[str, Any]) -> None:
    from distjob import aio
    from distjob.libvirt.aio import AsyncDomains

    async with await aio.connect(request["store"]) as jobs:
        domain = AsyncDomains(jobs, wait=request["wait"]).domain(raw)
        await (await asyncio.to_thread(call, domain, target, request))


def main(request: dict[str, Any]) -> None:
    libvirt.registerErrorHandler(lambda *_: None, None)
    try:
        raw = libvirt.open(request["source"]).lookupByName(request["guest"])
        target = libvirt.open(request["target"])
        if request["asyncio"]:
            asyncio.run(run_asyncio(raw, target, request))
        else:
            run_blocking(raw, target, request)
    except (libvirt.libvirtError, distjob.DistjobError) as error:
        sys.stderr.write(f"error: {type(error).__name__}: {error}\n")
        sys.exit(3)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
