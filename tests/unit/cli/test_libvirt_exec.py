"""Tests of ``distjob libvirt exec`` that need no libvirt; tests/unit/libvirt has the others."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distjob.cli.libvirt.reach import unreachable_part
from support.cli import invoke, process


def run(config: Path, *command: object, **options) -> subprocess.CompletedProcess[str]:
    arguments = ("libvirt", "exec", "--config", config, "--", *command)
    return process(*arguments, capture_output=True, **options)


def test_command_gets_stdin_and_gives_the_exit_code(config) -> None:
    done = run(config, "sh", "-c", "cat; exit 42", input="text")
    assert (done.returncode, done.stdout, done.stderr) == (42, "text", "")


def test_command_gets_the_signals_and_ignores_none(config, start) -> None:
    prefix = [sys.executable, "-m", "distjob", "--config", config, "libvirt", "exec"]
    script = "grep SigIgn /proc/self/status; exec sleep 600"
    command = start([*prefix, "sh", "-c", script], stdout=subprocess.PIPE, text=True)
    ignored = int(command.stdout.readline().split()[1], 16)
    assert not ignored & (1 << signal.SIGPIPE - 1 | 1 << signal.SIGXFSZ - 1)
    command.send_signal(signal.SIGUSR1)
    assert command.wait() == -signal.SIGUSR1


@pytest.mark.parametrize(("program", "code"), [("no-such-program", 127), ("/", 126)])
def test_command_that_cannot_run_gives_the_shells_exit_code(config, program, code) -> None:
    done = run(config, program)
    assert (done.returncode, done.stderr.count("\n")) == (code, 1)


def test_existing_sitecustomize_runs_and_nothing_heavy_is_imported(config, tmp_path) -> None:
    (tmp_path / "sitecustomize.py").write_text("MARK = 'theirs'")
    script = "import sys, sitecustomize; print(sitecustomize.MARK, *sys.modules)"
    options = {"env": os.environ | {"PYTHONPATH": str(tmp_path)}}
    plain = subprocess.check_output([sys.executable, "-c", script], text=True, **options)
    nested = (sys.executable, "-m", "distjob", "libvirt", "exec", "--")
    mark, *modules = run(config, *nested, sys.executable, "-c", script, **options).stdout.split()
    assert mark == "theirs"
    assert not {"distjob", "typing", "re", "pathlib"} & (set(modules) - set(plain.split()))


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--keepalive", "5"), 2, "two integers above 0"),
        (("--keepalive", "-1,5"), 2, "two integers above 0"),
        (("--keepalive", "5, 5"), 78, "needs a session.ttl of at least 63 s, got 10 s"),
        (("--config", "missing.yaml"), 78, "missing.yaml"),
    ],
)
def test_invalid_settings_stop_the_command(config, options, code, message) -> None:
    result = invoke("--config", config, "libvirt", "exec", *options, "--", "no-such-program")
    assert result.exit_code == code
    assert message in " ".join(result.stderr.split())


def test_unreachable_command_runs_after_a_warning(config) -> None:
    done = run(config, sys.executable, "-I", "-c", "print('ran')")
    assert done.stdout == "ran\n"
    assert "-I ignores PYTHONPATH" in done.stderr
    assert "distjob run" in done.stderr


@pytest.mark.parametrize(
    ("line", "subject"),
    [
        ("/usr/bin/virsh start web-1", "virsh"),
        ("sudo virt-xml web-1", "sudo"),
        ("ssh host-b virt-xml", "ssh"),
        ("python3 -uI tool.py", "python3 -I"),
        ("python3.12 -W ignore -E tool.py", "python3.12 -E"),
        ("timeout 5 env A=b virsh list", "virsh"),
        ("env -i tool", "env -i"),
        ("env PYTHONPATH=lib tool", "replaces PYTHONPATH"),
        ("bash -ec 'cd /; A=b virsh start a && echo'", "virsh"),
        ("ansible-playbook site.yaml", "another host"),
        ("ansible-playbook -c local site.yaml", None),
        ("python3 tool.py -I", None),
        ("python3 -m tool -E", None),
        ("python3 -WIgnore -c pass -S", None),
        ("sh -c 'PYTHONPATH=$PYTHONPATH:lib tool; echo virsh'", None),
        ("env", None),
    ],
)
def test_command_line_shows_what_is_unreachable(line, subject) -> None:
    found = unreachable_part(shlex.split(line))
    assert subject in found if subject else found is None


@pytest.mark.parametrize(
    ("content", "subject"),
    [
        (b"#!/usr/bin/python3 -Es\n", "python3 -E"),
        (b"#!/usr/bin/env -S python3 -I\n", "python3 -I"),
        (b"\x7fELF\n\0libvirt.so.0\0", "without Python"),
        (b"\x7fELF\n\xff Go buildinf:", "Go program"),
        (b"#!/usr/bin/python3 -sP\n# libvirt.so\n", None),
        (b"", None),
        (b"#!/bin/sh\nif virsh start a; then :; fi", "tool uses virsh"),
        (b"#!/bin/sh\nV=${VIRSH:-virsh}", "tool uses virsh"),
        (b"[ $# = 1 ] && /usr/bin/virsh start a", "tool uses virsh"),
        (b"#!/usr/bin/python3\nrun(['virsh', 'start'])", "tool uses virsh"),
        (b"#!/usr/bin/python3\nprint('unlike virsh start')", None),
        (b"#!/bin/sh\ntool >virsh.log # virsh start a", None),
        (b"#!/bin/sh\ndistjob run a --job modify -- \\\n virsh start a", None),
    ],
)
def test_programs_file_shows_what_is_unreachable(tmp_path, content, subject) -> None:
    (file := tmp_path / "tool").write_bytes(content)
    file.chmod(0o755)
    found = unreachable_part([str(file)])
    assert subject in found if subject else found is None


@pytest.mark.parametrize("interpreter", ["sh", "bash -euo pipefail", "env A=b python3 -u"])
def test_script_that_an_interpreter_is_given_is_searched_for_virsh(tmp_path, interpreter) -> None:
    (file := tmp_path / "backup").write_text("'virsh' start a")
    assert "backup uses virsh" in unreachable_part([*interpreter.split(), str(file)])


@pytest.mark.parametrize(
    "command",
    [
        ["bash", "-e", "-c", "virsh start a"],
        ["bash", "-euo", "pipefail", "-c", "./backup"],
        ["sh", "-c", ". ./backup"],
        ["flock", "-w", "5", "lock", "./backup"],
        ["flock", "lock", "-c", "true; ./backup"],
    ],
)
def test_virsh_is_found_behind_options_and_wrappers(tmp_path, monkeypatch, command) -> None:
    (file := tmp_path / "backup").write_text("virsh start a")
    file.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    assert "virsh" in unreachable_part(command)


def test_script_in_a_pipe_is_left_for_its_interpreter(config) -> None:
    assert run(config, "sh", "/dev/stdin", input="echo ran").stdout == "ran\n"


def test_suggested_keepalive_is_accepted(config) -> None:
    prefix = ("--config", config, "libvirt", "exec", "--keepalive")
    [suggested] = re.findall(r"\d+,\d+", invoke(*prefix, "on", "true").stderr)
    assert process(*prefix, suggested, "true").returncode == 0
