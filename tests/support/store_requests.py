"""Act between two requests of a blocking client, to cause a race or a failure at an exact point."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from functools import partial

import pytest

from distjob.protocol import retry

REQUESTS = ("read", "commit", "scan", "read_range", "commit_range", "list_range", "read_stage")


@contextmanager
def intercepted(client, around):
    """Replace each request of this thread with ``around(send, name, *arguments)``."""
    thread = threading.current_thread()

    def call(method, name, *arguments):
        send = partial(method, *arguments)
        return around(send, name, *arguments) if threading.current_thread() is thread else send()

    with pytest.MonkeyPatch.context() as patch:
        for name in REQUESTS:
            patch.setattr(client._store, name, partial(call, getattr(client._store, name), name))
        yield


@contextmanager
def before_request(client, action, *prefix, number=0):
    """Call ``action`` before one of the requests whose name and arguments begin with ``prefix``.

    Yield a list, which gets that request when it is reached.
    """
    reached = []

    def around(send, *request):
        nonlocal number
        if request[: len(prefix)] == prefix:
            number -= 1
            if number == -1:
                reached.append(request)
                action()
        return send()

    with intercepted(client, around):
        yield reached


def raises(error):
    """Return a function that raises ``error``."""

    def fail(*_arguments, **_options):
        raise error

    return fail


@contextmanager
def failing(client, error, *prefix, number=0):
    """Let one request fail as in a long outage, which `retry.with_retries` does not hide."""
    with (
        pytest.MonkeyPatch.context() as patch,
        before_request(client, raises(error), *prefix, number=number) as reached,
    ):
        patch.setattr(retry, "RETRY_PERIOD", 0.0)
        yield
    assert reached


def fail_once(monkeypatch, owner, name, error):
    """Make the next call of the function ``owner.name`` raise ``error``."""
    real, errors = getattr(owner, name), [error]

    def call(*arguments, **options):
        if errors:
            raise errors.pop()
        return real(*arguments, **options)

    monkeypatch.setattr(owner, name, call)


def begin_closing(client):
    """Put the client into the state in which it is closing, and its store still answers."""
    connection = client._router.first
    with connection.runner.lock:
        connection.state.close()
