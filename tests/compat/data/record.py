"""Record what each release stores. Run it in a clone that has the released commits:

    python -m pytest -n0 tests/compat/data/record.py

Add ``-k VERSION`` to record only a new release. It writes these files beside this one:

    VERSION/STORE.json            jobs
    VERSION/STORE-features.json   resources, histories and placements
    VERSION/STORE-workers.json    accepted jobs and their outcomes
    VERSION/STORE-resumes.json    resume tokens, and the state of the host agents
    VERSION/STORE-named.json      named and delegated jobs, with their waits and retries
    VERSION/STORE-machines.json   claims of machines, managed saves, and the hosts' files for both
    VERSION/STORE-markers.json    the lock driver's markers and their tokens; needs a C compiler
    VERSION/STORE-steps.json      steps and cleanups, and histories with the names of jobs
    VERSION/STORE-starts.json     a host's pending starts, and the claims and jobs of their guests
    VERSION/STORE-cleanups.json   marked cleanups, latest steps and abort checks
    VERSION/STORE-notes.json      a host's notes of failed starts, and the claims of their guests
"""

from __future__ import annotations

import json

import pytest

from compat.data.stores import STORES, dump, dump_file
from compat.data.support import HISTORY, OldController, identity_of, recording_path
from compat.releases import (
    RELEASES,
    WITH_CLEANUPS,
    WITH_FEATURES,
    WITH_MARKERS,
    WITH_STEPS,
    WITH_WORKERS,
)
from support.fixtures.stores import settings_of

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
    root, guard = tmp_path / "release", tmp_path / "guard.db"
    root.mkdir()
    release.check_out(root)
    settings = settings_of(store, request, tmp_path, fresh_namespace)
    if part in ("features", "workers", "named", "steps", "cleanups"):
        settings["history"] = HISTORY
    controller = OldController(start, root, settings, guard)
    assert controller.call("connect") is None
    written = controller.call(f"write_{part}")
    assert "error" not in written
    controller.kill()
    if part == "features":
        written["identity"] = identity_of(settings, root, tmp_path)
    recording = {**written, "store": dump(settings), "guard": dump_file(guard)}
    path = recording_path(release.version, store, part)
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(recording, indent=1) + "\n")
