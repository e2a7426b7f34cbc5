"""The runbooks for claims leave one running copy of a guest, on real daemons."""

from contextlib import ExitStack, contextmanager

import pytest

from support.driver_lab import LOST_CALL, OFF, PAUSED, RUNNING, WAIT, started_lab
from support.runbooks import Terminal, runbook
from support.wait import until

pytestmark = [pytest.mark.xdist_group("runbooks"), pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def lab(redis_server):
    with started_lab(redis_server) as lab:
        yield lab


def terminal(host):
    """Return a shell that has the host's /etc/libvirt, and its private daemon as the default."""

    def on_host(command):
        *shell, script = command
        # sync ignores LIBVIRT_DEFAULT_URI, and must not reach this machine's own daemon.
        script = script.replace("libvirt sync", f"libvirt sync --connect '{host.uri}'")
        return host.daemon.beside([*shell, script])

    folder = host.command.parent
    return Terminal(
        folder / "distjob.yaml",
        on_host,
        has_guests=True,
        PATH=f"{folder}:/usr/bin:/bin",
        LIBVIRT_DEFAULT_URI=host.uri,
    )


def assert_is_only_on(host, output):
    [claim] = (line.split() for line in output.splitlines() if "web-1" in line)
    assert (claim[2], claim[-1]) == (host.name, "active")


@contextmanager
def stranded_by(lab, *failures):
    """Start the guest on host a, and enter ``failures`` at the switch-over of its migration."""
    lab.on(lab.a).create()
    with ExitStack() as stack:
        lab.interrupt(LOST_CALL._replace(action=lambda: list(map(stack.enter_context, failures))))
        assert lab.states(lab.a) == (PAUSED,)
        yield


def test_guest_of_a_dead_host_starts_elsewhere_after_the_release(lab):
    with runbook("A host is dead", terminal(lab.b)) as book:
        for release in ('release "$VM"', "--all"):
            with lab.new_guest():
                lab.on(lab.a).create()
                with lab.powered_off(lab.a):
                    book.run(release, codes=(2,))  # the operator has not set DEAD_HOST
                    if release != "--all":  # virsh has printed no UUID
                        book.run(release, codes=(2,), VM="", DEAD_HOST="host-a")
                    assert "is on host 'host-a'" in book.run("virsh start", codes=(1,))
                    assert_is_only_on(lab.a, book.run("placement ls", DEAD_HOST="host-a"))
                    book.run(release, DEAD_HOST="host-a")
                    book.run("virsh start")
                    assert_is_only_on(lab.b, book.run("placement show"))
                assert lab.states() == (OFF, RUNNING)


def test_stranded_guest_runs_again_after_each_cause(lab):
    def check():
        assert_is_only_on(lab.a, book.run("domstate"))
        assert lab.states(lab.a) == (RUNNING,)

    def sync_both():
        book.run("libvirt sync", on=terminal(lab.b), codes=(0, 3))
        return book.run("libvirt sync", codes=(0, 3))

    with runbook("A guest is stranded", terminal(lab.a)) as book:
        with lab.new_guest():
            with stranded_by(lab, lab.without_agents()):
                until(lambda: not lab.on(lab.b).isActive(), WAIT)
            until(lambda: "is stranded" not in sync_both(), WAIT)
            check()

        for remedy in ("virsh resume", "virsh destroy"):
            with lab.new_guest(), stranded_by(lab, lab.powered_off(lab.b), lab.patience(3)):
                assert "stranded" in book.run("libvirt sync", codes=(3,))
                book.run("release", DEAD_HOST="host-b")
                book.run(remedy)
                check()

        with lab.new_guest():  # the target has run and ended
            lab.on(lab.a).create()
            lab.interrupt()
            lab.on(lab.b).destroy()
            until(lambda: "outdated" in sync_both(), WAIT)
            book.run("virsh destroy")
            check()


def test_guest_on_two_hosts_keeps_its_running_copy(lab):
    with runbook("A guest is on two hosts", terminal(lab.a)) as book, lab.new_guest():
        lab.on(lab.a).create()
        lab.on(lab.a).suspend()
        lab.declare_powered_off(lab.a)
        lab.on(lab.b).create()
        assert "paused" in book.run("domstate", codes=(3,))
        assert "running" in book.run("domstate", on=terminal(lab.b), codes=(3,))
        book.run("destroy")
        assert_is_only_on(lab.b, book.run("placement show"))
        lab.migrate(lab.b, lab.a)
        assert lab.states() == (RUNNING, OFF)
