"""Test that connection failures do not reveal a password in logs, errors, hook events or reprs."""

from __future__ import annotations

import contextlib
import logging
from functools import partial
from typing import Any

import pytest

from distjob import BackendUnavailable, Client, DistjobError
from distjob.config import load, open_backend, open_backend_async
from distjob.hooks import Event, Lost
from distjob.hooks.logs import LogHook
from distjob.testing.contract.faults.proxy import Proxy
from distjob.testing.sync_adapter import ProxyClient
from support.servers import free_port
from support.wait import until

SECRET = "hunter2hunter2"


def section_with_password(kind: str, port: int, folder: str) -> dict[str, Any]:
    """Return the backend's section of the settings for a server on ``port``.

    ZooKeeper restricts the nodes that this user creates, so they go into a separate ``folder``.
    """
    login = {"user": "me", "password": SECRET, "timeout": 0.5}
    match kind:
        case "redis":
            return {"url": f"redis://default:{SECRET}@127.0.0.1:{port}/0", "timeout": 0.5}
        case "etcd":
            return {"endpoints": [f"127.0.0.1:{port}"], **login}
        case "zookeeper":
            return {"hosts": f"127.0.0.1:{port}/{folder}", **login}
    raise AssertionError(kind)


@pytest.mark.parametrize("api", ["threads", "asyncio"])
@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
def test_password_is_not_in_logs_errors_events_or_reprs(
    kind: str,
    api: str,
    request: pytest.FixtureRequest,
    fresh_namespace: str,
    records: list[logging.LogRecord],
) -> None:
    events: list[Event] = []
    texts: list[str] = []

    def client(port: int) -> Any:
        backend_section = section_with_password(kind, port, fresh_namespace)
        settings = load({"namespace": fresh_namespace, "backend": kind, kind: backend_section})
        texts.append(repr(settings))
        hooks = [events.append, LogHook(), _failing_hook]
        if api == "asyncio":
            return ProxyClient(partial(open_backend_async, settings), ttl=2.0, hooks=hooks)
        return Client(open_backend(settings), ttl=2.0, hooks=hooks)

    with pytest.raises(DistjobError) as caught:
        client(free_port())
    texts.append(_error_chain_text(caught.value))
    server = request.getfixturevalue(f"{kind}_server")
    with Proxy((server.host, server.port)) as proxy:
        jobs = client(proxy.port)
        texts.append(repr(jobs))
        lease = jobs.begin("vm", "modify")
        proxy.cut()
        texts.append(_begin_error_text(jobs))
        proxy.stall()  # stops all traffic until `flow`, so the session cannot be renewed
        until(lambda: lease.lost)
        with pytest.raises(DistjobError) as caught:
            lease.end()
        texts.append(_error_chain_text(caught.value))
        proxy.flow()
        until(lambda: any(isinstance(event, Lost) for event in events))
        proxy.refuse()
        texts.append(_begin_error_text(jobs))
        proxy.accept()
        with contextlib.suppress(BackendUnavailable):  # etcd's client may not have reconnected yet
            jobs.__exit__(None, None, None)
    assert records
    assert events
    formatter = logging.Formatter("%(name)s %(message)s")
    for text in (
        *texts,
        *map(repr, events),
        *(formatter.format(r) + repr(vars(r)) for r in records),
    ):
        assert SECRET not in text


def _failing_hook(_event: Event) -> None:
    raise ValueError("so that a traceback is logged")


def _begin_error_text(jobs: Any) -> str:
    """Begin and end a job. Return the text of the error, or "" on success."""
    try:
        jobs.begin("other", "modify", wait=0.1).end()
    except DistjobError as error:
        return _error_chain_text(error)
    return ""


def _error_chain_text(error: BaseException | None) -> str:
    """Return the messages, reprs and attributes of an error and of all its causes."""
    text = ""
    while error is not None:
        text += f"{error} {error!r} {vars(error)}"
        error = error.__cause__ or error.__context__
    return text
