"""The jobs on a guest's name and on its UUID act as one, whichever name a call is given."""

import asyncio
import inspect
import threading
from uuid import UUID

import pytest

from distjob import AsyncJob, BackendUnavailable, BadRequest, NotOwner, OutcomeUnknown, WrongJob
from distjob._clients.internal import run_on_shard_of
from distjob.placement import twin_jobs
from distjob.placement.twins import Targets, begin_async_jobs
from distjob.protocol.lease import end_later
from distjob.rules.optional_formats.twin_labels import TWIN
from distjob.rules.shards import shard_of
from support.shards import Shards, async_sharded_client, sharded_client

NAME, KIND, TTL = "web-1", AsyncJob.BACKUP, 3600.0
UUIDS = [str(UUID(int=0xA000 + number)) for number in range(20)]
GUEST = next(vm for vm in UUIDS if shard_of(vm, 2) != shard_of(NAME, 2))
either_name = pytest.mark.parametrize("vm", [NAME, GUEST])


@pytest.fixture
def shards():
    return Shards(2)


@pytest.fixture
def command(shards):
    with sharded_client(shards.opens, ttl=TTL) as client:
        yield client


@pytest.fixture(params=["blocking", "asyncio"])
def api(request, shards):
    """Provide a controller's client, and a function that returns the result of a call."""
    if request.param == "blocking":
        with sharded_client(shards.opens, ttl=TTL) as client:
            yield client, lambda result: result
        return

    async def wait_for(result):
        return await result if inspect.isawaitable(result) else result

    with asyncio.Runner() as runner:
        client = async_sharded_client(shards.opens_async, ttl=TTL)
        runner.run(wait_for(client.__aenter__()))
        yield client, lambda result: runner.run(wait_for(result))
        runner.run(wait_for(client.close()))


def twins(name=NAME, *, is_certain=True):
    labels = Targets([name])
    labels.add_twins(name, GUEST, is_certain=is_certain)
    return labels


def begin(client, labels):
    return begin_async_jobs(client, labels, KIND, orphaning=labels, api="", wait=0)


def leave(client, labels=None):
    """Leave jobs without an owner, as a failed command does. Return their tickets by VM."""
    leases = begin(client, labels or twins())
    for lease in leases.values():
        lease.detach()
    return {vm: lease.ticket for vm, lease in leases.items()}


def busy(client):
    return {status.vm for status in client.list()}


def end(api, how, vm, ticket):
    jobs, result = api
    if how == "adopt":
        result(result(jobs.adopt(vm, KIND, ticket=ticket)).end())
    elif how == "discard":
        result(jobs.discard(vm, ticket=ticket))
    else:
        assert len(result(jobs.evict(vm, [ticket]))) == 1


@either_name
@pytest.mark.parametrize("how", ["adopt", "discard", "evict"])
@pytest.mark.parametrize("has_id", [True, False], ids=["with an id", "stored without an id"])
def test_one_call_frees_both_names(api, command, how, vm, has_id):
    tickets = leave(command, None if has_id else {NAME: {TWIN: GUEST}, GUEST: {TWIN: NAME}})
    end(api, how, vm, tickets[vm])
    assert busy(command) == set()


@pytest.mark.parametrize(
    "name", ["a\tb", "a\nb", "a\xa0b", "a%20b", " a", "\t" * 255, GUEST.upper(), str(UUID(int=1))]
)
@pytest.mark.parametrize("how", ["adopt", "discard"])
@pytest.mark.parametrize("is_certain", [True, False])
def test_any_name_is_freed_with_its_uuid(command, name, how, is_certain):
    for vm in name, GUEST:
        leave(command, twins(name, is_certain=is_certain))
        assert [status.vm for status in command.orphans()] == [GUEST if is_certain else name]
        end((command, lambda result: result), how, vm, None)
        assert busy(command) == set()


@either_name
@pytest.mark.parametrize("how", ["adopt", "discard"])
def test_the_ticket_of_another_job_changes_nothing(api, command, how, vm):
    stale = leave(command)[vm]
    command.discard(vm)
    leave(command)
    with pytest.raises(WrongJob):
        end(api, how, vm, stale)
    assert busy(command) == {NAME, GUEST}


@either_name
def test_an_adopted_job_has_one_owner_and_keeps_both_names(api, command, vm):
    jobs, result = api
    leave(command)
    assert [status.vm for status in result(jobs.orphans())] == [GUEST]
    lease = result(jobs.adopt(vm, KIND))
    assert (lease.vm, command.orphans()) == (GUEST, [])
    for name in NAME, GUEST:
        with pytest.raises(NotOwner):
            command.adopt(name, KIND)
        with pytest.raises(NotOwner):
            command.discard(name)
    result(lease.set_labels({"step": "2"}))
    result(lease.detach())
    assert busy(command) == {NAME, GUEST}
    command.discard(GUEST)
    assert busy(command) == set()


@either_name
def test_an_abort_reaches_the_next_owner(api, command, vm):
    jobs, result = api
    result(jobs.abort(vm, ticket=leave(command)[vm], reason="stop"))
    with command.adopt(GUEST, KIND) as lease:
        assert lease.abort_requested.reason == "stop"


@either_name
def test_eviction_of_a_running_command_frees_both_names(command, vm):
    leases = command.begin_many(dict.fromkeys(twins(), "modify"), labels=twins())
    command.evict(vm, [leases[vm].ticket])
    assert busy(command) == set()
    leases._drop()


@pytest.mark.parametrize("how", ["discard", "evict"])
def test_the_name_of_an_earlier_command_does_not_select_a_later_job(api, command, how):
    ticket = leave(command, {NAME: twins()[NAME]})[NAME]
    leave(command, {GUEST: twins()[GUEST]})
    assert len(command.orphans()) == 2
    end(api, how, NAME, ticket)
    assert busy(command) == {GUEST}


@pytest.mark.parametrize("how", ["adopt", "discard", "evict"])
def test_a_name_that_an_outage_has_left_locked_is_an_orphan(api, command, how, monkeypatch, caplog):
    tickets = leave(command)

    def fail(state, name, read=twin_jobs.status):
        if name == NAME:
            raise BackendUnavailable("no answer")
        return read(state, name)

    with monkeypatch.context() as patch:
        patch.setattr(twin_jobs, "status", fail)
        if how == "adopt":
            end(api, how, GUEST, tickets[GUEST])
            assert f"its job on VM {NAME!r} may remain" in caplog.text
        else:
            with pytest.raises(OutcomeUnknown, match=f"its job on VM {NAME!r} may remain"):
                end(api, how, GUEST, tickets[GUEST])
    assert [status.vm for status in command.orphans()] == [NAME]
    if how == "adopt":
        with pytest.raises(WrongJob, match="Discard it instead"):
            end(api, how, NAME, tickets[NAME])
    end(api, "discard" if how == "adopt" else how, NAME, tickets[NAME])
    assert busy(command) == set()


@pytest.mark.parametrize("how", ["adopt", "discard", "evict"])
def test_a_job_without_a_twin_needs_no_further_read(api, command, how, monkeypatch):
    monkeypatch.setattr(twin_jobs, "status", None)
    end(api, how, NAME, leave(command, {NAME: {}})[NAME])
    assert busy(command) == set()


def test_the_first_owner_ends_its_jobs_without_a_further_read(command, monkeypatch):
    monkeypatch.setattr(twin_jobs, "status", None)
    for lease in begin(command, twins()).values():
        lease.end()


@either_name
def test_an_adopter_gets_the_name_that_may_mean_another_vm(api, command, vm):
    jobs, result = api
    leases = begin(command, twins(is_certain=False))
    for lease in leases.values():
        lease.detach()
    lease = result(jobs.adopt(vm, KIND))
    result(lease.set_labels({"step": "2"}))
    assert (lease.vm, busy(command)) == (NAME, {NAME, GUEST})
    assert lease.token > leases[NAME].token
    for name in NAME, GUEST:
        with pytest.raises(NotOwner):
            command.adopt(name, KIND)
    result(lease.end())
    assert busy(command) == set()


@either_name
@pytest.mark.parametrize("how", ["adopt", "discard"])
def test_a_job_is_not_taken_while_its_twin_has_an_owner(api, command, how, vm):
    leases = begin(command, twins())
    leases[GUEST].detach()
    with pytest.raises(NotOwner):
        end(api, how, vm, None)
    assert busy(command) == {NAME, GUEST}
    leases[NAME].end()


@pytest.mark.parametrize("labels", [twins()[NAME], {TWIN: GUEST}], ids=["new", "stored"])
def test_a_twin_without_its_main_job_can_only_be_discarded(api, command, labels):
    leave(command, {NAME: labels})
    with command.begin(GUEST, "modify"), pytest.raises(WrongJob, match="Discard it instead"):
        end(api, "adopt", NAME, None)
    end(api, "discard", NAME, None)
    assert busy(command) == set()


@pytest.mark.parametrize("stays", [False, True], ids=["ended", "detached after all"])
def test_an_end_in_the_background_frees_both_names_or_none(command, monkeypatch, stays):
    done, original = threading.Event(), twin_jobs.Twins.async_job_ended

    def observed(self, held):
        yield from original(self, held)
        done.set()

    def abandon(state):
        yield from ()
        held.detaches = False  # as after a block that has succeeded
        end_later(state, held)
        if stays:
            state.schedule_cleanup(held.key, held.ticket.id, detaches=True)
        state.outbox.callback_wakeup.set()  # that loop interrupts the receive of housekeeping

    monkeypatch.setattr(twin_jobs.Twins, "async_job_ended", observed)
    leave(command)
    lease = command.adopt(NAME, KIND)
    held = lease._held
    run_on_shard_of(command, GUEST, abandon)
    assert done.wait(30)
    assert busy(command) == ({NAME, GUEST} if stays else set())


@pytest.mark.parametrize("second", [(GUEST.upper(), GUEST), (GUEST, str(UUID(int=1)))])
def test_a_job_cannot_get_a_second_twin(second):
    labels = twins()
    labels.add_twins(NAME, GUEST, is_certain=True)
    with pytest.raises(BadRequest, match="give only one of them"):
        labels.add_twins(*second, is_certain=True)
