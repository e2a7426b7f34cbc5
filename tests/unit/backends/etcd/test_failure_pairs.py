"""A write that may have been applied stays in doubt, whatever fails after it."""

from __future__ import annotations

from itertools import product

import pytest

from distjob.backend.runtime import run_sync
from distjob.backend.threads import Threads
from distjob.store import ABSENT
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import TXN, Cluster
from distjob_etcd.client.members import Member
from distjob_etcd.commit import Commit
from distjob_etcd.faults import NO_LEADER, Code, EtcdError, Failure
from distjob_etcd.layout import Layout
from distjob_etcd.settings import EtcdSettings
from distjob_etcd.store_connection import resolve_commit

UNSENT = Failure(Code.UNAVAILABLE, "connection refused", before_send=True)
STALE_TOKEN = Failure(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
LOST = Failure(Code.UNAVAILABLE, "connection reset")
FULL = Failure(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
MAY_BE_APPLIED = (LOST, FULL)
FAILURES = (UNSENT, NO_LEADER, STALE_TOKEN, *MAY_BE_APPLIED)


class Channel:
    """Fails the transactions with the given failures, and all other requests as not sent."""

    def __init__(self, failures):
        self._failures, self.given = iter(failures), []

    async def call(self, method, *_, **__):
        if method != TXN:
            return UNSENT
        self.given.append(next(self._failures, UNSENT))
        return self.given[-1]

    def retire(self, **_):
        pass


def cluster_on(channel):
    members = [Member(name, channel) for name in ("a:1", "b:1")]
    for member in members:
        member.responsive = True
    settings = EtcdSettings(endpoints=("a:1", "b:1"), user="me", password="secret", timeout=60)
    return Cluster(members, settings, Threads())


@pytest.mark.parametrize("idempotent", [False, True])
def test_write_is_in_doubt_if_any_of_its_attempts_may_have_been_applied(idempotent):
    for failures in product(FAILURES, repeat=2):
        cluster = cluster_on(channel := Channel(failures))
        with pytest.raises(EtcdError) as caught:
            run_sync(cluster.request(TXN, rpc.TxnRequest(), change=True, idempotent=idempotent))
        in_doubt = [failure in MAY_BE_APPLIED for failure in channel.given]
        assert caught.value.applied == ("unknown" if any(in_doubt) else "no"), failures
        assert idempotent or not any(in_doubt[:-1]), "the write was sent again"


def test_commit_to_a_full_store_stays_in_doubt_if_its_history_cannot_be_read():
    cluster, rejection = cluster_on(Channel(())), FULL.fault("a:1", change=True)
    commit = Commit(Layout("ns"), "vm", ABSENT, b"value", "author", ())
    with pytest.raises(EtcdError) as caught:
        run_sync(resolve_commit(cluster, commit, rejection, cluster.deadline()))
    assert (caught.value.applied, caught.value.full) == ("unknown", True)
