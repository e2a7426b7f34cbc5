"""Validate the files in deploy/: the manifests, systemd units, alerts and image."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from distjob.cli.libvirt.command import sync
from distjob.cli.serve import serve
from distjob.config import load
from support.servers.plan import skip_missing

DEPLOY = Path(__file__).parents[3] / "deploy"
EXAMPLE = DEPLOY.parent / "docs" / "examples" / "control-plane" / "compose.yaml"
IMAGE = DEPLOY / "serve" / "Dockerfile"
SYSTEMD = DEPLOY / "systemd"
KUBERNETES = DEPLOY / "kubernetes"
MANIFESTS = list(yaml.safe_load_all((KUBERNETES / "distjob-serve.yaml").read_text()))
CONTROLLER = list(yaml.safe_load_all((KUBERNETES / "controller.yaml").read_text()))
PORT = next(option.default for option in serve.params if option.name == "port")


def write_store_secret(folder: Path) -> None:
    (folder / "redis-url").write_text("redis://user:password@host/0")
    (folder / "store-id").write_text("0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10\n")


@pytest.mark.parametrize(
    "manifest", [*MANIFESTS, *CONTROLLER], ids=lambda document: document["kind"]
)
@pytest.mark.parametrize("version", ["1.30", "1.37"])
def test_manifests_match_the_kubernetes_schema(manifest: Any, version: str) -> None:
    kubernetes_validate.validate(manifest, version, strict=True)


def test_serve_manifests_agree_on_labels_ports_and_settings(tmp_path: Path) -> None:
    config, deployment, service, policy = MANIFESTS
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    labels = deployment["spec"]["template"]["metadata"]["labels"]
    for selector in (
        deployment["spec"]["selector"]["matchLabels"],
        service["spec"]["selector"],
        policy["spec"]["podSelector"]["matchLabels"],
    ):
        assert selector.items() <= labels.items()
    assert container["ports"] == [{"name": "http", "containerPort": PORT}]
    assert service["spec"]["ports"][0]["port"] == PORT
    assert policy["spec"]["ingress"][0]["ports"] == [{"port": "http"}]
    file = tmp_path / "distjob.yaml"
    write_store_secret(tmp_path)
    file.write_text(config["data"]["distjob.yaml"].replace("/etc/distjob-store", str(tmp_path)))
    assert load(file).backend == "redis"
    own, shared = (yaml.safe_load(one["data"]["distjob.yaml"]) for one in (config, CONTROLLER[0]))
    assert shared.items() <= own.items()
    controller = CONTROLLER[1]["spec"]["template"]["spec"]
    assert controller["volumes"][1] in deployment["spec"]["template"]["spec"]["volumes"]
    assert controller["containers"][0]["volumeMounts"][1] in container["volumeMounts"]
    assert serve.make_context("serve", container["args"][1:])


def test_controller_manifest_mounts_its_settings_and_store_url(tmp_path: Path) -> None:
    config, deployment = CONTROLLER
    pod = deployment["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    mounted = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert container["env"] == [
        {"name": "DISTJOB_CONFIG", "value": f"{mounted['settings']}/distjob.yaml"}
    ]
    write_store_secret(tmp_path)
    text = config["data"]["distjob.yaml"]
    assert f"{mounted['store']}/redis-url" in text
    file = tmp_path / "distjob.yaml"
    file.write_text(text.replace(mounted["store"], str(tmp_path)))
    assert load(file).backend == "redis"


@pytest.mark.parametrize(
    "file", sorted((DEPLOY / "redis").glob("*.acl")), ids=lambda path: path.name
)
def test_redis_users_cannot_list_or_kill_other_clients(file: Path) -> None:
    """The CLIENT command would allow both, so only the administrator may have it."""
    text = file.read_text().removeprefix("user default on #ADMIN_PASSWORD_SHA256 ~* &* +@all\n")
    assert "-@all" in text
    assert not re.search(r"\+(client|@|allcommands)", text), text


@pytest.mark.parametrize(
    "file", [*(DEPLOY / "redis").glob("*compose.yaml"), EXAMPLE], ids=lambda path: path.name
)
def test_redis_examples_sync_each_write_before_replying(file: Path) -> None:
    text = re.sub(r"\$\{\w+:-([^}]*)\}", r"\1", file.read_text())  # expand defaults like Compose
    policies = re.findall(r"appendfsync\W+(\w+)", re.sub(r"(?m)^ *#.*$", "", text))
    assert set(policies) == {"always"}, policies


@pytest.mark.parametrize(
    "name",
    [
        "distjob-serve",
        "controller",
        "distjob-libvirt-sync",
        "distjob-libvirt-agent",
        "distjob-libvirt-poweroff",
    ],
)
def test_systemd_units_are_valid(name: str, tmp_path: Path) -> None:
    analyze = shutil.which("systemd-analyze") or skip_missing("no systemd-analyze")
    text = (SYSTEMD / f"{name}.service").read_text()
    unit = tmp_path / f"{name}.service"
    unit.write_text(re.sub(r"/usr/bin/\w+", "/bin/true", text))
    timers = [shutil.copy(timer, tmp_path) for timer in SYSTEMD.glob(f"{name}.timer")]
    result = subprocess.run(
        [analyze, "verify", "--man=no", "--recursive-errors=no", str(unit), *timers],
        check=False, capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert (result.returncode, result.stderr) == (0, "")


def test_serve_unit_uses_valid_options() -> None:
    text = (SYSTEMD / "distjob-serve.service").read_text()
    command = re.search(r"^ExecStart=/usr/bin/distjob serve (.*)$", text, re.MULTILINE)
    assert command
    assert serve.make_context("serve", command[1].split())


def test_sync_unit_uses_valid_options() -> None:
    text = (SYSTEMD / "distjob-libvirt-sync.service").read_text()
    command = re.search(r"^ExecStart=/usr/bin/distjob libvirt sync (.*)$", text, re.MULTILINE)
    assert command
    assert sync.make_context("sync", command[1].split()).params["metrics_file"]
    assert "\nReadWritePaths=-/run/distjob-agent\n" in text


def test_systemd_creates_the_user_and_directories(tmp_path: Path) -> None:
    sysusers = shutil.which("systemd-sysusers") or skip_missing("no systemd-sysusers")
    tmpfiles = shutil.which("systemd-tmpfiles") or skip_missing("no systemd-tmpfiles")
    (tmp_path / "etc").mkdir()
    root = f"--root={tmp_path}"
    files = [SYSTEMD / f"distjob.{kind}.conf" for kind in ("sysusers", "tmpfiles")]
    for command in ((sysusers, root, files[0]), (tmpfiles, root, "--create", files[1])):
        result = subprocess.run(
            [str(arg) for arg in command], check=False, capture_output=True, text=True, timeout=60
        )
        assert result.returncode == 0, result.stderr
    assert "distjob:" in (tmp_path / "etc" / "passwd").read_text()
    for folder in ("etc/distjob", "var/lib/distjob"):
        assert (tmp_path / folder).stat().st_mode & 0o7777 == 0o750


def test_prometheus_alerts_are_valid_and_pass_their_tests() -> None:
    promtool = shutil.which("promtool") or skip_missing("no promtool")
    for args in (("check", "rules", "alerts.yaml"), ("test", "rules", "alerts.test.yaml")):
        result = subprocess.run(
            [promtool, *args], cwd=DEPLOY / "prometheus",
            check=False, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert result.returncode == 0, result.stdout + result.stderr


def test_dockerfile_copies_all_files_needed_to_build_the_wheel(tmp_path: Path) -> None:
    root = DEPLOY.parent
    copied = re.findall(r"^COPY (?!--)(.+) (\S+)$", IMAGE.read_text(), re.MULTILINE)
    for sources, target in copied:
        for name in sources.split():
            if (root / name).is_dir():
                shutil.copytree(root / name, tmp_path / target)
            else:
                shutil.copy(root / name, tmp_path / target)
    result = subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel"],
        cwd=tmp_path, check=False, capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr


def test_dockerfile_uses_the_port_and_variables_of_serve() -> None:
    text = IMAGE.read_text()
    assert f"EXPOSE {PORT}\n" in text
    variables = {option.envvar for option in serve.params}
    assert set(re.findall(r"(DISTJOB_\w+)=", text)) <= variables
