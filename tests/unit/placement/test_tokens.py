"""Which copy of a guest gets the token, and when the token is removed."""

from __future__ import annotations

import pytest

from distjob import Claim, Placement, WrongHost
from distjob.placement import rules, tokens
from distjob.placement.rules import Token
from distjob.placement.tokens import Role


def on(hosts: str, holder: str = "", outdated: str = "") -> Placement:
    claims = tuple(Claim(host, 1.0) for host in hosts)
    token = Token(holder, "id", tuple(outdated)) if holder else None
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
        (on("ab", "a"), None, None),
        (on("ab", "a", "b"), Token("a", "id", ("b",)), None),
        (on("ab", "b", "a"), Token("b", "id"), Token("b", "id")),
        (on("a", "b", "a"), None, None),
    ],
)
def test_a_token_outlives_its_process_only_for_an_outdated_copy(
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
        (on("ab", "b"), None),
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
