"""Another process that uses a guard's file, for tests/unit/fencing/test_blocks.py.

It evaluates each line of its input as a call of a function below, and prints the result, or the
name of the error. Its guards do not wait unless the call says so.
"""

import ctypes
import os
import sys
from contextlib import ExitStack

from distjob import DistjobError
from distjob.fencing import Fence, Guard

blocks, inherited = ExitStack(), ExitStack()


def fence(token):
    return Fence.parse(f"sync:sync={token},agent=1,async=1")


def enter(path, vm, token, wait=0):
    """Begin a block, which lasts until `leave`."""
    guard = blocks.enter_context(Guard(path, wait=wait, volatile=True))
    blocks.enter_context(guard.exclusively(vm, fence(token)))


def leave():
    blocks.close()


def call(path, method, vm, token):
    with Guard(path, wait=0, volatile=True) as guard:
        if method == "admit":
            guard.admit(vm, fence(token))
        elif method == "forget":
            guard.forget(vm)
        else:
            with guard.exclusively(vm, fence(token)):
                pass


def fork(way):
    """Fork, with or without the hooks of Python."""
    return ctypes.PyDLL(None).fork() if way == "libc" else os.fork()


def run_child(way, line):
    """Evaluate ``line`` in a child, and return the result after the child has exited."""
    receive, send = os.pipe()
    if (pid := fork(way)) == 0:
        os.write(send, evaluate(line).encode())
        os._exit(0)
    os.close(send)
    os.waitpid(pid, 0)
    with os.fdopen(receive) as pipe:
        return pipe.read()


def hand_over(way):
    """Let a child answer from now on. The parent leaves its block, and the child inherits it."""
    has_left, left = os.pipe()
    if pid := fork(way):
        leave()
        os.close(left)
        os.waitpid(pid, 0)
        os._exit(0)
    os.close(left)
    os.read(has_left, 1)
    inherited.push(blocks.pop_all())


def start_idle_child(way):
    """Start a child that lives until the input is closed."""
    if fork(way) == 0:
        os.read(0, 1)
        os._exit(0)


def evaluate(line):
    try:
        return eval(line) or "done"
    except DistjobError as error:
        return type(error).__name__


for line in sys.stdin:
    print(evaluate(line), flush=True)
