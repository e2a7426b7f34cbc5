"""Run the call of a ``__del__`` method under its job while the interpreter shuts down.

By then Python runs no other thread and imports no module, so no client works. A child process
therefore holds the job, and watches libvirt over a connection of its own. The program still makes
the call itself. They exchange three lines of JSON: the call, the grant or refusal, and the outcome.
"""

from __future__ import annotations

import _socket  # unlike `socket` and `os`, this and `posix` need no greenlets
import json
import os
import pickle
import posix
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import libvirt

from distjob.errors import ClientClosed
from distjob.libvirt._calls.calls import RequiredJobs
from distjob.libvirt._calls.errors import as_libvirt_errors
from distjob.libvirt._calls.proxy import PlannedCall
from distjob.libvirt._install.patches import Run
from distjob.libvirt._long.hosts import find_domain
from distjob.libvirt._process import native, periodic
from distjob.libvirt._process.keepalive import ping
from distjob.rules.jobs import AgentJob, AsyncJob, Job

_CHILD = (
    "import sys; sys.path[:] = sys.argv[1:];"
    " from distjob.libvirt._install import finalizers, installed;"
    " finalizers.serve(installed.install, installed.run)"
)


class JobProcess:
    """Starts the child for each call. Create it before the shutdown, with the settings' source."""

    def __init__(self, source: object) -> None:
        self._command = [sys.executable, "-c", _CHILD, *map(os.path.abspath, sys.path)]
        self._source = ""  # without it, the child refuses
        with suppress(pickle.PickleError, TypeError, AttributeError):
            self._source = pickle.dumps(source).hex()

    @contextmanager
    def holding(self, vm: str, call: PlannedCall, *, has_domain: bool) -> Iterator[None]:
        """Hold the jobs of ``call`` for the body. Raises libvirtError if they are not granted."""
        request = {
            "source": self._source,
            "vm": vm,
            "has_domain": has_domain,
            "uris": [conn.getURI() for conn in call.connections],
            "needs": call.needs,
            "newer": call.newer,
            "fields": {
                "label": call.label,
                "name": call.name,
                "target": call.target if isinstance(call.target, str) else None,
                "resumes_postcopy": call.resumes_postcopy,
            },
        }
        with self._child(vm, call) as channel:
            _send(channel, request)
            _await_reply(channel, call.conn)
            if (reply := _receive(channel)) is None:
                raise _refusal(vm, call, "has exited")
            if reply:
                error = libvirt.libvirtError(reply[2])
                error.args, error.err = (reply[2],), tuple(reply)
                raise error
            try:
                yield
            except Exception:
                if call.conn.isAlive():  # otherwise the outcome is unknown, and an orphan remains
                    _send(channel, "failed")
                raise
            _send(channel, "done")

    @contextmanager
    def _child(self, vm: str, call: PlannedCall) -> Iterator[_socket.socket]:
        ours, theirs = _socket.socketpair()
        with closing(ours), closing(theirs):
            theirs.settimeout(None)  # the program may have set a default
            as_stdin = [(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)]
            try:  # in its own process group, so that Ctrl-C does not end the job during the call
                pid = posix.posix_spawn(
                    self._command[0], self._command, os.environ, file_actions=as_stdin, setpgroup=0
                )
            except (OSError, ValueError) as error:
                raise _refusal(vm, call, f"cannot start ({error})") from error
            theirs.close()
            try:
                yield ours
            finally:
                ours.close()
                with suppress(ChildProcessError):  # the program ignores SIGCHLD
                    posix.waitpid(pid, 0)


def serve(install: Callable[[Any], None], run: Run) -> None:
    """Hold the jobs of the parent's call. This is the child's program."""
    with closing(_socket.socket(fileno=0)) as channel:
        request = _receive(channel)
        outcomes: list[str | None] = []

        def invoke() -> None:
            if outcomes:  # `destroy` repeats its call if the guest has restarted
                return
            _send(channel, [])
            outcomes.append(_receive(channel))
            if outcomes == [None]:
                os._exit(1)  # the job then ends as that of any controller that dies
            if outcomes == ["failed"]:
                raise libvirt.libvirtError("the call has failed")

        libvirt.registerErrorHandler(lambda *_: None, None)
        try:
            with as_libvirt_errors():
                install(pickle.loads(bytes.fromhex(request["source"])))  # noqa: S301  the parent's
                vm, call = request["vm"], _planned(request, invoke)
                run(vm, find_domain(call.conn, vm) if request["has_domain"] else None, call)
        except libvirt.libvirtError as error:
            _send(channel, error.err)


def _planned(request: dict[str, Any], invoke: Callable[[], None]) -> PlannedCall:
    def jobs(job: str, agent: str, kind: str, mask: list[str]) -> RequiredJobs:
        return RequiredJobs(
            Job(job) if job else None,
            AgentJob(agent) if agent else None,
            AsyncJob(kind) if kind else None,
            tuple(map(Job, mask)),
        )

    conn, *targets = (native.direct(libvirt.open(uri)) for uri in request["uris"])
    newer = request["newer"] and (request["newer"][0], jobs(*request["newer"][1]))
    call = PlannedCall(
        needs=jobs(*request["needs"]), invoke=invoke, conn=conn, newer=newer, **request["fields"]
    )
    return call._replace(target=targets[0]) if targets else call


def _await_reply(channel: _socket.socket, conn: native.Direct) -> None:
    channel.settimeout(periodic.INTERVAL)
    while True:
        with suppress(TimeoutError):
            with suppress(ConnectionError):
                channel.recv(1, _socket.MSG_PEEK)
            channel.settimeout(None)
            return
        ping(conn)


def _refusal(vm: str, call: PlannedCall, cause: str) -> ClientClosed:
    return ClientClosed(
        f"VM {vm!r}: {call.label} was not called: Python is exiting, and the process for its job"
        f" {cause}. Make the call in an atexit handler"
    )


def _send(channel: _socket.socket, message: object) -> None:
    with suppress(ConnectionError):  # the other process has exited, which `_receive` reports
        channel.sendall(json.dumps(message).encode() + b"\n")


def _receive(channel: _socket.socket) -> Any:
    """Return the next message, or None if the other process has exited."""
    data = b""
    with suppress(ConnectionError):
        while part := channel.recv(65536):
            if (data := data + part).endswith(b"\n"):
                return json.loads(data.decode())
    return None
