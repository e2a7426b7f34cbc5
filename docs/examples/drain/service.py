"""An HTTP service that drains libvirt hosts. Run any number of replicas on one store."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated

from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse
from handlers import HANDLERS, HOSTS

import distjob
from distjob import aio
from distjob.worker import aio as worker


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with aio.connect() as app.state.jobs, asyncio.TaskGroup() as tasks:
        handlers = {name: partial(handler, app.state.jobs) for name, handler in HANDLERS.items()}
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
    jobs, route = app.state.jobs, {"target": target}
    ticket = await worker.accept(
        jobs, host, "maintenance", name="drain", labels=route, key=key, wait=2
    )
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
