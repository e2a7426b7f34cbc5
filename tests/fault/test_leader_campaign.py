"""Kill, unplug and restart the leader of a cluster, while healthy controllers hold jobs.

One more fault delays the replies of all members.

The servers are those of the compose files in deploy/, and the TTL and the timeout are those of the
settings beside them. `make leader-campaign STORE=etcd ROUNDS=20` runs more rounds, and also pauses
the leader. It passes its options in the environment variable DISTJOB_LEADER_CAMPAIGN.

No lease may be lost. Losses after a pause are only counted, because etcd can cause them.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
import yaml

from distjob import LeaseLost
from distjob._util import clock
from distjob.config import load, open_backend, open_backend_async
from distjob.config.backends import find
from distjob.hooks import Renewed
from distjob.testing.contract import try_until
from support.fixtures.stores import AsyncOpener, Opener
from support.servers import EtcdCluster, EtcdNode, ZookeeperCluster, ZookeeperNode, wait_for
from support.servers.containers import composed
from support.servers.plan import DEPLOYMENTS, prepared, required, skip_missing
from support.slow_link import SlowLink, slow_replies

OPTIONS = dict(word.split("=", 1) for word in os.environ.get("DISTJOB_LEADER_CAMPAIGN", "").split())
ROUNDS = int(OPTIONS.get("ROUNDS", "1"))
FAULTS = ("kill", "unplug", "restart", "slow", *(["pause"] if OPTIONS else []))
REPLY_DELAY = 1.5 if OPTIONS else 1.0
"""Seconds. Beside other tests, the busy machine needs more of the timeout of 2 s."""
CONTROLLERS = 12
"""Half of them use asyncio. Their renewals are evenly spread, so one is due at every fault."""


@contextmanager
def shipped_cluster(kind) -> Iterator[EtcdCluster | ZookeeperCluster]:
    """Yield the three servers of a compose file."""
    plan, prefix = required(prepared(kind)), f"DISTJOB_{kind.upper()}"
    if plan.origin != "docker":
        skip_missing("the compose files need Docker")
    image = {f"{prefix}_IMAGE": plan.target}
    with composed(f"{kind}/cluster.compose.yaml", image, net=f"{prefix}_NET") as services:
        if kind == "etcd":
            cluster = EtcdCluster([EtcdNode(m, m.address, 2379) for m in services.values()])
        else:
            nodes = [ZookeeperNode(m, m.address, 2181) for m in services.values()]
            cluster = ZookeeperCluster(nodes)
        wait_until_ready(cluster)
        yield cluster


def shipped_settings(kind, namespace, servers):
    """Return the settings beside the compose file, with the addresses of ``servers``."""
    shipped = yaml.safe_load((DEPLOYMENTS / kind / "cluster.distjob.yaml").read_text())
    addresses = [server.address for server in servers]
    section = {"endpoints": addresses} if kind == "etcd" else {"hosts": ",".join(addresses)}
    section["timeout"] = shipped[kind]["timeout"]
    return load(
        {"namespace": namespace, "session": shipped["session"], kind: section, "disposable": True}
    )


def wait_until_ready(cluster):
    for node in cluster.nodes:
        node.wait_until_ready()
    cluster.leader()


def hold_jobs(closing, settings, vms, hook):
    """Begin a job on each VM with a new controller, and return the leases."""
    ttl, leases, started = settings.session.ttl, [], clock.monotonic()
    openers = (
        Opener(partial(open_backend, settings)),
        AsyncOpener(partial(open_backend_async, settings)),
    )
    for number, vm in enumerate(vms):
        time.sleep(max(0.0, started + number * ttl / 3 / len(vms) - clock.monotonic()))
        # A server that has just started can be slower than the timeout.
        client = try_until(partial(openers[number % 2].client, ttl=ttl, hooks=[hook]))
        closing.callback(client.__exit__, None, None, None)
        leases.append(client.begin(vm, "modify"))
    return leases


def wait_for_renewals(leases, ttl):
    """Wait until each lease is lost, or was extended by a renewal that is sent after this call."""
    deadline = clock.monotonic() + 0.9 * ttl + 0.01

    def is_decided(lease):
        return clock.monotonic() + lease.remaining > deadline or lease.lost

    wait_for(lambda: all(map(is_decided, leases)), "a renewal of every lease")


def inject(fault, cluster, leases, ttl):
    """Keep the leader away until every controller has had to renew without it."""
    leader, started = cluster.leader(), clock.monotonic()
    if fault == "restart":
        leader.stop()
        leader.start()
    else:
        {"kill": leader.kill, "unplug": leader.cut_off, "pause": leader.pause}[fault]()
        wait_for_renewals(leases, ttl)
    if fault == "pause":  # until the sessions have expired by the old leader's clock
        time.sleep(max(0.0, started + 1.2 * ttl - clock.monotonic()))
    leader.heal()
    wait_until_ready(cluster)
    wait_for_renewals(leases, ttl)


def delay_replies(links, leases, ttl):
    """Keep all members slow until every controller has had to renew twice."""
    with slow_replies(links, REPLY_DELAY):
        wait_for_renewals(leases, ttl)
        wait_for_renewals(leases, ttl)
    assert sum(link.delayed_replies for link in links) >= len(leases)
    wait_for_renewals(leases, ttl)


@pytest.mark.timeout(300 * ROUNDS + 120)
@pytest.mark.xdist_group("leaders")
@pytest.mark.parametrize("kind", ["etcd", "zookeeper"])
def test_no_lease_is_lost_with_its_leader(kind, fresh_namespace):
    lost, latest, reasons = Counter(), Counter(), set()

    def note_delay(fault, event):
        if isinstance(event, Renewed):
            latest[fault] = max(latest[fault], event.late)

    with shipped_cluster(kind) as cluster:
        settings = shipped_settings(kind, fresh_namespace, cluster.nodes)
        ttl = settings.session.ttl
        with ExitStack() as closing:
            store = try_until(partial(open_backend, settings))
            closing.callback(store.close)
            findings = [f for f in find(kind).examine(store) if "silent leader" in f.what]
        for number, fault in enumerate(FAULTS * ROUNDS):
            with ExitStack() as closing:
                vms = [f"vm-{number}-{n}" for n in range(CONTROLLERS)]
                hold = partial(hold_jobs, closing, vms=vms, hook=partial(note_delay, fault))
                if fault == "slow":
                    links = [closing.enter_context(SlowLink(n.address)) for n in cluster.nodes]
                    leases = hold(shipped_settings(kind, fresh_namespace, links))
                    delay_replies(links, leases, ttl)
                else:  # A link would accept connections for a server that is gone.
                    leases = hold(settings)
                    inject(fault, cluster, leases, ttl)
                for lease in leases:
                    try:
                        lease.end()
                    except LeaseLost as error:
                        lost[fault] += 1
                        reasons.add(f"{fault}: {str(error).partition(': ')[2]}")
        print(f"\n{kind} {cluster.nodes[0].version}, TTL {ttl:g} s, {ROUNDS} rounds")
    for fault in FAULTS:
        print(
            f"{fault:8} {lost[fault]} of {CONTROLLERS * ROUNDS} leases lost;"
            f" the latest renewal was {latest[fault]:.1f} s late"
        )
    print(*sorted(reasons), sep="\n")
    del lost["pause"]  # etcd's old leader may revoke live leases when it resumes
    assert not lost
    assert [finding.level for finding in findings] == ["ok"]
