"""Install distjob in an empty environment from the lines in docs/howto/quickstart.md."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.production import shell

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "howto" / "quickstart.md").read_text()
pytestmark = pytest.mark.timeout(600)


def first_block(language):
    return re.search(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)[1]


def from_repository(project):
    [line] = re.findall(r"(?m)^distjob-vm.*", PAGE)
    commit = shell("git rev-parse HEAD", ROOT).stdout.strip()
    return line.replace("COMMIT", commit).replace("URL", f"file://localhost{ROOT}")


def from_wheel(project):
    [command] = re.findall(r"`(pip wheel .*?)`", PAGE)
    subprocess.run([sys.executable, "-m", *command.split(), "-w", project], cwd=ROOT, check=True)
    [line] = re.findall(r"(?m)^\./distjob_vm.*", PAGE)
    return line


@pytest.mark.parametrize("requirement", [from_repository, from_wheel])
def test_project_with_the_requirement_runs_the_first_examples(requirement, tmp_path):
    (tmp_path / "requirements.txt").write_text(requirement(tmp_path))
    (tmp_path / "distjob.yaml").write_text(first_block("yaml"))
    (tmp_path / "first.py").write_text(first_block("python"))
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    installer = tmp_path / "venv" / "bin" / "pip"
    subprocess.run([installer, "install", "-qr", "requirements.txt"], cwd=tmp_path, check=True)

    libvirt_guide = (ROOT / "docs" / "howto" / "libvirt.md").read_text()
    [delete_pth_file] = re.findall(r"(?m)^rm .*\.pth.*", libvirt_guide)
    assert list(tmp_path.glob("venv/**/distjob-exec.pth"))
    shell(f". venv/bin/activate && {delete_pth_file}", tmp_path)
    assert not list(tmp_path.glob("venv/**/distjob-exec.pth"))

    assert shell("venv/bin/python first.py", tmp_path).stdout == first_block("text")
    shell("venv/bin/python -c 'import redis'", tmp_path)
    scripts = (ROOT / "docs" / "howto" / "other-systems.md").read_text()
    command, output = re.search(r"```console\n\$ (.*)\n(.*\n)", scripts).groups()
    assert shell(f"venv/bin/{command}", tmp_path).stdout == output
