"""The order of saves, starts and releases on two hosts decides whether an image is restored."""

from __future__ import annotations

import fcntl
import os
import time
import uuid
from functools import partial
from types import SimpleNamespace

import pytest

from distjob import BackendUnavailable, WrongHost
from distjob.hypervisor import incoming
from distjob.hypervisor.deleted_guests import clean_up
from distjob.hypervisor.saves import Image
from distjob.placement.host import Host
from support.store_requests import fail_once


class Daemon:
    """Makes the calls of the hook for one guest."""

    def __init__(self, jobs, folder):
        self.host, self.file = Host(jobs, folder.name), folder / "web.save"
        folder.mkdir()

    def image(self, action=None):
        image = Image(self.file.parent, "vm", "web")
        if action:
            image.note(action, self.file.parent)
        return image

    def start(self):
        self.image("start").start(self.host, partial(self.host.start, "vm", "web"))
        self.file.unlink(missing_ok=True)

    def stop(self):
        self.image("release").record(self.host)
        self.host.release("vm")

    def write_image(self):
        self.file.touch()
        os.utime(self.file, ns=(0, time.time_ns()))


@pytest.fixture
def a(jobs, tmp_path):
    """Return a host whose guest has been saved, before the hook's release."""
    (a := Daemon(jobs, tmp_path / "a")).start()
    a.write_image()
    return a


@pytest.fixture
def b(jobs, tmp_path):
    return Daemon(jobs, tmp_path / "b")


def test_restore_leaves_no_record_and_no_note(a):
    a.stop(), a.start()
    assert a.host.update_saves("vm", dict) == {}
    assert not list(a.file.parent.glob(".distjob*"))


def test_only_the_latest_of_two_images_is_restored(a, b, jobs):
    a.stop(), b.start(), b.write_image(), b.stop()
    with pytest.raises(WrongHost, match="host 'b' has started it"):
        a.start()
    assert jobs.placements() == []
    a.stop(), b.start()


def test_run_between_the_check_and_the_claim_is_seen(a, b):
    a.stop()
    with pytest.raises(WrongHost, match="host 'b' has started it"):
        a.image().start(a.host, lambda: (b.start(), b.stop(), a.host.start("vm", "web")))


def test_image_in_a_shared_folder_is_restored_by_any_host(a, b):
    a.stop()
    b.file = a.file
    b.start()
    assert a.host.update_saves("vm", dict) == {}


def test_unchecked_start_outdates_the_image_when_it_is_claimed(a, b):
    a.stop(), b.host.confirm("vm", "web"), b.stop()
    with pytest.raises(WrongHost, match="host 'b' has started it"):
        a.start()


def test_later_claim_without_a_mark_outdates_the_image(a, b):
    a.stop(), b.host.start("vm", "web"), a.image().record(a.host), b.stop()
    with pytest.raises(WrongHost, match="host 'b' has started it"):
        a.start()


def test_leftover_claim_does_not_outdate_the_image(a, b, jobs):
    b.host.start("vm", "web", incoming=True)
    a.write_image(), a.stop(), b.stop(), a.start()
    assert jobs.placement("vm").hosts == ("a",)


def test_image_without_a_record_is_restored_after_a_refusal_in_an_outage(b, jobs):
    b.write_image(), b.image("start"), b.image("release"), b.start()
    assert jobs.placement("vm").hosts == ("b",)


def test_new_image_is_current_even_if_its_claim_was_lost(a, jobs):
    a.host.release("vm"), a.stop(), a.start()
    assert jobs.placement("vm").hosts == ("a",)


def test_current_image_can_be_copied_to_the_host_of_an_outdated_one(a, b, jobs):
    a.stop(), b.start(), b.file.write_text("later"), b.stop(), a.file.write_text("later"), a.start()
    assert jobs.placement("vm").hosts == ("a",)


@pytest.mark.parametrize("then", ["nothing", "rename", "failed start"])
def test_edited_image_stays_outdated(a, b, jobs, then):
    a.stop(), b.start(), b.stop(), a.write_image()
    if then == "rename":
        a.host = Host(jobs, "new")
    elif then == "failed start":
        a.stop()
    for _ in range(2):
        with pytest.raises(WrongHost, match="host 'b' has started it"):
            a.start()
        a.stop()


def test_new_save_replaces_an_outdated_one(a, b, jobs):
    a.stop(), b.start(), b.stop(), a.host.confirm("vm", "web"), a.write_image(), a.stop(), a.start()
    assert jobs.placement("vm").hosts == ("a",)


def test_image_stays_outdated_after_an_incoming_migration(a, b):
    a.stop(), b.host.start("vm", "web"), a.host.start("vm", "web", incoming=True), b.stop()
    a.image("incoming").supersede(a.host), a.stop()
    with pytest.raises(WrongHost, match="host 'a' has started it"):
        a.start()


def test_image_from_an_outage_is_outdated_after_its_claim_was_taken(a, b, jobs):
    a.image("release"), jobs.release_claim("vm", "a", powered_off=True), a.write_image()
    b.start(), b.write_image(), b.stop()
    with pytest.raises(WrongHost, match="may have run it"):
        a.start()


def test_unanswered_record_is_settled_so_that_it_cannot_arrive_late(a, jobs, monkeypatch):
    settled, lost = [], BackendUnavailable("no reply", unanswered=True)
    fail_once(monkeypatch, jobs._store, "commit_range", lost)
    monkeypatch.setattr(jobs._store, "settle", settled.append)
    a.stop()
    assert settled


def test_edited_image_is_restored_if_sync_has_recorded_it_and_left_the_note(a, jobs):
    a.stop()
    a.image("release")  # the unit of sync cannot delete the note
    a.write_image(), a.start()
    assert jobs.placement("vm").hosts == ("a",)


@pytest.mark.parametrize("reason", [None, "defined", "image", "edited image", "ran", "folder"])
def test_record_of_a_deleted_guest_is_removed_unless_it_may_be_needed(a, b, tmp_path, reason):
    a.stop()
    if reason == "ran":
        b.start(), b.stop()
    if reason == "edited image":
        a.write_image()
    elif reason != "image":
        a.file.unlink()
    for file in a.file.parent.glob("vm.*"):
        file.unlink()
    guests = [SimpleNamespace(UUIDString=lambda: "vm", name=lambda: "web")] * (reason == "defined")
    folder = tmp_path / "unmounted" if reason == "folder" else a.file.parent
    clean_up(tmp_path, a.host, SimpleNamespace(listAllDomains=lambda: guests), folder)
    assert bool(a.host.update_saves("vm", dict)) == bool(reason)


def test_record_stays_if_it_becomes_outdated_during_the_cleanup(a, b, tmp_path):
    def list_guests():
        b.start(), b.stop()
        return []

    a.stop(), a.file.unlink()
    clean_up(tmp_path, a.host, SimpleNamespace(listAllDomains=list_guests), a.file.parent)
    assert a.host.update_saves("vm", dict)


def test_record_of_another_host_stays(a, b, tmp_path):
    a.stop()
    clean_up(tmp_path, b.host, SimpleNamespace(listAllDomains=list), b.file.parent)
    assert a.host.update_saves("vm", dict)


def test_file_of_a_deleted_guest_stays_while_it_is_recent_or_locked(b, tmp_path):
    old, recent, locked = (tmp_path / str(uuid.uuid4()) for _ in range(3))
    old.touch(), recent.touch(), locked.touch(), (other := tmp_path / "outage").touch()
    for file in old, locked, other:
        os.utime(file, (0, 0))
    with locked.open() as stream:
        fcntl.flock(stream, fcntl.LOCK_EX)
        clean_up(tmp_path, b.host, SimpleNamespace(listAllDomains=list), None)
    assert [file.exists() for file in (old, recent, locked, other)] == [False, True, True, True]
    clean_up(tmp_path, b.host, SimpleNamespace(listAllDomains=pytest.fail), None)  # too soon


def test_hook_does_not_keep_the_lock_of_a_removed_file(tmp_path, monkeypatch):
    def remove_first(*args, flock=fcntl.flock):
        monkeypatch.undo()
        path.unlink()
        flock(*args)

    path = tmp_path / "guest"
    monkeypatch.setattr(fcntl, "flock", remove_first)
    with open(incoming._open_locked(path)) as stream:  # noqa: PTH123  a descriptor
        assert os.fstat(stream.fileno()).st_ino == path.stat().st_ino
