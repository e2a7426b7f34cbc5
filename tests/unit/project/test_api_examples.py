"""Run the examples in the docstrings of the API."""

import inspect
import re
import textwrap
from pathlib import Path

import pytest

import distjob
from distjob import Client, aio, fencing

ROOT = Path(__file__).parents[3]
OUTPUTS = {
    distjob.connect: "idle: True\n",
    Client.begin: "attach the disk with sync:.+\n",
    Client.begin_async: "take a snapshot\ncopy the snapshot\n",
    Client.acquire: "download the image\n",
    Client.reserve: "resize the disk with async:.+\n",
    fencing.Guard: "write to the disk\n",
}


def example_of(documented):
    """Return the sentence that introduces the example of a docstring, and the example's code."""
    introduction, code = inspect.getdoc(documented).partition("\nExample:\n")[2].split("::\n")
    return introduction, textwrap.dedent(code)


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fencing, "IN_MEMORY", frozenset())  # tmp_path may be on tmpfs
    Path("distjob.yaml").write_text("sqlite: {path: jobs.db}")
    with distjob.connect("distjob.yaml") as client:
        yield client


@pytest.mark.parametrize("documented", OUTPUTS, ids=lambda each: each.__name__)
def test_example_names_its_guide_runs_and_leaves_nothing_locked(documented, jobs, capsys):
    introduction, code = example_of(documented)
    [guide] = re.findall(r"docs/\S+\.md", introduction)
    assert (ROOT / guide).exists()

    exec(code, {"jobs": jobs})

    assert re.fullmatch(OUTPUTS[documented], capsys.readouterr().out)
    assert jobs.status("vm-42").idle
    assert not jobs.resource("image-server").holders


def test_interrupted_example_of_begin_async_keeps_the_vm_locked(jobs):
    def fail_to_copy(step):
        if step == "copy the snapshot":
            raise OSError("the disk is full")

    with pytest.raises(OSError, match="full"):
        exec(example_of(Client.begin_async)[1], {"jobs": jobs, "print": fail_to_copy})

    assert jobs.try_begin("vm-42", "modify") is None


@pytest.mark.parametrize("documented", [aio.connect, aio.AsyncClient.begin])
def test_asyncio_docstring_has_no_blocking_example(documented):
    assert "Raises:" in documented.__doc__
    assert "Example" not in documented.__doc__
