"""Programs that must type-check."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import assert_type

import distjob
from distjob import (
    AbortRequest,
    AgentJob,
    AsyncJob,
    AsyncJobLease,
    Client,
    Job,
    Lease,
    OnOwnerLoss,
    Slot,
    VMStatus,
    aio,
)
from distjob.backend import Backend
from distjob.config import Settings, load, open_backend
from distjob.fencing import Fence, Guard
from distjob.hooks import Event, Lost
from distjob.libvirt import Domain
from distjob.libvirt.aio import AsyncDomain
from distjob.store import Store, Versioned
from distjob.testing import crash, outage
from distjob.testing.memory import MemoryServer, MemoryStore


def controller(guard: Guard) -> None:
    with distjob.connect(Path("distjob.yaml")) as jobs:
        assert_type(jobs, Client)
        with jobs.begin("vm-42", Job.MODIFY, agent=AgentJob.QUERY, wait=5) as lease:
            assert_type(lease, Lease)
            guard.admit(lease.vm, lease.fence)
            guard.admit(lease.vm, str(lease.fence))
            with guard.exclusively(lease.vm, assert_type(lease.fence, Fence)):
                lease.check()
        if optional_lease := jobs.try_begin("vm-42", "query"):
            assert_type(optional_lease, Lease)
            optional_lease.end()
        with jobs.begin_async("vm-42", AsyncJob.BACKUP, api="nightly") as backup:
            assert_type(backup, AsyncJobLease)
            backup.allow(Job.QUERY, "suspend")
            with backup.nested(wait=1.5) as step:
                assert_type(step.token, int)
        with jobs.begin_many(
            {"vm-42": Job.MODIFY, "vm-43": (Job.QUERY, AgentJob.QUERY), "vm-44": AsyncJob.SAVE}
        ) as leases:
            assert_type(leases["vm-42"], Lease)
            for name, vm_lease in leases.items():
                guard.admit(assert_type(name, str), vm_lease.fence)
        assert_type(jobs.status("vm-42"), VMStatus)
        for vm in jobs.list():
            for job in (*vm.holders, *vm.waiters):
                assert_type(job.slot, Slot | None)


async def engine(blocking: Client, asynchronous: aio.AsyncClient) -> None:
    assert_type(blocking.reserve("vm-42", "maintenance", operation="resize-17"), str)
    with blocking.begin_step("vm-42", operation="resize-17", step=1) as job:
        assert_type(job, AsyncJobLease)
    async with asynchronous.begin_step("vm-42", operation="resize-17", step=2) as async_job:
        assert_type(async_job, aio.AsyncJobLease)
    await asynchronous.end_reservation("vm-42", operation="resize-17", last_step=2)


async def crashes(blocking: Client, asynchronous: aio.AsyncClient) -> None:
    with outage("test"):
        crash(blocking)
        await crash(asynchronous, expire=False)


def strings_and_enum_members(jobs: Client, job: Job, kind: AsyncJob, text: str) -> None:
    jobs.begin("vm-42", job, agent="query")
    jobs.begin("vm-42", Job(text), agent=AgentJob(text))
    jobs.try_begin("vm-42", "migration operation", agent=AgentJob.MODIFY)
    jobs.begin_many({"vm-42": "modify", "vm-43": "save"}, wait=0.5).end()
    jobs.begin_many(dict.fromkeys(["vm-42", "vm-43"], job))
    jobs.begin_agent("vm-42", "modify")
    jobs.begin_agent("vm-42", AgentJob.MODIFY)
    jobs.begin_async("vm-42", "migration out", on_owner_loss="orphan")
    jobs.begin_async("vm-42", "migration-out", mask=["migration-operation"])
    jobs.begin_async("vm-42", kind, on_owner_loss=OnOwnerLoss.RELEASE).allow("modify", job)
    jobs.adopt("vm-42", "backup").allow(*[Job.QUERY, Job.MODIFY])
    jobs.adopt("vm-42", kind).allow()


def hook(event: Event) -> None:
    match event:
        case Lost():
            assert_type(event.token, int)
        case _:
            pass


async def controller_on_asyncio() -> None:
    async with aio.connect("distjob.yaml", hooks=[hook]) as jobs:
        assert_type(jobs, aio.AsyncClient)
        async with jobs.begin("vm-42", Job.MODIFY, wait=5) as lease, lease.cancel_if_lost():
            assert_type(lease, aio.Lease)
            lease.check()
        if optional_lease := await jobs.try_begin("vm-42", "query"):
            assert_type(optional_lease, aio.Lease)
            await optional_lease.end()
        backup = await jobs.begin_async("vm-42", "backup", on_owner_loss=OnOwnerLoss.ORPHAN)
        assert_type(backup, aio.AsyncJobLease)
        await backup.set_phase("copy")
        async with backup.nested() as step:
            assert_type(step, aio.Lease)
        assert_type(await backup.wait_abort(0.1), AbortRequest | None)
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(jobs.begin("vm-43", Job.QUERY))
        assert_type(task.result(), aio.Lease)
        assert_type(await jobs.status("vm-42"), VMStatus)


async def strings_and_enum_members_on_asyncio(
    jobs: aio.AsyncClient, job: Job, kind: AsyncJob
) -> None:
    await jobs.begin("vm-42", job, agent="query")
    await jobs.try_begin("vm-42", "migration operation", agent=AgentJob.MODIFY)
    await jobs.begin_agent("vm-42", "modify")
    await jobs.begin_agent("vm-42", AgentJob.MODIFY)
    save = await jobs.begin_async("vm-42", kind, on_owner_loss=OnOwnerLoss.RELEASE)
    await save.allow("modify", job)
    async with jobs.adopt("vm-42", "backup") as backup:
        await backup.allow(*[Job.QUERY, Job.MODIFY])
    await jobs.begin_async("vm-42", "migration out", on_owner_loss="orphan")


def client_from_store() -> Client:
    settings = load({"backend": "sqlite", "sqlite": {"path": "jobs.db"}})
    assert_type(settings, Settings)
    store: Store = open_backend(settings)
    store.close()
    return Client(MemoryStore(MemoryServer()), controller="ctl-a", ttl=2, wait=1, max_queued=3)


def describe_error(error: distjob.DistjobError) -> str:
    match error:
        case distjob.JobTimeout() | distjob.QueueFull():
            assert_type(error.blockers, tuple[distjob.Holder, ...])
            for holder in error.blockers:
                assert_type(holder.ticket.owner, distjob.Owner)
            return f"{error.libvirt_text}: {[holder.token for holder in error.blockers]}"
        case distjob.StaleToken():
            assert_type(error.highest, int)
        case distjob.LeaseLost():
            return f"{error.vm} {error.job} {error.token}"
    return str(error)


def read_from_store(store: Store, backend: Backend) -> str:
    versioned = store.read("vm-42")
    assert_type(versioned, Versioned)
    return f"{versioned.version} {len(versioned.value or b'')} {backend.extra}"


def blocks(dom: Domain) -> None:
    with dom.job("migration out") as held:
        held.lease.set_phase("copy")
    with dom.job("modify") as short:
        assert_type(short.lease, Lease)
    with dom.adopt("save") as adopted:
        assert_type(adopted.long, AsyncJobLease)


async def async_blocks(dom: AsyncDomain, lease: aio.AsyncJobLease) -> None:
    async with dom.job(lease) as held:
        await held.lease.set_phase("copy")
    async with dom.adopt("save") as adopted:
        assert_type(adopted.lease, aio.AsyncJobLease)
