"""Record what each release stores. Run it in a clone that has the released commits:

    python -m pytest -n0 tests/compat/data/record.py

It writes VERSION/STORE.json with jobs, and VERSION/STORE-features.json with resources, histories
and placements, beside this file. Add ``-k VERSION`` to record only a new release.
"""

from __future__ import annotations

import json

import pytest

from compat.data.stores import STORES, dump, dump_file
from compat.data.support import HISTORY, OldController, identity_of, recording_path
from compat.releases import RELEASES, WITH_FEATURES
from support.fixtures.stores import settings_of


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(
    ("release", "part"),
    [
        *(pytest.param(release, "jobs", id=release.version) for release in RELEASES),
        *(pytest.param(release, "features", id=f"{release.version}+") for release in WITH_FEATURES),
    ],
)
def test_record(release, part, store, request, tmp_path, fresh_namespace, start):
    root, guard = tmp_path / "release", tmp_path / "guard.db"
    root.mkdir()
    release.check_out(root)
    settings = settings_of(store, request, tmp_path, fresh_namespace)
    if part == "features":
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
