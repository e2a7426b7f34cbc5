"""In tooz, each spelling of a UUID is a lock of its own."""

import pytest

coordination = pytest.importorskip("tooz.coordination")

UUID = b"6f1c2a9e-03bd-4e57-a1c8-5d2f7b90e4aa"


@pytest.mark.parametrize("name", [UUID.upper(), b"{%s}" % UUID])
def test_lock_with_another_spelling_of_a_uuid_excludes_only_itself(name, tmp_path):
    coordinator = coordination.get_coordinator(f"distjob+sqlite://{tmp_path}/locks.db", b"a")
    coordinator.start()
    try:
        with coordinator.get_lock(name), coordinator.get_lock(UUID)(blocking=False):
            assert not coordinator.get_lock(name).acquire(blocking=False)
            assert not coordinator.get_lock(name).acquire(blocking=False, shared=True)
        assert coordinator.get_lock(name).acquire(blocking=False, shared=True)
    finally:
        coordinator.stop()
