"""Rerun a test only if a real server was late to start or to elect a leader.

Many servers share few cores, so that can happen without a fault in distjob. Every other failure,
including a timeout or `BackendUnavailable`, may be a bug and fails the run at once.
"""

from __future__ import annotations

import socket

import pytest

MAX_RERUNS = 3
"""The limit for a whole run."""


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Enable the reruns, unless a debugger is waiting for the first failure."""
    if not config.option.usepdb and config.option.reruns is None:
        config.option.reruns = 1
        config.option.only_rerun = [r"^ServerNotReadyError: "]  # see servers.node.wait_for_server
        config.option.rerun_except = [r"^(?!ServerNotReadyError: )"]  # raised while it propagated
        config.option.max_suite_reruns = MAX_RERUNS
        config.option.rerun_show_tracebacks = True


def pytest_sessionstart(session: pytest.Session) -> None:
    """Disable Nagle's algorithm on the rerun plugin's socket; it would add 40 ms to each test."""
    if sock := getattr(getattr(session.config, "failures_db", None), "sock", None):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
