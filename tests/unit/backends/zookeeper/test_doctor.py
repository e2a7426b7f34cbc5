"""The ZooKeeper versions that `distjob doctor` warns about."""

import pytest

from distjob_zookeeper.doctor import can_stall


@pytest.mark.parametrize("version", [(3, 6, 0), (3, 6, 3), (3, 7, 1), (3, 8, 0)])
def test_versions_with_zookeeper_4537_can_stall(version):
    assert can_stall(version)


@pytest.mark.parametrize("version", [(3, 5, 10), (3, 6, 4), (3, 7, 2), (3, 8, 1), (3, 9, 0)])
def test_versions_before_the_bug_or_with_its_fix_cannot_stall(version):
    assert not can_stall(version)
