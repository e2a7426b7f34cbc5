"""Deploy the files of ``deploy/*/production`` by the manual's commands.

The three servers share this machine. Each listens on the machine's address in a Docker network of
its own, so the files need no change.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.plugins.isolation import TEST_LIBVIRT
from support.servers import debian
from support.servers.machine import output
from support.servers.plan import NEWER_ETCD, compose_command, official, prepared, run, skip_missing
from support.servers.reaper import name_of_this_run
from support.wait import until

ROOT = Path(__file__).parents[2]
GUIDE = "howto/production.md"
SERVERS = {
    "# On each server": (0, 1, 2),
    "# On server 1": (0,),
    "# On server 2": (1,),
    "# On server 3": (2,),
    "# On servers 2 and 3": (1, 2),
}
"""The first lines of the manual's blocks, with the servers that run them."""
RECOMMENDED = {"etcd": (NEWER_ETCD, "testing"), "zookeeper": ((3, 8, 1), "trixie")}
"""The oldest release that doctor accepts, and a Debian release that has a newer one."""
NO_NAT = "--opt=com.docker.network.bridge.enable_ip_masquerade=false"
"""Servers compare the source address of a peer with its certificate."""
COMPOSE_1 = """docker() {
    if [ "$1" = compose ]; then shift; docker-compose "$@"; else command docker "$@"; fi
}
"""


def blocks_of(page, heading):
    """Return the shell blocks of a page in docs/, from ``heading`` to the next heading."""
    _, section = re.split(rf"(?m)^##+ {re.escape(heading)}\n", (ROOT / "docs" / page).read_text())
    section = re.split(r"(?m)^##+ ", section)[0]
    blocks = re.findall(r"(?ms)^( *)```sh\n(.*?)^\1```$", section)
    assert blocks, f"{page} has no commands under {heading!r}"
    return [re.sub(rf"(?m)^{indent}", "", text) for indent, text in blocks]


def shell(script, folder, *, check=True, **variables):
    """Paste ``script`` into a shell whose environment has only the programs and Docker's settings.

    A command that reads standard input would swallow the lines after it, so that is an error.
    """
    env = {name: text for name, text in os.environ.items() if name.startswith(("DOCKER_", "HOME"))}
    env |= TEST_LIBVIRT
    env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    lines = script.rstrip() + "\n"
    done = subprocess.run(
        ["bash", "-ev"], cwd=folder, env=env | variables, input=lines,
        capture_output=True, text=True, errors="replace", timeout=240, check=False,
    )  # fmt: skip
    assert not (check and done.returncode), f"{done.stdout}{done.stderr}"
    for line in lines.splitlines(keepends=True):  # -v echoes each line that the shell has read
        assert done.returncode or line in done.stderr, f"a command swallowed {line!r}"
        done.stderr = done.stderr.replace(line, "", 1)
    return done


class Site:
    """The folders that ``deploy/prepare.sh`` has created. Servers are numbered from 0."""

    def __init__(self, store, folder, addresses, image):
        self.store = store
        self.addresses = addresses
        self.image = image
        self._variables = {f"DISTJOB_{store.upper()}_IMAGE": image}
        self.servers = [folder / f"server{number}" for number in (1, 2, 3)]
        self.controller = folder / "controller"
        self.config = self.controller / "distjob.yaml"
        self.secrets = folder / "secrets"
        for server in self.servers:  # several sites share this machine's Docker engine
            project = f"COMPOSE_PROJECT_NAME={name_of_this_run()}-{secrets.token_hex(4)}"
            env = server / ".env"
            env.write_text(re.sub(r"COMPOSE_PROJECT_NAME=.*", project, env.read_text()))

    def pin(self, image):
        """Write ``image`` into the compose files, and stop overriding it in the environment."""
        self._variables = {}
        for server in self.servers:
            file = server / "compose.yaml"
            file.write_text(file.read_text().replace(official(self.store), image))

    def on_server(self, server, script, *, check=True):
        if compose_command() == "docker-compose":
            script = COMPOSE_1 + script
        return shell(script, self.servers[server], check=check, **self._variables)

    def on_each_server(self, script):
        for server in range(3):
            self.on_server(server, script)

    def on_controller(self, script, *, check=True):
        return shell(script, self.controller, check=check)

    def follow(self, heading, page=None):
        """Run a procedure of the store's page, or of ``page``, and return its output."""
        results = []
        for block in blocks_of(page or f"reference/stores/{self.store}.md", heading):
            place = block.partition("\n")[0]
            if place == "# On a controller":
                results.append(self.on_controller(block))
            else:
                results += [self.on_server(server, block) for server in SERVERS[place]]
        return "".join(done.stdout for done in results)

    def damage(self, server, path):
        """Overwrite a file in the container of a server, and start that server again."""
        self.on_server(
            server,
            f"""docker compose stop -t 0 {self.store}
            head -c 40000 /dev/zero >zeros
            docker cp zeros "$(docker compose ps -aq {self.store}):{path}"
            docker compose start {self.store}""",
        )

    def until_answered(self, script):
        """Run ``script`` on the controller until the store answers it, and return the last run.

        On a busy machine, the first requests to a new ZooKeeper ensemble can time out.
        """
        runs = []

        def is_answered():
            runs.append(self.on_controller(script, check=False))
            return runs[-1].returncode != os.EX_TEMPFAIL

        until(is_answered, 240)
        return runs[-1]

    def create_namespace(self):
        """Follow the guide's step, and return its output."""
        done = self.until_answered(*blocks_of(GUIDE, "Create the namespace"))
        assert not done.returncode, done.stderr
        return done.stdout

    def await_log(self, server, text):
        until(
            lambda: text in self.on_server(server, f"docker compose logs {self.store}").stdout, 120
        )

    def copy_backup(self):
        """Copy the backup from the first server to the others."""
        [backup] = self.servers[0].glob("backup.*")
        for folder in self.servers[1:]:
            shutil.copy(backup, folder)


def image_of(store):
    plan = prepared(store)
    if plan.origin != "docker":
        skip_missing(f"the production files need Docker, and here it would be {plan}")
    version = tuple(map(int, re.findall(r"\d+", plan.version)))
    oldest, suite = RECOMMENDED.get(store, ((), ""))
    return built_image(store, suite) if version < oldest else plan.target


def built_image(store, suite):
    """Return an image with the server of the Debian release ``suite``."""
    debian.script("build-images.sh", store, SUITE=suite, TAG=suite)
    return f"distjob-{store}:{suite}"


@contextmanager
def own_address():
    """Give this machine another address, in a new network."""
    name = f"{name_of_this_run()}-{secrets.token_hex(4)}"
    for _ in range(20):
        net = f"198.{18 + secrets.randbelow(2)}.{secrets.randbelow(256)}"
        if run("docker", "network", "create", f"--subnet={net}.0/24", NO_NAT, name):
            break
    else:
        raise AssertionError("Docker cannot create a network")
    try:
        yield f"{net}.1"
    finally:
        output(["docker", "network", "rm", name])


@contextmanager
def deployed(store, folder, pinned=None, *, create_namespace=True):
    """Prepare a store in ``folder``, start its servers, create the namespace, and yield the `Site`.

    ``pinned`` replaces the image in the compose files, for a site of an earlier release.
    """
    image = image_of(store)
    with ExitStack() as stack:
        addresses = [stack.enter_context(own_address()) for _ in range(3)]
        (folder / "deploy").symlink_to(ROOT / "deploy")
        [prepare] = blocks_of(GUIDE, "Prepare the files")
        example = "etcd 192.0.2.1 192.0.2.2 192.0.2.3"
        assert example in prepare
        shell(prepare.replace(example, " ".join([store, *addresses])), folder)
        site = Site(store, folder / f"distjob-{store}", addresses, image)
        if pinned:
            site.pin(pinned)
        stack.callback(site.on_each_server, "docker compose down -v -t 0 --remove-orphans")
        try:
            site.follow("Start the servers", GUIDE)
            site.follow("Start the servers")
            if create_namespace:
                site.create_namespace()
            yield site
        except BaseException:
            for server in range(3):
                print(site.on_server(server, "docker compose logs --tail 9", check=False).stdout)
            raise
