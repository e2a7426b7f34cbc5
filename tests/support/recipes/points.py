"""Report the points at which a recipe can be interrupted. This runs in the recipe's process.

A `Scene` puts a copy of this file into its folder, so a fake or a wrapper there can write
``import points``. A shell script calls the program ``point``, which is `SCRIPT`.
"""

import os
import time
from contextlib import contextmanager
from pathlib import Path

SCRIPT = """#!/bin/sh
cd "$SCENE"
echo "$*" >>points.log
[ "$*" = "$STOP_AT" ] && mkdir reached 2>/dev/null || exit 0
until [ -e go ] || [ -e fail ]; do sleep 0.02; done
[ -e go ]
"""


def point(name):
    """Log the point. The first time that the test's point is reached, wait for its decision.

    Raises:
        ConnectionError: The test wants the call to fail.
    """
    folder = Path(os.environ["SCENE"])
    with (folder / "points.log").open("a") as log:
        log.write(f"{name}\n")
    if name != os.environ["STOP_AT"]:
        return
    try:
        (folder / "reached").mkdir()
    except FileExistsError:
        return
    while not (folder / "go").exists():
        if (folder / "fail").exists():
            raise ConnectionError(f"the test has failed the call at the point {name!r}")
        time.sleep(0.02)


@contextmanager
def around(name):
    """Report a point before the effect of a call, and one after it, where the reply can be lost."""
    point(f"before {name}")
    yield
    point(f"after {name}")
