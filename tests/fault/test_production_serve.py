"""The image of `distjob serve` can read the production settings, by the guides' commands."""

import os
import re
import sysconfig

import pytest

from support.production import GUIDE, ROOT, blocks_of, deployed, shell
from support.servers import debian, free_port
from support.servers.plan import run, skip_missing
from support.servers.reaper import name_of_this_run
from support.wait import until

BASE = "distjob-python:debian"
COMMAND = """#!/usr/bin/python3
import sys
from importlib.metadata import entry_points
sys.path[:0] = "/src", "/src/backends", "/site"
sys.exit(entry_points(group="console_scripts")["distjob"].load()())
"""
MOUNTS = f"-v {ROOT}:/src:ro -v {sysconfig.get_path('purelib')}:/site:ro"

pytestmark = [pytest.mark.third_tier, pytest.mark.timeout(900)]


def write_context(folder):
    """Write the Dockerfile with `COMMAND` in place of its first stage, which needs an index."""
    debian.script("build-images.sh", "python")
    version = run("docker", "run", "--rm", "--network=none", BASE, "python3", "-V") or ""
    if not version.startswith(f"Python {sysconfig.get_python_version()}."):
        skip_missing(f"run the tests with the image's Python, {version}")
    path = "deploy/serve/Dockerfile"
    _, last_stage = (ROOT / path).read_text().split("FROM ${BASE}\n")
    (folder / path).parent.mkdir(parents=True)
    (folder / path).write_text(
        f"FROM {BASE} AS build\nCOPY distjob /opt/distjob/bin/\nFROM {BASE}\n{last_stage}"
    )
    (folder / "distjob").write_text(COMMAND)
    (folder / "distjob").chmod(0o755)


def test_container_reads_the_installed_secrets(tmp_path):
    name, port, etc = f"{name_of_this_run()}-serve", free_port(), tmp_path / "etc"
    [install] = blocks_of(GUIDE, "Install the settings")
    [start] = blocks_of("howto/deploy-controller.md", "Containers and Kubernetes")
    # This machine's groups, /etc and port 8642 stay untouched.
    install = re.sub(r"groupadd .*\n", "", install).replace("-g distjob", f"-g {os.getgid()}")
    start = start.replace(" /etc/distjob", f" {etc}").replace(":8642:", f":{port}:")
    start = start.replace("distjob-serve", name).replace("docker run", f"docker run {MOUNTS}")
    fetch = f"import urllib.request as u; u.urlopen('http://127.0.0.1:{port}/readyz')"

    with deployed("redis", tmp_path) as site:
        write_context(clone := tmp_path / "clone")
        site.on_controller("distjob hold vm-42 --reason disk --config distjob.yaml")
        site.on_controller(install.replace("/etc/distjob", str(etc)))
        try:
            assert "vm-42" in shell(start, clone).stdout
            until(lambda: run("python3", "-c", fetch) is not None, 120)
            without_group = f"docker run --rm {MOUNTS} -v {etc}:/etc/distjob:ro {name} ls"
            assert "is not readable" in shell(without_group, clone, check=False).stderr
        finally:
            run("docker", "rm", "-f", name)
            run("docker", "rmi", name)
