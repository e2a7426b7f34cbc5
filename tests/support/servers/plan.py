"""Choose and obtain the server of each store: an image, a program on the PATH, or a Debian package.

This module starts no server.
"""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Literal, NoReturn

import pytest

from support.servers import debian
from support.servers.debian import DEPLOYMENTS, UnavailableError

Kind = Literal["redis", "etcd", "zookeeper"]
KINDS: tuple[Kind, ...] = ("redis", "etcd", "zookeeper")
BUILT = {kind: f"distjob-{kind}:debian" for kind in KINDS}
PACKAGES = {
    "redis": ("redis-server",),
    "etcd": ("etcd-server", "etcd-client"),
    "zookeeper": ("libzookeeper-java", "default-jre-headless"),
}
PROGRAMS = {
    "redis": (("redis-server", "redis-cli"), ("valkey-server", "redis-cli")),
    "etcd": (("etcd", "etcdctl"),),
    "zookeeper": (("zkServer.sh", "zkCli.sh", "java"),),
}
"""Alternative sets of programs that the tests need on the PATH. The server is first in each."""
ZOOKEEPER_JAR = Path("/usr/share/java/zookeeper.jar")
ZOOKEEPER_SCRIPT = DEPLOYMENTS / "debian" / "zkServer.sh"
NEWER_ETCD = (3, 5, 28)
"""From this release on, etcd checks more permissions."""
_TOO_OLD = "some tests need 3.5.28 or later"


@dataclass(frozen=True)
class Plan:
    """The origin of one store's server."""

    server: Kind
    origin: str
    """``docker``, ``path`` or ``debian``; empty if the server cannot be obtained."""
    target: str = ""
    """The image name or the path of the program."""
    version: str = ""
    env: Mapping[str, str] = field(default_factory=dict)
    """Environment variables that the program needs."""
    failures: str = ""
    """Why the preferred origins were not used."""

    def __str__(self) -> str:
        if not self.origin:
            return f"no {self.server} server ({self.failures})"
        labels = {"docker": "in Docker", "path": "from the PATH", "debian": "from Debian packages"}
        text = f"{self.server} {self.version} {labels[self.origin]}: {self.target}"
        return f"{text} ({self.failures})" if self.failures else text

    @property
    def remedy(self) -> str:
        """The command that makes a missing server available."""
        if self.failures.startswith(_TOO_OLD):
            return f"docker pull {official('etcd')}"
        install = f"sudo apt-get install {' '.join(PACKAGES[self.server])}"
        if names := [name for name in _overrides(self.server) if os.environ.get(name)]:
            return f"unset {' '.join(names)}"
        if shutil.which("apt-get"):
            return f"sudo apt-get update && {install}"
        return f"docker pull {official(self.server)}"


def run(*command: str, timeout: float = 60.0, env: Mapping[str, str] | None = None) -> str | None:
    """Return the output of ``command``, or None if it fails, hangs or does not exist."""
    try:
        result = subprocess.run(
            command, env={**os.environ, **(env or {})},
            capture_output=True, text=True, timeout=timeout, check=False,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired):
        return None
    return result.stdout.strip() if result.returncode == 0 else None


def skip_missing(reason: str) -> NoReturn:
    """Skip a test because a server or tool is missing; fail it where they are required."""
    if os.environ.get("CI") or os.environ.get("DISTJOB_REQUIRE_SERVERS") == "1":
        pytest.fail(reason)
    pytest.skip(reason)


def skip_missing_libvirt(reason: str) -> NoReturn:
    """Skip a test because libvirt is missing; fail it if $DISTJOB_REQUIRE_LIBVIRT is 1."""
    if os.environ.get("DISTJOB_REQUIRE_LIBVIRT") == "1":
        pytest.fail(reason)
    pytest.skip(reason)


# -- choosing -------------------------------------------------------------------------------------

CHOSEN: dict[str, Plan] = {}
"""The plans that this process has used, by purpose."""
_INHERITED = "DISTJOB_TEST_PLAN_"


def prepared(server: Kind) -> Plan:
    """Return the plan for a store's servers. The first call may download or build."""
    return _once(server, lambda: choose(server))


def prepared_process(server: Kind) -> Plan:
    """Like `prepared`, for tests that need a process even where containers are available."""
    usual = prepared(server)
    if usual.origin != "docker":
        return usual
    return _once(f"{server}_process", lambda: _first(server, "path", "debian"))


def prepared_newer_etcd() -> Plan:
    """Return the usual etcd if it is at least `NEWER_ETCD`, else the one of Debian testing."""
    usual = prepared("etcd")
    if tuple(int(part) for part in re.findall(r"\d+", usual.version)) >= NEWER_ETCD:
        return usual

    def download() -> Plan:
        try:
            return _debian("etcd", suite="testing")
        except UnavailableError as error:
            return Plan("etcd", "", failures=f"{_TOO_OLD}: {error}")

    return _once("newer_etcd", download)


def required(plan: Plan) -> Plan:
    """Return ``plan``; skip or fail the test if it has no server."""
    return plan if plan.origin else skip_missing(str(plan))


def process_plan(server: Kind) -> Plan:
    """Return `prepared_process`; skip or fail the test if there is no such server."""
    return required(prepared_process(server))


def _once(purpose: str, make: Callable[[], Plan]) -> Plan:
    """Make a plan once for the run: xdist's workers inherit it through the environment."""
    if purpose not in CHOSEN:
        inherited = os.environ.get(_INHERITED + purpose)
        CHOSEN[purpose] = Plan(**json.loads(inherited)) if inherited else make()
        os.environ[_INHERITED + purpose] = json.dumps(asdict(CHOSEN[purpose]))
    return CHOSEN[purpose]


def _overrides(server: Kind) -> tuple[str, ...]:
    return "DISTJOB_TEST_SERVERS", "DISTJOB_IMAGES", f"DISTJOB_{server.upper()}_IMAGE"


def choose(server: Kind) -> Plan:
    """Obtain a server from the first origin that works, or only from the one the user selected."""
    forced = os.environ.get("DISTJOB_TEST_SERVERS")
    if forced and forced not in _ORIGINS:
        reason = f"DISTJOB_TEST_SERVERS={forced} is none of {', '.join(_ORIGINS)}"
        return Plan(server, "", failures=reason)
    if any(map(os.environ.get, _overrides(server))):
        return _first(server, forced or "docker")
    return _first(server, *_ORIGINS)


def _first(server: Kind, *origins: str) -> Plan:
    failures: list[str] = []
    for origin in origins:
        try:
            return replace(_ORIGINS[origin](server), failures="; ".join(failures))
        except UnavailableError as error:
            failures.append(str(error))
    return Plan(server, "", failures="; ".join(failures))


# -- containers -----------------------------------------------------------------------------------


def compose_command() -> str:
    """Return this host's compose command, or "" if it has none."""
    return _compose_command(os.environ["PATH"])


@functools.cache
def _compose_command(path: str) -> str:
    if run("docker", "compose", "version") is not None:
        return "docker compose"
    return "docker-compose" if shutil.which("docker-compose", path=path) else ""


def official(server: Kind) -> str:
    """Return the image that the compose files name."""
    text = (DEPLOYMENTS / server / "compose.yaml").read_text()
    return re.findall(r"image: \$\{\w+:-(.+)\}", text)[0]


def images(server: Kind) -> list[str]:
    """Return the images that the environment allows, in order of preference."""
    if named := os.environ.get(f"DISTJOB_{server.upper()}_IMAGE"):
        return [named]
    chosen = os.environ.get("DISTJOB_IMAGES", "")
    both = {"official": official(server), "debian": BUILT[server]}
    return [both[chosen]] if chosen in both else list(both.values())


def _docker(server: Kind) -> Plan:
    if run("docker", "version", "--format", "{{.Server.Version}}", timeout=20.0) is None:
        raise UnavailableError("no Docker engine")
    if not compose_command():
        raise UnavailableError("Docker has no compose command")
    allowed = images(server)
    local = [image for image in allowed if _local_image(server, image)]
    for image in local or allowed:
        if image == BUILT[server]:  # the script also replaces an outdated image
            debian.script("build-images.sh", server, TAG="debian")
        elif not local:
            run("docker", "pull", "--quiet", image, timeout=300.0)
        if result := _local_image(server, image):
            return result
    raise UnavailableError(f"cannot pull {allowed[0]}")


def _local_image(server: Kind, image: str) -> Plan | None:
    env = run("docker", "image", "inspect", "--format", "{{.Config.Env}}", image)
    if env is None:
        return None
    version = re.search(r"(?:REDIS_|VALKEY_|DISTJOB_)VERSION=([\w.]+)", env)
    version = version or re.search(r":v?(\d[\w.]*)$", image)
    return Plan(server, "docker", image, version[1] if version else "")


# -- processes ------------------------------------------------------------------------------------


def _path(server: Kind) -> Plan:
    if server == "zookeeper" and ZOOKEEPER_JAR.exists() and shutil.which("java"):
        return _program(server, "path", ZOOKEEPER_SCRIPT, {})
    for names in PROGRAMS[server]:
        result = [shutil.which(name) for name in names]
        if all(result):
            return _program(server, "path", Path(result[0]), {})
    missing = next(name for name in PROGRAMS[server][0] if not shutil.which(name))
    raise UnavailableError(f"no {missing} on the PATH")


def _debian(server: Kind, suite: str = "") -> Plan:
    root = debian.unpacked(*PACKAGES[server], suite=suite)
    program = root / "usr/bin" / PROGRAMS[server][0][0]
    if server == "zookeeper":
        program = ZOOKEEPER_SCRIPT
    return _program(server, "debian", program, debian.environment(root))


def _program(server: Kind, origin: str, program: Path, env: Mapping[str, str]) -> Plan:
    option = "version" if server == "zookeeper" else "--version"
    version = re.search(r"\d+\.\d+\.\d+", run(str(program), option, env=env) or "")
    if not version:
        raise UnavailableError(f"`{program} {option}` fails")
    return Plan(server, origin, str(program), version[0], env)


_ORIGINS: dict[str, Callable[[Kind], Plan]] = {"docker": _docker, "path": _path, "debian": _debian}
