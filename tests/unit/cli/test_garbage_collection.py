"""Test that garbage collection pauses for a command's imports, and is normal while it works."""

from __future__ import annotations

from support.cli import python

SCRIPT = """
import atexit, gc, sys
import click
from distjob.cli import main

class Cycle:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        print("finalized")

class Module:
    __spec__ = None

    @property
    def serve(self):
        {on_import}
        return command

@click.command()
def command():
    {body}

default_threshold = gc.get_threshold()
sys.modules["distjob.cli.serve"] = Module()
sys.argv[1:] = ["serve"]
main()
"""


def output_of(body: str = "pass", *, on_import: str = "pass") -> str:
    """Run a subcommand that consists of the given statements, and return its stdout."""
    result = python(SCRIPT.format(body=body, on_import=on_import))
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


def test_collection_is_off_while_the_subcommand_is_imported() -> None:
    assert output_of(on_import="print(gc.isenabled())") == "False\n"


def test_collections_skip_the_imported_objects() -> None:
    assert output_of("print(any(each is click.Group for each in gc.get_objects()))") == "False\n"


def test_subcommand_runs_with_normal_collection() -> None:
    body = "print(gc.isenabled(), gc.get_threshold() == default_threshold)"
    assert output_of(body) == "True True\n"


def test_program_that_embeds_the_commands_keeps_its_own_setting() -> None:
    result = python(
        "import gc; from distjob.cli.app import cli; gc.disable();"
        "cli(['schema', '--help'], obj={}, standalone_mode=False); assert not gc.isenabled()"
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_exit_runs_the_handlers_and_finalizers_of_the_subcommand() -> None:
    output = output_of("atexit.register(print, 'handled'); Cycle()")
    assert sorted(output.split()) == ["finalized", "handled"]
