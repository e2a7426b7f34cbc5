"""Record what each release stores. Run it in a clone that has the released commits:

    python -m pytest -n0 tests/compat/data/record.py

Add ``-k VERSION`` to record only a new release. It writes VERSION.json beside this file, with these
parts for each store:

    jobs           jobs
    features       resources, histories and placements
    workers        accepted jobs and their outcomes
    resumes        resume tokens, and the state of the host agents
    named          named and delegated jobs, with their waits and retries
    machines       claims of machines, managed saves, and the hosts' files for both
    markers        the lock driver's markers and their tokens; needs a C compiler
    steps          steps and cleanups, and histories with the names of jobs
    starts         a host's pending starts, and the claims and jobs of their guests
    cleanups       marked cleanups, latest steps and abort checks
    notes          a host's notes of failed starts, and the claims of their guests
    reservations   reservations before, between, in and after their steps
    operations     reservations without the history, in replaced nodes on ZooKeeper
    failures       the errors of steps: that of delegate, and a handler's own
"""

from __future__ import annotations

import pytest

from compat.data.recordings import write_recording
from compat.data.stores import STORES, dump, dump_file
from compat.data.support import HISTORY, OldController, identity_of
from compat.releases import (
    RELEASES,
    WITH_CLEANUPS,
    WITH_FAILURES,
    WITH_FEATURES,
    WITH_INIT,
    WITH_MARKERS,
    WITH_OPERATIONS,
    WITH_RESERVATIONS,
    WITH_STEPS,
    WITH_WORKERS,
)
from support.fixtures.stores import plain_settings_of

PARTS = {
    "jobs": RELEASES,
    "features": WITH_FEATURES,
    "workers": WITH_WORKERS,
    "resumes": WITH_WORKERS,
    "named": WITH_MARKERS,
    "machines": WITH_MARKERS,
    "markers": WITH_MARKERS,
    "steps": WITH_STEPS,
    "starts": WITH_STEPS,
    "cleanups": WITH_CLEANUPS,
    "notes": WITH_CLEANUPS,
    "reservations": WITH_RESERVATIONS,
    "operations": WITH_OPERATIONS,
    "failures": WITH_FAILURES,
}


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(
    ("release", "part"),
    [
        pytest.param(release, part, id=f"{release.version}-{part}")
        for part, releases in PARTS.items()
        for release in releases
    ],
)
def test_record(release, part, store, request, tmp_path, fresh_namespace, start):
    root, guard = release.tree(), tmp_path / "guard.db"
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace)
    if part in ("features", "workers", "named", "steps", "cleanups", "reservations", "failures"):
        settings["history"] = HISTORY
    options = ["--no-aof"] if release in WITH_INIT else []  # the test server has no such file
    if release in WITH_INIT:  # the command waits for one TTL
        identity_of(settings | {"session": {"ttl": 2}}, root, tmp_path, *options)
    controller = OldController(start, root, settings, guard)
    assert controller.call("connect") is None
    written = controller.call(f"write_{part}")
    assert "error" not in written
    controller.kill()
    if part == "features":
        written["identity"] = identity_of(settings, root, tmp_path, *options)
    recording = {**written, "store": dump(settings), "guard": dump_file(guard)}
    write_recording(release.version, store, part, recording)
