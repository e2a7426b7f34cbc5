"""``distjob placement``: show the hosts on which guests run, and release a dead host's claims."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import click
import msgspec

from distjob._clients.internal import run_with_vms_of_shard
from distjob.cli.advice import AdvisingGroup
from distjob.cli.names import resolve
from distjob.cli.options.store import Source, group_options, location_suffix, store_options
from distjob.cli.options.types import Line
from distjob.cli.output import (
    EX_DATAERR,
    closing_client,
    exit_on_signals,
    fail,
    known_names,
    mute_controller_warnings,
    mute_evictions,
    print_message,
    print_note,
    print_result,
    printable,
)
from distjob.cli.output.rows import natural_key
from distjob.config import Settings
from distjob.config._selection import load_selected
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, read_variables
from distjob.placement.conflicts import explain_stranded, stranded_hosts
from distjob.placement.given_up import end_or_report
from distjob.placement.host import format_time
from distjob.placement.machines import by_machine, short_id
from distjob.placement.protocol import release_all
from distjob.placement.rules import Claim, Placement
from distjob.sync.client import Client, connect

_COLUMNS = ("vm", "name", "host", "since", "state")
_json_option = click.option("--json", "json_", is_flag=True, help="Print a JSON array.")


@click.group(cls=AdvisingGroup)
@group_options
def placement() -> None:
    """Show on which host each guest runs.

    \b
        distjob placement ls
        distjob placement show web-1

    A claim is an entry in the store that says that a host runs a guest. libvirt's hook on each host
    claims a guest before it starts, and refuses the start if another host has a claim. The hook
    releases the claim after the guest has stopped. A claim never expires.

    Without --config, --store or DISTJOB_CONFIG, the store is that of this host's hook.
    """


@placement.command()
@click.option("--host", type=Line(), metavar="NAME", help="Only the guests that this host claims.")
@_json_option
@store_options
def ls(host: str | None, json_: bool, source: Source) -> None:
    """List the claims of all guests.

    \b
        distjob placement ls --host host-a

    The column "vm" is the guest's UUID, and "name" is its name in libvirt. The state is "active",
    "migrating", "leftover" (the migration is over), "duplicated" (on several hosts outside a
    migration), "stranded" (a migration has left this copy paused), "outdated" (the lock driver does
    not let this copy run again), or "unreadable" (the guest's record in the store cannot be
    decoded). If stdout is not a terminal, the output is tab-separated.

    Exit codes: 0 on success; 65 if a record is unreadable.
    """
    mute_controller_warnings()
    settings = _load(source)
    with connect(settings) as client:
        found = client.placements(host=host)
    _print(found, f"no guest is claimed{location_suffix(settings)}", json_=json_)


@placement.command()
@click.argument("vm")
@_json_option
@store_options
def show(vm: str, json_: bool, source: Source) -> None:
    """Show the claims of one guest.

    \b
        distjob placement show web-1

    VM is the guest's UUID or its name in libvirt.
    """
    mute_controller_warnings()
    settings = _load(source)
    with connect(settings) as client:
        found = client.placement(resolve(client, vm, by_label=True))
    _print([found], f"no host claims VM {vm!r}{location_suffix(settings)}", json_=json_)


@placement.command()
@click.argument("vm", required=False)
@click.option(
    "--host", type=Line(), required=True, metavar="NAME", help="The host that has the claim."
)
@click.option("--all", "all_", is_flag=True, help="Release all claims of the host.")
@click.option(
    "--machine",
    metavar="ID",
    help="With --all, only this one of several machines with that name. Errors give the ID.",
)
@click.option("--powered-off", is_flag=True, help="Confirm that the host is powered off.")
@store_options
def release(
    vm: str | None, *, host: str, all_: bool, machine: str | None, powered_off: bool, source: Source
) -> None:
    """Release the claims of a powered-off host.

    \b
        distjob placement release web-1 --host host-a --powered-off
        distjob placement release --host host-a --all --powered-off

    Other hosts can then start the guests. Fence the host first: if it is only unreachable, its
    guests still write to their disks. On a host that is up, use "distjob libvirt sync" instead.

    This also removes the host's token of the lock driver, so that a paused copy on another host
    can be resumed. That copy does not know what the guest has since written to its disks.

    A migration that the workers have given up is ended if that is safe. The host's other given-up
    jobs are named on stderr, with the remedy.

    VM is the guest's UUID or its name in libvirt.

    Exit codes: 0 on success, also if --all finds no claim; 1 if the host has neither a claim on VM
    nor its token.
    """
    if all_ == (vm is not None):
        raise click.UsageError("give either VM or --all")
    if machine is not None and not all_:
        raise click.UsageError("--machine needs --all")
    if not powered_off:
        raise click.UsageError(
            f"host {host!r} may still run its guests. Power it off, then add --powered-off"
        )
    mute_evictions()
    mute_controller_warnings()
    with exit_on_signals(), closing_client(connect(_load(source))) as client:
        if vm is None:
            if machine is None:
                former = client.release_claims(host, powered_off=True)
            else:
                former = _release_machine(client, host, machine)
            known_names().update({one.vm: one.name for one in former})
            released = [one.vm for one in former]
        else:
            vm = resolve(client, vm)
            if not client.release_claim(vm, host, powered_off=True):
                fail(f"host {host!r} has no claim on VM {vm!r}; see distjob placement ls", 1)
            released = [vm]
    for name in released:
        print_result(f"VM {name!r}: released the claim of host {host!r}")
    if not released:
        print_note(f"host {host!r} has no claims" + (f" of machine {machine!r}" if machine else ""))


def _load(source: Source) -> Settings:
    """Load the settings. On a host with the hook, the default is the store that has its claims."""
    # Unlike Path.exists, this does not raise for a user who may not enter libvirt's folder.
    if source is None and os.access(SETTINGS_FILE, os.F_OK):
        return HostSettings(read_variables(SETTINGS_FILE)).store()
    return load_selected(source)


def _release_machine(client: Client, host: str, machine: str) -> list[Placement]:
    """Release the claims of the machine that has a fingerprint with the id ``machine``."""
    chosen = {}
    for group in by_machine(client.placements(host=host), host).values():
        claims = (one.claim_of(host) for one in group)
        if machine in {short_id(claim.machine) for claim in claims if claim}:
            chosen = {one.vm: one for one in group}
    shards = run_with_vms_of_shard(
        client, chosen, lambda state, vms: release_all(state, host, [chosen[vm] for vm in vms])
    )
    released = {one.vm: one for shard in shards for one in shard}
    run_with_vms_of_shard(client, released, lambda state, vms: end_or_report(state, host, vms))
    return list(released.values())


def _print(placements: Sequence[Placement], if_empty: str, *, json_: bool) -> None:
    """Print one line for each claim. Exit with `EX_DATAERR` if a record is unreadable."""
    rows = [row for one in placements for row in _rows(one)]
    if json_:
        documents = [msgspec.structs.asdict(one) | _json_fields(one) for one in placements]
        click.echo(msgspec.json.format(msgspec.json.encode(documents)))
    elif not rows:
        print_note(if_empty)
    elif sys.stdout.isatty():
        rows.sort(key=lambda row: natural_key(row[_COLUMNS.index("name")]))
        widths = [max(map(len, column)) for column in zip(_COLUMNS, *rows, strict=True)]
        for row in (_COLUMNS, *rows):
            click.echo("  ".join(map(str.ljust, row, widths)).rstrip())
    else:
        click.echo("\n".join("\t".join(row) for row in (_COLUMNS, *rows)))
    for one in placements:
        for host in stranded_hosts(one):
            print_message(explain_stranded(one, host))
    errors = [one.unreadable for one in placements if one.unreadable]
    for error in errors:
        print_message(error)
    if errors:
        sys.exit(EX_DATAERR)


def _json_fields(one: Placement) -> dict[str, object]:
    """Return the ``claims`` and ``duplicated`` fields of a placement's JSON object.

    The claims become dicts, because msgspec would omit a claim's fields that have default values.
    """
    return {"claims": list(map(msgspec.structs.asdict, one.claims)), "duplicated": one.duplicated}


def _rows(one: Placement) -> list[tuple[str, ...]]:
    if one.unreadable:
        return [(printable(one.vm), "-", "-", "-", "unreadable")]
    return [
        (*map(printable, (one.vm, one.name, each.host)), format_time(each.since), _state(one, each))
        for each in one.claims
    ]


def _state(one: Placement, claim: Claim) -> str:
    if claim.host in one.outdated:
        return "outdated"
    if claim.stranded:
        return "stranded"
    if claim.migrating:
        is_over = any(not (each.migrating or each.stranded) for each in one.claims)
        return "leftover" if is_over else "migrating"
    return "duplicated" if one.duplicated else "active"
