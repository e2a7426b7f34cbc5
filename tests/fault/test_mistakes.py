"""Ordinary mistakes in the store's or the VM's name, on every store and through every interface.

A first holder has the VM. A second party makes one mistake, and then asks for the same VM. It must
be told that the VM is busy, or get an error that names the mistake. The same party without the
mistake must be told that the VM is busy, and must get the VM once that is free.

An SQLite file creates any namespace, so it has no case for a missing one.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

import distjob
from distjob.placement.host import Host
from support.cli import invoke
from support.fixtures.hosts import HOOK
from support.fixtures.stores import create_namespace, plain_settings_of
from support.namespaces import erase
from support.servers.libvirt import require_libvirt

GUEST, VM = "test", "6695eb01-f6a4-8304-79aa-97f2502e193f"
"""The name and the UUID of the guest in libvirt's test driver."""
GRANTED, BUSY = "granted", "busy"
SERVERS = ("redis", "redis-sentinel", "redis-cluster", "etcd", "zookeeper")
STORES = ("sqlite", *SERVERS)


class Request(NamedTuple):
    """A request has settings, a URL or no store at all, and the caller's name for the VM."""

    source: dict | str | None
    vm: str = VM

    def config(self, folder: Path) -> str:
        """Return the URL, or write the settings and return their path."""
        if not isinstance(self.source, dict):
            return self.source or ""
        (file := folder / "second.yaml").write_text(json.dumps(self.source))
        return str(file)


# -- the interfaces; each returns GRANTED, BUSY or an error's text --------------------------------


def blocking(request, folder):
    try:
        with distjob.connect(request.source) as jobs:
            if lease := jobs.try_begin(request.vm, "modify"):
                lease.end()
            return GRANTED if lease else BUSY
    except distjob.DistjobError as error:
        return str(error)


def on_asyncio(request, folder):
    async def ask():
        async with distjob.aio.connect(request.source) as jobs:
            if lease := await jobs.try_begin(request.vm, "modify"):
                await lease.end()
            return GRANTED if lease else BUSY

    try:
        return asyncio.run(ask())
    except distjob.DistjobError as error:
        return str(error)


def command(request, folder):
    option = {dict: "--config", str: "--store"}.get(type(request.source))
    store = [option, request.config(folder)] if option else []
    result = invoke("hold", request.vm, "--reason", "repair", "--wait", 0, *store)
    return {0: GRANTED, 75: BUSY}.get(result.exit_code, result.output)


def hook(request, folder):
    (hooks := folder / "qemu.d").mkdir(exist_ok=True)
    if not (file := hooks / "distjob").exists():
        file.symlink_to(HOOK)
    (folder / "distjob.conf").write_text(
        f"DISTJOB={Path(sys.executable).with_name('distjob')} DISTJOB_HOST=b\n"
        f"DISTJOB_CONFIG='{request.config(folder)}' DISTJOB_HOOK_STATE={folder}\n"
        "DISTJOB_HOOK_REQUIRE_JOB=no DISTJOB_HOOK_NO_STORE=allow DISTJOB_HOOK_PATIENCE=120\n"
    )
    arguments, xml = ("sh", file, GUEST, "prepare"), f"<domain><uuid>{request.vm}</uuid></domain>"
    end = subprocess.run(arguments, input=xml, capture_output=True, text=True, check=False)
    if end.returncode == 0:
        return GRANTED
    return BUSY if "is on host 'a'" in end.stderr else end.stderr


def tooz(request, folder):
    coordination = pytest.importorskip("tooz.coordination")
    if isinstance(request.source, dict):
        backend = request.source["backend"]
        url = f"distjob+{backend}://?config={request.config(folder)}"
    else:
        url = f"distjob+{request.source or 'sqlite://'}"
    try:
        coordinator = coordination.get_coordinator(url, b"second")
        coordinator.start()
    except coordination.tooz.ToozError as error:
        return str(error)
    try:
        return (
            GRANTED if coordinator.get_lock(request.vm.encode()).acquire(blocking=False) else BUSY
        )
    except coordination.tooz.ToozError as error:
        return str(error)
    finally:
        coordinator.stop()


INTERFACES = (blocking, on_asyncio, command, hook, tooz)


# -- the mistakes ---------------------------------------------------------------------------------


class Mistake(NamedTuple):
    """A function from the right settings to the wrong request, and the answers that it may get."""

    make: Callable[[dict], Request]
    answer: str
    stores: tuple[str, ...] = STORES
    interfaces: tuple[Callable, ...] = INTERFACES


def other_database(settings):
    return Request(settings | {"redis": {"url": settings["redis"]["url"].replace("/0", "/9")}})


def spelled(name):
    return lambda settings: Request(settings, name)


MISSING = "has no identity.*run 'distjob init"
LIBRARY = (blocking, on_asyncio)
SPELLINGS = {"upper case": VM.upper(), "braces": f"{{{VM}}}", "white space": f" {VM} "}
MISTAKES = {
    "mistyped namespace": Mistake(
        lambda settings: Request(settings | {"namespace": settings["namespace"] + "x"}),
        MISSING,
        SERVERS,
    ),
    "mistyped namespace in a file": Mistake(
        lambda settings: Request(settings | {"namespace": settings["namespace"] + "x"}),
        "has the namespace .*, but not",
        ("sqlite",),
        tuple(each for each in INTERFACES if each is not tooz),  # tooz needs no init on SQLite
    ),
    "wrong database": Mistake(other_database, MISSING, ("redis",)),
    "emptied store": Mistake(Request, MISSING, SERVERS),
    "no settings": Mistake(lambda _: Request(None), "store|sqlite.path", ("sqlite", "redis")),
    "no path": Mistake(
        lambda settings: Request({"namespace": settings["namespace"], "backend": "sqlite"}),
        "sqlite.path",
        ("sqlite",),
    ),
    "relative URL": Mistake(
        lambda _: Request("sqlite:///./jobs.db"),
        "absolute|relative",
        ("sqlite",),
        (*LIBRARY, command, tooz),  # the hook's settings name a file
    ),
    # libvirt gives the hook the canonical UUID.
    **{
        f"{how} in a call": Mistake(spelled(vm), VM, STORES, (*LIBRARY, tooz))
        for how, vm in SPELLINGS.items()
    },
    **{
        f"{how} in a command": Mistake(spelled(vm), BUSY, STORES, (command,))
        for how, vm in SPELLINGS.items()
    },
    "guest's name": Mistake(spelled(GUEST), BUSY, STORES, (command,)),
}
CASES = [
    pytest.param(name, store, interface, id=f"{name}-{store}-{interface.__name__}")
    for name, mistake in MISTAKES.items()
    for store in mistake.stores
    for interface in mistake.interfaces
]


@pytest.mark.parametrize(("name", "store", "interface"), CASES)
def test_mistake_gives_no_second_holder(
    name, store, interface, request, tmp_path, fresh_namespace, monkeypatch
):
    if name == "guest's name":
        require_libvirt()
        monkeypatch.setenv("VIRSH_DEFAULT_CONNECT_URI", "test:///default")
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace)
    right = Request(create_namespace(settings))
    with closing(distjob.connect(settings | {"session": {"ttl": 40}})) as first:
        host, lease = Host(first, "a"), first.begin(VM, "modify")
        if interface is hook:  # it compares hosts, and not jobs
            host.start(VM, GUEST)
        assert interface(right, tmp_path) == BUSY

        if name == "emptied store":
            erase(store, request.getfixturevalue, tmp_path, fresh_namespace)
        answer = interface(MISTAKES[name].make(settings), tmp_path)
        assert answer != GRANTED
        assert re.search(MISTAKES[name].answer, answer), answer

        if name == "emptied store":
            create_namespace(settings)
        else:
            lease.end()
            if interface is hook:
                host.release(VM)
        assert interface(right, tmp_path) == GRANTED


@pytest.mark.parametrize("store", STORES)
def test_dry_run_of_a_migration_reports_a_missing_namespace(
    store, request, tmp_path, fresh_namespace
):
    def dry_run(settings):
        return invoke("migrate", "--dry-run", "--config", Request(settings).config(tmp_path))

    right = create_namespace(plain_settings_of(store, request, tmp_path, fresh_namespace))
    distjob.connect(right).close()
    mistyped = right | {"namespace": right["namespace"] + "x"}

    assert "has no identity" not in dry_run(right).output
    for _ in range(2):  # the first run must not create the namespace
        assert "has no identity" in dry_run(mistyped).stderr
    with_id = dry_run(mistyped | {"store_id": "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10"})
    assert (with_id.exit_code, with_id.stdout) == (78, "")
