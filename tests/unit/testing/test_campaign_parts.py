"""The parts of a campaign: journals read with care, registers, and a network that can be hurt."""

from __future__ import annotations

import json
import math
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from distjob.errors import StaleToken
from distjob.fencing import Fence
from distjob.rules.jobs import Slot
from distjob.testing.campaign import register
from distjob.testing.campaign.history import calls, histories
from distjob.testing.campaign.linearizability import explained
from distjob.testing.campaign.model import Op
from distjob.testing.campaign.network import SLOW, Links, Way
from distjob.testing.campaign.run import gaps_of
from support.backends import campaigns as grounds
from support.wait import until

# -- journals -------------------------------------------------------------------------------------


class Written:
    """A player's journal, as it would have written it."""

    def __init__(self, folder: Path, name: str) -> None:
        self.file = folder / f"{name}.jsonl"
        self.count = 0

    def did(self, what: str, at: float, returned: float, told: Any, **facts: Any) -> None:
        self.count += 1
        lines = [{"n": self.count, "what": what, "vm": "vm", "at": at, **facts}]
        if returned < math.inf:
            lines.append({"n": self.count, "at": returned, **told})
        with self.file.open("a", encoding="utf-8") as file:
            file.writelines(f"{json.dumps(line)}\n" for line in lines)


def sync(token: int) -> dict[str, Any]:
    return {"told": {"token": token}, "slots": ["sync"], "job": "modify"}


def history(folder: Path) -> list[Op]:
    made = [call for file in sorted(folder.glob("*.jsonl")) for call in calls(file)]
    return histories(made, 5.0)["vm"]


def held(**slots: tuple[int, str]) -> dict[str, Any]:
    return {"held": slots, "mask": None}


@pytest.fixture
def one(tmp_path: Path) -> Written:
    return Written(tmp_path, "p1")


@pytest.fixture
def two(tmp_path: Path) -> Written:
    return Written(tmp_path, "p2")


def test_the_job_of_one_that_was_killed_is_free_at_some_time(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, 2, **sync(7))
    (tmp_path / "p1.killed").write_text("3.0")
    two.did("begin", 4, 9, **sync(8))
    assert explained(history(tmp_path)).verdict == "explained"


def test_but_not_while_its_holder_rightly_believes(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, 2, **sync(7))
    two.did("begin", 4, 5, **sync(8))
    one.did("holds", 6, 6.1, {}, slots=["sync"], of=7)
    assert explained(history(tmp_path)).verdict == "unexplained"


def test_who_was_evicted_may_not_have_heard_of_it(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, 2, **sync(7))
    two.did("evict", 3, 4, {"took": [["sync", 7, "modify"]]}, held=[["sync", 7]])
    two.did("begin", 4, 5, **sync(8))
    one.did("holds", 6, 6.1, {}, slots=["sync"], of=7)
    assert explained(history(tmp_path)).verdict == "explained"


def test_while_there_are_two_primaries_writes_may_be_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if the first one is the only one again in the end."""
    first = {"role": "master", "master_replid": "a", "master_repl_offset": "7"}
    follows = {"role": "slave", "master_link_status": "up", "slave_repl_offset": "7"}
    both = [first, {**first, "master_replid": "b"}]
    alone = [first, {**follows, "master_replid": "a"}]
    seen = []
    for at, nodes in enumerate((alone, alone, both, both, alone, alone)):
        monkeypatch.setattr(grounds, "_replication", lambda node, nodes=nodes: nodes[node])
        seen.append((10.0 * at, grounds.reigns([0, 1], 1)))  # type: ignore[list-item]
    assert [(gap.began, gap.ended) for gap in gaps_of(seen)] == [(9, 41)]


def test_an_end_that_was_under_way_as_the_job_was_taken_may_have_done_nothing(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, 2, **sync(7))
    one.did("end", 3, 9, {}, slots=["sync"], of=7)
    two.did("evict", 4, 5, {"took": [["sync", 7, "modify"]]}, held=[["sync", 7]])
    assert explained(history(tmp_path)).verdict == "explained"
    one.did("begin", 11, 12, **sync(8))
    two.did("evict", 13, 14, {"took": [["sync", 8, "modify"]]}, held=[["sync", 8]])
    one.did("end", 15, 16, {}, slots=["sync"], of=8)
    assert explained(history(tmp_path)).verdict == "unexplained", "it was told before"


def test_a_begin_that_was_cut_off_may_hold_for_a_while(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, math.inf, **sync(0))
    (tmp_path / "p1.killed").write_text("2.0")
    two.did("try", 4, 5, **sync(0))
    assert explained(history(tmp_path)).verdict == "explained"
    two.did("status", 8, 9, held())
    assert explained(history(tmp_path)).verdict == "explained"
    two.did("try", 10, 11, **sync(0))
    assert explained(history(tmp_path)).verdict == "unexplained", "five seconds after its death"


def test_a_grant_that_others_saw_needs_no_one_who_was_told(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, 9, **sync(7))
    two.did("status", 2, 3, held(sync=(5, "query")))
    two.did("status", 4, 5, held(sync=(5, "query")))
    assert explained(history(tmp_path)).verdict == "explained"
    two.did("status", 10, 11, held(sync=(5, "query")))
    assert explained(history(tmp_path)).verdict == "unexplained", "7 has followed it"


def test_a_session_that_was_lost_may_have_been_granted_the_job_first(
    one: Written, two: Written, tmp_path: Path
) -> None:
    two.did("try", 2, 3, **sync(0))
    two.did("status", 6, 7, held())
    one.did("begin", 1, 9, **sync(7))
    one.did("end", 10, 11, {}, slots=["sync"], of=7)
    assert explained(history(tmp_path)).verdict == "unexplained"
    with one.file.open("a", encoding="utf-8") as file:
        file.write(f"{json.dumps({'lost': 'it ended', 'at': 5})}\n")
    assert explained(history(tmp_path)).verdict == "explained"


def test_an_unavailable_store_has_changed_nothing(
    one: Written, two: Written, tmp_path: Path
) -> None:
    one.did("begin", 1, 2, {"error": "BackendUnavailable"}, slots=["sync"], job="modify")
    two.did("try", 3, 4, **sync(0))
    assert explained(history(tmp_path)).verdict == "unexplained"


def test_a_line_that_was_cut_off_counts_for_nothing(one: Written, tmp_path: Path) -> None:
    one.did("begin", 1, 2, **sync(7))
    with one.file.open("a", encoding="utf-8") as file:
        file.write('{"n": 2, "what": "beg')
    assert [op.token for op in history(tmp_path) if op.what == "begin"] == [7]


# -- registers ------------------------------------------------------------------------------------


def fence(token: int) -> Fence:
    return Fence((Slot.SYNC,), token, token, token)


def test_a_register_is_kept_from_whose_job_was_passed_on(tmp_path: Path) -> None:
    there = register.Registers(tmp_path, "vm")
    late, now = fence(1), fence(2)
    seen = there.read("sync", late)
    there.write("sync", now, there.read("sync", now), "now")
    with pytest.raises(StaleToken):
        there.write("sync", late, seen, "late")
    there.write("sync", now, there.read("sync", now), "now")
    assert list(register.lost(tmp_path)) == []
    assert register.writes(tmp_path) == 2
    there.write("sync", now, seen, "with no guard")
    ((name, before, after),) = register.lost(tmp_path)
    assert (name, before["wrote"], after["saw"]) == ("vm.sync", 2, 0)
    there.close()


# -- the network ----------------------------------------------------------------------------------


@pytest.fixture
def server() -> Iterator[tuple[str, list[bytes]]]:
    """Answers each byte with itself, and keeps what came."""
    came: list[bytes] = []
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def serve(link: socket.socket) -> None:
            with link:
                while True:
                    try:
                        data = link.recv(100)
                    except OSError:
                        return
                    if not data:
                        return
                    came.append(data)
                    link.sendall(data)

        def accept() -> None:
            while True:
                try:
                    link, _ = listener.accept()
                except OSError:
                    return
                threading.Thread(target=serve, args=(link,), daemon=True).start()

        thread = threading.Thread(target=accept)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}", came
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.fixture
def links() -> Iterator[Links]:
    links = Links()
    yield links
    links.close()


@pytest.fixture
def dial(links: Links, server: tuple[str, list[bytes]]) -> Callable[[], socket.socket]:
    (way,) = links.join("p1", [server[0]]).values()
    host, _, port = way.partition(":")
    return lambda: socket.create_connection((host, int(port)), timeout=10)


def test_what_hangs_arrives_late_though_its_sender_has_gone(
    links: Links, server: tuple[str, list[bytes]], dial: Callable[[], socket.socket]
) -> None:
    with dial() as link:
        link.sendall(b"1")
        assert link.recv(1) == b"1"
        links.do(links.of("p1"), Way.hang)
        link.sendall(b"2")
        link.settimeout(0.1)
        with pytest.raises(TimeoutError):
            link.recv(1)
    ways = links.of("p1")
    links.leave("p1")
    assert links.players() == links.of() == []
    assert server[1] == [b"1"]
    links.do(ways, Way.flow)
    until(lambda: server[1] == [b"1", b"2"])


def test_links_are_cut_refused_and_slow(links: Links, dial: Callable[[], socket.socket]) -> None:
    with dial() as link:
        link.sendall(b"1")
        assert link.recv(1) == b"1"
        links.do(links.of(), Way.refuse)
        with pytest.raises(ConnectionResetError):
            assert link.recv(1)
    with dial() as refused:
        assert refused.recv(1) == b""
    links.do(links.of(), Way.accept)
    links.do(links.of(), Way.slow)
    with dial() as slow:
        slow.sendall(b"1")
        slow.settimeout(SLOW / 4)
        with pytest.raises(TimeoutError):
            slow.recv(1)
        slow.settimeout(10)
        assert slow.recv(1) == b"1"
