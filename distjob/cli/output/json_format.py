"""The output of ``--json``: its structure, version and JSON Schema.

Scripts depend on this format. Keys may be added, but removing a key or changing its meaning
requires a new major version. A value that does not apply is null.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec

from distjob.backend.findings import Finding
from distjob.cli.output import stdout_encoding
from distjob.cli.output.rows import domain_name, name_of
from distjob.history.json_form import HistoryData, history_data
from distjob.history.rules import History
from distjob.limits.status import ResourceStatus
from distjob.placement.conflicts import Conflict
from distjob.rules.status import VMStatus
from distjob.serve.status_json import ResourceData, VMData, resource_data, vm_data

VERSION = "1.0"
_Version = Annotated[str, msgspec.Meta(pattern=r"^1\.[0-9]+$", description="Format version.")]


class StatusData(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `distjob status --json` and `distjob ls --json`."""

    format_version: _Version = VERSION
    vms: list[VMData]
    resources: list[ResourceData] = []
    names: Annotated[dict[str, str], msgspec.Meta(description="Guests' names, by VM.")] = {}
    conflicts: list[Conflict] = []


class FindingData(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check of `distjob doctor`."""

    level: Annotated[str, msgspec.Meta(description="ok, warning or danger")]
    what: str
    advice: str | None


class DoctorData(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `distjob doctor --json`."""

    format_version: _Version = VERSION
    findings: list[FindingData]


OUTPUTS: dict[str, type[msgspec.Struct]] = {
    "status": StatusData,
    "history": HistoryData,
    "doctor": DoctorData,
}


def output_schema(output: str) -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of one of `OUTPUTS`."""
    # A default can be a tuple, which JSON does not have.
    schema = msgspec.json.decode(msgspec.json.encode(msgspec.json.schema(OUTPUTS[output])))
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


def status_json(
    statuses: Sequence[VMStatus | ResourceStatus],
    conflicts: Sequence[Conflict] = (),
    *,
    indent: int | None = 2,
) -> str:
    """Return the statuses as JSON. Names are escaped only as JSON requires."""
    # Unlike the text output, this does not pass names through `output.printable`.
    data = StatusData(
        vms=[vm_data(each) for each in statuses if isinstance(each, VMStatus)],
        resources=[resource_data(each) for each in statuses if isinstance(each, ResourceStatus)],
        names={name_of(each): name for each in statuses if (name := domain_name(each))},
        conflicts=list(conflicts),
    )
    return _encode(data, indent)


def history_json(history: History) -> str:
    """Return the history of a VM as JSON."""
    return _encode(history_data(history), 2)


def doctor_json(findings: Iterable[Finding]) -> str:
    """Return the findings of ``distjob doctor`` as JSON."""
    items = [
        FindingData(level=finding.level, what=finding.what, advice=finding.advice or None)
        for finding in findings
    ]
    return _encode(DoctorData(findings=items), 2)


def _encode(data: msgspec.Struct, indent: int | None) -> str:
    encoded = msgspec.json.encode(data)
    # A negative indent puts everything on one line, without spaces.
    text = msgspec.json.format(encoded, indent=indent or -1).decode()
    if text.isascii() and "\x7f" not in text:  # This is much faster than the search below.
        return text
    # Escapes keep the output valid JSON in any locale, and keep control characters off a terminal.
    utf8 = stdout_encoding() == "utf-8"
    return re.sub(
        r"[^\x00-\x7e]+",
        lambda run: run[0] if utf8 and run[0].isprintable() else json.dumps(run[0])[1:-1],
        text,
    )
