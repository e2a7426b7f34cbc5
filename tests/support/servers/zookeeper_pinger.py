"""Ping each node of a ZooKeeper ensemble several times a second, until standard input closes.

In ZooKeeper 3.6.0 to 3.8.0, which includes Debian 12's, an ensemble node can miss an internal
notification and leave a request unanswered until the next one arrives (ZOOKEEPER-4537). A test with
one client then times out at random. These pings are that next request. They come from a separate
process, so that tests which count threads or sockets do not see them.

Usage: python zookeeper_pinger.py HOST:PORT...
"""

import contextlib
import socket
import struct
import sys
import threading
import time

INTERVAL = 0.25
CONNECT = struct.pack("!iiqiqi16s?", 45, 0, 0, 60_000, 0, 16, b"", 0)
"""Length, protocol, last zxid, session timeout in ms, session id, password, read-only flag."""
PING = struct.pack("!iii", 8, -2, 11)
"""Length, xid and operation code."""


def ping_forever(address):
    host, _, port = address.rpartition(":")
    while True:
        # Tests stop, pause and disconnect nodes, so reconnect after any error.
        with contextlib.suppress(OSError), socket.create_connection((host, port), 2.0) as sock:
            sock.sendall(CONNECT)
            while sock.recv(1024):
                time.sleep(INTERVAL)
                sock.sendall(PING)
        time.sleep(INTERVAL)


if __name__ == "__main__":
    for address in sys.argv[1:]:
        threading.Thread(target=ping_forever, args=(address,), daemon=True).start()
    sys.stdin.read()
