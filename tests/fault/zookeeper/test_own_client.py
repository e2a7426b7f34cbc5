"""Stores with the arguments of the user's kazoo client. distjob opens sessions of its own."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from kazoo.security import make_digest_acl

from distjob.testing.contract import committed, receive_woken, try_until
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import TTL, Open, connection_of, kazoo_of

LOGIN = ("digest", "theirs:s3cret")
ARGUMENTS = {"auth_data": [LOGIN], "default_acl": [make_digest_acl("theirs", "s3cret", all=True)]}


def test_store_uses_the_login_and_the_acl_of_the_client(
    open_zookeeper: Open, hosts: str, fresh_namespace: str, admin: Any
) -> None:
    # Use a chroot, because the test's ACL on a shared ``/distjob`` would lock other tests out.
    with closing(open_zookeeper(f"{hosts}/{fresh_namespace}", client=ARGUMENTS)) as store:
        session, kazoo = store.open_session(TTL, "me"), kazoo_of(store)
        version = committed(store, "vm", b"x", session, session)
        receive_woken(store, session, version)
        assert store.keep_alive(session)
        admin.add_auth(*LOGIN)
        node = Layout(fresh_namespace, f"/{fresh_namespace}").session(session)
        assert admin.get_acls(node)[0][0].id.id.startswith("theirs:")
    assert not kazoo.connected


def test_arguments_apply_again_when_the_session_is_replaced(
    open_zookeeper: Open, hosts: str, fresh_namespace: str
) -> None:
    store = open_zookeeper(f"{hosts}/{fresh_namespace}", 1.0, client=ARGUMENTS)
    store.open_session(1.0, "me")
    first = kazoo_of(store)
    # The servers reject a client that has seen a later zxid than theirs.
    first.last_zxid = 2**62  # as if the servers had been restored
    connection_of(store).connection.reconnect()
    new_session = try_until(lambda: store.open_session(1.0, "again"))
    assert kazoo_of(store) is not first
    assert store.keep_alive(new_session)
