"""Keep the tests independent of the machine's own libvirt and distjob.

No test inherits the user's settings from the environment. A test of the first tier also fails if it
uses one of `HOST_PATHS`, whether or not the path exists, so that the mistake shows on every
machine. That check wraps Python's file functions during the test. It does not see child processes,
C libraries, imports, or fixtures that several tests share.
"""

from __future__ import annotations

import builtins
import io
import os
import re
import shutil
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from distjob.placement import virsh
from support.plugins.tiers import TIER

USER_SETTINGS = re.compile(
    r"DISTJOB|DISTJOB_(CONFIG|HOST|LITERAL|(EXEC|HOOK|SERVE)_\w+)|(LIBVIRT|VIRSH)_\w+"
    r"|DISTJOB_(COUNT|FENCE|TICKET|VM)(_\d+)?"  # the tests may be a command of `distjob run`
    r"|OTEL_\w+|FORCE_COLOR|NO_COLOR|TTY_COMPATIBLE"
)
_HAS_LIBVIRT = shutil.which("virsh") or find_spec("libvirt")
TEST_LIBVIRT = {"LIBVIRT_DEFAULT_URI": "test:///default"} if _HAS_LIBVIRT else {}
"""Points the command's lookup of a guest's name at libvirt's built-in test driver.

All tests inherit it. A test that builds a child's environment from scratch must add it.
"""


def _user_folder(variable: str, default: str) -> str:
    return re.escape(str(Path(os.environ.get(variable) or default).expanduser()))


HOST_PATHS = (
    "/(etc|run|var/run|var/lib)/(libvirt|distjob[^/]*)",
    "/usr(/local)?/lib[^/]*(/[^/]+)?/libvirt",
    "/(etc|run)/(systemd|machine-id)",
    "/sys/fs/selinux",
    _user_folder("XDG_CONFIG_HOME", "~/.config") + "/libvirt",
    _user_folder("XDG_STATE_HOME", "~/.local/state") + "/distjob",
    _user_folder("HOME", "~") + r"/\.cache/distjob-hook",
)
"""Regular expressions for the files and folders that differ between a laptop and a libvirt host."""
_HOST_PATH = re.compile(f"({'|'.join(HOST_PATHS)})(/|$)")
_FUNCTIONS = {
    builtins: ("open",),
    io: ("open",),
    os: ("access", "listdir", "lstat", "mkdir", "open", "scandir", "stat", "unlink"),
}
"""An audit hook cannot replace these wrappers, because ``stat`` raises no audit event."""


@pytest.hookimpl(trylast=True)  # after pytest has chosen its own colors
def pytest_configure() -> None:
    for name in filter(USER_SETTINGS.fullmatch, list(os.environ)):
        del os.environ[name]
    os.environ.update(TEST_LIBVIRT)
    virsh.DEFINITIONS = Path("/nonexistent/qemu")  # a machine without a client has no such variable


def _check(path: str, used: set[str]) -> None:
    """Refuse a host path, and add it to ``used``."""
    if _HOST_PATH.match(path):
        used.add(path)
        pytest.fail(f"a test of the first tier must not use this machine's {path}")


class _Guarded:
    """Checks the path that a function gets. Like a built-in, it never becomes a bound method."""

    def __init__(self, function: Callable[..., Any], used: set[str]) -> None:
        self._function, self._used = function, used

    def __call__(self, *args: Any, **options: Any) -> Any:
        has_path = args and isinstance(args[0], str | bytes | os.PathLike)
        if has_path:
            _check(os.fsdecode(args[0]), self._used)
        return self._function(*args, **options)


@pytest.fixture(autouse=True)
def used_host_paths(request: pytest.FixtureRequest) -> Iterator[set[str]]:
    """Refuse `HOST_PATHS`. Fail afterwards too, because the tested code may catch the refusal."""
    used: set[str] = set()
    glob = Path.glob

    def guarded_glob(folder: Path, pattern: str, **options: Any) -> Iterator[Path]:
        _check(str(folder / pattern), used)  # some Pythons bind os.scandir at import
        return glob(folder, pattern, **options)

    with pytest.MonkeyPatch.context() as patch:
        if request.node.stash[TIER] == 1:
            for module, names in _FUNCTIONS.items():
                for name in names:
                    patch.setattr(module, name, _Guarded(getattr(module, name), used))
            patch.setattr(Path, "glob", guarded_glob)
            # shutil looks for the function in this set when it copies a link.
            patch.setattr(os, "supports_follow_symlinks", os.supports_follow_symlinks | {os.stat})
        yield used
    if used:
        pytest.fail(f"the test used this machine's {min(used)}; use tmp_path, or a later tier")
