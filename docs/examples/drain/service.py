"""An HTTP service that drains libvirt hosts. Run any number of replicas on one store."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import libvirt
from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse

import distjob
from distjob import aio
from distjob.libvirt.aio import AsyncDomains
from distjob.worker import aio as worker

HOSTS = json.loads(os.environ["DRAIN_HOSTS"])  # each host's "uri", and "params" to migrate to it
FLAGS = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
FLAGS |= libvirt.VIR_MIGRATE_PERSIST_DEST | libvirt.VIR_MIGRATE_UNDEFINE_SOURCE
libvirt.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too


def guests_of(host: str) -> dict[str, str]:
    conn = libvirt.open(HOSTS[host]["uri"])
    running = conn.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
    return {guest.UUIDString(): guest.name() for guest in running}


def find(vm: str, source: str, target: str) -> libvirt.virDomain:
    """Look the guest up on its source, or on its target once it has arrived."""
    with suppress(libvirt.libvirtError):
        return libvirt.open(HOSTS[source]["uri"]).lookupByUUIDString(vm)
    return libvirt.open(HOSTS[target]["uri"]).lookupByUUIDString(vm)


async def drain(job: aio.AsyncJobLease) -> None:
    guests = await asyncio.to_thread(guests_of, job.vm)
    route = {"source": job.vm, "target": job.labels["target"]}
    labels = {vm: {"name": name, **route} for vm, name in guests.items()}
    await worker.delegate(job, "migration out", labels)


async def migrate(job: aio.AsyncJobLease) -> None:
    source, target = job.labels["source"], job.labels["target"]
    await job.add_limits([f"{source}/out", f"{target}/in"], wait=86_400)
    if not job.phase and job.vm not in await asyncio.to_thread(guests_of, source):
        return  # it has stopped or left before the call, which sets the phase
    guest = await asyncio.to_thread(find, job.vm, source, target)
    dom = AsyncDomains(app.state.jobs).domain(guest)
    async with dom.job(job):
        await dom.migrateToURI3(HOSTS[target]["uri"], HOSTS[target]["params"], FLAGS)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    handlers = {"maintenance": drain, "migration out": migrate}
    async with aio.connect() as app.state.jobs, asyncio.TaskGroup() as tasks:
        work = tasks.create_task(worker.run(app.state.jobs, handlers))
        yield
        work.cancel()  # detaches the jobs; their transfers go on


app = FastAPI(lifespan=lifespan)


@app.exception_handler(distjob.DistjobError)
async def refuse(_: Request, error: distjob.DistjobError) -> JSONResponse:
    return JSONResponse(error.public(), error.http_status)


@app.post("/hosts/{host}/drains", status_code=202)
async def accept(
    host: str, target: str, key: Annotated[str | None, Header(alias="Idempotency-Key")] = None
) -> dict:
    if host == target or not {host, target} <= HOSTS.keys():
        raise distjob.BadRequest(f"give two different hosts of {', '.join(HOSTS)}")
    jobs, labels = app.state.jobs, {"target": target}
    ticket = await worker.accept(jobs, host, "maintenance", labels=labels, key=key, wait=2)
    return {"ticket": ticket}


@app.get("/hosts/{host}/drains/{ticket}")
async def show(host: str, ticket: str, wait: float = 0) -> dict:
    return (await worker.outcome(app.state.jobs, host, ticket, wait=wait)).public()


@app.delete("/hosts/{host}/drains/{ticket}", status_code=202)
async def cancel(host: str, ticket: str) -> dict:
    return (await app.state.jobs.abort(host, ticket=ticket, reason="cancelled")).public()


@app.get("/vms/{vm}")
async def show_vm(vm: str) -> dict:
    return (await app.state.jobs.status(vm)).public()
