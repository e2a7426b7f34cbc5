"""A program's libvirt objects are freed when it drops them, without a garbage collection."""

from __future__ import annotations

import gc
import inspect
import logging
import weakref
from contextlib import ExitStack, closing, suppress
from importlib import import_module

import pytest

import distjob
from distjob.backend.runtime import run_sync
from support.fixtures.stores import settings_of
from support.libvirt import LibvirtEnv
from support.libvirt_install import installed
from support.servers import require_libvirt
from support.wait import until
from support.wrappers import Controller

CALLS = [
    ("suspend",),
    ("suspend",),
    ("XMLDesc",),
    ("setMemory", "text"),
    ("create",),
    ("snapshotCreateXML", "<domainsnapshot/>"),
    ("snapshotCreateXML", "<"),
    ("migrateToURI", "test:///default"),
    ("destroy",),
    ("destroy",),
    ("create",),
    ("managedSave",),
]
STORES = ("sqlite", "redis", "etcd", "zookeeper")
CASES = [
    *(
        pytest.param(kind, obstacle, marks=[pytest.mark.second_tier] * (kind == "sqlite"))
        for kind in STORES
        for obstacle in ("none", "job", "eviction")
    ),
    *((kind, "outage") for kind in STORES[1:]),
]


@pytest.fixture
def env(tmp_path):
    env = LibvirtEnv(require_libvirt(), tmp_path)
    with env.jobs:
        yield env


@pytest.mark.parametrize(("kind", "obstacle"), CASES)
@pytest.mark.parametrize("api", ["blocking", "asyncio", "install"])
def test_ended_job_keeps_no_object(
    env, request, tmp_path, fresh_namespace, monkeypatch, api, kind, obstacle
):
    async def call(name, *args):
        references.append(weakref.ref(raw := env.conn.lookupByName("test")))
        with suppress(require_libvirt().libvirtError, TypeError):
            result = getattr(raw if api == "install" else domains.domain(raw), name)(*args)
            if inspect.isawaitable(result):
                await result

    def evict_and_admit(*args):
        rival.evict(env.vm, [job.ticket for job in rival.status(env.vm).holders])
        admit(*args)

    references, admit = [], import_module("distjob.libvirt._calls.proxy").admit
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    settings["job"] = {"wait": 0.01 if obstacle in ("job", "outage") else 30}
    with ExitStack() as stack:
        stack.enter_context(suppress(distjob.BackendUnavailable))
        rival = stack.enter_context(distjob.connect(settings))
        me = stack.enter_context(closing(Controller(api.replace("install", "blocking"), settings)))
        domains = type(me.domains)(me.jobs)
        if api == "install":
            stack.enter_context(installed(settings))
        if obstacle == "job":
            stack.enter_context(rival.begin(env.vm, "modify", wait=30))
        elif obstacle == "eviction":
            monkeypatch.setattr("distjob.libvirt._calls.proxy.admit", evict_and_admit)
        elif obstacle == "outage":
            server = request.getfixturevalue(f"{kind}_server")
            server.kill()
            stack.callback(server.start)
        logging.disable()  # pytest keeps each record, and so the errors in its arguments
        stack.callback(logging.disable, logging.NOTSET)
        gc.disable()
        stack.callback(gc.enable)
        for arguments in CALLS[:2] if obstacle == "outage" else CALLS:
            (me.do if api == "asyncio" else run_sync)(call(*arguments))
        until(lambda: not any(reference() for reference in references))
