"""Tell from its effect whether the long call of an earlier owner has done its work.

Before a call in a block, `observe` describes the thing that the call will change, and the job keeps
that text with the call's `fingerprint`. Only a change since then is evidence, so the result of an
older call never counts. These functions block. Migrations have their own rules, in evidence.py.
"""

from __future__ import annotations

import errno
import hashlib
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum, auto

import libvirt

from distjob._virt.xml import Element, is_at, walk
from distjob.errors import OutcomeUnknown
from distjob.libvirt._calls import domain_xml
from distjob.libvirt._calls.calls import as_integer
from distjob.libvirt._calls.errors import convert
from distjob.libvirt._calls.proxy import PlannedCall, has_error_code
from distjob.libvirt._long.hosts import completed_job, find_domain, is_active
from distjob.libvirt._process.native import Direct
from distjob.libvirt._process.polls import quietly
from distjob.rules.jobs import AsyncJob

_SAVED = [libvirt.VIR_DOMAIN_SHUTOFF, libvirt.VIR_DOMAIN_SHUTOFF_SAVED]
_DUMPED = [libvirt.VIR_DOMAIN_SHUTOFF, libvirt.VIR_DOMAIN_SHUTOFF_CRASHED]
_RESTORED = (
    [libvirt.VIR_DOMAIN_RUNNING, libvirt.VIR_DOMAIN_RUNNING_RESTORED],
    [libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_MIGRATION],
)
_BACKUP_EXISTS = re.compile(r"store '.*' for backup of '.*' exists|moment .* already exists")
"""libvirt's refusals of an existing target and checkpoint. Their codes have other causes too."""


class Verdict(Enum):
    """The meaning of the evidence."""

    DONE = auto()
    NOT_DONE = auto()
    UNKNOWN = auto()


def fingerprint(call: PlannedCall) -> str:
    """Return a hash of a call and its arguments, which can be long or contain a secret."""
    given = {name: value for name, value in call.arguments.items() if value not in (None, 0)}
    return digest({"": call.label, **given})


def digest(value: object) -> str:
    """Return a hash that is the same in every process. Only plain values count."""
    if isinstance(value, Mapping):
        text = repr(sorted((str(key), digest(item)) for key, item in value.items()))
    elif isinstance(value, libvirt.virDomainSnapshot):
        text = repr(value.getName())
    else:
        text = repr(value) if isinstance(value, str | int) else ""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def observe(call: PlannedCall, vm: str) -> str:
    """Describe in one word what ``call`` is about to change. Return "" if libvirt cannot say."""
    with suppress(libvirt.libvirtError), quietly(call.conn):
        return _observe(call, vm, find_domain(call.conn, vm))
    return ""


def _observe(call: PlannedCall, vm: str, domain: Direct | None) -> str:
    if domain is None:
        return "off"
    if call.needs.kind in (AsyncJob.BACKUP, AsyncJob.DUMP):
        return digest(completed_job(domain))
    if name := _snapshot_name(call):
        return "present" if name in domain.snapshotListNames() else "absent"
    if not is_active(domain):
        return "off"
    if call.needs.kind is not AsyncJob.SAVE:
        return "on"
    if (path := _save_path(call)) is not None:
        return _observe_file(call.conn, path)
    return "on" if _has_image(call, vm, domain) is False else "on+image"


def _observe_file(conn: Direct, path: object) -> str:
    """Find out whether a file exists on the daemon's host. Opening it would hang for a FIFO."""
    try:
        conn.saveImageGetXMLDesc(f"{path}/distjob")  # ENOTDIR if the file exists
    except ValueError:  # the call itself reports an invalid path
        return ""
    except libvirt.libvirtError as error:
        if has_error_code(error, "VIR_ERR_NO_SUPPORT"):
            return ""
        if has_error_code(error, "VIR_ERR_SYSTEM_ERROR") and error.get_int1() == errno.ENOENT:
            return "on"
    return "on+file"


def _save_path(call: PlannedCall) -> object:
    """Return the target of a save, or None for a managed save."""
    params = call.arguments.get("params")
    return params.get("file") if isinstance(params, Mapping) else call.arguments.get("to")


def judge(call: PlannedCall, vm: str, before: str) -> tuple[Verdict, object]:
    """Return whether the work of ``call`` is done, and if so the call's result.

    ``before`` is the result of `observe`, or "" if the job has none. libvirt must run no job.
    """
    try:
        with quietly(call.conn):
            if not _is_revert(call):
                return _judge(call, vm, find_domain(call.conn, vm), before)
    except libvirt.libvirtError as error:
        if not has_error_code(error, "VIR_ERR_NO_SUPPORT"):
            raise
    return Verdict.UNKNOWN, None


def _judge(
    call: PlannedCall, vm: str, domain: Direct | None, before: str
) -> tuple[Verdict, object]:
    if call.needs.kind is AsyncJob.SAVE:
        return _judge_save(call, vm, domain, before), 0
    if call.needs.kind is AsyncJob.START:
        returns_domain = call.label.startswith(("virDomainCreateXML", "virDomainCreateLinux"))
        return _judge_start(call, domain, before), domain.raw if domain and returns_domain else 0
    if domain is None or not before:
        return Verdict.UNKNOWN, None
    if call.needs.kind is AsyncJob.SNAPSHOT:
        return _judge_snapshot(call, domain, before, _observe(call, vm, domain))
    verdict = _judge_by_statistics(call, domain, before)
    # A backup's statistics name no target, so they count only in `refusal_shows_success`.
    is_unproven = verdict is Verdict.DONE and call.needs.kind is AsyncJob.BACKUP
    return Verdict.UNKNOWN if is_unproven else verdict, 0


def refusal_shows_success(
    call: PlannedCall, domain: Direct | None, evidence: tuple[str, str], refusal: str
) -> bool:
    """Return whether a backup has succeeded since ``evidence``, and the call's target exists."""
    arguments, before = evidence
    is_recorded = call.needs.kind is AsyncJob.BACKUP and arguments == fingerprint(call)
    if domain is not None and is_recorded and before and _BACKUP_EXISTS.search(refusal):
        with suppress(libvirt.libvirtError):
            return _judge_by_statistics(call, domain, before) is Verdict.DONE
    return False


def running_backup_serves(call: PlannedCall, domain: Direct | None) -> bool | None:
    """Return whether the running backup has the mode of ``call`` and, if it pushes, its targets.

    The result is None if libvirt describes no backup.
    """
    with suppress(libvirt.libvirtError), quietly(call.conn):
        if domain is not None:
            running, wanted = domain.backupGetXMLDesc(), call.arguments.get("backupXML")
            return _is_pull(running) == _is_pull(wanted) and _targets(wanted) <= _targets(running)
    return None


def is_pull_backup(call: PlannedCall) -> bool:
    """Return whether ``call`` begins a backup that runs until the program ends it."""
    return _is_pull(call.arguments.get("backupXML"))


def _judge_save(call: PlannedCall, vm: str, domain: Direct | None, before: str) -> Verdict:
    if before == "off" or is_active(domain):
        return Verdict.NOT_DONE
    if before == "on+file":  # libvirt does not tell an older image from a new one
        return Verdict.UNKNOWN
    has_image = _has_image(call, vm, domain)
    # The reason is lost with a transient guest and at the daemon's restart.
    is_saved = domain is not None and list(domain.state()) == _SAVED
    if domain is not None and _save_path(call) is not None and domain.hasManagedSaveImage():
        is_saved = False  # by another call
    if (is_saved and has_image is not False) or (has_image and before == "on"):
        return Verdict.DONE
    return Verdict.UNKNOWN


def _has_image(call: PlannedCall, vm: str, domain: Direct | None) -> bool | None:
    """Return whether the target of a save is a complete image of the guest; None if unknown."""
    try:
        if (path := _save_path(call)) is not None:
            return domain_xml.identity_of(call.conn.saveImageGetXMLDesc(path))[0] == vm
        # After its restart, the daemon takes an incomplete file for an image until it reads it.
        return bool(domain and domain.hasManagedSaveImage() and domain.managedSaveGetXMLDesc())
    except (TypeError, ValueError):  # the call itself reports an invalid path
        return None
    except libvirt.libvirtError as error:
        return None if has_error_code(error, "VIR_ERR_NO_SUPPORT") else False


def _judge_start(call: PlannedCall, domain: Direct | None, before: str) -> Verdict:
    if before == "on" or domain is None or not is_active(domain):
        return Verdict.NOT_DONE
    is_anothers = (
        call.label.startswith("virDomainRestore") and list(domain.state()) not in _RESTORED
    )
    return Verdict.DONE if before and not is_anothers else Verdict.UNKNOWN


def _judge_snapshot(
    call: PlannedCall, domain: Direct, before: str, now: str
) -> tuple[Verdict, object]:
    if call.label == "virDomainSnapshotDelete":
        return Verdict.DONE if (before, now) == ("present", "absent") else Verdict.NOT_DONE, 0
    name = _snapshot_name(call)
    if not name or _has_flag(call, libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA):
        return Verdict.UNKNOWN, None
    if (before, now) == ("absent", "present"):
        return Verdict.DONE, domain.snapshotLookupByName(name)
    return Verdict.NOT_DONE, None


def _judge_by_statistics(call: PlannedCall, domain: Direct, before: str) -> Verdict:
    is_dump, stats = call.needs.kind is AsyncJob.DUMP, completed_job(domain)
    dump, backup = libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP, libvirt.VIR_DOMAIN_JOB_OPERATION_BACKUP
    if stats.get("operation") != (dump if is_dump else backup) or digest(stats) == before:
        return Verdict.UNKNOWN
    if stats["type"] != libvirt.VIR_DOMAIN_JOB_COMPLETED:
        return Verdict.NOT_DONE
    if is_dump:  # its statistics are written before its file is closed, which can fail
        is_dumped = _has_flag(call, libvirt.VIR_DUMP_CRASH) and list(domain.state()) == _DUMPED
        return Verdict.DONE if is_dumped else Verdict.UNKNOWN
    # A pull-mode backup "succeeds" whether or not the program has read the data.
    return Verdict.UNKNOWN if is_pull_backup(call) else Verdict.DONE


def _is_revert(call: PlannedCall) -> bool:
    return call.label == "virDomainRevertToSnapshot"


def _has_flag(call: PlannedCall, flag: int) -> bool:
    return bool(as_integer(call.arguments.get("flags")) & flag)


def _snapshot_name(call: PlannedCall) -> str:
    """Return the name of the snapshot that ``call`` creates or deletes, if it has one."""
    if isinstance(snapshot := call.arguments.get("self"), libvirt.virDomainSnapshot):
        return str(snapshot.getName())
    return next(iter(_select(call.arguments.get("xmlDesc"), Element.text, "name")), "")


def _is_pull(xml: object) -> bool:
    return "pull" in _select(xml, lambda root: root.attributes.get("mode", ""))


def _targets(xml: object) -> set[str]:
    def path_of(target: Element) -> str:
        return target.attributes.get("file") or target.attributes.get("dev", "")

    return set(_select(xml, path_of, "disks", "disk", "target"))


def _select(xml: object, read: Callable[[Element], str], *names: str) -> list[str]:
    """Apply ``read`` to each element at the path ``names`` below the root."""
    found: list[str] = []

    def visit(path: list[Element]) -> None:
        if is_at(path, *names) if names else len(path) == 1:
            found.append(read(path[-1]))

    if isinstance(xml, str):
        with suppress(ValueError):  # libvirt reports it
            walk(xml.encode(), visit)
    return found


def unknown_outcome(vm: str, job: str, reason: object) -> Exception:
    """Return the error for work that may have succeeded."""
    text = f"VM {vm!r}: {job} may have succeeded; check its result, then discard the job: {reason}"
    return convert(OutcomeUnknown(text, vm=vm, job=job))
