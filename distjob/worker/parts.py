"""What a job remembers of its `delegate` calls, and which call of a later attempt continues one.

A *part* is one delegated job. A call is stored in its job before any part is accepted. It is
removed when all parts are done, and otherwise keeps those that are not.

A later attempt may list other VMs, so a call is recognised by its *position*: the handler's phase,
and the number of earlier calls of that attempt with the same phase, type and name. A call that
lists one of its parts continues it too. A call in a step continues only a call of that step.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Sequence

import msgspec

from distjob.errors import JobFailed, RecordError
from distjob.worker.rules import DETAILS, delegated_failure

MAX_NAMED_PARTS = 5
"""The error of a call names this many parts."""
MAX_CAUSE = 100
"""The characters that this error has for the public cause of each part."""


class Part(msgspec.Struct, omit_defaults=True):
    """One delegated job."""

    vm: str
    labels: dict[str, str] = {}
    ticket: str = ""
    """The job's ticket, once it is known to be accepted."""
    is_replaced: bool = False
    """A later attempt has other labels for the VM, so the part counts only if it was accepted."""
    state: str = ""
    """How the job has ended, or "given up". Empty until then."""
    cause: str = ""
    """The part of the job's error that a customer may see."""
    details: str = ""
    """The rest of the job's error."""

    @property
    def id(self) -> object:
        """A value that is equal for the parts of a call that request the same job."""
        return self.vm, frozenset(self.labels.items())

    @property
    def shown_name(self) -> str:
        """The name of the guest, if the labels have it, and otherwise that of the VM."""
        return self.labels.get("name") or self.vm


class Call(msgspec.Struct, omit_defaults=True, eq=False):
    """One call of `delegate`."""

    kind: str
    name: str
    phase: str
    number: int
    parts: list[Part]
    done: int = 0
    """How many parts are done, and are no longer in `parts`."""
    is_handled: bool = False
    """The call has raised its error, and the handler has gone on to another call or phase."""
    step: str = ""
    """The step that has made the call. The call is removed when that step has a result."""
    cleanup: int = 0
    """Which run of a marked cleanup has made the call, or 0. An abort does not apply to it."""

    @property
    def is_open(self) -> bool:
        """Whether a part has not ended."""
        return not all(part.state for part in self.parts)

    def continues(self, earlier: Call) -> bool:
        """Return whether this call repeats one of an earlier attempt."""
        if (self.kind, self.name, self.step) != (earlier.kind, earlier.name, earlier.step):
            return False
        if (self.phase, self.number) == (earlier.phase, earlier.number):
            # In a loop over the remaining VMs, the position of a handled call goes to other VMs.
            vms = {part.vm for part in self.parts}
            return not (earlier.is_handled and vms and vms.isdisjoint(p.vm for p in earlier.parts))
        return not {part.id for part in self.parts}.isdisjoint(part.id for part in earlier.parts)

    def is_fallback_for(self, failed: Call) -> bool:
        """Return whether this call tries the same work again for all VMs of a ``failed`` one."""
        is_same = (self.kind, self.name, self.phase) == (failed.kind, failed.name, failed.phase)
        return is_same and {part.vm for part in failed.parts} <= {part.vm for part in self.parts}

    def inherit(self, earlier: Call) -> None:
        """Add the parts of a call that this one continues."""
        parts, vms = {part.id: part for part in self.parts}, {part.vm for part in self.parts}
        new = len(parts.keys() - {part.id for part in earlier.parts})
        self.done += max(0, earlier.done - new)  # the handler may list the finished VMs again
        for part in earlier.parts:
            if part.vm in vms:
                part.is_replaced = part.id not in parts
            parts[part.id] = part
        self.parts = list(parts.values())

    def jobs(self) -> list[Part]:
        """Return one part for each job. A replaced part can share its job with the new part."""
        counted = (part for part in self.parts if part.ticket or not part.is_replaced)
        return list({(part.vm, part.ticket): part for part in counted}.values())

    def failed(self) -> list[Part]:
        """Return the parts that have ended without success, or were given up."""
        return [part for part in self.jobs() if part.state not in ("", "done")]

    def drop_finished(self) -> None:
        """Keep only the number of the parts that are done. The call must not be open."""
        self.done += len(self.jobs()) - len(failed := self.failed())
        self.parts = failed

    def drop_unnamed_errors(self) -> None:
        """Keep only the errors that `error` shows. The history has the others."""
        for part in self.failed()[MAX_NAMED_PARTS:]:
            part.cause = part.details = ""

    def error(self) -> JobFailed:
        """Return the error of a call with failed parts."""
        failed, names, details = self.failed(), [], dict[str, list[str]]()
        for part in failed[:MAX_NAMED_PARTS]:
            cause = f": {part.cause[:MAX_CAUSE]}" if part.cause else ""
            names.append(f"{part.shown_name} ({part.state}{cause})")
            if text := part.details or (part.cause if len(part.cause) > MAX_CAUSE else ""):
                details.setdefault(text, []).append(part.shown_name)
        text = f"{len(failed)} of {self.done + len(self.jobs())} jobs are not done: "
        text += ", ".join(names) + (", ..." if len(failed) > MAX_NAMED_PARTS else "")
        texts = "; ".join(f"{', '.join(guests)}: {each}" for each, guests in details.items())
        return delegated_failure(f"{text}{DETAILS}{texts}" if texts else text)


class _Extension(msgspec.Struct):
    delegated: str | None = None


def encode(calls: Sequence[Call]) -> str:
    """Return the field ``delegated`` of a job's extension data: JSON, zlib and then base64."""
    return base64.b64encode(zlib.compress(msgspec.json.encode(calls))).decode()


def decode(more: msgspec.Raw) -> list[Call] | None:
    """Return the calls in a job's extension data, or None if it has never stored any."""
    try:
        if not more or (text := msgspec.json.decode(more, type=_Extension).delegated) is None:
            return None
        return msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=list[Call])
    except (ValueError, zlib.error, msgspec.DecodeError) as error:
        raise RecordError(
            f"the list of delegated jobs is unreadable ({error}); upgrade this worker, or check the"
            " VMs and discard the job"
        ) from error
