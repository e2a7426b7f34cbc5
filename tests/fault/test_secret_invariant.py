"""No output, log record, repr, stored error or world-readable file contains a secret.

Each test gives distjob a generated secret in many spellings, and `Witness` searches everything that
results. A secret consists of random words with special characters between them, so that the search
also finds a part of it, and its percent-encoded form. test_secrets.py covers outages and frames.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import re
import stat
import string
import subprocess
import traceback
from contextlib import closing, suppress
from urllib.parse import quote

import hpack
import msgspec
import pytest

from distjob import DistjobError, JobFailed, aio, connect, worker
from distjob.config import load
from distjob.worker.failures import Failure
from support.backends.redis_tls import OwnServer
from support.cli import invoke
from support.servers import free_port
from support.workers import APIS, TIMEOUT, Worker, step

SPECIAL = ["", "/", "+=", "@", "#", "?", "&", ",", ";", "%"]
"""The characters between the words of a secret. Keys in base64 have the first three."""


class Witness:
    """Collects what a test can observe, and searches it for the secrets that it has generated."""

    def __init__(self, seed, folder, records):
        self._random, self._folder, self._records = random.Random(seed), folder, records
        self.words, self._texts = [], []

    def secret(self, special=""):
        words = ["".join(self._random.choices(string.ascii_letters, k=10)) for _ in range(2)]
        self.words += words
        return special.join(words)

    def see(self, *values):
        self._texts += [f"{value} {value!r}" for value in values]

    def run(self, *words):
        """Run the command. It keeps the handlers of the loggers, which get all levels."""
        result = invoke(*words)
        assert isinstance(result.exception, SystemExit | None), result.exception
        self.see(result.output)
        return result

    def settings_file(self, text):
        (file := self._folder / "distjob.yaml").touch(0o600)
        file.write_text(text)
        return file

    def load(self, source):
        """Return the settings, or None if they are invalid."""
        try:
            settings = load(source)
        except DistjobError as error:
            return self.see(*traceback.format_exception(error))
        self.see(settings, settings.section)
        return settings

    def use(self, settings):
        """Run a job in both APIs, and return the number of successes."""

        def blocking():
            with connect(settings) as jobs, jobs.begin("vm", "modify") as job:
                self.see(jobs, job)

        async def on_asyncio():
            async with aio.connect(settings) as jobs, jobs.begin("vm", "modify") as job:
                self.see(jobs, job)

        successes = 0
        for run in blocking, lambda: asyncio.run(on_asyncio()):
            try:
                run()
                successes += 1
            except DistjobError as error:
                self.see(error, *traceback.format_exception(error))
        return successes

    def leaks(self):
        texts = [*self._texts]
        for record in list(self._records):  # hpack adds records
            texts += [logging.Formatter().format(record), repr(vars(record))]
            for argument in record.args if isinstance(record.args, tuple) else ():
                if isinstance(argument, bytes):  # it may be a block of HTTP/2 headers
                    with suppress(hpack.HPACKError):
                        texts.append(repr(hpack.Decoder().decode(argument, raw=True)))
        for file in self._folder.rglob("*"):
            if file.is_file() and file.stat().st_mode & stat.S_IROTH:
                texts.append(f"{file}: {file.read_bytes()!r}")
        secrets = re.compile("|".join(map(re.escape, self.words)).lower())
        return [text for text in texts if secrets.search(text.lower())]


@pytest.fixture
def witness(request, tmp_path, records, monkeypatch):
    (folder := tmp_path / "observed").mkdir()
    monkeypatch.chdir(folder)
    return Witness(request.node.name, folder, records)


@pytest.fixture
def redis_with_password(tmp_path, witness):
    """Provide the address and the password of a server that has the default namespace."""
    with closing(OwnServer(tmp_path)) as own:
        connect({"redis": {"url": own.start("--appendonly", "yes")}, "disposable": True}).close()
        own.configure("requirepass", password := witness.secret("/"))
        yield own.server.address, password


ADDRESSES = [
    "redis://:{secret}@{host}",
    "redis://user:{secret}@{host}/0",
    "redis://{secret}@{host}",  # redis-cli
    "VALKEY://{secret}@{host}/0",
    "redis://{secret}@{host},redis://{secret}@{host}",
    "redis://{host}?password={secret}",
    "redis://{host}/0?db=0&PASSWORD={secret}",
    "rediss://{host}?ssl_password={secret}",
    "unix://{secret}@/nowhere/redis.sock",
    "redis+sentinel://:{secret}@{host}/primary",
    "sentinel://{secret}@{host};sentinel://{secret}@{host}",
    "{host},password={secret},ssl=True,abortConnect=False",  # Azure
    "redis://localhost,password={secret}",
    "password={secret},{host}",
    "Server={host};User Id=me;Password={secret};",
    "host=localhost password={secret}",
    "redis-cli -h localhost -a {secret}",
    "user:{secret}@{host}",
    "{secret}@{host}",
    "etcd://user:{secret}@{host}",
    "etcd://{secret}@{host}",
    "https://user:{secret}@{host}",
    "zookeeper://user:{secret}@{host}/chroot",
    "zookeeper://{secret}@{host}",
]
KEYS = [
    "redis: {{url: {0}}}",
    "redis: {{cluster: {{hosts: {0}}}}}",
    "redis: {{sentinel: {{hosts: {0}}}}}",
    "etcd: {{endpoints: {0}}}",
    "zookeeper: {{hosts: {0}}}",
]


@pytest.mark.parametrize("spelling", ADDRESSES)
def test_address_in_any_spelling_and_place_shows_no_secret(witness, spelling):
    host = f"127.0.0.1:{free_port()}"
    for special in SPECIAL:
        address = spelling.format(secret=witness.secret(special), host=host)
        witness.load(address)
        for option in ["--store"], ["--config"], [], ["distjob.yaml"]:
            witness.run("config", "check", *option, address)
        witness.run("config", "path", "--store", address)
        for key in KEYS:
            if witness.load(file := witness.settings_file(key.format(json.dumps(address)))):
                witness.run("config", "check", file)
    assert witness.leaks() == []


@pytest.mark.parametrize("special", [*SPECIAL, ": ", " #", "'", '"', "}", "\n", "${"])
def test_password_without_quotes_shows_no_secret(witness, special):
    for text in "etcd: {{user: me, password: {}}}", "etcd:\n  user: me\n  password: &p {}\n":
        file = witness.settings_file(text.format(witness.secret(special)))
        witness.load(file)
        witness.run("config", "check", file)
    assert witness.leaks() == []


def test_right_and_wrong_logins_of_redis_show_no_secret(witness, redis_with_password):
    host, password = redis_with_password
    for secret in quote(password, safe=""), witness.secret():
        for url in f"redis://:{secret}@{host}", f"redis://{host}?password={secret}":
            assert witness.use(url) == (2 if "%" in secret else 0)
            witness.run("doctor", "--store", url)
        url = f"redis://{secret}@{host}"
        assert witness.use(url) == 0
        witness.run("doctor", "--store", url)
    assert witness.leaks() == []


def test_login_and_auth_token_of_etcd_show_no_secret(witness, spawn_etcd, monkeypatch):
    from distjob_etcd.client.http2 import Http2

    def open_stream(self, headers, original=Http2.open_stream):
        tokens.update(value for name, value in headers if name == "token")
        return original(self, headers)

    node, password, tokens = spawn_etcd(), witness.secret("/"), set()
    monkeypatch.setattr(Http2, "open_stream", open_stream)
    for line in f"user add root:{password}", "role add root", "user grant-role root root":
        node.cli(*line.split())
    node.cli("auth", "enable")
    for secret, successes in (password, 2), (witness.secret(), 0):
        section = {"endpoints": node.address, "user": "root", "password": secret, "timeout": 10}
        file = witness.settings_file(json.dumps({"etcd": section, "disposable": True}))
        assert witness.use(file) == successes
        witness.run("doctor", "--config", file)
    assert tokens
    witness.words += tokens
    assert witness.leaks() == []


def test_login_of_zookeeper_shows_no_secret(witness, zookeeper_server, fresh_namespace):
    hosts = f"{zookeeper_server.address}/{fresh_namespace}"
    for successes in 2, 0:  # the nodes belong to the first password
        section = {"hosts": hosts, "user": "me", "password": witness.secret("/"), "timeout": 10}
        file = witness.settings_file(json.dumps({"zookeeper": section, "disposable": True}))
        assert witness.use(file) == successes
        witness.run("doctor", "--config", file)
    assert witness.leaks() == []


@pytest.mark.dev_extra
@pytest.mark.parametrize("old_file", [False, True])
@pytest.mark.parametrize("url", ["redis://:{secret}@{host}", "REDIS://{host}?password={secret}"])
def test_setup_writes_no_secret_into_a_file_that_everyone_can_read(
    witness, redis_with_password, tmp_path, url, old_file
):
    host, password = redis_with_password
    url, root = url.format(host=host, secret=quote(password, safe="")), tmp_path / "observed"
    (hooks := root / "etc/libvirt/hooks").mkdir(parents=True)
    if old_file:
        (hooks / "distjob.conf").write_text("DISTJOB_HOST=a\n")
        (hooks / "distjob.conf").chmod(0o644)
    for options in ["--dry-run"], [], []:
        result = witness.run("libvirt", "setup", "--root", root, "--store", url, *options)
        assert result.exit_code == 0, result.output
    assert url in (hooks / "distjob.conf").read_text()
    assert witness.leaks() == []


class LoginError(Exception):
    def __init__(self, **login):
        super().__init__()
        vars(self).update(login)

    def __str__(self):
        return f"pool.invalid has refused password={self.password}"


def command_error(*words):
    output = " ".join(words)
    return subprocess.CalledProcessError(1, ["pool.invalid", *words], output, output.encode())


ERRORS = [
    lambda secret: command_error("-T", "disk", f"https://backup:{secret}@pool.invalid/vm"),
    lambda secret: command_error("--password", secret, "vm"),
    lambda secret: command_error(f"--os-password={secret}"),
    lambda secret: command_error("-H", f"Authorization: Bearer {secret}"),
    lambda secret: command_error("env", f"AWS_SECRET_ACCESS_KEY={secret}"),
    lambda secret: OSError(5, "failed", f"https://pool.invalid/vm?sv=1&sig={secret}&se=2"),
    lambda secret: JobFailed(f"redis://{quote(secret, safe='')}@pool.invalid is down"),
    lambda secret: ValueError(f"pool.invalid:6380,password={secret},ssl=True"),
    lambda secret: ValueError(f"pool.invalid failed: X-Auth-Token: {quote(secret, safe='')}"),
    lambda secret: ValueError(f"pool.invalid refused the password: {quote(secret, safe='')}"),
    lambda secret: ValueError({"host": "pool.invalid", "password": secret}),
    lambda secret: ValueError(f"<graphics listen='pool.invalid' passwd='{secret} x'/>"),
    lambda secret: ValueError(f"pool.invalid {'x' * 950} https://backup:{secret}{secret}@pool"),
    lambda secret: LoginError(password=secret, headers={"Authorization": f"Basic {secret}"}),
]


@pytest.mark.parametrize("make", ERRORS)
def test_stored_error_keeps_its_class_and_host_but_no_secret(witness, make):
    for special in SPECIAL:
        error = make(witness.secret(special))
        stored = msgspec.json.encode(Failure.of(error))
        failure = msgspec.json.decode(stored, type=Failure)
        witness.see(stored, failure, restored := failure.exception(), vars(restored))
        assert type(restored) is type(error)
        assert "pool.invalid" in failure.text
    assert witness.leaks() == []


@pytest.mark.parametrize("api", APIS)
def test_error_of_a_handler_or_a_hook_shows_no_secret(witness, api, tmp_path, records):
    errors = {f"vm-{i}": make(witness.secret("/")) for i, make in enumerate(ERRORS)}
    settings = {"sqlite": {"path": str(tmp_path / "observed/jobs.db")}, "history": True}

    def fail(error):
        raise error

    async def handler(job):
        try:
            await step(job, "upload", lambda: fail(errors[job.vm]))
        finally:
            await step(job, "delete", lambda: None)

    secret = witness.secret()
    with connect(settings, hooks=[lambda _: fail(ERRORS[0](secret))]) as jobs:
        tickets = {vm: worker.accept(jobs, vm, "backup") for vm in errors}
        with Worker(api, settings, {"backup": handler}, attempts=1):
            for vm, ticket in tickets.items():
                outcome = worker.outcome(jobs, vm, ticket, wait=TIMEOUT)
                assert outcome.error == type(errors[vm]).__name__
                witness.see(outcome, jobs.history(vm))
    witness.see((tmp_path / "observed/jobs.db").read_bytes())
    logged = "".join(map(logging.Formatter().format, records))
    assert "Traceback" in logged
    assert "https://backup:***@pool.invalid/vm" in logged
    assert witness.leaks() == []
