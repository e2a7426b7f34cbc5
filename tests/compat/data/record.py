"""Record what each release stores. Run it in a clone that has the released commits:

    python -m pytest -n0 tests/compat/data/record.py

It writes VERSION/STORE.json beside this file. Add ``-k VERSION`` to record only a new release.
"""

from __future__ import annotations

import json

import pytest

from compat.data.stores import STORES, dump, dump_file
from compat.data.support import OldController, recording_path
from compat.releases import RELEASES
from support.fixtures.stores import settings_of


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)
def test_record(release, store, request, tmp_path, fresh_namespace, start):
    root, guard = tmp_path / "release", tmp_path / "guard.db"
    root.mkdir()
    release.check_out(root)
    settings = settings_of(store, request, tmp_path, fresh_namespace)
    controller = OldController(start, root, settings, guard)
    assert controller.call("connect") is None
    written = controller.call("write_jobs")
    controller.kill()
    recording = {**written, "store": dump(settings), "guard": dump_file(guard)}
    path = recording_path(release.version, store)
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(recording, indent=1) + "\n")
