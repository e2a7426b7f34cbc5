"""An overload only delays jobs. support/overload/run.py runs the measures at their full size."""

from __future__ import annotations

from xml.etree import ElementTree as ET

import pytest

from support.overload import servers
from support.overload.load import Load, Subject, offer
from support.overload.processes import THIS_CHECKOUT
from support.overload.run import APIS, main
from support.servers.plan import KINDS

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("kind", KINDS)
def test_overload_loses_no_lease_and_fails_no_end(kind, api):
    """The link needs longer than a TTL for these jobs, so the session is renewed among them."""
    with servers.single(kind) as node:
        [outcome] = offer(Load(jobs=1500, seconds=5), [Subject(kind, node.address, api)])
    assert (outcome.lost, outcome.failed_ends, outcome.unfinished) == (0, 0, 0), str(outcome)
    # A begin may time out on a busy machine, but refusing most of them is no solution.
    assert outcome.completed > outcome.offered / 2, str(outcome)
    assert outcome.share < 2, "the link has not limited the load"


@pytest.mark.parametrize(
    ("kind", "command", "figure"),
    [
        ("redis", "surge --case 2x-4", "100 completed"),
        ("zookeeper", "burst", "250 completed"),
        ("zookeeper", "slow", "of 2 leases lost"),
        ("etcd", "frozen BASE --case follower", "of 2 leases lost"),
        ("redis", "frozen BASE --case leader", "of 2 leases lost"),
        ("etcd", "healthy BASE --rounds 1", "time / base"),
    ],
)
def test_small_measure_reports_both_apis(kind, command, figure, capsys):
    words = [str(THIS_CHECKOUT) if word == "BASE" else word for word in command.split()]
    status = main([*words, "--store", kind, "--scale", "0.05"])
    lines = capsys.readouterr().out.splitlines()
    assert {line.split()[2].rstrip(":") for line in lines} == set(APIS)
    assert all(figure in line for line in lines), lines
    assert status == any("MISSED" in line for line in lines)


@pytest.mark.parametrize("kind", ["redis"])
def test_small_curve_plots_distjob_and_its_peer(kind, tmp_path, capsys):
    file = tmp_path / "plot.svg"
    main(["curve", f"--store={kind}", "--scale=0.05", f"--output={file}", "--factors", "1", "2"])
    assert capsys.readouterr().out.count("errors: none") == 4
    assert {"distjob on Redis", "redis-py's lock"} <= set(ET.parse(file).getroot().itertext())
