"""Resolve the libvirt name of a guest to its UUID, under which distjob keeps the guest's jobs.

The sources are the placements, the ``name`` labels of jobs, and the libvirt daemon that
``LIBVIRT_DEFAULT_URI`` names. A name that none of them knows is used as it is, because a VM in
distjob can have any name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import closing

import click

from distjob.cli.options import LITERAL
from distjob.cli.output import print_message
from distjob.client import Client
from distjob.errors import BackendUnavailable, BadRequest, RecordError
from distjob.protocol.names import find_named
from distjob.rules.labels import as_label
from distjob.sharded import ShardRouter
from distjob.validation import check_vm

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.ASCII | re.IGNORECASE)


def resolve(client: Client, name: str) -> str:
    """Return the VM whose existing jobs a command shows or changes.

    A busy VM of exactly this name takes precedence over a guest.

    Raises:
        BadRequest: The name is invalid, or several guests have it.
    """
    if _is_literal(name) or _is_busy(client, name):
        return name
    return _find_guest(client, name) or name


def resolve_for_begin(client: Client, names: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return the VMs on which a command begins jobs, in order, each with the labels for its job.

    The job of a guest is labelled with the guest's name. The name then resolves to the same VM for
    as long as the job lasts, even if the guest stops.

    Raises:
        BadRequest: A name is invalid or ambiguous, or two of them name the same VM.
    """
    vms: dict[str, dict[str, str]] = {}
    for name in names:
        guest = None if _is_literal(name) else _find_guest(client, name)
        if guest and _is_busy(client, name):  # a job on either would not exclude those of the other
            raise BadRequest(
                f"{name!r} is ambiguous: it is the name of the guest {guest}, and of another VM"
                " that has jobs. Give the UUID for the guest, or --literal for the other VM"
            )
        if (guest or name) in vms:
            raise BadRequest(f"VM {guest or name!r} is given more than once, by name and by UUID")
        vms[guest or name] = {"name": as_label(name)} if guest else {}
    return vms


def _is_literal(name: str) -> bool:
    """Return whether to skip the search. libvirt's hook relies on this for a UUID."""
    return bool(_UUID.fullmatch(name) or click.get_current_context().meta.get(LITERAL))


def _is_busy(client: Client, vm: str) -> bool:
    try:
        return not client.status(vm).idle
    except RecordError:  # the command reports the unreadable record
        return True


def _find_guest(client: Client, name: str) -> str | None:
    """Return the UUID of the only guest that is named ``name``, or None if there is none."""
    found = _search_store(client, check_vm(name)) | _search_libvirt(name)
    guests = sorted(filter(_UUID.fullmatch, found))
    if len(guests) > 1:
        raise BadRequest(
            f"{name!r} is ambiguous: it is the name of the guests {', '.join(guests)}. Give a UUID"
        )
    return guests[0] if guests else None


def _search_store(client: Client, name: str) -> set[str]:
    router = client._router  # noqa: SLF001
    found: set[str] = set()
    try:
        for connection in router.open_all():
            found |= connection.runner.run(find_named(connection.state, name))
    except BackendUnavailable as error:
        if not isinstance(router, ShardRouter):
            raise
        # A failed shard must not stop the commands on the VMs of the other shards.
        print_message(f"cannot search all shards for a guest named {name!r}: {error}")
    return found


def _search_libvirt(name: str) -> set[str]:
    """Ask libvirt only if the user has chosen a daemon; a default connection could start one."""
    if not (uri := os.environ.get("LIBVIRT_DEFAULT_URI")):
        return set()
    try:
        import libvirt
    except ImportError:
        print_message(f"cannot ask libvirt for a guest named {name!r}: libvirt-python is missing")
        return set()
    libvirt.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
    try:
        with closing(libvirt.openReadOnly(uri)) as conn:
            return {conn.lookupByName(name).UUIDString()}
    except libvirt.libvirtError as error:
        if error.get_error_code() != libvirt.VIR_ERR_NO_DOMAIN:
            print_message(f"cannot ask libvirt for a guest named {name!r}: {error}")
        return set()
