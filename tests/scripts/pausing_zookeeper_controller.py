"""A controller on ZooKeeper that can pause between two requests. It runs on an older release.

It reads one JSON list per line from stdin: a method of `Controller` and its arguments. It prints
each result as one line of JSON, and an error as "TYPE: MESSAGE".
"""

from __future__ import annotations

import json
import sys
import threading

from kazoo.client import KazooClient

import distjob
from distjob.config import load, open_backend
from distjob.store import ABSENT


class Controller:
    def __init__(self):
        self.store = self.session = self.client = None
        self.leases = []  # 0.2.0 ends a lease that is garbage-collected
        self.pause_in = 0

    def connect(self, settings):
        """Pass the checks at connect, but open no session."""
        if self.store is not None:
            self.store.close()
        self.store = open_backend(load(settings))

    def open_session(self):
        self.session = self.store.open_session(60.0, "old")

    def close_session(self):
        self.store.close_session(self.session)

    def claim(self, key, pause_before=0):
        """Open a session and commit ``key``. Pause before the request with the given number."""
        self.pause_in = pause_before
        try:
            self.open_session()
            return type(self.store.commit(key, ABSENT, b"claim", self.session, ())).__name__
        finally:
            self.pause_in = 0

    def try_begin(self, vm):
        self.client = self.client or distjob.Client(self.store, controller="old", ttl=10.0)
        self.leases.append(self.client.try_begin(vm, "modify"))
        return self.leases[-1] is not None

    def before_request(self):
        if threading.current_thread() is threading.main_thread():
            self.pause_in -= 1
            if self.pause_in == 0:
                print(json.dumps("paused"), flush=True)
                sys.stdin.readline()


def main():
    controller, send = Controller(), KazooClient._call

    def pause_and_send(*args):
        controller.before_request()
        return send(*args)

    KazooClient._call = pause_and_send
    for line in sys.stdin:
        method, *args = json.loads(line)
        try:
            result = getattr(controller, method)(*args)
        except distjob.DistjobError as error:
            result = f"{type(error).__name__}: {error}"
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
