"""Tests of the condition between libvirt's keep-alive settings and the TTL."""

from __future__ import annotations

import ast
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob._virt.keepalive import KeepAlive, keepalive_for, parse_keepalive
from distjob.config import load
from distjob.errors import BadRequest
from distjob.protocol.state.session import Session


@given(st.integers(1, 100), st.integers(1, 100))
def test_session_that_is_renewed_on_time_outlasts_the_window(interval, count) -> None:
    keepalive = KeepAlive(interval, count)
    session = Session("id", keepalive.shortest_ttl, sent_at=0.0)
    assert session.deadline - session.next_renewal > keepalive.window


@pytest.mark.parametrize(
    ("ttl", "values"), [(5, None), (5.4, (1, 1)), (10, (1, 3)), (15, (2, 2)), (600, (5, 5))]
)
def test_values_that_fit_a_ttl(ttl, values) -> None:
    assert keepalive_for(ttl) == values


def test_short_ttl_is_refused_with_both_remedies() -> None:
    KeepAlive(2, 2).check_ttl(14.4)
    with pytest.raises(BadRequest, match=r"at least 14\.4 s, got 10 s.*keepalive_count = 3"):
        KeepAlive(2, 2).check_ttl(10)


@pytest.mark.parametrize("value", [True, 5, "22", (5,), (-1, 5), (5, 0), (1.5, 2), (True, 2)])
def test_invalid_values_are_refused(value) -> None:
    with pytest.raises(BadRequest, match="two integers above 0"):
        parse_keepalive(value)


def test_suggested_values_fit_the_default_ttl() -> None:
    with pytest.raises(BadRequest) as raised:
        parse_keepalive("on")
    [suggested] = re.findall(r"\(.*\)", str(raised.value))
    parse_keepalive(ast.literal_eval(suggested)).check_ttl(load({"backend": "memory"}).session.ttl)
