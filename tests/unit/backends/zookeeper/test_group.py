"""Each member of a group commit learns whether it may have been applied."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from distjob.backend.connection import StoreError
from distjob_zookeeper.group import Author, Groups

AUTHOR = Author("session", 1)


def send_two(request, second_author=AUTHOR):
    """Send two commits in a group, and return what each member gets.

    ``request`` stands for the server. It gets a function that sends the multi.
    """

    async def main():
        async def send(multi, **_):
            return await request(lambda: multi(Mock()))

        groups = Groups(SimpleNamespace(request=send, timeout=60.0, where="here:1"))
        authors = {"a": AUTHOR, "b": second_author}
        members = [groups.send(Mock(path=vm, wake=(), size=1), authors[vm]) for vm in authors]
        return await asyncio.gather(*members, return_exceptions=True)

    return [getattr(result, "applied", result) for result in asyncio.run(main())]


@pytest.mark.parametrize("second", [AUTHOR, Author("other", 1), Author("session", 2)])
def test_commits_share_a_group_only_if_one_check_covers_their_authors(second):
    async def accept(_send):
        return [[object()]]

    first_reply, second_reply = send_two(accept, second)
    assert (first_reply is second_reply) == (second == AUTHOR)


@pytest.mark.parametrize(("applied", "result"), [("unknown", "unknown"), ("no", None)])
def test_members_are_sent_again_alone_only_if_the_group_was_not_applied(applied, result):
    async def fail(_send):
        raise StoreError("failed", applied=applied)

    assert send_two(fail) == [result, result]


@pytest.mark.parametrize(("is_sent", "applied"), [(True, "unknown"), (False, "no")])
def test_members_of_a_cancelled_group_are_in_doubt_if_it_was_sent(is_sent, applied):
    async def cancel(send):
        if is_sent:
            send()
        raise asyncio.CancelledError

    assert send_two(cancel) == [applied, applied]
