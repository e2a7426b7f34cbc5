"""Read ``calls.tsv``, the table of the jobs that each libvirt call needs.

This module does not import libvirt; the caller supplies the values of libvirt's constants. The
masks are those that libvirt 9.0.0 sets when it begins each async job. Comments name the source
lines.
"""

from __future__ import annotations

import json
import pkgutil
import re
from collections.abc import Callable, Mapping
from functools import cache
from types import MappingProxyType
from typing import NamedTuple, SupportsIndex, cast

from distjob.rules.jobs import (
    DEFAULT_MASK,
    MIGRATION_OUT_MASK,
    AgentJob,
    AsyncJob,
    Job,
    Mask,
    mask_of,
)

MASKS: Mapping[str, Mask] = MappingProxyType(
    {
        # start, restore, revert: qemu_process.c:4758; snapshot: qemu_snapshot.c:1786
        "none": mask_of(()),
        # save: qemu_driver.c:2635; dump: qemu_driver.c:3197; snapshot delete: qemu_snapshot.c:3133
        "default": DEFAULT_MASK,
        # set in qemu_migration.c:113
        "migration in": mask_of((Job.MODIFY_MIGRATION_SAFE,)),
        "migration out": MIGRATION_OUT_MASK,
        # set in qemu_backup.c:793
        "backup": mask_of((*DEFAULT_MASK, Job.SUSPEND, Job.MODIFY)),
    }
)
"""The initial masks of async jobs, by the names that the table uses."""

MASK_BY_KIND: Mapping[AsyncJob, Mask] = MappingProxyType(
    {
        AsyncJob.MIGRATION_OUT: MASKS["migration out"],
        AsyncJob.MIGRATION_IN: MASKS["migration in"],
        AsyncJob.SAVE: MASKS["default"],
        AsyncJob.DUMP: MASKS["default"],
        AsyncJob.SNAPSHOT: MASKS["none"],
        AsyncJob.START: MASKS["none"],
        AsyncJob.BACKUP: MASKS["backup"],
        AsyncJob.MAINTENANCE: MASKS["default"],
    }
)
"""The default mask for a ``dom.job(kind)`` block. A single call uses the mask in its table row."""


class RequiredJobs(NamedTuple):
    """The jobs that a call needs. All fields are empty for a call that needs no job.

    ``job`` is a sync job, ``agent`` a guest agent job, and ``kind`` an async job with its ``mask``.
    """

    job: Job | None = None
    agent: AgentJob | None = None
    kind: AsyncJob | None = None
    mask: Mask = ()

    @property
    def changes(self) -> bool:
        """Whether a call with these jobs is more than a query."""
        is_query = self.job in (None, Job.QUERY) and self.agent in (None, AgentJob.QUERY)
        return self.kind is not None or not is_query


class Condition(NamedTuple):
    """A test of one argument: ``flags & NAME``, ``source = NAME`` or ``cmd is query``.

    An empty condition is true.
    """

    argument: str = ""
    operator: str = ""
    constant: str = ""

    def matches(self, arguments: Mapping[str, object], value_of: Callable[[str], int]) -> bool:
        """Evaluate the condition. ``value_of`` returns the value of a libvirt constant by name."""
        if not self.argument:
            return True
        if self.operator == "is":
            return _is_monitor_query(str(arguments[self.argument]))
        actual, expected = as_integer(arguments[self.argument]), value_of(self.constant)
        return bool(actual & expected) if self.operator == "&" else actual == expected


def as_integer(value: object, invalid: int = 0) -> int:
    """Return the number that libvirt-python makes of an argument, or else ``invalid``."""
    return value.__index__() if isinstance(value, SupportsIndex) else invalid


def _is_monitor_query(command: str) -> bool:
    """Return whether a command for QEMU's monitor only reads, in its JSON or its text form."""
    try:
        request = json.loads(command)
        if (name := request["execute"]) != "human-monitor-command":
            return str(name).startswith(("query-", "qom-get", "qom-list"))
        command = str(request["arguments"]["command-line"])
    except (ValueError, LookupError, TypeError, RecursionError):
        pass
    return re.fullmatch(r"\s*info .*\s*", command) is not None


class Call(NamedTuple):
    """One row of the table: a libvirt method and the jobs that it needs."""

    class_name: str
    """``virDomain``, ``virDomainSnapshot``, ``virDomainCheckpoint`` or ``virConnect``; or the
    module ``libvirt_qemu``, whose functions are exposed as methods of the domain.
    """
    name: str
    api: str
    """The function in libvirt's C API, or ``-`` if there is none."""
    alternatives: tuple[tuple[Condition, RequiredJobs], ...]
    source: str
    """The place in libvirt's source that begins the job, or that shows that none is needed."""
    newer: tuple[int, RequiredJobs] | None = None
    """The version, as ``getLibVersion`` returns it, from which other jobs are needed, and those."""

    @property
    def label(self) -> str:
        """The name to show to users: the C function, as in libvirt's manual, if there is one."""
        return f"{self.class_name}.{self.name}" if self.api == "-" else self.api

    @property
    def depends_on_arguments(self) -> bool:
        """Whether the required jobs depend on the call's arguments."""
        return len(self.alternatives) > 1

    @property
    def may_change(self) -> bool:
        """Whether the call is more than a query, with some arguments or on a newer daemon."""
        return any(
            needs.changes for _, needs in (*self.alternatives, self.newer or (0, RequiredJobs()))
        )

    @property
    def may_need_a_job(self) -> bool:
        """Whether the call needs any job, with some arguments."""
        return any(needs != RequiredJobs() for _, needs in self.alternatives)

    @property
    def migrates(self) -> bool:
        """Whether the call migrates the domain."""
        return self.alternatives[0][1].kind is AsyncJob.MIGRATION_OUT

    def required_jobs(
        self, arguments: Mapping[str, object], value_of: Callable[[str], int]
    ) -> RequiredJobs:
        """Return the jobs of the first alternative whose condition matches ``arguments``.

        ``value_of`` returns the value of a libvirt constant by name.
        """
        return next(
            needs
            for condition, needs in self.alternatives
            if condition.matches(arguments, value_of)
        )


@cache
def table() -> Mapping[tuple[str, str], Call]:
    """Return all rows, keyed by class name and method name. The file is read only once."""
    text = cast("bytes", pkgutil.get_data("distjob.libvirt", "calls.tsv")).decode()
    rows = [_parse_row(line) for line in text.splitlines() if not line.startswith("#")]
    return MappingProxyType({(row.class_name, row.name): row for row in rows})


def _parse_row(line: str) -> Call:
    class_name, name, api, needs, source = line.split("\t")
    needs, _, change = needs.partition(" | from ")
    alternatives = tuple(_parse_alternative(part) for part in needs.split("; "))
    if alternatives[-1][0] != Condition() or not source:
        raise ValueError(
            f"calls.tsv: {class_name}.{name} needs a source and an unconditional last alternative"
        )
    return Call(class_name, name, api, alternatives, source, _parse_change(change))


def _parse_change(text: str) -> tuple[int, RequiredJobs] | None:
    """Parse ``MAJOR.MINOR: JOB[ + JOB]``, or return None for an empty text."""
    if not text:
        return None
    version, _, jobs_text = text.partition(": ")
    major, minor = map(int, version.split("."))
    return major * 1_000_000 + minor * 1000, _parse_alternative(jobs_text)[1]


def _parse_alternative(text: str) -> tuple[Condition, RequiredJobs]:
    """Parse ``[CONDITION: ]JOB[ + JOB]``, such as ``flags & NAME: query + agent query``."""
    condition_text, colon, jobs_text = text.rpartition(": ")
    condition = Condition(*condition_text.split()) if colon else Condition()
    if condition.operator not in ("", "&", "=", "is"):
        raise ValueError(f"calls.tsv: the operator in {condition_text!r} must be &, = or is")
    needs = RequiredJobs()
    for part in jobs_text.split(" + "):
        needs = _add_job(needs, part)
    return condition, needs


def _add_job(needs: RequiredJobs, text: str) -> RequiredJobs:
    """Return ``needs`` with one more job: ``none``, ``JOB``, ``agent JOB`` or ``async KIND
    (MASK)``.
    """
    if text == "none":
        return needs
    if text.startswith("agent "):
        return needs._replace(agent=AgentJob(text.removeprefix("agent ")))
    if text.startswith("async "):
        kind, _, mask = text.removeprefix("async ").removesuffix(")").partition(" (")
        return needs._replace(kind=AsyncJob(kind), mask=MASKS[mask])
    return needs._replace(job=Job(text))
