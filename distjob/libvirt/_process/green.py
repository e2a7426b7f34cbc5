"""Call libvirt in a process whose threads eventlet or gevent has replaced with greenlets.

All greenlets of such a process share one native thread, the *hub's thread*, and the client renews
its session in one of them. Two rules follow. A libvirt call must not block that thread, so
`offload` makes it in another one. And the client must not be used in another thread, such as one
of eventlet's ``tpool``, so `Hub.run` brings a call from there back to the hub's thread.
"""

from __future__ import annotations

import _thread
import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial, wraps
from importlib import import_module
from types import ModuleType
from typing import Any, TypeVar

from distjob.backend.greenlets import patched_by
from distjob.errors import ConfigError
from distjob.libvirt._process.runtime import Worker

T = TypeVar("T")


def _native(name: str) -> Any:
    """Return a function of the module ``_thread`` as it was before any monkey-patching."""
    if patched_by("eventlet"):
        return getattr(sys.modules["eventlet.patcher"].original("_thread"), name)
    if patched_by("gevent"):
        return sys.modules["gevent.monkey"].get_original("_thread", name)
    return getattr(_thread, name)


def start_native_thread(function: Callable[[], None]) -> None:
    """Call ``function`` in a new native thread, for which the interpreter's exit does not wait."""
    _native("start_new_thread")(function, ())


def is_green() -> bool:
    """Return whether the threads of this process are greenlets."""
    return not sys.is_finalizing() and (patched_by("eventlet") or patched_by("gevent"))


def _wait_readable(descriptor: int) -> None:
    if patched_by("eventlet"):
        import_module("eventlet.hubs").trampoline(descriptor, read=True)
    else:
        import_module("gevent.socket").wait_read(descriptor)


def _is_hub_callback() -> bool:
    """Return whether the caller is the hub's own greenlet, which cannot wait."""
    if patched_by("eventlet"):
        hub = import_module("eventlet.hubs").get_hub().greenlet
    else:
        hub = sys.modules["gevent"].get_hub()
    return hub is sys.modules["greenlet"].getcurrent()


def start_from_task(thread: threading.Thread) -> None:
    """Start a thread from an asyncio task, which may run in the greenlet of eventlet's hub."""
    if is_green() and _is_hub_callback():
        _thread.start_new_thread(thread.start, ())  # `start` waits, which the hub must not do
    else:
        thread.start()


def offload(function: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    """Call a function that may block in C code, and let other greenlets run in the meantime.

    A timeout or a kill of the greenlet is raised only after the function has returned, so that the
    job is held while libvirt works. Each call gets a thread: migrations would exhaust a pool.
    """
    if not is_green() or _is_hub_callback():
        return function(*args, **kwargs)
    worker = Worker(partial(function, *args, **kwargs))
    reader, writer = os.pipe()

    def run() -> None:
        worker.run()
        with suppress(BrokenPipeError):
            _plain_os().write(writer, b".")  # closing is not enough if a forked child has the pipe
        _plain_os().close(writer)

    try:
        start_native_thread(run)
    except RuntimeError:
        os.close(writer)
        os.close(reader)
        raise
    interrupted: BaseException | None = None
    while True:
        try:
            _wait_readable(reader)
            break
        except BaseException as error:  # noqa: BLE001  raised below
            interrupted = error
            if worker.returned:
                break
    os.close(reader)
    try:
        if interrupted is not None:
            raise interrupted
        return worker.result()
    finally:
        interrupted = worker.error = None  # a reference cycle would keep the connection open


def _plain_os() -> ModuleType:
    """Return the module with the functions of `os` that do not use a hub."""
    return sys.modules[os.name]


def without_proxy(value: Any) -> Any:
    """Return the object behind a ``tpool.Proxy`` of eventlet, or else ``value``."""
    proxy_class = getattr(sys.modules.get("eventlet.tpool"), "Proxy", ())
    while isinstance(value, proxy_class):
        value = value._obj  # noqa: SLF001  the proxy has no public way
    return value


class Hub:
    """The native thread in which the greenlets of this process run."""

    def __init__(self) -> None:
        self._thread: int | None = None
        self._spawn: Callable[[Callable[[], None]], object] | None = None
        """Starts a greenlet in the hub's thread. Can be called in any thread."""
        self._serves: object = None
        """The process and the hub to which `_spawn` belongs."""

    def start(self) -> None:
        """Take the current thread for the hub's thread, and in a child the thread that forks."""
        self._thread = _native("get_ident")()
        os.register_at_fork(after_in_child=self._after_fork)

    def _after_fork(self) -> None:
        self._thread = _native("get_ident")()
        if patched_by("eventlet"):
            self._spawn = None

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the hub's thread."""
        return bool(_native("get_ident")() == self._thread)

    def prepare(self, runs_in_hub: Callable[[object], bool]) -> None:
        """Accept calls from the thread pool of the library that has patched this process, if any.

        ``runs_in_hub`` selects the functions that ``tpool.execute`` calls directly.
        """
        if patched_by("eventlet"):
            self._patch_tpool(runs_in_hub)
            self._listen()
        elif patched_by("gevent") and self.is_current:
            gevent = sys.modules["gevent"]
            self._spawn = partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)

    def _patch_tpool(self, runs_in_hub: Callable[[object], bool]) -> None:
        tpool: Any = import_module("eventlet.tpool")
        if hasattr(original := tpool.execute, "distjob_hub"):
            return

        @wraps(original)
        def execute(meth: Callable[..., T], *args: object, **kwargs: object) -> Any:
            if runs_in_hub(meth):
                return meth(*args, **kwargs)
            self._listen()
            # The context has the caller's blocks.
            return original(copy_context().run, meth, *args, **kwargs)

        vars(execute)["distjob_hub"] = self
        tpool.execute = execute

    def _listen(self) -> None:
        """Start the greenlet through which other threads wake eventlet's hub, unless it runs."""
        if not self.is_current:
            return
        pid = os.getpid()
        if self._serves == (serves := (pid, import_module("eventlet.hubs").get_hub())):
            return
        requests: deque[Callable[[], None]] = deque()
        reader, writer = os.pipe()

        def serve() -> None:
            while True:
                _wait_readable(reader)
                if os.getpid() != pid:  # the pipe is the parent's
                    return
                for _ in _plain_os().read(reader, 1024):
                    _thread.start_new_thread(requests.popleft(), ())

        def spawn(function: Callable[[], None]) -> None:
            requests.append(function)
            _plain_os().write(writer, b".")

        self._serves, self._spawn = serves, spawn
        _thread.start_new_thread(serve, ())

    def run(self, function: Callable[[], T]) -> T:
        """Call ``function`` in the hub's thread, with the caller's context.

        Raises:
            ConfigError: The caller is in another thread, and the hub cannot be reached from there.
        """
        if not is_green() or self.is_current:
            return function()
        if self._spawn is None:
            raise ConfigError(
                "libvirt was called in a native thread, from which distjob cannot reach the"
                " greenlets. Monkey-patch first, and then call install() in the main thread"
            )
        worker, done = Worker(partial(copy_context().run, function)), _native("allocate_lock")()

        def run() -> None:
            worker.run()
            done.release()

        done.acquire()
        self._spawn(run)
        done.acquire()
        return worker.result()
