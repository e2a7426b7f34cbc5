"""Finds the outcome of a commit that etcd rejected because its storage quota is exceeded.

Such a commit may have been applied. But once the rejection has arrived, the commit is no longer in
flight, so the history of the VM's key shows the outcome. This follows from etcd's source (3.4 to
3.6 and the main branch), which rejects in three places:

- quotaKVServer (api/v3rpc/quota.go) rejects before anything is proposed to the other members.
- quotaApplierV3 (etcdserver/apply.go, later apply/quota.go) applies the whole transaction,
  including its notifications of waiters, and then rejects it.
- applierV3Capped, which is active while the alarm is raised, rejects without applying.

The last two respond from the proposal's single position in the Raft log (applyEntryNormal).
EtcdServer.raftRequest proposes a request again only if it was rejected, unapplied, for an old auth
revision. etcd's own client, in a gRPC proxy, resends only requests that no connection had accepted
(isSafeRetryMutableRPC).
"""

from __future__ import annotations

from distjob.store import Committed, Reply, Stale
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import RANGE
from distjob_etcd.commit import Commit
from distjob_etcd.faults import EtcdFault


async def resolve_commit(
    cluster: Cluster, commit: Commit, rejection: EtcdFault, deadline: float
) -> Reply:
    """Reconstruct the reply to ``commit`` from the history of the VM's key.

    If the commit was applied, it is the write that directly follows the expected version, so the
    history is walked back to that point. The walk cannot pass a deletion, which leaves no trace,
    and the outcome then stays unknown. The exception is a commit that expected no record: anything
    that it wrote before the deletion has been undone.

    An identical value written by another client counts as this commit. That is safe, because a
    value that grants a job contains the unique id of the request that it grants.

    Raises:
        EtcdFault: ``rejection``. Its ``made`` is set to "no" if the commit was certainly not
            applied.
    """
    request = commit.layout.vm_request(commit.vm)
    try:
        response = latest = await cluster.request(RANGE, request, deadline=deadline)
        while response.kvs and _is_later_write(response.kvs[0], commit):
            if response.kvs[0].mod_revision == response.kvs[0].create_revision:
                response = rpc.RangeResponse()  # the key did not exist before this write
                continue
            request.revision = response.kvs[0].mod_revision - 1
            response = await cluster.request(RANGE, request, deadline=deadline)
    except EtcdFault as error:  # for example, the history has been compacted
        raise rejection from error
    # The revision at which the walk stopped; 0 if the key did not exist there.
    reached = response.kvs[0].mod_revision if response.kvs else 0
    if reached > commit.revision:
        return Committed(version=commit.layout.base + reached)
    if commit.revision and not reached:  # a deletion hides the outcome
        raise rejection
    current = commit.layout.decode_record(latest.kvs)
    if current.version == commit.expected:
        # The version is unchanged, so mark the write as not applied (`made` is "no").
        rejection.made = "no"
        raise rejection
    return Stale(version=current.version, value=current.value)


def _is_later_write(kv: rpc.KeyValue, commit: Commit) -> bool:
    """Return whether ``kv`` was written after the expected version and differs from the commit."""
    return bool(kv.mod_revision > commit.revision and kv.value != commit.value)
