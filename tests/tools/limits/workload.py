"""Users who compete for a few resources and VMs, written without I/O.

A *script* yields calls and receives their results. Both are dicts, as in a campaign's journal. The
key ``what`` selects the call, and ``vm`` names its VM or resource:

    request     ``how`` is acquire, begin, begin_async or begin_many. ``name`` is unique, and is
                passed as ``api``. ``jobs`` has the job for each VM, and ``limits`` is as in the
                API. The call is cancelled after ``cancel`` seconds. Returns ``tokens`` by ``vm``.
                The limits named in ``late`` are passed to ``add_limits`` once the job is held; if
                that fails, the job is ended.
    adopt       Adopts the job ``ticket``, with ``name`` as ``api``. Returns ``tokens``.
    check, end, detach
                Act on a lease of the request or adoption ``of``.
    status, resource
                Return ``holders`` and ``waiters``, each with some fields of `JobStatus`.
    discard, evict, evict_resource
                Remove ``ticket``, whose ``api`` is ``of``.
    history     Returns ``entries``.
    sleep       Waits for ``seconds``.

A call that fails returns ``error``, the name of the exception's type.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from itertools import count
from random import Random
from typing import Any, TypeAlias, TypeVar

import msgspec

from distjob.history.rules import History
from distjob.rules.status import JobStatus

T = TypeVar("T")
Entry: TypeAlias = dict[str, Any]
Script: TypeAlias = Generator[Entry, Entry, T]
Limit: TypeAlias = int | str | None

LIMITS = {"cluster": 3, "host/out": 2, "template": 4}
"""The usual limit of each resource. Some controllers and some requests use a different one."""
VMS = ("template", "vm-1", "vm-2", "vm-3", "vm-4", "vm-5")
"""One VM has the name of a resource, with which it must not interfere."""
KIND = "backup"
"""The type of all async jobs."""
PATIENT = "patient"
"""The name of the user whose requests must be granted. Other users do not evict them."""


def random_settings(rng: Random) -> dict[str, int]:
    """Return a controller's ``limits`` setting. It has no limit for the template."""
    return {name: LIMITS[name] + rng.choice((-1, 0, 0, 0, 1)) for name in ("cluster", "host/out")}


def acquire_arguments(request: Entry) -> dict[str, Any]:
    """Return the arguments ``limit``, ``shared`` and ``hold`` of a request with `acquire`."""
    limit = request["limits"][request["vm"]]
    number = limit if isinstance(limit, int) else None
    return {"limit": number, "shared": limit == "shared", "hold": request.get("hold")}


def split_limits(request: Entry) -> tuple[dict[str, Limit], dict[str, Limit]]:
    """Return the limits of a request for its begin call, and those for ``add_limits``."""
    late = {name: request["limits"][name] for name in request.get("late", ())}
    return {name: n for name, n in request["limits"].items() if name not in late}, late


def describe_status(holders: Sequence[JobStatus], waiters: Sequence[JobStatus]) -> Entry:
    """Return the result of a ``status`` or ``resource`` call."""
    fields = ("api", "ticket", "controller", "alive", "left")
    return {
        key: [{field: getattr(job, field) for field in fields} for job in jobs]
        for key, jobs in (("holders", holders), ("waiters", waiters))
    }


def describe_history(history: History) -> Entry:
    """Return the result of a ``history`` call."""
    return {"entries": msgspec.to_builtins(history.entries)}


class User:
    """The scripts of one thread. ``settings`` is the ``limits`` setting of its controller."""

    def __init__(self, name: str, rng: Random, settings: Mapping[str, int]) -> None:
        self.name = name
        self._rng = rng
        self._settings = settings
        self._numbers = count(1)

    def random_round(self) -> Script[None]:
        """Request and use something, or look at or remove what other users have requested."""
        rng, roll = self._rng, self._rng.random()
        yield from self._sleep(0.1)
        if roll < 0.65:
            yield from self._request(self._random_request())
        elif roll < 0.73:
            yield {"what": "resource", "vm": rng.choice(list(LIMITS))}
        elif roll < 0.97:
            for vm in rng.sample(VMS, 4):
                yield from self._take_over(vm)
        else:
            yield from self.evict_something()

    def evict_something(self) -> Script[None]:
        """Evict a holder or a waiter of a random VM or resource."""
        rng = self._rng
        if rng.random() < 0.5:
            yield from self._evict("status", "evict", rng.choice(VMS))
        else:
            yield from self._evict("resource", "evict_resource", rng.choice(list(LIMITS)))

    def patient_round(self, wait: float) -> Script[None]:
        """Request each resource exclusively, and then all together. No request may time out."""
        requests = [self._acquire(name, "exclusive") for name in LIMITS]
        requests.append(
            self._begin("begin", {VMS[1]: "modify"}, dict.fromkeys(LIMITS, "exclusive"))
        )
        for request in requests:
            yield from self._request({**request, "wait": wait, "patient": True})

    def served_round(self, wait: float) -> Script[None]:
        """Make a random request that is neither cancelled nor allowed to time out."""
        yield from self._sleep(0.1)
        request: Entry = {**self._random_request(), "wait": wait, "patient": True}
        request.pop("cancel", None)
        if "late" in request:  # jobs that have permits and add others can wait for each other
            request["late"] = list(request["limits"])
        yield from self._request(request)

    def discard_ownerless(self) -> Script[None]:
        """Discard all orphaned and detached jobs."""
        for vm in VMS:
            for job in (yield {"what": "status", "vm": vm}).get("holders", ()):
                if job["left"]:
                    yield {"what": "discard", "vm": vm, "ticket": job["ticket"], "of": job["api"]}

    def look_at_everything(self) -> Script[None]:
        """Read the status of every VM and resource."""
        for what, names in (("status", VMS), ("resource", LIMITS)):
            for name in names:
                yield {"what": what, "vm": name}

    def read_histories(self) -> Script[None]:
        """Read the history of every VM."""
        for vm in VMS:
            yield {"what": "history", "vm": vm}

    # -- requests ------------------------------------------------------------------------------

    def _random_request(self) -> Entry:
        rng, roll = self._rng, self._rng.random()
        names = rng.sample(list(LIMITS), rng.choice((1, 1, 2, 2, 3)))
        limits = {name: self._random_limit(name) for name in names}
        vm, other = rng.sample(VMS, 2)
        if roll < 0.35:
            request = self._acquire(names[0], limits[names[0]] or "shared")
        elif roll < 0.5:
            request = self._begin("begin", {vm: "modify"}, limits)
        elif roll < 0.85:
            request = self._begin("begin_async", {vm: KIND}, limits)
            request["on_owner_loss"] = rng.choice(("orphan", "orphan", "release"))
            # An orphan from before ``add_limits`` would rightly lack the permits.
            if request["on_owner_loss"] == "release" and rng.random() < 0.6:
                request["late"] = names[rng.randrange(len(names)) :]
        else:
            jobs = {name: rng.choice(("modify", KIND)) for name in (vm, other)}
            request = self._begin("begin_many", jobs, limits)
        request["wait"] = rng.choice((0.0, 0.3, 2.0, 2.0, 5.0))
        if rng.random() < 0.12:
            request["cancel"] = rng.random() ** 3
        if rng.random() < 0.05:
            request["hold"] = rng.uniform(0.1, 0.5)
        return request

    def _random_limit(self, name: str) -> Limit:
        rng, roll = self._rng, self._rng.random()
        if name == "template":
            return "exclusive" if roll < 0.25 else "shared" if roll < 0.9 else LIMITS[name]
        if roll < 0.4:
            return rng.choice((None, None, None, "shared", "shared", "exclusive"))
        return LIMITS[name] + rng.choice((-1, 0, 0, 0, 0, 1))

    def _acquire(self, name: str, limit: Limit) -> Entry:
        return {**self._begin("acquire", {}, {name: limit}), "vm": name}

    def _begin(self, how: str, jobs: Mapping[str, str], limits: Mapping[str, Limit]) -> Entry:
        return {
            "what": "request",
            "vm": next(iter(jobs), ""),
            "how": how,
            "name": self._new_name(),
            "jobs": jobs,
            "limits": limits,
            "settings": self._settings,
        }

    def _new_name(self) -> str:
        return f"{self.name}-{next(self._numbers)}"

    def _request(self, request: Entry) -> Script[None]:
        """Make a request, and use its leases. A look before and after shows who was overtaken."""
        look = {"what": "resource", "vm": self._rng.choice(list(request["limits"]))}
        looks = self._rng.random() < 0.3
        if looks:
            yield look
        leases = list((yield request).get("tokens", ()))
        if looks and leases:
            yield look
        yield from self._use(request["name"], {vm: request["jobs"].get(vm) for vm in leases})

    def _use(self, name: str, jobs: Mapping[str, str | None]) -> Script[None]:
        """Check the leases now and then, and end or detach them one after the other."""
        for vm, job in jobs.items():
            lease = {"vm": vm, "of": name}
            for _ in range(self._rng.randint(1, 3)):
                yield from self._sleep(0.3)
                if "error" in (yield {"what": "check", **lease}):
                    break
            detaches = job == KIND and self._rng.random() < 0.3
            yield {"what": "detach" if detaches else "end", **lease}

    def _sleep(self, longest: float) -> Script[None]:
        yield {"what": "sleep", "seconds": self._rng.random() ** 2 * longest}

    # -- the jobs of other users ---------------------------------------------------------------

    def _take_over(self, vm: str) -> Script[None]:
        """Adopt or discard the VM's async job if it has no owner."""
        for job in (yield {"what": "status", "vm": vm}).get("holders", ()):
            if not job["left"]:
                continue
            target = {"vm": vm, "ticket": job["ticket"], "of": job["api"]}
            yield {"what": "resource", "vm": self._rng.choice(list(LIMITS))}
            if self._rng.random() < 0.35:
                yield {"what": "discard", **target}
                continue
            name = self._new_name()
            if "tokens" in (yield {"what": "adopt", "name": name, **target}):
                yield from self._use(name, {vm: KIND})

    def _evict(self, read: str, evict: str, vm: str) -> Script[None]:
        status = yield {"what": read, "vm": vm}
        jobs = [*status.get("holders", ()), *status.get("waiters", ())]
        if jobs := [job for job in jobs if not job["api"].startswith(PATIENT)]:
            job = self._rng.choice(jobs)
            yield {"what": evict, "vm": vm, "ticket": job["ticket"], "of": job["api"]}
