"""Raise in the middle of a call, at the points where a signal handler can."""

import dis
import gc
import sys
from itertools import count


def follows_c_call(frame, event):
    """Return whether a profiler's event is a return from C code after which signal handlers run."""
    if event != "c_return":
        return False
    if sys.version_info < (3, 15, 1):
        return True
    # Later versions report the call of ``__enter__``, as 3.14 does, but run no handler after it.
    return frame.f_code.co_code[frame.f_lasti - 2] != dis.opmap["LOAD_SPECIAL"]


def interrupt(call, point):
    """Run ``call``, and raise KeyboardInterrupt at a function's start or after a call into C.

    Return the exception, or None if ``call`` has fewer such points than ``point``. The exception
    is also returned if it was raised in a finalizer, where Python ignores it.
    """
    points, ignored, report = count(), [], sys.unraisablehook

    def profile(frame, event, _):
        # Closing a generator is also reported as a call, but runs no signal handler.
        starts = event == "call" and frame.f_code.co_code[frame.f_lasti] == dis.opmap["RESUME"]
        if (starts or follows_c_call(frame, event)) and next(points) == point:
            raise KeyboardInterrupt

    def in_finalizer(unraisable):
        if unraisable.exc_type is KeyboardInterrupt:
            ignored.append(unraisable.exc_value)
        else:
            report(unraisable)

    gc.disable()  # a collection would add the finalizers of other tests' objects to the points
    sys.unraisablehook = in_finalizer
    try:
        sys.setprofile(profile)
        call()
    except KeyboardInterrupt as error:
        return error
    finally:
        sys.setprofile(None)
        sys.unraisablehook = report
        gc.enable()
    return ignored.pop() if ignored else None
