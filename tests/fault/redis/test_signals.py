"""A signal handler that raises must not crash the interpreter inside hiredis's C code."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """if True:
    import os, random, signal, sys
    from distjob.backend.runtime import run_sync
    from distjob.config import load, open_backend

    settings = {"redis": {"url": sys.argv[1]}, "namespace": sys.argv[2], "disposable": True}
    store = open_backend(load(settings))
    router = store.operations.connection.router
    connection = run_sync(router.open_connection())
    numbers = range(20_000)  # so many that most signals arrive while one is encoded
    calls = {
        "command": lambda: run_sync(router.exchange([("PING", *numbers)])),
        # redis-py itself encodes the SELECT and HELLO of a new connection.
        "handshake": lambda: connection.pack_command("SELECT", *numbers),
    }
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    sys.unraisablehook = lambda _: signal.setitimer(signal.ITIMER_REAL, 0.001)
    for _ in range(100):
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.003))
            while True:
                calls[sys.argv[3]]()
        except KeyboardInterrupt:
            pass
    print(store.read("vm").value, flush=True)
    os._exit(0)
"""


@pytest.mark.parametrize("call", ["command", "handshake"])
def test_signal_during_encoding_raises_and_leaves_the_store_usable(
    redis_server, fresh_namespace, call
):
    command = [sys.executable, "-c", PROGRAM, redis_server.url, fresh_namespace, call]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stdout) == (0, "None\n"), result.stderr
