"""Each condition of a commit is enough to refuse it, on the stores whose server checks them."""

from __future__ import annotations

from contextlib import closing

import pytest
import redis

from distjob.backend.settling import FIRST, Numbers
from distjob.config import load, open_backend
from distjob.store import ABSENT, NO_VERSION, Gone, Marked, Settled, Stale
from distjob_redis.layout import COMMIT, Layout
from support.fixtures.stores import settings_of

TTL = 30.0


@pytest.mark.parametrize("kind", ["etcd", "zookeeper"])
def test_transaction_checks_each_condition(kind, request, tmp_path, fresh_namespace, monkeypatch):
    def write(expected, value):
        return store.commit("vm", expected, value, author, ()).version

    def assert_refused(expected, session, wake=(), reply=None):
        before = store.read("vm")
        reply = reply or Stale(before.version, before.value)
        for value in b"refused", None:
            assert store.commit("vm", expected, value, session, wake) == reply
            assert store.read("vm") == before

    settings = settings_of(kind, request, tmp_path, fresh_namespace) | {"session": {"ttl": TTL}}
    with closing(open_backend(load(settings))) as store:
        author, ended = store.open_session(TTL, "author"), store.open_session(TTL, "ended")
        store.close_session(ended)

        created = write(ABSENT, b"created")
        assert_refused(ABSENT, author)
        replaced = write(created, b"replaced")
        assert_refused(created, author)
        appended = store.append("vm", b"entry", author).version
        assert_refused(replaced, author)
        packed = write(appended, b"packed")
        assert store.read("vm").value == b"packed"
        deleted = write(packed, None)
        assert write(ABSENT, None) > deleted
        assert_refused(packed, author)
        current = write(ABSENT, b"created")
        assert_refused(created, author)

        assert_refused(current, ended, reply=Gone(frozenset({ended})))
        assert_refused(current, author, wake=[ended], reply=Gone(frozenset({ended})))
        if kind == "etcd":  # on ZooKeeper, the caller of `Commit.build` adds this check
            store.settle(author)
            monkeypatch.setattr(Numbers, "of", lambda *_: FIRST)  # as if sent before the settle
            assert_refused(current, author, reply=Settled())


def test_redis_script_checks_each_condition(redis_server, fresh_namespace):
    layout, stored = Layout(fresh_namespace), b"123:old"
    grant = Marked(b"new")
    grant.exclusive = True

    def commit(expected=123, value=b"new", sessions=("a.1",), number=2, script=COMMIT.text):
        return admin.eval(script, *layout.commit_args("vm", expected, value, sessions, number))

    with redis.Redis.from_url(redis_server.url, protocol=2) as admin:
        admin.set(layout.session("a.1"), "2:F0:600000:owner", ex=600)
        assert commit() is None
        admin.set(layout.vm("vm"), stored)
        assert commit(sessions=["ended.1"]) == [0]
        assert commit(number=1) == [-1, 2]
        for expected in ABSENT, 12, 124, NO_VERSION:
            assert commit(expected) == stored
        with pytest.raises(redis.ResponseError, match="NOEPOCH"):
            commit(value=grant, script=COMMIT.text.replace("'INFO'", "'UNKNOWN'"))
        for expected in 123, NO_VERSION:  # the epoch is missing, as after a loss of data
            assert commit(expected, grant)[0] == -2
        assert admin.exists(layout.epoch)
        assert commit(sessions=["a.1", "a.1", "ended.1"]) == [2]
        admin.set(layout.version, "damaged")
        with pytest.raises(redis.ResponseError, match="DAMAGED"):
            commit()
        assert admin.get(layout.vm("vm")) == stored

        admin.set(layout.version, ahead := 2**52)  # as if the clock was set back
        assert commit(number=3) == ahead + 1  # as if a fail-over has lost a settle
        assert commit(ahead + 1, number=2) == [-1, 3]
        assert commit(ahead + 1, number=3) == ahead + 2
        assert admin.pttl(layout.session("a.1")) > 0
