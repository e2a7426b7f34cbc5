"""Fixtures for the libvirt module and a domain of its test driver."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from support.libvirt import DOMAIN, LibvirtEnv
from support.libvirt_guest import GONE, Guest
from support.libvirt_install import Program, open_program
from support.servers import require_libvirt
from support.wrappers import APIS, Controller


@pytest.fixture(autouse=True)
def _no_automatic_collection() -> Iterator[None]:
    """Keep the garbage collector from erasing libvirt's errors.

    Freeing a libvirt object resets the thread's last error. If a collection does that just after a
    call has failed, libvirt-python raises an error without a code or a cause, also without distjob.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def libvirt() -> Any:
    return require_libvirt()


@pytest.fixture
def calls(libvirt: Any) -> Any:
    return import_module("distjob.libvirt._calls.calls")


@pytest.fixture
def env(libvirt: Any, tmp_path: Path) -> Iterator[LibvirtEnv]:
    env = LibvirtEnv(libvirt, tmp_path)
    with env.jobs:
        yield env


@pytest.fixture(params=["threads", "asyncio", "install"])
def program(request: pytest.FixtureRequest, env: LibvirtEnv) -> Iterator[Program]:
    with open_program(request.param, env.server, env.conn) as program:
        yield program


@pytest.fixture(params=APIS)
def me(request: pytest.FixtureRequest, env: LibvirtEnv) -> Iterator[Controller]:
    with closing(Controller(request.param, env.server, ttl=60)) as controller:
        yield controller


@pytest.fixture
def dom(env: LibvirtEnv, me: Controller) -> Any:
    return me.domains.domain(env.raw)


@pytest.fixture
def guest(env: LibvirtEnv, libvirt: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Guest]:
    """Give the domain long jobs, which are polled without a delay."""
    for name in (
        "_long.job_monitor.POLL_INTERVAL",
        "_long.job_monitor.ABORT_INTERVAL",
        "_long.resume.POLL_INTERVAL",
    ):
        monkeypatch.setattr(f"distjob.libvirt.{name}", 0.0005)
    guest = Guest(libvirt, env.raw)
    yield guest
    guest.finish()


@pytest.fixture
def copy(env: LibvirtEnv, libvirt: Any, tmp_path: Path) -> Guest:
    """Return the same domain on a second host, where it does not exist until it gets a state."""
    file = tmp_path / "second.xml"
    file.write_text(f"<node>{DOMAIN % ('test', f'<uuid>{env.vm}</uuid>')}</node>")
    copy = Guest(libvirt, libvirt.open(f"test://{file}").lookupByName("test"))
    copy.state = GONE
    return copy
