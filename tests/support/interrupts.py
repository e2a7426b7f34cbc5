"""Raise in the middle of a call, at the points where a signal handler can."""

import dis
import sys
from itertools import count


def interrupt(call, point):
    """Run ``call``, and raise KeyboardInterrupt at a function's start or after a call into C.

    Return the exception, or None if ``call`` has fewer such points than ``point``.
    """
    points = count()

    def profile(frame, event, _):
        # Closing a generator is also reported as a call, but runs no signal handler.
        starts = event == "call" and frame.f_code.co_code[frame.f_lasti] == dis.opmap["RESUME"]
        if (starts or event == "c_return") and next(points) == point:
            raise KeyboardInterrupt

    try:
        sys.setprofile(profile)
        call()
    except KeyboardInterrupt as error:
        return error
    finally:
        sys.setprofile(None)
    return None
