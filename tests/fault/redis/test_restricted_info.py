"""Servers whose INFO is restricted, like managed services and other implementations of Redis.

A real Redis stands in for them: each script gets a prefix that restricts its INFO, and fields are
removed from the replies to the client's own INFO.
"""

from __future__ import annotations

import re

import pytest

from distjob import Client, ConfigError, Job
from distjob_redis import backend
from distjob_redis.client.server import Server
from distjob_redis.layout import COMMIT, REGISTER

PREFIX = """local real = redis
local function call(name, ...)
  if name ~= 'INFO' then return real.call(name, ...) end
  %s
end
local redis = {call = call, pcall = real.pcall, error_reply = real.error_reply}
"""
INFO_IN_SCRIPTS = {
    "scripts may not call INFO": "return real.call('SCRIPT', 'EXISTS', '')",
    "INFO has no master_replid": r"return 'role:master\r\n'",
    "INFO has no master_repl_offset": (
        r"return 'master_replid:ab\r\nslave0:ip=::1,port=1,state=online,lag=0\r\n'"
    ),
}


@pytest.fixture(params=INFO_IN_SCRIPTS)
def problem(request, monkeypatch):
    """Restrict INFO in scripts, and return the words with which an error must describe that."""
    exchange, prefix = Server.exchange, PREFIX % INFO_IN_SCRIPTS[request.param]
    texts = {name: script.text for script in (COMMIT, REGISTER) for name in script}

    def restrict(command):
        if command[0] in ("EVAL", "EVALSHA") and command[1] in texts:
            return "EVAL", prefix + texts[command[1]], *command[2:]
        return command

    def restricted(self, commands, **options):
        return exchange(self, [*map(restrict, commands)], **options)

    monkeypatch.setattr(Server, "exchange", restricted)
    return request.param


def test_pause_is_refused_with_the_cause_and_the_setting(problem, connect):
    with pytest.raises(ConfigError, match=rf"{problem}.*redis\.failover_pause"):
        connect()


@pytest.mark.usefixtures("problem")
def test_jobs_work_without_the_pause(connect):
    store = connect(failover_pause=False)
    assert store.keep_alive(store.open_session(10.0, "me")) is True
    with Client(store) as jobs:
        jobs.begin_async("vm", "backup", on_owner_loss="orphan").detach()
        jobs.adopt("vm", "backup").end()
        jobs.begin("vm", Job.MODIFY).end()


@pytest.mark.parametrize("api", ["threads"])
def test_connect_and_doctor_need_only_the_version_and_the_role(connect, monkeypatch):
    exchange = Server.exchange

    async def restricted(self, commands, **options):
        replies = await exchange(self, commands, **options)
        return [
            b"".join(re.findall(rb"(?m)^(?:redis_version|role):.*\n", reply))
            if command[0] == "INFO"
            else reply
            for command, reply in zip(commands, replies, strict=True)
        ]

    monkeypatch.setattr(Server, "exchange", restricted)
    store = connect()
    assert not store.guarantees.durable
    assert store.keep_alive(store.open_session(10.0, "me")) is True
    findings = [finding.what for finding in backend.examine(store)]
    assert findings
    assert not [text for text in findings if "None" in text]
