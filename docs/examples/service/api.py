"""The API. It resizes VMs itself, and leaves migrations to the workers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Literal

from database import fenced, read
from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse

import distjob

STATUS = {
    distjob.BadRequest: 400,
    **dict.fromkeys([distjob.JobTimeout, distjob.JobEvicted, distjob.StaleToken], 409),
    **dict.fromkeys([distjob.WrongJob, distjob.NotOwner, distjob.WrongHost], 409),
    distjob.QueueFull: 429,
    **dict.fromkeys([distjob.BackendUnavailable, distjob.ClientClosed, distjob.JobCancelled], 503),
    **dict.fromkeys([distjob.OutcomeUnknown, distjob.LeaseLost], 504),
}


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with distjob.aio.connect("distjob.yaml") as app.state.jobs:
        yield


async def require_vm(vm: str) -> None:
    if not await read("SELECT 1 FROM vms WHERE name = %s", vm):
        raise HTTPException(404)


async def refuse(_: Request, error: distjob.DistjobError) -> JSONResponse:
    """Answer without the error's text, which can name hosts and other customers' VMs."""
    status = 503 if getattr(error, "paused", False) else STATUS[type(error)]
    holders = () if getattr(error, "resource", False) else getattr(error, "holders", ())
    return JSONResponse({"error": type(error).__name__, "jobs": [*map(describe, holders)]}, status)


def describe(job: distjob.JobStatus) -> dict:
    return {"job": job.job, "phase": job.phase, "percent": job.progress and int(job.progress.done)}


handlers = dict.fromkeys(STATUS, refuse)
app = FastAPI(lifespan=lifespan, dependencies=[Depends(require_vm)], exception_handlers=handlers)


@app.get("/vms/{vm}")
async def show(vm: str) -> dict:
    status = await app.state.jobs.status(vm)
    row = await read("SELECT host, memory FROM vms WHERE name = %s", vm)
    return row._asdict() | {"jobs": [*map(describe, status.holders)]}


@app.post("/vms/{vm}/resize")
async def resize(vm: str, add: int) -> dict:
    async with app.state.jobs.begin(vm, "modify", wait=2) as lease, fenced(lease) as db:
        await db.execute("SELECT memory FROM vms WHERE name = %s", (vm,))
        memory = (await db.fetchone()).memory + add
        await db.execute("UPDATE vms SET memory = %s WHERE name = %s", (memory, vm))
    return {"memory": memory}


@app.post("/vms/{vm}/migrations", status_code=202)
async def migrate(vm: str, target: Literal["host-a", "host-b", "host-c"]) -> dict:
    job = await app.state.jobs.begin_async(
        vm, "migration out", on_owner_loss="orphan", labels={"target": target}, wait=2
    )
    await job.detach()
    return {"ticket": job.ticket}


@app.delete("/vms/{vm}/migrations/{ticket}", status_code=202)
async def cancel(vm: str, ticket: str) -> None:
    await app.state.jobs.abort(vm, ticket=ticket)
