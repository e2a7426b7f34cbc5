"""Refuse a ``defineXML`` that is based on an outdated ``XMLDesc``.

A program reads a domain's XML without a job, edits it, and defines it. If that call merely waited
for its job, it would undo the work of the holder. So each read also notes the domain's persistent
definition. Under its job, ``defineXML`` is refused if the caller does not know the current
definition, or if the domain was undefined during the wait.

A caller's *view* has the definition that it last saw at each *place*, which is a connection's URI.
Two URIs may name one daemon, so a definition is known if the view has it at any place.

The program's own calls change the definition too. Each reads it before and after the call, under
its job, and updates the views that knew it before. An outdated view stays outdated.

A caller may read again after one of its calls has waited, and still define an edit of its earlier
read. So XML that undoes all that had changed by the end of that wait, and has other edits too, is
refused once.

Each thread or task has its own view, so that another's later read hides nothing. Two of them are
rivals only while both edit: each has read the XML, and has not defined it yet. A ``defineXML`` by a
caller that does not edit ends the edit of the newest reader, as in a thread pool.
"""

from __future__ import annotations

import sys
import threading
import zlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import libvirt

from distjob._clients.base import BaseLease
from distjob.errors import DistjobError, StaleDefinition
from distjob.libvirt._calls import domain_xml
from distjob.libvirt._calls.plan import Held
from distjob.libvirt._calls.proxy import PlannedCall, has_error_code
from distjob.libvirt._process import green
from distjob.libvirt._process.native import Direct
from distjob.libvirt._process.polls import quietly
from distjob.libvirt._process.runtime import Runtime
from distjob.rules.jobs import AsyncJob

if TYPE_CHECKING:
    from distjob.aio import AsyncClient
    from distjob.sync.client import Client

MAX_DOMAINS = 10_000
"""The reads of this many domains are kept. The domain that was used least recently is dropped."""
MAX_PLACES = 16
"""A view keeps the places that were used last."""

_INACTIVE, _SECURE = libvirt.VIR_DOMAIN_XML_INACTIVE, libvirt.VIR_DOMAIN_XML_SECURE
_BLOCK_JOBS = ("virDomainBlockCommit", "virDomainBlockPull", "virDomainBlockRebase")
"""These calls change a disk's backing chain in the definition after they have returned."""

_Definition: TypeAlias = Mapping[int, bytes]
"""The compressed XML by the flags of ``XMLDesc``. Empty for a transient or a missing domain."""


class _Read(NamedTuple):
    """The definition of a domain at the time of one ``XMLDesc``."""

    flags: int
    xml: bytes
    """The compressed result of ``XMLDesc(flags)``."""
    ticket: str = ""
    """The job of the caller's block, if that job kept all other changes out."""
    in_block_job: bool = False
    """Whether a block job of the program may have changed a backing chain since."""


class _View:
    """The latest read of a domain at each place.

    A read makes a new view, so that a concurrent update of the old one cannot overwrite it.
    """

    __slots__ = ("awaited", "is_editing", "reads")

    def __init__(self, earlier: _View | None = None, *, is_editing: bool = False) -> None:
        self.reads: Mapping[object, _Read] = earlier.reads if earlier else {}
        self.is_editing = is_editing
        self.awaited: tuple[bytes, bytes] | None = earlier.awaited if earlier else None
        """The definitions before and after a change for which a call has waited during an edit."""

    def put(self, place: object, read: _Read) -> None:
        others = [item for item in self.reads.items() if item[0] != place]
        self.reads = dict([*others, (place, read)][-MAX_PLACES:])

    def drop(self, is_dropped: Callable[[object], bool]) -> None:
        self.reads = {place: read for place, read in self.reads.items() if not is_dropped(place)}

    def find(self, definition: _Definition, *, any_chains: bool = False) -> _Read | None:
        """Return a read of ``definition``. ``any_chains`` allows for the program's block jobs."""
        for read in reversed(list(self.reads.values())):
            xml = definition.get(read.flags)
            is_lenient = any_chains and read.in_block_job
            if xml == read.xml or (xml and is_lenient and _outline(xml) == _outline(read.xml)):
                return read
        return None


class _Views:
    """The views of one domain: that of the whole program, and of each living thread or task."""

    __slots__ = ("by_caller", "newest", "program")

    def __init__(self) -> None:
        self.program = self.newest = _View()
        self.by_caller: WeakKeyDictionary[object, _View] = WeakKeyDictionary()

    def note(self, caller: object, place: object, read: _Read) -> None:
        if (latest := self.program.reads.get(place)) is not None and latest[:2] == read[:2]:
            read = latest._replace(ticket=read.ticket)  # equal reads share their memory
        program, own = _View(self.program), _View(self.by_caller.get(caller), is_editing=True)
        program.put(place, read)
        own.put(place, read)
        self.program, self.by_caller[caller], self.newest = program, own, own

    def all(self) -> list[_View]:
        # Iterating over the dictionary would fail if another thread added a view.
        callers = [reference() for reference in self.by_caller.keyrefs()]
        return [self.program, *(self.by_caller[item] for item in callers if item is not None)]


class Definitions:
    """The definitions that one program has read, by the domain's UUID."""

    def __init__(self) -> None:
        self._domains: OrderedDict[str, _Views] = OrderedDict()

    def reader(
        self, domain: Direct, flags: int, invoke: Callable[[], str], held: Held
    ) -> Callable[[], str]:
        """Return a function that calls ``invoke``, an ``XMLDesc``, and notes the caller's read."""
        caller, own_flags = _caller(), _INACTIVE | (flags & _SECURE)

        def read() -> str:
            if flags & ~own_flags:
                invoke()  # libvirt may reject these flags, and that error comes first
            # In this order, a change between the two reads leads to a refusal.
            definition = None if flags == own_flags else domain.XMLDesc(own_flags)
            xml = invoke()
            noted = _Read(own_flags, _compress(definition or xml), _exclusive_ticket(held))
            self.views_of(domain.UUIDString()).note(caller, _place_of(domain.connect()), noted)
            return xml

        return read

    def find(self, vm: str) -> _Views | None:
        """Return the views of a domain, if it has any."""
        return self._domains.get(vm)

    def views_of(self, vm: str) -> _Views:
        """Return the views of a domain, and keep them."""
        views = self._domains.setdefault(vm, _Views())
        with suppress(KeyError):  # another thread has dropped it
            self._domains.move_to_end(vm)
        while len(self._domains) > MAX_DOMAINS:
            self._domains.popitem(last=False)
        return views


class _Redefinition:
    """One call that may change a domain's definition. Create it before the wait for its job."""

    def __init__(self, runtime: Runtime, known: Definitions, vm: str, call: PlannedCall) -> None:
        self._runtime, self._known, self._vm, self._call = runtime, known, vm, call
        self._place, self._views = _place_of(call.conn), known.find(vm)
        views = self._views or _Views()
        own = views.by_caller.get(_caller())
        self._view = own if own and self._place in own.reads else views.program
        self._edited = self._view if self._view.is_editing else views.newest
        # These are copies: a read or a change during the wait is not the basis of the call's XML.
        self._own = _View(self._view, is_editing=self._view.is_editing)
        self._program = _View(views.program)
        self._checked_xml = call.definition if self._place in self._own.reads else None
        self._at_request: _Definition = {}

    async def before_wait(self) -> None:
        if self._checked_xml is not None:
            self._at_request = await self._read([self._own])

    @asynccontextmanager
    async def under(self, held: Held) -> AsyncIterator[None]:
        """Surround the call, while its jobs are held. Raises StaleDefinition on entry."""
        views = self._views or self._known.find(self._vm)
        if not (self._call.may_redefine or _has_waited(held)):
            views = None
        before, readers = None, [self._own, self._program]
        if views is not None:
            readers += views.all()
            try:
                before = await self._read(readers)
            except libvirt.libvirtError:
                if self._checked_xml is not None:
                    raise
            else:
                self._check(before, held)
        try:
            yield
            self._note_success(views)
        finally:
            # Without the new definition, the views stay as they are, and may be refused.
            with suppress(libvirt.libvirtError, DistjobError):
                if views is not None and before is not None and self._call.may_redefine:
                    after = await self._read(readers)
                    held.check()
                    if after != before:
                        self._advance(views, before, after, held)

    async def _read(self, readers: Iterable[_View]) -> _Definition:
        """Return the current definition, in each form that one of ``readers`` has."""
        conn, vm = self._call.conn, self._vm
        flags = {read.flags for view in readers for read in view.reads.values()}

        def read() -> _Definition:
            try:
                # A list of all domains would need no error, but it waits for each stuck guest.
                with quietly(conn):
                    domain = conn.lookupByUUIDString(vm)
                    if not domain.isPersistent():
                        return {}
                return {item: _compress(domain.XMLDesc(item)) for item in flags}
            except libvirt.libvirtError as error:
                if not has_error_code(error, "VIR_ERR_NO_DOMAIN"):
                    raise
            return {}

        return await self._runtime.query(read) if flags else {}

    def _check(self, current: _Definition, held: Held) -> None:
        if (xml := self._checked_xml) is None:
            read = self._view.reads.get(self._place) if self._own.is_editing else None
            if (
                read
                and read.flags in current
                and _has_waited(held)
                and not self._view.find(current)
            ):
                self._view.awaited = (read.xml, current[read.flags])
            return
        awaited, self._view.awaited = self._own.awaited, None
        read = self._own.reads[self._place]
        if read.ticket and read.ticket == _exclusive_ticket(held):
            return
        undoes = awaited and domain_xml.contains_change(xml, *map(_decompress, reversed(awaited)))
        if current and (undoes or not self._is_based_on(current, xml, held)):
            cause = "changed the definition since XMLDesc. Read the XML again, and repeat the edit"
        elif self._at_request and not current:
            cause = "undefined the domain during the wait. Repeat the call to define it again"
        else:
            return
        raise StaleDefinition(
            f"VM {self._vm!r}: defineXML was refused, because another caller has {cause}",
            vm=self._vm,
        )

    def _is_based_on(self, current: _Definition, xml: str, held: Held) -> bool:
        read = self._own.reads[self._place]
        if self._own.find(current, any_chains=not _has_waited(held)):
            return True
        # In a thread pool, another thread may have made the read that the caller has edited.
        old, new = _decompress(read.xml), _decompress(current[read.flags])
        return bool(self._program.find(current)) and domain_xml.contains_change(xml, old, new)

    def _note_success(self, views: _Views | None) -> None:
        """Note the effects of the call that a read directly after it does not show."""
        if views is not None and self._call.label.startswith(_BLOCK_JOBS):
            for view in views.all():
                view.reads = {
                    place: read._replace(in_block_job=True) for place, read in view.reads.items()
                }
        if self._call.definition is not None:
            self._edited.is_editing = False
        if views is not None and self._call.target is not None:
            for view in views.all():  # any other place may be the migration's target
                view.drop(lambda place: place != self._place)

    def _advance(self, views: _Views, before: _Definition, after: _Definition, held: Held) -> None:
        """Update the views that knew the definition before the call."""
        is_checked = self._checked_xml is not None
        for view in views.all():
            if not after:
                view.drop(lambda place: place == self._place)
                continue
            read: _Read | None
            if is_checked and view in (self._view, views.program):
                read = self._own.reads[self._place]
            elif is_checked and self._own.is_editing and view.is_editing:
                continue
            elif before:
                read = view.find(before, any_chains=not _has_waited(held))
            else:  # there is no change by another that the view could have missed
                read = next(iter(view.reads.values()), None)
            if read is not None and read.flags in after:
                goes_on = read.in_block_job and read.xml == before.get(read.flags)
                view.put(self._place, read._replace(xml=after[read.flags], in_block_job=goes_on))


_by_client: WeakKeyDictionary[Client | AsyncClient, Definitions] = WeakKeyDictionary()
_shared: list[Definitions] = []
_test_places: WeakKeyDictionary[libvirt.virConnect, object] = WeakKeyDictionary()


async def prepare(
    runtime: Runtime, known: Definitions, vm: str, call: PlannedCall
) -> Callable[[Held], AbstractAsyncContextManager[None]]:
    """Return the context in which to make ``call``. Await this before the wait for its jobs."""
    if not call.changes:
        return lambda _: nullcontext()
    redefinition = _Redefinition(runtime, known, vm, call)
    await redefinition.before_wait()
    return redefinition.under


def of_client(jobs: Client | AsyncClient) -> Definitions:
    """Return the reads of the program that uses the client ``jobs``."""
    return _shared[0] if _shared else _by_client.setdefault(jobs, Definitions())


def share() -> Definitions:
    """Make all clients of this process use the same reads from now on, and return those."""
    if not _shared:
        _shared.append(Definitions())
    return _shared[0]


def _place_of(conn: Direct) -> object:
    """Return the URI, except in the test driver, where a connection may have its own domains."""
    uri: str = conn.getURI()
    return _test_places.setdefault(conn.raw, object()) if uri.startswith("test") else uri


def _compress(xml: str) -> bytes:
    return zlib.compress(xml.encode(), 1)


def _decompress(xml: bytes) -> str:
    return zlib.decompress(xml).decode()


def _outline(xml: bytes) -> list[int]:
    return domain_xml.outline(_decompress(xml))


def _exclusive_ticket(held: Held) -> str:
    """Return the ticket of the job of ``held`` if it keeps all other changes out, or else ""."""
    if held.long is not None and held.long.kind is AsyncJob.MAINTENANCE:
        return str(held.long.ticket)
    return str(held.lease.ticket) if held.job is not None else ""


def _has_waited(held: Held) -> bool:
    """Return whether one of the jobs of ``held`` was granted behind another."""
    leases = (item for item in (held.long, held.lease, held.newest) if isinstance(item, BaseLease))
    return any(lease._held.queued for lease in leases)  # noqa: SLF001


def _caller() -> object:
    """Return the current task, greenlet or thread."""
    if sys.is_finalizing():  # there is no current greenlet any more
        return threading.main_thread()
    with suppress(RuntimeError, KeyError, AttributeError):  # without asyncio, there is no task
        if (task := sys.modules["asyncio"].current_task()) is not None:
            return task
    return sys.modules["greenlet"].getcurrent() if green.is_green() else threading.current_thread()
