"""What the tests with the client of a release share. conftest.py has their fixtures."""

import pytest

from compat.data.stores import STORES

OLD_WORKER = """
            import threading, time
            from distjob import worker
            from distjob.worker import loop, protocol
            loop.SCAN_INTERVAL = loop.MAX_SCAN_INTERVAL = 0.05
            protocol.MAX_INTERVAL = 0.12
            def when(condition):
                def watch():
                    while not condition():
                        time.sleep(0.02)
                    event.set()
                event = threading.Event()
                threading.Thread(target=watch, daemon=True).start()
                return event
"""
"""Code for `old`, which polls often. ``when(condition)`` returns an event that stops a worker."""

on_each_store = pytest.mark.parametrize(
    "store",
    [one if one == "sqlite" else pytest.param(one, marks=pytest.mark.third_tier) for one in STORES],
)
