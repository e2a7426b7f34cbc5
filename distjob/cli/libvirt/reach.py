"""Recognize the commands whose libvirt calls ``distjob libvirt exec`` cannot put under jobs.

Only the command line and the program's file are examined, so the result serves as a warning and
proves nothing about the processes that the command starts later.
"""

from __future__ import annotations

import mmap
import re
import shlex
import shutil
from collections.abc import Sequence
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path

_REASONS = {
    **dict.fromkeys(("virsh", "virt-admin"), "is not a Python program"),
    **dict.fromkeys(
        ("doas", "pkexec", "run0", "runuser", "su", "sudo", "systemctl", "systemd-run"),
        "gives its command a new environment",
    ),
    **dict.fromkeys(
        ("docker", "kubectl", "podman", "ssh"), "runs its command in another host or container"
    ),
}
_PREFIXES = frozenset(
    {"command", "env", "exec", "ionice", "nice", "nohup", "setsid", "stdbuf", "time", "timeout"}
    | {"flock", "opentelemetry-instrument"}
)
"""Commands that run the rest of their arguments."""
_SHELLS = frozenset({".", "source", "bash", "dash", "sh", "zsh"})
_MARKS = {b"libvirt.so": "uses libvirt without Python", b"\xff Go buildinf:": "is a Go program"}
_VIRSH = re.compile(r"(?<![\w.])(?<!\w-)virsh(?![\w./-])")
_QUOTED_VIRSH = re.compile(r"""["'](sudo )?(/[\w/]*/)?virsh["' ]""")
_MAX_SCRIPT_BYTES = 1 << 20


def unreachable_part(command: Sequence[str]) -> str | None:
    """Return a clause that says which part of ``command`` is out of reach and why, or None."""
    if not command:
        return None
    name, arguments = Path(command[0]).name or command[0], command[1:]
    if name in _REASONS:
        return f"{name} {_REASONS[name]}"
    if name in _PREFIXES or "=" in command[0]:
        return _after_prefix(name, command if "=" in command[0] else arguments)
    if name in _SHELLS:
        return _in_shell(arguments)
    if re.fullmatch(r"(python|pypy)[\d.]*", name):
        return _in_python_options(name, arguments)
    if name in ("ansible", "ansible-playbook"):
        is_local = re.search(r"(-c ?|-connection[ =])local\b", " ".join(arguments))
        return None if is_local else f"{name} may run a task on another host or with sudo"
    return _in_file(command[0])


def _after_prefix(name: str, arguments: Sequence[str]) -> str | None:
    rest = list(dropwhile(lambda word: re.match(r"-|\d|\w+=", word), arguments))
    for word in arguments[: len(arguments) - len(rest)]:
        if name == "env" and word in ("-", "-i", "--ignore-environment"):
            return f"env {word} gives its command a new environment"
        if word.startswith("PYTHONPATH=") and not re.search(r"\$\{?PYTHONPATH", word):
            return "the command replaces PYTHONPATH"
    if name == "flock":  # its first operand is the lock file
        rest = ["sh", "-c", *rest[2:]] if rest[1:2] in (["-c"], ["--command"]) else rest[1:]
    return unreachable_part(rest)


def _in_shell(arguments: Sequence[str]) -> str | None:
    """Examine each command in the script of ``sh -c``, or else the script file."""
    words, is_inline = iter(arguments), False
    for word in words:
        if not word.startswith(("-", "+")):
            return _in_commands(word) if is_inline else _in_script(word, _VIRSH)
        is_inline = is_inline or bool(re.match(r"-\w*c", word))
        if re.fullmatch(r"[-+]\w*[oO]", word):
            next(words, None)
    return None


def _in_commands(script: str) -> str | None:
    for part in re.split(r"[;&|\n()`]+", script):
        with suppress(ValueError):  # the part ends inside quotation marks
            if reason := unreachable_part(shlex.split(part)):
                return reason
    return None


def _in_python_options(name: str, arguments: Sequence[str]) -> str | None:
    words = iter(arguments)
    for word in words:
        option = re.fullmatch(r"-([^-cmWX]*)([cmWX]?)(.*)", word, re.DOTALL)
        if option is None:
            return _in_script(word, _QUOTED_VIRSH)
        flags, with_value, value = option.groups()
        if flag := re.search("[IES]", flags):
            return f"{name} -{flag[0]} ignores PYTHONPATH or sitecustomize"
        if with_value in ("c", "m"):
            break
        if with_value and not value:
            next(words, None)
    return None


def _in_script(path: str, virsh: re.Pattern[str]) -> str | None:
    """Search a script for virsh, except in comments and under ``distjob run``."""
    with suppress(OSError, ValueError):
        if not Path(path).is_file():  # reading a pipe would take the script from its interpreter
            return None
        with Path(path).open("rb") as file:
            text = file.read(_MAX_SCRIPT_BYTES).decode(errors="replace").replace("\\\n", " ")
        if virsh.search(re.sub(r"(?<!\S)#.*|\bdistjob .{0,200}?\brun .*", "", text)):
            return f"{Path(path).name} uses virsh, which {_REASONS['virsh']}"
    return None


def _in_file(program: str) -> str | None:
    """Examine a script and its ``#!`` line, or search a binary for the marks of libvirt and Go."""
    with suppress(OSError, ValueError), Path(shutil.which(program) or "").open("rb") as file:
        first = file.readline(256)
        if first.startswith(b"#!"):
            words = first[2:].decode(errors="replace").split()
            for index, word in enumerate(words):
                if Path(word).name.startswith("python"):
                    return _in_python_options(Path(word).name, [*words[index + 1 :], file.name])
        elif first.startswith(b"\x7fELF"):
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                for mark, reason in _MARKS.items():
                    if data.find(mark) >= 0:
                        return f"{Path(program).name} {reason}"
            return None
        return _in_script(file.name, _VIRSH)
    return None
