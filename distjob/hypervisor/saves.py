"""Refuse the restore of a managed save if the guest has run since; see placement/saves.py.

libvirt restores the image whenever it starts a guest that has one, and then deletes the image.

If the store is unreachable at the save, the claim stays and protects the image until ``sync``
records it. An operator can release that claim first, for a fail-over. So the hook leaves a *note*
beside a new image until it is recorded. An image with a note but without the claim is outdated.

``virsh managedsave-edit`` changes an image's time, but not its size. Only a host with the claim can
save the guest. So on a host without the claim, an unknown image is outdated if it has the size of
an outdated one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from functools import partial
from pathlib import Path
from shlex import quote

from msgspec.structs import replace

from distjob._clients.internal import connections
from distjob.errors import WrongHost
from distjob.hypervisor.daemons import SYSTEM
from distjob.placement import saves
from distjob.placement.host import Host
from distjob.placement.machines import short_id
from distjob.placement.saves import Save, Saves

SYSTEM_FOLDER = Path("/var/lib/libvirt/qemu/save")


class Image:
    """The managed save of a guest, in a daemon's ``folder``. ``id`` is empty if there is none."""

    def __init__(self, folder: Path | None, vm: str, name: str) -> None:
        self._vm, self._name, self._time, self.id = vm, name, 0.0, ""
        self._file = (folder or Path()) / f"{name}.save"
        self._note = self._file.parent / f".distjob-{vm}"
        self._is_new = False
        if folder is not None:
            with suppress(OSError):
                status = self._file.stat()
                self._time, self.id = status.st_mtime, f"{status.st_mtime_ns}-{status.st_size}"

    def note(self, action: str, state: Path) -> None:
        """Leave the note at a release, unless the image was there at the start. It needs no store.

        ``state`` is the hook's folder. A full disk must not prevent the hook's request.
        """
        at_start = state / f"{self._vm}.save"
        with suppress(OSError):
            if self.id and action != "release":
                at_start.write_text(self.id)
            elif self.id and _read(at_start) != self.id:
                self._is_new = True
                self._note.write_text(self.id)

    def record(self, host: Host) -> Save | None:
        """Bring the image's record up to date, and return it. Call this before a release."""
        if not self.id:
            return None
        placement = host.identity.renamed(host.client.placement(self._vm), host.daemon)
        own = None if host.rival(placement) else placement.claim_of(host.name)
        noted = _read(self._note)
        is_unprotected = not (own or self._is_new) and self._has_size_of(noted)
        # A stored image can lack the mark of a later start, but that start's claim shows it. An
        # older claim may be left over from a migration.
        later = [one.host for one in placement.claims if one != own and one.since > self._time]

        def edit(old: Saves) -> Saves:
            alike = [one for key, one in old.items() if not own and self._has_size_of(key)]
            fresh = Save(_owner(host), outdated=is_unprotected and noted not in old)
            save = next((replace(one, owner=fresh.owner) for one in alike if one.outdated), fresh)
            new = saves.recorded(old, self.id, save)
            return new | saves.started({self.id: new[self.id]}, later[0]) if later else new

        result = host.update_saves(self._vm, edit).get(self.id)
        with suppress(OSError):  # the unit of sync cannot write here; the record takes precedence
            self._note.unlink()
        return result

    def start(self, host: Host, claim: Callable[[], None]) -> None:
        """Call ``claim`` for a boot or a restore. Raise WrongHost if the image is outdated."""
        self._check(self.record(host))
        claim()
        new = host.update_saves(
            self._vm, lambda old: saves.booted(old, host.name, _owner(host), self.id)
        )
        self._check(new.get(self.id))  # libvirt calls the hook's release after a refusal

    def supersede(self, host: Host) -> None:
        """Mark all images of the guest as outdated, after an incoming migration has claimed it."""
        self.record(host)
        host.update_saves(self._vm, lambda old: saves.started(old, host.name))

    def _has_size_of(self, image: str) -> bool:
        return _size_of(image) == _size_of(self.id)

    def _check(self, save: Save | None) -> None:
        if save is None or not save.outdated:
            return
        hosts = (save.started_on,) if save.started_on else ()
        event = f"host {hosts[0]!r} has started it" if hosts else "another host may have run it"
        raise WrongHost(
            f"guest {self._name!r} has a managed save here, but {event} since, so its disks may be"
            f" newer. If it has not run since this save, copy {quote(str(self._file))} now, and use"
            f" virsh restore later. In either case, run: virsh managedsave-remove {self._vm}",
            vm=self._vm,
            hosts=hosts,
        )


def record(host: Host, folder: Path | None, vm: str, name: str) -> None:
    """Record the guest's managed save, if it has one."""
    Image(folder, vm, name).record(host)


def is_saved_elsewhere(host: Host, vm: str) -> bool:
    """Return whether another host or daemon has a managed save that a start here would outdate."""
    records = host.update_saves(vm, lambda old: old).values()
    return any(not save.outdated and save.owner != _owner(host) for save in records)


def records_of(host: Host) -> dict[str, set[str]]:
    """Return the ids of this daemon's images that the store lists as current, by VM."""
    found = {}
    for shard in connections(host.client):
        for vm, records in shard.runner.run(saves.read_all(shard.state)).items():
            if own := {image for image, save in records.items() if save == Save(_owner(host))}:
                found[vm] = own
    return found


def forget_deleted(host: Host, folder: Path, records: Mapping[str, Set[str]]) -> None:
    """Remove ``records``, of guests that this daemon no longer has, unless they may be needed.

    An image without a record may be restored. So a record stays while ``folder`` may have its
    image, whose guest could be defined again. If the image was moved, its new host's ``sync``
    records it again, but could not know that it is outdated. So an outdated record always stays.
    """
    try:
        sizes = {str(file.stat().st_size) for file in folder.iterdir()} if records else set()
    except OSError:
        return
    for vm, images in records.items():
        if gone := {image for image in images if _size_of(image) not in sizes}:
            host.update_saves(vm, partial(_without_current, gone))


def _without_current(images: Set[str], old: Saves) -> Saves:
    return {image: save for image, save in old.items() if save.outdated or image not in images}


def _size_of(image: str) -> str:
    return image.rpartition("-")[2]


def folder_of(daemon: str | None, settings: Path | None) -> Path | None:
    """Return the folder of a daemon's images, given its name and the folder of its qemu.conf."""
    return settings and (SYSTEM_FOLDER if daemon == SYSTEM else settings / "qemu/save")


def _owner(host: Host) -> str:
    return f"{host.name} {short_id(host.identity.machine)} {host.daemon or ''}"


def _read(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(errors="replace")
    return ""
