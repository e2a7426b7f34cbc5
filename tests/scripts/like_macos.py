"""A conftest.py that takes from pytest's process those features of Linux that macOS lacks."""

import errno
import fcntl
import os
import select
import socket
import sys

del fcntl.F_OFD_SETLK, os.eventfd, os.pipe2, os.posix_fallocate, select.epoll, socket.TCP_KEEPIDLE
linux_bind, linux_shutdown = socket.socket.bind, socket.socket.shutdown


def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))


def bind_exclusively(sock, address):
    """On BSD, SO_REUSEADDR does not let two open sockets share an address."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    linux_bind(sock, address)


def shut_down_if_connected(sock, how):
    sock.getpeername()  # raises ENOTCONN
    linux_shutdown(sock, how)


sys.addaudithook(hide_proc)
socket.socket.bind, socket.socket.shutdown = bind_exclusively, shut_down_if_connected
