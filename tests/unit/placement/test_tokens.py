"""Which copy of a guest gets the token, and when the token is removed."""

from __future__ import annotations

import pytest

from distjob import Claim, Placement, WrongHost
from distjob.placement import rules, tokens
from distjob.placement.rules import Token
from distjob.placement.tokens import Marker, Role


def on(hosts: str, holder: str = "", outdated: str = "", token_id: str = "id") -> Placement:
    claims = tuple(Claim(host, 1.0) for host in hosts)
    token = Token(holder, token_id, tuple(outdated)) if holder else None
    return Placement(vm="vm", name="web", claims=claims, token=token)


@pytest.mark.parametrize(
    ("before", "role", "presented", "allowed"),
    [
        (on(""), Role.PAUSED, "", True),
        (on("b"), Role.RECEIVED, "stale", True),
        (on("ab"), Role.RECEIVED, "", True),
        (on("ab"), Role.RUNNING, "", True),
        (on("ab"), Role.PAUSED, "", False),
        (on("ab", "b"), Role.PAUSED, "", True),
        (on("ab", "a"), Role.RECEIVED, "id", True),
        (on("ab", "a"), Role.RECEIVED, "stale", False),
        (on("ab", "a"), Role.RECEIVED, "", False),
        (on("ab", "a"), Role.PAUSED, "id", False),
        (on("ab", "a"), Role.RUNNING, "", False),
        (on("b", "a", "b"), Role.RECEIVED, "id", False),
    ],
)
def test_only_the_holder_and_its_target_get_the_token(before, role, presented, allowed) -> None:
    def take() -> Placement:
        return tokens.take(before, "b", "web", 1.0, role=role, presented=presented, new_id="new")

    if allowed:
        assert take().token == Token("b", "new", tuple(set(before.hosts) - {"b"}))
        assert "b" in take().hosts
    else:
        with pytest.raises(WrongHost, match="placement release vm --host a --powered-off"):
            take()


@pytest.mark.parametrize(
    ("before", "after_exit", "after_power_off"),
    [
        (on("a", "a"), None, None),
        (on("ab", "a"), Token("a", "id"), None),
        (on("ab", "a", "b"), Token("a", "id", ("b",)), None),
        (on("ab", "b", "a"), Token("b", "id"), Token("b", "id")),
        (on("a", "b", "a"), None, None),
    ],
)
def test_a_token_outlives_its_process_while_another_copy_exists(
    before, after_exit, after_power_off
) -> None:
    assert rules.release(before, "a").token == after_exit
    assert rules.release_powered_off(before, "a").token == after_power_off


def test_a_host_that_has_only_the_token_can_be_released() -> None:
    assert rules.release_powered_off(on("b", "a", "b"), "a") == on("b")
    assert rules.release_powered_off(on("b", "b"), "a") is None


def test_the_stored_form_has_a_token_only_if_the_guest_has_one() -> None:
    assert b"token" not in rules.encode(on("ab"))
    assert rules.decode("vm", 1, rules.encode(on("ab", "a", "b"))).token == Token("a", "id", ("b",))


@pytest.mark.parametrize(
    ("before", "token"),
    [
        (on("a", "a"), Token("a", "id")),
        (on("ab", "a", "b"), Token("a", "id")),
        (on("ab", "b"), Token("b", "id")),
        (on("a", "c", "a"), Token("c", "id", ("a", "b"))),
    ],
)
def test_a_new_target_is_outdated_only_if_its_source_is(before, token) -> None:
    assert rules.start(before, "b", "web", 1.0, incoming=True).token == token


def test_a_confirmed_claim_keeps_the_token() -> None:
    assert rules.confirm(on("ab", "a", "b"), "b", "web", 2.0) == on("ab", "a", "b")


def test_only_the_stored_token_is_given_back() -> None:
    assert tokens.give_back(on("ab", "b", "a"), "id") == on("ab")
    assert tokens.give_back(on("ab", "b", "a"), "earlier") is None
    assert tokens.give_back(on("ab"), "id") is None


ACCEPTED = on("ab", "b", token_id="accepted.1.a")


def test_an_accepted_offer_stops_the_source_without_showing_it_as_outdated() -> None:
    assert tokens.accept(on("ab", "a", token_id="offer.1"), "b", "") == ACCEPTED
    assert not tokens.allows(ACCEPTED, "a", Role.PAUSED)
    assert tokens.allows(ACCEPTED, "a", Role.RUNNING)


def test_a_repeated_acceptance_is_written_again_for_the_replicas() -> None:
    assert tokens.accept(ACCEPTED, "b", "") == ACCEPTED


@pytest.mark.parametrize(("host", "inherited"), [("c", ""), ("b", "1")])
def test_a_source_whose_last_target_may_have_run_is_not_copied(host, inherited) -> None:
    with pytest.raises(WrongHost, match="--host b --powered-off"):
        tokens.accept(on(f"a{host}", "b", token_id="accepted.1.a"), host, inherited)


def test_the_name_of_a_source_can_contain_dots() -> None:
    assert rules.parse_id(Token("b", "accepted.1.a.example.org")).source == "a.example.org"


def test_a_source_without_a_token_is_assumed_to_have_one_while_it_has_a_target() -> None:
    assumed = tokens.accept(on("ab"), "b", "")
    assert not tokens.allows(rules.release(assumed, "a"), "b", Role.RECEIVED, "pause.1")
    assert tokens.allows(assumed, "b", Role.RECEIVED, "")
    assert tokens.allows(rules.release(assumed, "a"), "b", Role.PAUSED, "pause.1")
    assert rules.release(assumed, "b") == on("a")
    assert not tokens.allows(on("ab"), "b", Role.RECEIVED, "pause.1")


@pytest.mark.parametrize(
    ("before", "host", "marker", "after"),
    [
        (ACCEPTED, "b", "offer.1", Token("a", "1")),
        (ACCEPTED, "b", "run", Token("b", "1", ("a",))),
        (ACCEPTED, "b", "pause.2", Token("b", "pause.2", ("a", "b"))),
        (ACCEPTED, "b", "", ACCEPTED.token),
        (ACCEPTED, "a", "source.7", Token("b", "accepted.1")),
        (ACCEPTED, "a", "pause.2", Token("a", "pause.2")),
        (on("ab", "a"), "a", "pause.2", Token("a", "pause.2")),
        (on("ab", "a"), "a", "source.7", None),
        (on("ab", "a", "b"), "a", "source.7", Token("a", "id", ("b",))),
        (on("ab", "a"), "b", "new", Token("a", "id")),
        (on("a", "a"), "a", "run", None),
        (on("a", "a"), "a", "", Token("a", "id")),
        (on("ab"), "a", "run", None),
        (on("ab", "b"), "b", "new", None),
    ],
)
def test_an_ended_copy_leaves_the_token_only_to_an_equal_one(before, host, marker, after) -> None:
    new = tokens.end(before, host, Marker(marker), "")
    assert (new or before).token == after
    assert new != before  # an unchanged placement is not written
    assert tokens.end(before, host, Marker(marker), tokens.left_by(before, host)) is None


def test_releasing_a_powered_off_source_frees_the_target_of_a_leftover_offer() -> None:
    assert not tokens.allows(ACCEPTED, "b", Role.RECEIVED, "pause.2")
    assert tokens.allows(ACCEPTED, "b", Role.RECEIVED, "offer.1")
    assert tokens.allows(ACCEPTED, "b", Role.PAUSED, "pause.2")
    assert tokens.allows(rules.release_powered_off(ACCEPTED, "a"), "b", Role.RECEIVED, "pause.2")


@pytest.mark.parametrize("before", [on("a"), on("ab", "a"), on("b", "a", "b")])
def test_a_marker_does_not_win_back_a_guest_that_another_host_has_taken(before) -> None:
    assert tokens.record(before, "b", Marker("run"), "new", "") is None


@pytest.mark.parametrize(
    ("token_id", "migrating", "outdated"),
    [("id", True, "b"), ("offer.1", False, "b"), ("offer.1", True, ""), ("assumed.1", False, "")],
)
def test_a_claim_that_returns_after_a_takeover_is_outdated(token_id, migrating, outdated) -> None:
    after = rules.confirm(on("a", "a", token_id=token_id), "b", "web", 1.0, migrating=migrating)
    assert after.outdated == tuple(outdated)


def test_a_finished_migration_needs_no_report_from_its_source() -> None:
    def record(old: Placement) -> Placement:
        return tokens.record(old, "b", Marker("run"), "new", "")

    for after in rules.release(record(ACCEPTED), "a"), record(rules.release(ACCEPTED, "a")):
        assert after.token == Token("b", "accepted.1")
