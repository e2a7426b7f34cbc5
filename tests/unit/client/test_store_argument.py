"""The argument ``store`` of both clients."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from distjob import BadRequest, Client
from distjob.aio import AsyncClient


@pytest.mark.parametrize("client", [Client, AsyncClient])
@pytest.mark.parametrize("missing", ["append", "settle"])
def test_store_without_a_method_is_refused_before_its_first_use(client, missing):
    methods = dict.fromkeys({"open_session", "commit", "append", "settle"} - {missing}, pytest.fail)
    with pytest.raises(BadRequest, match=rf"SimpleNamespace has no method {missing}\(\)"):
        client(SimpleNamespace(**methods))
