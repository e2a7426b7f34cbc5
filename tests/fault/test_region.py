"""The measurement of a region runs on each store. `make region` runs it at its full size."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from support.region import servers
from support.region.run import Region
from support.servers import require_libvirt


@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", servers.COUNTERS)
def test_small_region_runs_without_a_failure(kind):
    require_libvirt()
    with ExitStack() as stack:
        region = Region(stack, kind)
        region.fill(40)
        _, phase = region.run(workers=1, seconds=4)
    assert min(phase.requests, phase.kilobytes, phase.syncs, phase.server_cores) > 0
    assert (region.lost, region.failed) == (0, 0)
