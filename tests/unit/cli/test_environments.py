"""The commands work with any text, in any locale, and under cron, Kubernetes, pipx and uv."""

import json
import os
import sys

import pytest

from distjob import AsyncJob, BadRequest, ConfigError, Job, connect
from distjob._util.extras import install_command
from distjob.cli.serve import serve
from distjob.config import load
from distjob.serve.auth import TokenFile
from support.cli import invoke, process

LABELS = [
    "disk\u00a0full",
    "\u79fb\u884c\u3000\u4e2d\u6b62",
    "\u0645\u06cc\u200c\u0631\u0648\u062f",
    "\U0001f469\u200d\U0001f4bb",
    "\U0001fae8",  # newer than Python 3.11
]
VM = "caf\u00e9-\u4eee\u60f3-\U0001f600"


@pytest.mark.parametrize("label", LABELS, ids=ascii)
def test_every_label_accepts_ordinary_text(config, label):
    with config.open("a") as file:
        file.write("controller_file: name\n")
    config.with_name("name").write_text(label, "utf-8")
    with connect(config) as client, client.begin_async("vm", AsyncJob.BACKUP, api=label) as lease:
        client.begin("other", Job.QUERY, labels={label: label}).end()
        lease.set_phase(label)
        assert invoke("abort", "vm", "--reason", label, "--config", config).exit_code == 0
        [holder] = client.status("vm").holders
        assert (holder.controller, holder.api, holder.phase) == (label, label, label)
        shown = invoke("status", "vm", "--config", config).stdout
        assert shown.replace("\n", "").replace("\t", "").isprintable()


@pytest.mark.parametrize(
    "char", "\n\r\t\0\x1b\x7f\x85\x9b\u2028\u2029\u202e\u2066\ud800", ids=ascii
)
def test_control_character_is_refused_in_a_label_and_in_the_settings(client, char):
    with pytest.raises(BadRequest, match="api"):
        client.begin("vm", Job.MODIFY, api=f"a{char}b")
    with pytest.raises(ConfigError, match="controller"):
        load({"controller": f"a{char}b"})


def run_in(encoding, *args):
    environment = os.environ | {"PYTHONIOENCODING": encoding}
    result = process(*args, env=environment, capture_output=True, encoding=encoding)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.second_tier
@pytest.mark.parametrize("encoding", ["latin-1", "ascii"])
def test_characters_that_the_terminal_lacks_are_escaped(config, client, encoding):
    with client.begin(VM, Job.MODIFY):
        shown = VM.encode(encoding, "backslashreplace").decode(encoding)
        assert shown in run_in(encoding, "ls", "--config", config)
        data = json.loads(run_in(encoding, "status", VM, "--json", "--config", config))
        assert repr(VM) in repr(data)


def test_json_output_escapes_control_characters_beyond_ascii(config, client):
    with client.begin("a\x9b\u202eb", Job.MODIFY):
        assert r"a\u009b\u202eb" in invoke("ls", "--json", "--config", config).stdout


def test_adopt_passes_a_phase_that_the_locale_lacks_as_utf8(config, client):
    lease = client.begin_async("vm", AsyncJob.BACKUP)
    lease.set_phase(VM)
    lease.detach()
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    args = ("adopt", "vm", "backup", "--config", config, "--", "printenv", "DISTJOB_PHASE")
    result = process(*args, env=os.environ | locale, capture_output=True, encoding="utf-8")
    assert (result.returncode, result.stdout) == (0, f"{VM}\n"), result.stderr


@pytest.mark.parametrize(
    ("variable", "text", "name", "value"),
    [
        ("PORT", "tcp://10.0.0.7:80", "port", 8642),
        ("PORT", "9000", "port", 9000),
        ("EVERY", "250ms", "every", 0.25),
        ("ALLOW_HOST", "a.example, b.example c", "names", ("a.example", "b.example", "c")),
    ],
)
def test_serve_reads_its_environment_variables(monkeypatch, variable, text, name, value):
    monkeypatch.setenv(f"DISTJOB_SERVE_{variable}", text)
    assert serve.make_context("serve", []).params[name] == value


def test_serve_refuses_an_interval_that_is_out_of_range():
    result = invoke("serve", "--every", "2m")
    assert (result.exit_code, "not in the range" in result.stderr) == (2, True)


def test_token_file_may_be_saved_on_windows(tmp_path):
    file = tmp_path / "tokens"
    file.write_bytes(b"\xef\xbb\xbfeve " + b"x" * 20 + b"\r\n\r\n")
    assert TokenFile(file).user_for("x" * 20) == "eve"


@pytest.mark.parametrize(
    ("name", "content", "command"),
    [
        ("pyvenv.cfg", "", 'pip install "distjob-vm[etcd]"'),
        (
            "pipx_metadata.json",
            '{"main_package": {"package_or_url": "distjob-vm[redis,web]"}}',
            'pipx install --force ".[cli,etcd,redis,web]"  # in your clone of distjob',
        ),
        (
            "uv-receipt.toml",
            '[tool]\nrequirements = [{ name = "distjob-vm" }]',
            'uv tool install ".[cli,etcd]"  # in your clone of distjob',
        ),
        (
            "uv-receipt.toml",
            '[tool]\nrequirements = [{ name = "distjob-vm", extras = ["cli", "redis"] }]',
            'uv tool install ".[cli,etcd,redis]"  # in your clone of distjob',
        ),
    ],
)
def test_install_advice_fits_the_installer(tmp_path, monkeypatch, name, content, command):
    prefix = tmp_path / "distjob-vm"
    prefix.mkdir()
    (prefix / name).write_text(content)
    monkeypatch.setattr(sys, "prefix", str(prefix))
    assert install_command("etcd") == command
