"""Run servers in containers, from a compose file in `deploy/` or singly for one test.

This module knows neither the kind of server nor how to check that it is ready.
"""

from __future__ import annotations

import io
import secrets
import subprocess
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from pytest_docker.plugin import DockerComposeExecutor, get_docker_services

from support.servers.machine import Machine, output
from support.servers.plan import DEPLOYMENTS, compose_command, prepared, skip_missing
from support.servers.reaper import name_of_this_run

BUSY = ("Pool overlaps", "port is already allocated", "address already in use")
"""Docker's error messages for a port or a subnet that is already in use."""


class Container(Machine):
    """An existing container. ``address`` is its fixed IP address, if it has one."""

    origin = "docker"

    def __init__(self, name: str, address: str = "") -> None:
        self.name = name
        self.address = address
        self._network = ""

    def start(self) -> None:
        self._docker("start")

    def stop(self) -> None:
        self._docker("stop")

    def kill(self) -> None:
        self._docker("kill")

    def pause(self) -> None:
        self._docker("pause")

    def resume(self) -> None:
        self._docker("unpause")

    def exec(self, *command: str) -> str:
        return self._docker("exec", *command)

    def change_files(self, script: str) -> None:
        # A second container mounts the volumes. Of the tests' images with a shell, Redis's is the
        # smallest.
        tools = prepared("redis")
        if tools.origin != "docker":
            skip_missing(f"changing a volume needs Redis's image, and here it would be {tools}")
        output([
            "docker", "run", "--rm", f"--name={name_of_this_run()}-{secrets.token_hex(4)}",
            "--network=none", "--user=0", f"--volumes-from={self.name}", "--entrypoint=sh",
            tools.target, "-ec", script,
        ])  # fmt: skip

    def copy_in(self, file: Path) -> str:
        # A tar archive creates the folder and sets the mode even in an image without a shell.
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            entry = tarfile.TarInfo(f"given/{file.name}")
            entry.size, entry.mode = file.stat().st_size, 0o644
            archive.addfile(entry, io.BytesIO(file.read_bytes()))
        output(["docker", "cp", "-", f"{self.name}:/"], stdin=packed.getvalue())
        return f"/given/{file.name}"

    def cut_off(self) -> None:
        networks = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}}{{end}}"
        self._network = output(["docker", "inspect", "-f", networks, self.name]).strip()
        output(["docker", "network", "disconnect", self._network, self.name])

    def rejoin(self) -> None:
        options = ["--ip", self.address] if self.address else []
        output(["docker", "network", "connect", *options, self._network, self.name])

    def log(self) -> str:
        result = subprocess.run(
            ["docker", "logs", "--tail", "30", self.name],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip
        return result.stdout.decode(errors="replace")[-2000:]

    def _docker(self, verb: str, *args: str) -> str:
        return output(["docker", verb, self.name, *args])


@contextmanager
def composed(
    file: str, settings: Mapping[str, str], net: str = ""
) -> Iterator[dict[str, Container]]:
    """Start the compose file ``deploy/<file>`` and yield its containers by service name.

    Containers, networks and volumes are removed on exit.

    Args:
        file: The compose file, relative to ``deploy/``.
        settings: Environment variables for the compose file.
        net: The variable that takes the first three octets of the subnet. A free subnet is chosen.
    """
    project = f"{name_of_this_run()}-{secrets.token_hex(4)}"
    command, path = compose_command(), str(DEPLOYMENTS / file)
    with get_docker_services(command, path, project, [], ["down -v -t 0"]):
        compose = DockerComposeExecutor(command, path, project)
        for retries_left in range(9, -1, -1):
            subnet = (
                {net: f"198.{18 + secrets.randbelow(2)}.{secrets.randbelow(256)}"} if net else {}
            )
            with pytest.MonkeyPatch.context() as patch:
                for name, value in {**settings, **subnet}.items():
                    patch.setenv(name, value)
                try:
                    compose.execute("up -d")
                    break
                except Exception as error:  # pytest-docker raises plain Exception
                    if not retries_left or not any(args in str(error) for args in BUSY):
                        raise
        yield _containers(project)


def _containers(project: str) -> dict[str, Container]:
    template = (
        '{{index .Config.Labels "com.docker.compose.service"}} {{.Id}} '
        "{{range .NetworkSettings.Networks}}{{with .IPAMConfig}}{{.IPv4Address}}{{end}}{{end}}"
    )
    label = f"label=com.docker.compose.project={project}"
    ids = output(["docker", "ps", "-aq", "--filter", label]).split()
    lines = output(["docker", "inspect", "-f", template, *ids]).splitlines()
    rows = [line.split(" ") for line in lines]
    return {service: Container(name, address) for service, name, address in rows}


@contextmanager
def contained(
    image: str,
    command: Sequence[str],
    ports: Mapping[int, int],
    files: Sequence[Path] = (),
    env: Mapping[str, str] | None = None,
    data: str = "",
) -> Iterator[Container]:
    """Create a container, without starting it, and remove it on exit.

    ``ports`` maps loopback ports to container ports. ``files`` are copied to ``/given``.
    The folder ``data`` becomes a volume, which `Container.change_files` needs.
    """
    args = [
        f"--publish=127.0.0.1:{host_port}:{container_port}"
        for host_port, container_port in ports.items()
    ]
    args += [f"--env={name}={value}" for name, value in (env or {}).items()]
    if data:
        args.append(f"--volume={data}")
    name = f"{name_of_this_run()}-{secrets.token_hex(4)}"
    output(["docker", "create", "--name", name, *args, image, *command])
    try:
        container = Container(name)
        for file in files:
            container.copy_in(file)
        yield container
    finally:
        output(["docker", "rm", "--force", "--volumes", name])
