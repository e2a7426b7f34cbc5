"""The nodes of deploy/redis/cluster.compose.yaml start on this run's redis-server program."""

import re

import yaml

from support.servers.debian import DEPLOYMENTS
from support.servers.machine import Process, free_port
from support.servers.plan import process_plan
from support.servers.redis_one import RedisServer, has_bus_protection


def test_node_starts_with_the_command_of_the_file(tmp_path, request):
    plan, port = process_plan("redis"), free_port()
    variables = {} if has_bus_protection(plan) else {"DISTJOB_REDIS_BUS_OPTION": "protected-mode"}
    text = (DEPLOYMENTS / "redis/cluster.compose.yaml").read_text()
    text = re.sub(r"\$\{(\w+):-(.*?)\}", lambda found: variables.get(found[1], found[2]), text)
    _, *flags = yaml.safe_load(text)["x-node"]["command"]
    local = "--bind", "127.0.0.1", "--port", str(port), "--cluster-port", str(free_port())
    argv = plan.target, *flags, *local, "--dir", str(tmp_path)
    node = RedisServer(Process(plan, argv, tmp_path), port)
    node.machine.start()
    request.addfinalizer(node.kill)
    node.wait_until_ready()
    assert "cluster_enabled:1" in node.ask("INFO", "cluster")
