"""Each command's help has an example, which works as printed."""

import re
import shlex

import pytest

from distjob.cli.app import cli
from distjob.placement.host import Host
from support.accepted import store_job
from support.cli import invoke
from support.leases import keep
from support.recipes.examples import examples, help_texts
from support.runbooks import Terminal

UUID = "11111111-1111-1111-1111-111111111111"
EXAMPLES = {
    name: re.findall(r'(?m)^ +(?:eval "\$\(|ssh host2 ")?(distjob [^)|\n]*)', joined)
    for name, text in help_texts(cli, "distjob")
    if name not in ("distjob", "distjob libvirt hook")  # only a launcher calls the hook
    for joined in ["".join(re.findall(r"(?s)\x08\n.*?(?:\n\n|$)", text)).replace("\\\n", "")]
}
NOT_RUN = re.compile(r" -- |distjob (libvirt|serve|bench|demo|completion|guard admit)|--watch")
"""These are recipes, or need a host, a job's variables or much time. They have their own tests."""


@pytest.mark.parametrize("name", EXAMPLES)
def test_help_has_an_example_of_its_command(name):
    assert any(line.startswith(name) for line in EXAMPLES[name])


@pytest.mark.parametrize("name", [name for name in EXAMPLES if name.startswith("distjob libvirt ")])
def test_example_for_a_host_has_valid_options(name):
    group = cli.get_command(None, "libvirt")
    for line in EXAMPLES[name]:
        _, _, command, *args = shlex.split(line.replace(" /", " ./"))
        group.get_command(None, command).make_context(command, args)


@pytest.mark.second_tier
@pytest.mark.parametrize(
    "name", [name for name, lines in EXAMPLES.items() if not all(map(NOT_RUN.search, lines))]
)
def test_examples_succeed_in_a_shell(name, config, client, tmp_path):
    config.write_text(f"{config.read_text()}history: true\n")
    for guest, uuid in ("web-1", UUID), ("web-2", UUID.replace("1", "2")):
        Host(client, "host-a").start(uuid, guest)
    keep(client.acquire("host-a/out", limit=2))
    if name == "distjob evict":
        keep(client.begin("vm-42", "modify"))
    elif name != "distjob hold":
        store_job(client, "vm-42", "backup", given_up=name == "distjob retry")
    script = "\n".join(line for line in EXAMPLES[name] if not NOT_RUN.search(line))
    if "marks.db" in script:
        script = script.replace("/var/lib/vms", str(tmp_path)) + " --volatile"  # for a tmpfs
        fence = "--vm", "vm-42", "--fence", "sync:sync=1,agent=1,async=1"
        assert invoke("guard", "admit", tmp_path / "marks.db", *fence, "--volatile").exit_code == 0
    [holder] = client.resource("host-a/out").holders
    code, output = Terminal(config, DISTJOB_CONFIG=config, TICKET=holder.ticket).execute(script)
    assert code == 0, output


def test_recipes_for_other_platforms_skip_the_lookup_of_guests():
    lines = [each.text for each in examples() if each.text.startswith("distjob run")]
    others = [line for line in lines if re.search(r"openstack|vzdump|\bqm |prod/vm-42", line)]
    assert len(others) >= 3
    assert [line for line in others if " --literal " not in line] == []
