"""The API. It resizes VMs itself, and leaves migrations to the workers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Literal

from database import fenced, read
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse

import distjob
from distjob.worker import aio as worker


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with distjob.aio.connect("distjob.yaml") as app.state.jobs:
        yield


async def require_vm(vm: str) -> None:
    if not await read("SELECT 1 FROM vms WHERE name = %s", vm):
        raise HTTPException(404)


async def refuse(_: Request, error: distjob.DistjobError) -> JSONResponse:
    """Answer without the error's text, which can name hosts and other customers' VMs."""
    return JSONResponse(error.public(), error.http_status)


handlers = {distjob.DistjobError: refuse}
app = FastAPI(lifespan=lifespan, dependencies=[Depends(require_vm)], exception_handlers=handlers)


@app.get("/vms/{vm}")
async def show(vm: str) -> dict:
    status = await app.state.jobs.status(vm)
    row = await read("SELECT host, memory FROM vms WHERE name = %s", vm)
    return row._asdict() | status.public()


@app.post("/vms/{vm}/resize")
async def resize(vm: str, add: int) -> dict:
    async with app.state.jobs.begin(vm, "modify", wait=2) as lease, fenced(lease) as db:
        await db.execute("SELECT memory FROM vms WHERE name = %s", (vm,))
        memory = (await db.fetchone()).memory + add
        await db.execute("UPDATE vms SET memory = %s WHERE name = %s", (memory, vm))
    return {"memory": memory}


@app.post("/vms/{vm}/migrations", status_code=202)
async def migrate(
    vm: str,
    target: Literal["host-a", "host-b", "host-c"],
    key: Annotated[str | None, Header(alias="Idempotency-Key")] = None,
) -> dict:
    jobs, labels = app.state.jobs, {"target": target}
    ticket = await worker.accept(jobs, vm, "migration out", labels=labels, key=key, wait=2)
    return {"ticket": ticket}


@app.get("/vms/{vm}/migrations/{ticket}")
async def outcome(vm: str, ticket: str) -> dict:
    return (await worker.outcome(app.state.jobs, vm, ticket)).public()


@app.delete("/vms/{vm}/migrations/{ticket}", status_code=202)
async def cancel(vm: str, ticket: str) -> None:
    await app.state.jobs.abort(vm, ticket=ticket)
