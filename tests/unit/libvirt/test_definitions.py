"""A ``defineXML`` that is based on an outdated read is refused, through every API.

``other`` is a controller whose calls the program does not see.
"""

from __future__ import annotations

import asyncio
import gc
import re
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest

from distjob import BadRequest, LeaseLost, StaleDefinition
from support.libvirt import DOMAIN
from support.libvirt_guest import evict
from support.libvirt_install import open_program
from support.wait import until

SECURE, INACTIVE, MIGRATABLE, CONFIG = 1, 2, 8, 2
DESCRIPTION, TITLE = 0, 1
UUID = "0d8f0c2e-5f3b-4d0c-9b7e-5a4f1a3c9d10"


@pytest.fixture
def other(env):
    return import_module("distjob.libvirt._process.native").Direct(env.raw)


def describe(dom, text):
    dom.setMetadata(DESCRIPTION, text, None, None, CONFIG)


def after_holder(env, change, function, *args):
    """Call ``function``, and make a ``change`` under the job that it waits for."""
    with ThreadPoolExecutor(1) as pool, env.jobs.begin(env.vm, "modify"):
        waiting = pool.submit(function, *args)
        until(lambda: env.jobs.status(env.vm).waiters)
        change()
    return waiting.result()


def titled(xml, title="mine"):
    return re.sub("<title>.*</title>", "", xml).replace("</name>", f"</name><title>{title}</title>")


@pytest.mark.parametrize("flags", [0, INACTIVE, INACTIVE | SECURE])
def test_outdated_edit_is_refused_until_the_xml_is_read_again(env, program, other, flags):
    xml = program.call(env.raw, "XMLDesc", flags)
    describe(other, "theirs")
    for _ in range(2):
        with pytest.raises(StaleDefinition, match="changed the definition since XMLDesc") as raised:
            program.on_connection("defineXML", titled(xml))
    assert raised.value.vm == env.vm
    assert env.jobs.status(env.vm).idle
    program.on_connection("defineXML", titled(program.call(env.raw, "XMLDesc", INACTIVE)))
    assert "theirs" in other.XMLDesc(INACTIVE)
    assert "mine" in other.XMLDesc(INACTIVE)


@pytest.mark.parametrize("api", ["threads", "asyncio", "install"])
def test_change_by_the_holder_during_the_wait_survives(env, other, api):
    with open_program(api, env.server, env.conn, wait=60) as program, ThreadPoolExecutor() as pool:

        def edit():
            program.on_connection("defineXML", titled(program.call(env.raw, "XMLDesc")))

        with env.jobs.begin(env.vm, "modify"):
            editing = pool.submit(edit)
            until(lambda: env.jobs.status(env.vm).waiters)
            describe(other, "theirs")
            if api != "asyncio":  # where the only task is busy
                program.call(env.raw, "XMLDesc")
        assert isinstance(editing.exception(), StaleDefinition)
    assert "theirs" in other.XMLDesc(INACTIVE)


@pytest.mark.parametrize("api", ["threads", "asyncio", "install"])
@pytest.mark.parametrize("waiting", [("suspend",), ("setAutostart", 1)])
def test_read_after_a_wait_does_not_hide_the_holders_change(env, other, api, waiting):
    def edit():
        xml = program.call(env.raw, "XMLDesc", INACTIVE)
        describe(other, "theirs")
        program.call(env.raw, *waiting)
        program.call(env.raw, "XMLDesc", INACTIVE)
        with pytest.raises(StaleDefinition):
            program.on_connection("defineXML", titled(xml))
        assert "theirs" in program.call(env.raw, "XMLDesc", INACTIVE)
        program.on_connection("defineXML", titled(xml))  # the caller means to remove it

    with open_program(api, env.server, env.conn, wait=60) as program:
        after_holder(env, lambda: None, edit)


def test_change_is_removed_after_a_call_that_has_not_waited(env, program, other):
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    describe(other, "theirs")
    program.call(env.raw, "setAutostart", 1)
    program.call(env.raw, "XMLDesc", INACTIVE)
    program.on_connection("defineXML", titled(xml))
    assert "theirs" not in other.XMLDesc(INACTIVE)


def test_own_changes_cause_no_refusal(env, program):
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    program.call(env.raw, "setMetadata", DESCRIPTION, "own", None, None, CONFIG)
    program.on_connection("defineXML", titled(xml, "first"))
    program.on_connection("defineXML", titled(xml, "second"))
    program.call(env.raw, "undefine")
    program.call(env.raw, "destroy")
    program.on_connection("defineXML", titled(xml, "third"))


@pytest.mark.parametrize("order", ["own first", "other first"])
def test_own_change_does_not_hide_another_change(env, program, other, order):
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    changes = [
        lambda: program.call(env.raw, "setMetadata", TITLE, "own", None, None, CONFIG),
        lambda: describe(other, "theirs"),
    ]
    for change in changes if order == "own first" else reversed(changes):
        change()
    with pytest.raises(StaleDefinition):
        program.on_connection("defineXML", titled(xml))


def test_domain_can_be_defined_again_after_the_programs_own_undefine(env, program, other):
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    describe(other, "theirs")
    program.call(env.raw, "undefine")
    program.on_connection("defineXML", titled(xml))
    assert other.isPersistent()


@pytest.mark.parametrize("flags", [0, INACTIVE, MIGRATABLE])
def test_change_that_was_read_can_be_removed_in_an_edit(env, program, other, flags):
    program.call(env.raw, "XMLDesc", INACTIVE)
    describe(other, "theirs")
    xml = re.sub("<description>.*</description>", "", program.call(env.raw, "XMLDesc", flags))
    program.on_connection("defineXML", titled(xml))
    assert "theirs" not in other.XMLDesc(INACTIVE)


def test_change_that_was_read_can_be_reverted(env, program, other):
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    describe(other, "theirs")
    program.call(env.raw, "XMLDesc", INACTIVE)
    program.on_connection("defineXML", xml)
    assert "theirs" not in other.XMLDesc(INACTIVE)


def test_change_of_the_running_guest_or_without_a_read_causes_no_refusal(env, program, other):
    describe(other, "theirs")
    program.on_connection("defineXML", titled(other.XMLDesc(INACTIVE)))
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    other.suspend()
    other.setMetadata(DESCRIPTION, "live", None, None, 1)
    program.on_connection("defineXML", titled(xml, "second"))


@pytest.mark.parametrize("calls", [["defineXML"], ["createXML", "defineXML"]])
def test_domain_that_another_has_undefined_earlier_can_be_defined(env, program, other, calls):
    xml = program.call(env.raw, "XMLDesc")
    other.destroy()
    other.undefine()
    for call in calls:
        program.on_connection(call, xml)
    assert other.isPersistent()


@pytest.mark.parametrize("api", ["threads", "asyncio", "install"])
def test_domain_that_is_undefined_during_the_wait_is_refused_once(env, other, api):
    with open_program(api, env.server, env.conn, wait=60) as program:
        xml = program.call(env.raw, "XMLDesc")
        with pytest.raises(StaleDefinition, match="undefined"):
            after_holder(env, other.undefine, program.on_connection, "defineXML", xml)
        assert not other.isPersistent()
        program.on_connection("defineXML", xml)


def test_transient_domain_can_be_defined_after_it_has_stopped(env, program, other):
    other.undefine()
    xml = program.call(env.raw, "XMLDesc")
    other.destroy()
    program.on_connection("defineXML", xml)


def test_edit_of_another_threads_read_is_accepted_only_if_that_read_is_current(env, other):
    with ThreadPoolExecutor(1) as pool:
        old = env.dom.XMLDesc(INACTIVE)
        describe(other, "theirs")
        new = pool.submit(env.dom.XMLDesc, INACTIVE).result()
        with pytest.raises(StaleDefinition):
            env.domains.defineXML(env.conn, titled(old))
        env.domains.defineXML(env.conn, titled(new))
    describe(other, "newer")
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(env.domains.defineXML, env.conn, titled(new)).exception()
    assert isinstance(error, StaleDefinition)


def test_threads_that_repeat_refused_edits_lose_no_update(env, other):
    env.domains.defineXML(env.conn, titled(other.XMLDesc(INACTIVE), 0))

    def increment(_):
        while True:
            xml = env.dom.XMLDesc(INACTIVE)
            with suppress(StaleDefinition):
                count = int(re.search(r"<title>(\d+)", xml)[1])
                return env.domains.defineXML(env.conn, titled(xml, count + 1))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(40)))
    assert other.metadata(TITLE, None, CONFIG) == "40"


def test_unwrapped_change_inside_the_block_of_the_read_causes_no_refusal(env):
    with env.dom.job("modify"):
        xml = env.dom.XMLDesc(INACTIVE)
        describe(env.raw, "own")
        env.domains.defineXML(env.conn, titled(xml))
    env.domains.defineXML(env.conn, titled(xml, "second"))


@pytest.mark.parametrize("job", ["modify", "maintenance"])
def test_read_is_trusted_only_under_the_same_exclusive_job(env, other, job):
    with env.dom.job(job):
        xml = env.dom.XMLDesc(INACTIVE)
        describe(env.raw, "own")
        env.domains.defineXML(env.conn, titled(xml))
    describe(other, "theirs")
    with env.dom.job(job), pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, titled(xml))


def test_read_under_a_job_that_allows_changes_is_not_trusted(env, other):
    with env.dom.job("backup"):
        xml = env.dom.XMLDesc(INACTIVE)
        describe(other, "theirs")
        with pytest.raises(StaleDefinition):
            env.domains.defineXML(env.conn, titled(xml))


def test_change_directly_after_a_read_of_the_live_xml_is_noticed(env, other):
    def read_and_change(flags):
        xml = read(flags)
        if not flags:
            describe(other, "theirs")
        return xml

    read, env.raw.XMLDesc = env.raw.XMLDesc, read_and_change
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, titled(env.dom.XMLDesc(0)))


def test_change_during_a_call_that_loses_its_job_is_not_taken_for_its_own(env, other):
    xml = env.dom.XMLDesc(INACTIVE)
    env.raw.resume = lambda: evict(env, held.lease) or describe(other, "theirs")
    with suppress(LeaseLost), env.dom.job("modify") as held:
        results = [env.dom.resume()]
    assert results == [None]
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, titled(xml))


def test_failed_lookup_is_not_taken_for_an_undefined_domain(env, guest, other):
    xml = env.dom.XMLDesc(INACTIVE)
    describe(other, "theirs")
    guest.connected = False
    with pytest.raises(guest.libvirt.libvirtError, match="INTERNAL_ERROR"):
        env.domains.defineXML(env.conn, titled(xml))


def test_definition_of_one_task_outdates_the_read_of_another(env, other):
    async def edit(dom, title, have_read):
        xml = await dom.XMLDesc(INACTIVE)
        await have_read.wait()
        async with turn:
            await domains_class(dom._settings.jobs).defineXML(env.conn, titled(xml, title))

    async def main():
        async with env.async_domain() as dom:
            have_read = asyncio.Barrier(2)
            edits = [edit(dom, title, have_read) for title in "ab"]
            return await asyncio.gather(*edits, return_exceptions=True)

    domains_class, turn = import_module("distjob.libvirt.aio").AsyncDomains, asyncio.Lock()
    assert sum(isinstance(result, StaleDefinition) for result in asyncio.run(main())) == 1


def test_edit_of_the_live_xml_is_accepted(env):
    env.domains.defineXML(env.conn, titled(env.dom.XMLDesc(0)))


def test_change_that_was_read_after_a_refusal_can_be_undone_in_an_edit(env, other):
    xml = env.dom.XMLDesc(INACTIVE)
    describe(other, "theirs")
    with pytest.raises(StaleDefinition):  # the program has not read this XML
        env.domains.defineXML(env.conn, titled(other.XMLDesc(INACTIVE)))
    env.dom.XMLDesc(INACTIVE)
    env.domains.defineXML(env.conn, titled(xml))


@pytest.mark.parametrize("call", ["resume", "create", "snapshotCreateXML", "migrateToURI"])
def test_own_change_causes_no_refusal_in_another_thread(env, other, call):
    xml = env.dom.XMLDesc(INACTIVE)
    setattr(env.raw, call, lambda flags=0: describe(other, "own"))
    getattr(env.dom, call)()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(env.domains.defineXML, env.conn, titled(xml)).result()


def test_call_returns_although_the_definition_cannot_be_read_afterwards(env, guest):
    env.dom.XMLDesc(INACTIVE)
    guest.in_call = lambda: setattr(guest, "connected", False)
    assert env.dom.create() == 0


def test_read_that_is_dropped_during_the_wait_still_refuses_the_edit(env, other, monkeypatch):
    monkeypatch.setattr("distjob.libvirt._calls.definitions.MAX_DOMAINS", 1)
    second = env.domains.defineXML(env.conn, DOMAIN % ("second", ""))
    env.configure(guard=SimpleNamespace(admit=lambda *_: second.XMLDesc()))
    xml = env.dom.XMLDesc(INACTIVE)
    describe(other, "theirs")
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, titled(xml))


def test_edit_of_a_transient_domain_is_refused_once_another_has_defined_it(env, other):
    other.undefine()
    xml = env.dom.XMLDesc(INACTIVE)
    env.conn.defineXML(titled(xml, "theirs"))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(env.dom.XMLDesc, INACTIVE).result()
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, titled(xml))


def test_later_read_without_the_passwords_is_not_taken_for_a_change(env, other):
    graphics = "<devices><graphics type='vnc' passwd='secret'/>"
    env.conn.defineXML(other.XMLDesc(INACTIVE).replace("<devices>", graphics))
    xml = env.dom.XMLDesc(INACTIVE | SECURE)
    assert "secret" not in env.dom.XMLDesc(INACTIVE)
    env.domains.defineXML(env.conn, titled(xml))
    assert "secret" in other.XMLDesc(INACTIVE | SECURE)


def test_edit_is_accepted_if_the_domain_was_transient_at_an_earlier_read(env, other):
    env.dom.XMLDesc(INACTIVE)
    other.undefine()
    env.conn.defineXML(env.dom.XMLDesc(INACTIVE))
    env.domains.defineXML(env.conn, titled(env.dom.XMLDesc(INACTIVE)))
    assert "mine" in other.XMLDesc(INACTIVE)


def test_domain_that_was_last_read_as_transient_accepts_an_older_xml(env, other):
    xml = env.dom.XMLDesc(INACTIVE)
    describe(other, "theirs")
    env.dom.XMLDesc(INACTIVE)
    other.undefine()
    env.dom.XMLDesc(INACTIVE)
    env.domains.defineXML(env.conn, titled(xml))
    assert other.isPersistent()


def test_read_of_a_recently_used_domain_is_not_dropped(env, other, monkeypatch):
    monkeypatch.setattr("distjob.libvirt._calls.definitions.MAX_DOMAINS", 2)
    for name in ("second", "third"):
        xml = env.dom.XMLDesc(INACTIVE)
        env.domains.defineXML(env.conn, DOMAIN % (name, "")).XMLDesc()
    describe(other, "theirs")
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, titled(xml))


def test_reads_of_old_domains_and_of_ended_threads_are_dropped(env, monkeypatch):
    definitions = import_module("distjob.libvirt._calls.definitions")
    monkeypatch.setattr(definitions, "MAX_DOMAINS", 3)
    for number in range(6):
        dom = env.domains.defineXML(env.conn, DOMAIN % (f"vm-{number}", ""))
        for _ in range(3):
            with ThreadPoolExecutor(1) as pool:
                pool.submit(dom.XMLDesc).result()
    kept = definitions.of_client(env.jobs)._domains
    assert len(kept) == 3
    assert sum(len(reads.by_caller) for reads in kept.values()) <= 1


# -- a program without a rival --------------------------------------------------------------------


@pytest.fixture
def reported(libvirt):
    """Collect the error codes that libvirt passes to the program's handler."""
    codes = []
    libvirt.registerErrorHandler(lambda _, error: codes.append(error[0]), None)
    yield codes
    libvirt.registerErrorHandler(lambda *_: None, None)


def test_missing_domain_is_detected_without_a_list_or_a_report(env, program, reported):
    env.conn.listAllDomains = None
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    program.on_connection("defineXML", xml)
    program.call(env.raw, "destroy")
    program.call(env.raw, "undefine")
    program.on_connection("defineXML", xml)
    assert reported == []


def test_undefine_on_a_closed_connection_reports_no_error(env, program, reported):
    program.call(env.raw, "XMLDesc", INACTIVE)
    program.call(env.raw, "destroy")
    env.conn.close()
    program.call(env.raw, "undefine")
    assert reported == []


def test_connections_with_one_uri_and_separate_domains_are_not_compared(env, program, libvirt):
    xml = program.call(env.raw, "XMLDesc", INACTIVE)
    file = Path(env.conn.getURI().removeprefix("test://"))
    file.write_text(f"<node>{titled(xml, 'separate')}</node>")
    program.conn = libvirt.open(env.conn.getURI())
    program.on_connection("defineXML", xml)


def test_calls_through_a_second_connection_count_as_own(program, libvirt, request):
    first, second = libvirt.open("test:///default"), libvirt.open("test:///default")
    program.conn, raw = first, first.defineXML(DOMAIN % ("shared", ""))
    other = import_module("distjob.libvirt._process.native").Direct(raw)
    request.addfinalizer(other.undefine)
    xml, same = program.call(raw, "XMLDesc"), second.lookupByName("shared")
    program.call(same, "setMetadata", DESCRIPTION, "own", None, None, CONFIG)
    program.on_connection("defineXML", titled(xml))
    describe(other, "theirs")
    with pytest.raises(StaleDefinition):
        program.on_connection("defineXML", xml)
    program.on_connection("defineXML", titled(program.call(same, "XMLDesc"), "second"))


def test_own_migration_does_not_outdate_a_read_of_its_target(env, guest, copy):
    copy.state = guest.state
    xml = env.domains.domain(copy.raw).XMLDesc(INACTIVE)
    guest.in_call = lambda: describe(copy.raw, "migrated")
    env.dom.migrateToURI("test:///target")
    env.domains.defineXML(copy.conn, xml)


def test_threads_can_take_turns(env):
    def edit(title):
        env.domains.defineXML(env.conn, titled(env.dom.XMLDesc(INACTIVE), title))

    xml = env.dom.XMLDesc(INACTIVE)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(env.domains.defineXML, env.conn, titled(xml, "first")).result()
        env.domains.defineXML(env.conn, titled(xml, "second"))
        pool.submit(edit, "third").result()
        env.domains.defineXML(env.conn, titled(xml, "fourth"))


def test_any_thread_of_a_pool_can_read_and_any_can_define(env):
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        turns = [pool for order in product((first, second), repeat=6) for pool in order]
        for number, (reader, writer) in enumerate(zip(turns[::2], turns[1::2], strict=True)):
            xml = reader.submit(env.dom.XMLDesc, INACTIVE).result()
            writer.submit(env.domains.defineXML, env.conn, titled(xml, number)).result()


def test_own_undefine_discards_the_read(env):
    xml = env.dom.XMLDesc(INACTIVE)
    env.dom.undefine()
    env.conn.defineXML(titled(xml, "moved back"))
    env.domains.defineXML(env.conn, xml)


def test_domain_that_was_read_as_transient_can_be_defined_by_two_threads(env, other):
    other.undefine()
    xml = env.dom.XMLDesc()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(env.domains.defineXML, env.conn, titled(xml)).result()
    env.domains.defineXML(env.conn, xml)


CHAIN = """<devices><disk type='file'><source file='/top'/><target dev='vda'/>
<backingStore type='file'><format type='raw'/><source file='/middle'/></backingStore></disk>"""


def read_with_disk(env, *, block_job=True):
    env.conn.defineXML(env.raw.XMLDesc(INACTIVE).replace("<devices>", CHAIN))
    env.dom.XMLDesc(INACTIVE)
    if block_job:
        env.raw.blockCommit = lambda: 0
        env.dom.blockCommit()
    return env.dom.XMLDesc(INACTIVE)


@pytest.mark.parametrize("then", ["a read", "a change", "a definition"])
def test_own_block_job_explains_one_change_of_the_backing_chain(env, then):
    xml = read_with_disk(env)
    env.conn.defineXML(xml.replace("/middle", "/base"))
    if then == "a read":
        env.dom.XMLDesc(INACTIVE)
    else:
        if then == "a change":
            describe(env.dom, "own")
        env.domains.defineXML(env.conn, xml)
    env.conn.defineXML(xml.replace("/middle", "/theirs"))
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, xml)


@pytest.mark.parametrize(("block_job", "file"), [(False, "/middle"), (True, "/top")])
def test_change_that_no_own_block_job_explains_is_refused(env, block_job, file):
    xml = read_with_disk(env, block_job=block_job)
    env.conn.defineXML(xml.replace(file, "/base"))
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, xml)
    describe(env.dom, "own")
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, xml)


def test_own_block_job_does_not_hide_the_holders_change_of_a_disk(env):
    xml = read_with_disk(env)
    env.conn.defineXML(xml.replace("/middle", "/base"))
    with pytest.raises(StaleDefinition):
        after_holder(env, lambda: None, env.domains.defineXML, env.conn, xml)


def test_own_change_after_a_wait_does_not_hide_the_holders_change_of_a_disk(env):
    xml = read_with_disk(env)
    change = partial(env.conn.defineXML, xml.replace("/middle", "/base"))
    after_holder(env, change, describe, env.dom, "own")
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, xml)


def test_change_during_a_call_that_cannot_make_it_is_anothers(env, other):
    xml = env.dom.XMLDesc(INACTIVE)
    env.raw.suspend = partial(describe, other, "theirs")
    after_holder(env, lambda: None, env.dom.suspend)
    with pytest.raises(StaleDefinition):
        env.domains.defineXML(env.conn, xml)


def test_extra_reads_report_no_error_to_the_program(env, program, reported):
    xml = program.call(env.raw, "XMLDesc")
    import_module("distjob.libvirt._process.native").Direct(env.raw).destroy()
    program.call(env.raw, "undefine")
    program.on_connection("createXML", xml)
    program.call(env.raw, "XMLDesc")
    program.call(env.raw, "shutdown")
    program.on_connection("defineXML", xml)
    assert reported == []


@pytest.mark.parametrize("flags", [0, INACTIVE, MIGRATABLE, 1 << 20, -1])
def test_failed_read_reports_libvirts_error_once(env, program, other, libvirt, reported, flags):
    other.undefine()
    other.destroy()
    outcomes = []
    for read in (other.XMLDesc, partial(program.call, env.raw, "XMLDesc")):
        reported.clear()
        with pytest.raises(libvirt.libvirtError) as raised:
            read(flags)
        outcomes.append((repr(raised.value), list(reported)))
    assert outcomes[0] == outcomes[1]


def test_flags_of_a_wrong_type_raise_libvirts_type_error(env, program):
    with pytest.raises(TypeError, match="integer"):
        program.call(env.raw, "XMLDesc", "text")


def test_call_is_made_although_the_definition_cannot_be_read_before(env, guest):
    env.dom.XMLDesc(INACTIVE)
    env.raw.XMLDesc = lambda _: guest.fail("ACCESS_DENIED")
    assert env.dom.create() == 0


def test_edit_is_not_made_if_the_definition_cannot_be_read_after_the_wait(env, guest):
    xml = env.dom.XMLDesc(INACTIVE)
    disconnect = partial(setattr, guest, "connected", False)  # noqa: FBT003
    with pytest.raises(guest.libvirt.libvirtError, match="INTERNAL_ERROR"):
        after_holder(env, disconnect, env.domains.defineXML, env.conn, titled(xml))


def test_reads_through_old_connections_are_dropped(env, libvirt):
    definitions = import_module("distjob.libvirt._calls.definitions")
    for _ in range(definitions.MAX_PLACES + 1):
        dom = env.domains.domain(libvirt.open("test:///default").lookupByName("test"))
        dom.XMLDesc()
    assert len(definitions.of_client(env.jobs).find(dom.vm).program.reads) == definitions.MAX_PLACES


def test_reads_keep_no_connection(env, libvirt):
    conn = libvirt.open(env.conn.getURI())
    env.domains.defineXML(conn, env.domains.domain(conn.lookupByName("test")).XMLDesc())
    reference = weakref.ref(conn)
    del conn
    gc.collect()
    assert reference() is None


# -- the caller's XML -----------------------------------------------------------------------------

WRITTEN = """<?xml version='1.0' encoding="UTF-8"?>
<!-- größe > 1 --><domain type='test' note="a > b" xmlns:app='urn:app'>{}
  <name>new</name>{}<memory>8388608</memory><description><![CDATA[<uuid>x</uuid>]]></description>
  <metadata><app:id><uuid>1</uuid></app:id></metadata><os><type>hvm</type></os>
</domain>"""


@pytest.mark.parametrize("method", ["defineXML", "createXML"])
@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("", ("<uuid>UUID</uuid>", "")),
        ("<uuid/>", ("<uuid>UUID</uuid>", "<uuid/>")),
        ("<uuid></uuid>", ("<uuid>UUID</uuid>", "<uuid></uuid>")),
        (f"<uuid> {UUID.upper()} </uuid>", ("", f"<uuid> {UUID.upper()} </uuid>")),
    ],
)
def test_xml_reaches_libvirt_as_written_apart_from_a_uuid(
    env, program, libvirt, monkeypatch, method, written, expected
):
    name, sent = {"defineXML": "virDomainDefineXML", "createXML": "virDomainCreateXML"}[method], []
    original = getattr(libvirt.libvirtmod, name)
    monkeypatch.setattr(
        libvirt.libvirtmod, name, lambda *args: sent.append(args[1]) or original(*args)
    )
    program.on_connection(method, WRITTEN.format("", written))
    uuid = env.conn.lookupByName("new").UUIDString()
    assert sent == [WRITTEN.format(*expected).replace("UUID", uuid)]


def test_uuid_in_sysinfo_names_the_domain_as_in_libvirt(env, program):
    entry = f"<sysinfo type='smbios'><system><entry name='uuid'>{UUID}</entry></system></sysinfo>"
    program.on_connection("defineXML", DOMAIN % ("new", entry))
    assert env.conn.lookupByName("new").UUIDString() == UUID


@pytest.mark.parametrize("xml", ["", "<domain>", None])
def test_malformed_xml_is_a_libvirt_error_too(program, libvirt, xml):
    with pytest.raises(libvirt.libvirtError) as raised:
        program.on_connection("defineXML", xml)
    assert isinstance(raised.value, BadRequest) == (program.api != "install")
