"""Which calls the driver decides by its marker and libvirt's status file, without the agent."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from support.driver_calls import Caller, scripted_agent, status_text

pytestmark = pytest.mark.xdist_group("lock_driver")

VM, PID = "00ff10e0-52d1-4c6b-9a57-0f2c7d1e8a33", os.getpid()
status = partial(status_text, PID)
RUNNING, PAUSED = status("running"), status("paused", lockstate=True)
MIGRATING = status("running", "migration out", "begin3")
COPYING = status("paused", "migration out", "perform3", lockstate=True)
COPIED = status("paused", "migration out", "perform3_done", lockstate=True)
ARRIVING = status("paused", "migration in", "finish3")


@pytest.fixture(scope="module")
def built() -> Iterator[Caller]:
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder:
        yield Caller(Path(folder))


class Guest:
    """This process in the role of QEMU. Its agent allows everything."""

    def __init__(self, call: Caller) -> None:
        call.reset()
        self.call, self.key = call, call.markers.key_of(VM, PID)
        self.file = call.markers.folder / f"{self.key}.marker"

    def __call__(self, which: str, marker: str, text: str, state: str = "") -> tuple[str, str]:
        """Make a call. Return the verb that the agent got, and the marker afterwards."""
        self.call.save_status(text)
        if marker:
            self.file.write_text(marker)
        with scripted_agent(self.call.socket, [[b"+offer.1"]]) as requests:
            self.result = self.call(which, VM, PID, *[state] * bool(state))
        return requests[0][1].decode() if requests else "", self.call.markers.read(self.key).text


@pytest.fixture
def guest(built: Caller) -> Guest:
    return Guest(built)


RESUMES = {
    "after a pause": ("pause.1", PAUSED, "pause.1", "", "run"),
    "after another pause": ("pause.1", PAUSED, "pause.2", "resume", "run"),
    "after a pause under another driver": ("run", PAUSED, "0123-abc", "resume", "run"),
    "after a missed pause": ("run", status("paused"), "", "resume", "ask"),
    "boot": ("new", status("paused", "start"), "", "resume", "run"),
    "reboot of an older guest": ("", RUNNING, "", "", "run"),
    "reboot after a cancelled migration": ("source.1", RUNNING, "", "", "run"),
    "reboot of an older guest by a new daemon": ("", status("shutdown"), "", "", "run"),
    "reboot without a status": ("run", "", "", "", "run"),
    "reboot by a new daemon": ("run", status("paused").replace("user", "shutdown"), "", "", "run"),
    "status that has missed the pause": ("", RUNNING, "unknown", "resume", "run"),
    "disk for a paused guest": ("pause.1", PAUSED, "", "", "pause.1"),
    "source that seems to run": ("source.1700", MIGRATING, "", "resume", "run"),
    "source that has not sent all": ("source.1700", COPYING, "unknown", "", "source.1700"),
    "source of an earlier migration": ("source.17", COPYING, "unknown", "resume", "run"),
    "source that has sent all": ("source.1700", COPIED, "unknown", "resume", "run"),
    "paused source without an offer": ("pause.01700", COPYING, "unknown", "resume", "run"),
    "state that is the text of a marker": ("new", PAUSED, "new", "resume", "run"),
    "state that the status has saved": ("", status("running", lockstate=True), "1", "", "run"),
    "boot with a leftover state": (
        "new",
        status("paused", "start", lockstate=True),
        "",
        "resume",
        "run",
    ),
    "target with an unknown state": ("new", ARRIVING, "unknown", "", "run"),
    "target": ("offer.1", ARRIVING, "offer.1", "", "run"),
    "target of another offer": ("offer.1", ARRIVING, "offer.2", "resume", "run"),
    "target with a token's id": ("new", ARRIVING, "0123-abc", "resume", "run"),
    "target of a host without the driver": ("new", ARRIVING, "", "", "run"),
    "target with a leftover state": ("new", ARRIVING, "pause.1", "", "run"),
    "target of a paused guest": ("new", PAUSED, "pause.1", "resume", "run"),
}


@pytest.mark.parametrize("case", RESUMES)
def test_resume_asks_the_agent_unless_it_is_known_to_be_safe(guest: Guest, case: str) -> None:
    assert guest("acquire", *RESUMES[case][:3]) == RESUMES[case][3:]
    assert guest.result == "+"


UNKNOWN_FORMS = {
    "empty": "",
    "cut off": RUNNING.partition("<domain")[0],
    "another process": status_text(PID + 1, "running"),
    "another root": RUNNING.replace("domstatus", "status"),
    "other quotation marks": RUNNING.replace("'", '"'),
    "one line": RUNNING.partition("\n\n")[2].replace("\n", ""),
    "another job": MIGRATING.replace("migration out", "migration-out"),
    "another attribute": MIGRATING.replace(" async=", " kind="),
    "job on two lines": MIGRATING.replace("<job ", "<job\n"),
}


@pytest.mark.parametrize("form", UNKNOWN_FORMS)
def test_status_of_an_unknown_form_grants_nothing(guest: Guest, form: str) -> None:
    assert guest("release", "source.1700", UNKNOWN_FORMS[form]) == ("", "source.1700")
    assert guest("acquire", "source.1700", UNKNOWN_FORMS[form])[0] == "resume"


@pytest.mark.parametrize(
    ("marker", "text"),
    [("run", ""), ("", RUNNING), ("pause.1", RUNNING)],
    ids=["plain", "older", "resumed by QEMU"],
)
def test_pause_gets_a_new_state_and_keeps_it_at_the_second_call(guest, marker, text) -> None:
    _, state = guest("release", marker, text)
    assert (state[:6], len(state), guest.result) == ("pause.", 22, f"+{state}")
    assert guest("release", "", PAUSED) == ("", state)
    assert guest.result == f"+{state}"


@pytest.mark.parametrize(
    ("marker", "text", "after"),
    [
        ("source.1700", MIGRATING, "source.1700"),
        ("run", ARRIVING, "new"),
        ("pause.<", "", "pause.<"),
    ],
    ids=["switch-over", "failed cont", "damaged"],
)
def test_pause_of_a_copy_that_may_be_outdated_gets_no_right(guest, marker, text, after) -> None:
    assert guest("release", marker, text) == ("", after)
    assert guest.result == "+unknown"


def test_target_that_dies_in_its_resume_counts_as_having_run(built: Caller) -> None:
    built.reset()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as qemu:
        built.save_status(status_text(qemu.pid, "paused", "migration in", "finish3"))
        assert built("acquire", VM, qemu.pid) == "+"
        qemu.kill()
        os.waitid(os.P_PID, qemu.pid, os.WEXITED | os.WNOWAIT)
        assert built("release", VM, qemu.pid).startswith("+pause.")


@pytest.mark.parametrize(
    ("text", "verb"),
    [
        (status("paused", "start"), "start"),
        (status("paused", "migration in"), "receive"),
        ("", "receive"),
    ],
    ids=["boot", "target", "unknown"],
)
def test_start_gets_its_marker_from_the_agent(guest: Guest, text: str, verb: str) -> None:
    assert guest("spawn", "", text) == (verb, "offer.1")


def test_start_waits_for_the_status_of_its_own_process(guest: Guest) -> None:
    file = guest.call.status
    guest.call.save_status(status("paused", "start"))
    later = file.rename(file.with_suffix(".new"))
    os.mkfifo(file)
    with scripted_agent(guest.call.socket, [[b"+new"]]) as requests, ThreadPoolExecutor() as pool:
        pool.submit(guest.call, "spawn", VM, PID)
        with file.open("w") as first_read:
            later.replace(file)
            first_read.write(status_text(0, "paused", "start"))
    assert requests[0][1] == b"start"


def test_refused_start_has_never_run_and_refused_migration_keeps_the_marker(guest: Guest) -> None:
    with scripted_agent(guest.call.socket, [[b"-no"]] * 2):
        for which in "spawn", "inquire":
            assert guest.call(which, VM, PID).startswith("-")
            assert guest.call.markers.read(guest.key).text == "new"


def test_migration_begins_only_if_the_status_shows_it(guest: Guest) -> None:
    assert guest("inquire", "run", RUNNING) == ("", "run")
    assert "libvirt has not saved this migration" in guest.result
    assert guest("inquire", "run", MIGRATING) == ("migrate", "source.1700")


@pytest.mark.parametrize(
    ("which", "text", "state", "result"),
    [
        ("spawn", "", "", "-"),
        ("inquire", MIGRATING, "", "-"),
        ("acquire", ARRIVING, "offer.1", "-"),
        ("acquire", RUNNING, "", "+"),
        ("release", RUNNING, "", "+unknown"),
    ],
    ids=["start", "migration", "resume", "reboot", "pause"],
)
def test_marker_that_cannot_be_changed_refuses_only_a_guest_that_does_not_run(
    guest, tmp_path, which, text, state, result
) -> None:
    guest.file.symlink_to(tmp_path / "marker")  # the driver does not write through a link
    assert guest(which, "offer.1", text, state)[1] == "offer.1"
    assert guest.result.startswith(result)


@pytest.mark.third_tier
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a file system")
@pytest.mark.parametrize(
    ("options", "verb"),
    [("size=8m", ""), ("size=4k", "resume"), ("nr_inodes=2", "resume"), ("ro", "resume")],
)
def test_phase_is_not_trusted_if_libvirt_cannot_save_it(guest: Guest, options, verb) -> None:
    script = (
        f'cd {guest.call.status.parent}; mount -t tmpfs -o size=8m none "$PWD"; cp web.xml "$PWD";'
        f' mount -o remount,{options} "$PWD"; exec "$@"'
    )
    guest.call.prefix = "unshare", "--mount", "sh", "-ec", script, "sh"
    assert guest("acquire", "source.1700", COPYING, "unknown")[0] == verb
