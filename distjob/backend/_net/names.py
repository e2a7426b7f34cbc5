"""Name lookups that delay no connection for long.

`socket.getaddrinfo` cannot be interrupted, and blocks for 20 s or more if no DNS server answers. So
each lookup runs in a thread of its own, and the caller stops waiting for it. The thread is not one
of an executor, which the program may have filled, and which the interpreter joins at exit.

Every new connection looks its name up, so a name that moves is followed. If the lookup is slow or
fails, the connection uses the last good addresses, and a late answer serves the next one.

An address that accepts connections and then fails, or stays silent, costs each attempt a timeout.
So the backends report such addresses, and the resolver returns them last.

The lookups belong to the process, so that the shards of a client wait only once. But a new client
does not fall back on the addresses of an earlier one: they may lead to another store by now, and
only a client that has been connected knows the identity of its store.
"""

from __future__ import annotations

import _thread
import logging
import os
import socket
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from math import inf
from typing import Any, NamedTuple, TypeAlias

from distjob._util import clock
from distjob._util.deadline import left
from distjob.backend._net.tls import Cause
from distjob.backend.interrupts import ThreadEvent
from distjob.backend.runtime import Runtime

log = logging.getLogger("distjob.store")

Host: TypeAlias = tuple[str, int]
"""A name or an IP address, and a port."""
Address: TypeAlias = tuple[socket.AddressFamily, tuple[Any, ...]]
"""The family of a socket, and the argument for its ``connect``."""
Answer: TypeAlias = list[Address] | Exception
"""The addresses of a host, an `OSError`, or a `UnicodeError` for an invalid name."""

FIRST_LOOKUP_TIMEOUT = 6.0
"""The minimum timeout of a client's first lookup. glibc asks its second DNS server after 5 s."""
REFRESH_SHARE = 0.1
"""The part of its timeout for which a connection that has earlier addresses waits for new ones."""
SLOW = 1.0
"""Seconds after which a lookup is slow. A new caller then starts another one."""
MAX_LOOKUPS = 4
"""The most threads that look up one name at the same time."""
REUSE_PERIOD = 10.0
"""Seconds for which the answer of a slow lookup counts as current."""
MAX_SUSPECTS = 20
"""The most addresses that a resolver remembers to try last."""


class _Found(NamedTuple):
    """The result of a successful lookup."""

    addresses: list[Address]
    started_at: float
    current_until: float


class _Lookups:
    """This process's lookups of one name. Thread-safe, without a lock."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.waiters: list[Callable[[Host, Answer], object]] = []
        self.running: set[float] = set()
        """The start time of each lookup that has not ended."""
        self.found = _Found([], -inf, -inf)

    def start(self, *, may_block: bool) -> float:
        """Start a lookup unless a recent one is running. Return the start time of the oldest.

        If no thread can be started, as at interpreter exit, a caller that ``may_block`` makes the
        lookup itself. Otherwise the `RuntimeError` is the answer.
        """
        now, running = clock.monotonic(), self.running.copy()
        if len(running) < MAX_LOOKUPS and now - max(running, default=-inf) > SLOW:
            try:
                self.running.add(now)
                # Unlike `Thread.start`, this does not wait, so it is safe in any event loop.
                _thread.start_new_thread(lambda: self._finish(now, _look_up(self._host)), ())
            except BaseException as error:  # a signal handler can raise here too
                self.running.discard(now)
                if not isinstance(error, RuntimeError):
                    raise
                self._finish(now, _look_up(self._host) if may_block else error)
        return min(running, default=now)

    def _finish(self, started_at: float, answer: Answer) -> None:
        now = clock.monotonic()
        if isinstance(answer, list):
            if started_at >= self.found.started_at:  # otherwise a later lookup has overtaken it
                reuse = REUSE_PERIOD if now - started_at > SLOW else 0.0
                self.found = _Found(answer, started_at, now + reuse)
            answer = self.found.addresses
        # Before the delivery: a caller that still sees this lookup must also get its answer.
        self.running.discard(started_at)
        for deliver in self.waiters[:]:
            deliver(self._host, answer)


_lookups: dict[tuple[int, Host], _Lookups] = {}
"""The lookups by process id and name. A forked child inherits no thread that would end them."""


class ClientResolver:
    """Resolves the host names of one client. Thread-safe."""

    def __init__(self) -> None:
        self._created_at = clock.monotonic()
        self.problems: dict[Host, str] = {}
        """A text for error messages, for each host whose last good addresses are in use."""
        self._suspects: tuple[Host, ...] = ()
        """The addresses to try last, the most recent one at the end."""

    def try_last(self, address: Host) -> None:
        """Put ``address``, an IP address and a port, after all others in later answers."""
        others = [other for other in self._suspects if other != address]
        self._suspects = (*others, address)[-MAX_SUSPECTS:]

    def rank(self, address: Host) -> int:
        """Return the position of ``address`` among those to try last, or -1 for any other."""
        suspects = self._suspects
        return suspects.index(address) if address in suspects else -1

    def resolve(
        self, hosts: Sequence[Host], timeout: float, *, first: bool = False
    ) -> list[Answer]:
        """Look up ``hosts`` concurrently, and return an answer for each, which the caller owns.

        Args:
            hosts: The servers. Once one has addresses, the others get at most `SLOW` seconds more.
            timeout: The most seconds to wait. The call's deadline applies as well.
            first: Whether to allow `FIRST_LOOKUP_TIMEOUT`, if no host has addresses yet.
        """
        changed = ThreadEvent()
        answers: dict[Host, Answer] = {}
        waits = self._waits(hosts, answers, changed.set, timeout, first=first, may_block=True)
        with closing(waits):
            while (seconds := next(waits)) > 0 and changed.wait(seconds):
                changed.clear()
        return [self._choose(host, answers.get(host)) for host in hosts]

    async def resolve_async(
        self, hosts: Sequence[Host], timeout: float, *, first: bool = False
    ) -> list[Answer]:
        """Look up ``hosts`` like `resolve`, without blocking the event loop."""
        import asyncio  # imported late: blocking programs skip it

        from distjob._util import timeouts

        loop, changed = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(changed.set)

        answers: dict[Host, Answer] = {}
        waits = self._waits(hosts, answers, wake, timeout, first=first, may_block=False)
        with closing(waits), suppress(TimeoutError):
            while (seconds := next(waits)) > 0:
                async with timeouts.timeout(seconds):
                    await changed.wait()
                changed.clear()
        return [self._choose(host, answers.get(host)) for host in hosts]

    async def first_resolved(
        self, hosts: Sequence[Host], timeout: float, runtime: Runtime, setting: str
    ) -> int | Cause:
        """Make a new client's first lookups, before the timeout of any request begins.

        Returns:
            The index of the first host that has addresses, or the cause if none has.
        """
        if runtime.kind == "tasks":
            answers = await self.resolve_async(hosts, timeout, first=True)
        else:
            answers = self.resolve(hosts, timeout, first=True)
        causes = []
        for index, answer in enumerate(answers):
            if isinstance(answer, list):
                return index
            if isinstance(answer, RuntimeError):  # too many threads, which the core reports
                raise answer
            causes.append(explain_lookup(hosts[index], answer, setting))
        return min(causes, key=lambda cause: cause.permanent)

    def _waits(
        self,
        hosts: Sequence[Host],
        answers: dict[Host, Answer],
        wake: Callable[[], object],
        timeout: float,
        *,
        first: bool,
        may_block: bool,
    ) -> Generator[float, None, None]:
        """Fill ``answers``, and call ``wake`` for each. Yield the seconds that remain to wait."""

        def deliver(host: Host, answer: Answer) -> None:
            answers.setdefault(host, answer)
            wake()

        now = clock.monotonic()
        limit, deadlines = now + left(inf), {}
        answers |= {host: _look_up(host) for host in hosts if _is_numeric(host[0])}
        names = {host: _lookups_of(host) for host in hosts if host not in answers}
        try:
            for host, lookups in names.items():
                lookups.waiters.append(deliver)
                started_at = lookups.start(may_block=may_block)
                if now < lookups.found.current_until:
                    answers[host] = lookups.found.addresses
                if self._last_good(host):
                    deadlines[host] = started_at + min(SLOW, REFRESH_SHARE * timeout)
                else:
                    deadlines[host] = max(now + timeout, started_at + first * FIRST_LOOKUP_TIMEOUT)
            while True:
                now = clock.monotonic()
                if any(isinstance(answers.get(h), list) or self._last_good(h) for h in hosts):
                    limit = min(limit, now + min(SLOW, timeout / 2))
                pending = [deadlines[host] for host in names if host not in answers]
                yield min(limit, max(pending, default=now)) - now
        finally:
            for lookups in names.values():
                with suppress(ValueError):  # interrupted before it was added
                    lookups.waiters.remove(deliver)

    def _last_good(self, host: Host) -> list[Address]:
        """Return the latest addresses, if they were current at some time in this client's life."""
        found = _lookups_of(host).found
        return found.addresses if found.current_until >= self._created_at else []

    def _choose(self, host: Host, answer: Answer | None) -> Answer:
        """Return ``answer``, or the last good addresses if it is an error or is missing."""
        answer = answer or socket.gaierror(socket.EAI_AGAIN, "the name lookup timed out")
        if isinstance(answer, list) or not (addresses := self._last_good(host)):
            self.problems.pop(host, None)
            return self._in_order(answer) if isinstance(answer, list) else answer
        problem = f"using the last known addresses of {host[0]} (DNS: {_reason(answer)})"
        if host not in self.problems:
            log.warning("%s", problem)
        self.problems[host] = problem
        return self._in_order(addresses)

    def _in_order(self, addresses: list[Address]) -> list[Address]:
        """Return a new list, in the order in which to try ``addresses``."""
        return sorted(addresses, key=lambda address: self.rank(as_host(address)))


def prefetch(host: Host) -> None:
    """Start a lookup for a connection that may follow, without waiting."""
    if not _is_numeric(host[0]):
        _lookups_of(host).start(may_block=False)


def addresses_of(answer: Answer) -> list[Address]:
    """Return the addresses of ``answer``, or raise its error."""
    if isinstance(answer, Exception):
        raise answer.with_traceback(None)
    return answer


def as_host(address: Address) -> Host:
    """Return the IP address and the port. A link-local IPv6 address keeps its zone."""
    ip, port, *ipv6 = address[1]
    return f"{ip.partition('%')[0]}%{ipv6[1]}" if ipv6 and ipv6[1] else ip, port


def explain_lookup(host: Host, error: Exception, setting: str) -> Cause:
    """Return the cause for a failed lookup of ``host``, which is listed in ``setting``."""
    if isinstance(error, UnicodeError):
        return Cause(f"{host[0]!r} is not a valid host name", f"correct {setting}", permanent=True)
    # Not permanent: the name of a pod appears when the pod is ready.
    advice = f"check {setting} and this host's DNS"
    return Cause(f"the name cannot be resolved ({_reason(error)})", advice)


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)


def _lookups_of(host: Host) -> _Lookups:
    key = os.getpid(), host
    return _lookups.get(key) or _lookups.setdefault(key, _Lookups(host))


def _look_up(host: Host) -> Answer:
    try:
        found = socket.getaddrinfo(*host, type=socket.SOCK_STREAM)
    except Exception as error:  # noqa: BLE001  the caller raises it
        return error
    addresses: list[Address] = list(dict.fromkeys((info[0], info[4]) for info in found))
    return addresses or socket.gaierror(socket.EAI_NONAME, "the name has no address")


def _is_numeric(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
