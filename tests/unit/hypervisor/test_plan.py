"""The comparison that ``setup`` and ``doctor --host`` share."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from compat.releases import ROOT, WITH_WORKERS
from distjob import ConfigError, __version__
from distjob.hypervisor import driver_files, files, plan
from distjob.hypervisor.driver_files import DRIVER_CONF, QEMU_CONF, SOCKET
from distjob.hypervisor.files import POWEROFF, SERVICE, TIMER, Tree
from distjob.hypervisor.settings import SETTINGS_FILE
from distjob.hypervisor.setup import Setup

OLD, NEW = "/opt/old/bin/distjob", "/opt/new 100%/bin/distjob"
SCRIPT = """#!/usr/bin/python3
import sys
from distjob.cli import main
if __name__ == '__main__':
    sys.argv[0] = sys.argv[0].removesuffix('.exe')
    sys.exit(main())
"""
OURS, LOCKD = 'lock_manager = "distjob"\n', 'lock_manager = "lockd"\n'


def released(name):
    """Return a data file of 0.5.0."""
    if not (release := WITH_WORKERS[0]).is_in_clone():
        pytest.skip("the clone lacks the release")
    command = ["git", "show", f"{release.commit}:distjob/hypervisor/data/{name}"]
    return subprocess.check_output(command, cwd=ROOT, text=True)


class Image:
    def __init__(self, root):
        self.root, self.tree = root, Tree(root)

    def write(self, path, text):
        (file := self.tree.locate(Path(path))).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text.encode())
        file.chmod(0o755)
        return file

    def read(self, path):
        return self.tree.read(path).decode()

    def install(self, command=OLD, *, lock_driver=False):
        """Run setup, and check that no difference is left."""
        said = []
        sys.argv = [str(self.write(command, SCRIPT))]
        Setup(self.root, said.append, dry_run=False).install(None, lock_driver=lock_driver)
        plan.Plan(tree := Tree(self.root))
        assert tree.changes == {}
        return "\n".join(said)

    def findings_as_live_host(self):
        self.tree.is_live = True
        return plan.Plan(self.tree, "redis://store").findings


@pytest.fixture
def image(tmp_path, monkeypatch, libvirt_folder):
    monkeypatch.setattr(sys, "argv", sys.argv)
    monkeypatch.setattr(driver_files, "_compile", lambda: b"library")
    return Image(tmp_path)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_new_installation_takes_over_the_settings_the_units_and_their_edits(image, is_deleted):
    image.install()
    drop_in = Path(f"{SERVICE}.d/metrics.conf")
    image.write(drop_in, f"[Service]\nExecStart=\nExecStart={OLD} libvirt sync\n")
    image.write(POWEROFF, image.read(POWEROFF) + "# mine\n")
    if is_deleted:
        image.tree.locate(Path(OLD)).unlink()
    image.install(NEW)
    assert image.read(SETTINGS_FILE).endswith(f"\n#DISTJOB={OLD}\nDISTJOB='{NEW}'\n")
    assert image.read(POWEROFF).endswith("# mine\n")
    for path in SERVICE, POWEROFF, drop_in:
        assert files.programs(image.tree.read(path)) == [NEW]


@pytest.mark.parametrize("wrapper", ["/opt/wrappers/distjob", "/opt/wrappers/wrap"])
@pytest.mark.parametrize(
    "text", [f'#!/bin/sh\nexec {OLD} "$@"\n', SCRIPT.replace("import sys", "import sys, mine")]
)
def test_wrapper_is_kept(image, wrapper, text):
    image.write(wrapper, text)
    image.write(SETTINGS_FILE, f"\ufeffDISTJOB = '{wrapper}'\r\nDISTJOB_HOST=a")
    image.install()
    assert "edited" not in image.install(NEW)
    assert files.programs(image.tree.read(SERVICE)) == [wrapper]


def test_image_without_a_store_is_never_checked_against_that_of_this_machine(image):
    for _ in range(2):  # the second run finds the default path in distjob.conf
        assert "did not check the store" in image.install()


def test_image_keeps_its_installation_if_another_one_builds_it(image, monkeypatch):
    image.install()
    monkeypatch.setattr(plan, "_own_command", lambda: Path(sys.executable))
    assert plan.Plan(image.tree).command == OLD


@pytest.mark.parametrize(
    "text",
    [
        "",
        'user = "a"\r\nacl = [\r\n "/a", \'#\',\r\n] # b\r\n',
        'a = 1; lock_manager = "nop"; b = 2',
        f'a = """\n{LOCKD}"""\n#{OURS}',
    ],
)
def test_installed_driver_is_selected_again_and_removed_without_a_trace(image, text):
    image.install(lock_driver=True)
    image.write(QEMU_CONF, text)
    image.install()
    assert driver_files.lock_manager(image.tree) == "distjob"
    Setup(image.root, print, dry_run=False).remove()
    image.install()
    assert image.read(QEMU_CONF) == text


@pytest.mark.parametrize(
    ("text", "rest"),
    [
        (OURS + LOCKD, LOCKD),
        (LOCKD + OURS + OURS, LOCKD),
        ("lock_manager='distjob';a=1", "a=1"),
        (f"\ufeff{OURS}a", "\ufeffa"),
        (f"\n{OURS}", ""),
    ],
)
def test_removal_deletes_only_the_drivers_lines(image, text, rest):
    image.write(QEMU_CONF, text)
    Setup(image.root, print, dry_run=False).remove()
    assert image.read(QEMU_CONF) == rest


@pytest.mark.parametrize(
    ("path", "text", "error"),
    [
        (QEMU_CONF, "\ufeff# a\n", "byte order mark"),
        (QEMU_CONF, "a = 1\nlock_manager = lockd", "line 2 of"),
        (QEMU_CONF, "lock_manager = 1", "line 1 of"),
        (QEMU_CONF, "a = [\n", "line 1 of"),
        (QEMU_CONF, "\n", "line 1 of"),
        (QEMU_CONF, f"a = 1; {LOCKD}", "selects the lock manager 'lockd'"),
        (DRIVER_CONF, f'socket = "{SOCKET}"\ntimeout = 5', "invalid line 2"),
        (DRIVER_CONF, f"socket = \"{SOCKET}'", "invalid line 1"),
        (DRIVER_CONF, f'socket = "/{"a" * 107}"', "invalid line 1"),
        (DRIVER_CONF, "", "no socket"),
        (DRIVER_CONF, 'socket = "/run/other"', "names another socket"),
        (SETTINGS_FILE, "DISTJOB_HOST=a\\", "cannot set DISTJOB"),
        (SETTINGS_FILE, 'DISTJOB="/opt/it\'s/wrap"', "systemd would refuse the program"),
        (SETTINGS_FILE, "DISTJOB=bin/wrap", "systemd would refuse the program"),
        (SERVICE, "[Service]\n", "systemd would refuse"),
    ],
)
def test_file_that_its_reader_would_refuse_is_refused(image, path, text, error):
    image.write(path, text)
    with pytest.raises(ConfigError, match=error):
        image.install(lock_driver=True)
    assert image.tree.read(files.LAUNCHER) is None


def test_masked_service_is_refused_unless_its_timer_is_masked(image):
    image.tree.locate(files.UNITS).mkdir(parents=True)
    image.tree.locate(SERVICE).symlink_to("/dev/null")
    with pytest.raises(ConfigError, match="systemctl unmask"):
        image.install()
    image.tree.locate(TIMER).symlink_to("/dev/null")
    assert "timer is masked" in image.install()


def test_what_an_image_may_still_get_is_a_danger_on_a_live_host(image, monkeypatch):
    monkeypatch.setattr(plan, "find_spec", lambda _: None)
    monkeypatch.setattr(plan.units, "has_systemd", lambda: True)
    image.write(f"{SERVICE}.d/a.conf", "ExecStart=/missing/distjob libvirt sync")
    said = image.install("/var/tmp/venv/distjob")
    findings = image.findings_as_live_host()
    dangers = str([one.what for one in findings if one.level == "danger"])
    for part in "/missing/distjob", "a libvirt host", "temporary folder":
        assert (part in said, part in dangers) == (True, True)


@pytest.mark.parametrize("name", ["qemu", "qemu.d/distjob.old"])
def test_only_a_harmful_copy_of_the_hook_is_refused(image, name):
    launcher = files.template(files.LAUNCHER).decode()
    image.write(f"{files.LAUNCHER}.bak", launcher)
    assert "second hook" not in image.install() + image.install()
    shell_hook = 'timeout 10 "${DISTJOB:-distjob}" libvirt hook "$action" "$uuid"'
    copy = image.write(f"/etc/libvirt/hooks/{name}", launcher if name == "qemu" else shell_hook)
    with pytest.raises(ConfigError, match=f"{name} is a second hook"):
        image.install()
    copy.chmod(0o644)
    image.install()


@pytest.mark.parametrize(
    "lines",
    [
        f"export DISTJOB={OLD} DISTJOB_HOST=a",
        f"DISTJOB={OLD} && DISTJOB_HOST=a",
        f"if true; then\nDISTJOB={OLD}\nfi\nDISTJOB_HOST=a",
        f"DISTJOB={OLD}\nPATH=$PATH:${{DISTJOB%/*}}\nDISTJOB_HOST=a",
    ],
)
def test_new_installation_keeps_a_line_that_other_settings_need(image, lines):
    image.write(SETTINGS_FILE, lines)
    image.install()
    image.install(NEW)
    variables = plan.Plan(image.tree).settings.variables
    assert (variables["DISTJOB"], variables.get("DISTJOB_HOST")) == (NEW, "a")


@pytest.mark.second_tier
def test_removal_disables_the_backups_of_the_launcher(image):
    image.install()
    backup = image.write(f"{files.LAUNCHER}.bak", text := released("distjob-hook"))
    other = image.write(files.LAUNCHER.with_name("other"), "#!/bin/sh\n")
    Setup(image.root, print, dry_run=False).remove()
    assert [file for file in backup.parent.iterdir() if os.access(file, os.X_OK)] == [other]
    assert backup.read_text() == text


@pytest.mark.parametrize("edit", ["", "# mine\n"])
def test_removal_saves_the_drivers_settings_only_if_they_were_edited(image, edit):
    image.install(lock_driver=True)
    image.write(DRIVER_CONF, text := image.read(DRIVER_CONF) + edit)
    Setup(image.root, print, dry_run=False).remove()
    assert [file.read_text() for file in image.root.rglob("*.saved")] == [text] * bool(edit)


@pytest.mark.second_tier
def test_backup_of_0_5_0_is_reported_before_and_after_the_installation(image):
    image.write(f"{files.LAUNCHER}.bak", released("distjob-hook"))
    for _ in range(2):
        assert "distjob.bak is a copy of the hook" in image.install()


@pytest.mark.second_tier
def test_backup_with_other_settings_is_refused_before_the_launcher_exists(image):
    text = released("distjob-hook").replace("/../distjob.conf", "/../mine.conf")
    image.write(f"{files.LAUNCHER}.bak", text)
    with pytest.raises(ConfigError, match="is a second hook"):
        image.install()


@pytest.mark.parametrize("version", ["0.5.0", __version__])
@pytest.mark.parametrize(
    ("path", "line"),
    [(SETTINGS_FILE, "DISTJOB={}"), (f"{SERVICE}.d/a.conf", "ExecStart={} libvirt sync")],
)
def test_program_of_another_release_is_a_danger(image, path, line, version):
    wrapper = image.write("/opt/wrap", f"#!/bin/sh\necho distjob, version {version}\n")
    image.write(path, line.format(wrapper))
    found = [one.level for one in image.findings_as_live_host() if "runs distjob" in one.what]
    assert found == ["danger"] * (version != __version__)


@pytest.mark.second_tier
def test_edited_launcher_that_refuses_every_start_is_a_danger(image):
    image.write(files.LAUNCHER, launcher := released("distjob-hook") + "# mine\n")
    with pytest.raises(ConfigError, match=r"refuses every start.*delete it and run"):
        image.install()
    assert image.read(files.LAUNCHER) == launcher


@pytest.mark.second_tier
def test_edited_files_are_kept_and_their_gaps_are_named(image):
    image.write(files.LAUNCHER, launcher := files.template(files.LAUNCHER).decode() + "# mine\n")
    image.write(SERVICE, released(SERVICE.name) + "# mine\n")
    said = image.install()
    assert image.read(files.LAUNCHER) == launcher
    for part in "LIBVIRT_AUTOSTART=0", "ReadWritePaths=-/run/distjob-agent":
        assert part in said
    assert "RuntimeDirectory=distjob-hook" in said
    image.write(f"{SERVICE}.d/a.conf", "[Service]\nEnvironment=A=1 LIBVIRT_AUTOSTART=0\n")
    assert "LIBVIRT_AUTOSTART" not in image.install()


def test_hook_without_claims_is_reported(image):
    image.write(SETTINGS_FILE, "DISTJOB_HOOK_PLACEMENT=no\nDISTJOB_HOOK_REQUIRE_JOB=no\n")
    assert "warning: the hook keeps no claims" in image.install()
