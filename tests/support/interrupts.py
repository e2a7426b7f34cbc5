"""Raise in the middle of a call, at the points where a signal handler can."""

import sys
from itertools import count


def interrupt(call, point):
    """Run ``call``, and raise KeyboardInterrupt at a function's start or after a call into C.

    Return the exception, or None if ``call`` has fewer such points than ``point``.
    """
    points = count()

    def profile(_frame, event, _):
        if event in ("call", "c_return") and next(points) == point:
            raise KeyboardInterrupt

    try:
        sys.setprofile(profile)
        call()
    except KeyboardInterrupt as error:
        return error
    finally:
        sys.setprofile(None)
    return None
