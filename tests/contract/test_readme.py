"""The README's first example runs on each store that it names, and raises the error shown."""

import re
from pathlib import Path

import pytest

import distjob
from distjob import fencing

README = (Path(__file__).parents[2] / "README.md").read_text()


def first_block(language):
    return re.search(rf"```{language}\n(.*?)```", README, re.DOTALL)[1]


def without_numbers(text):
    return re.sub(r"\d+", "0", " ".join(text.split()))


@pytest.mark.parametrize("store", ["redis", "etcd", "zookeeper"])
def test_example_makes_its_change_or_names_the_holder(
    store, request, tmp_path, fresh_namespace, monkeypatch, capsys
):
    server = request.getfixturevalue(f"{store}_server")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("socket.gethostname", lambda: "host-a")
    monkeypatch.setattr(fencing, "IN_MEMORY", frozenset())  # tmp_path may be on tmpfs
    section = re.search(rf"{store}: .*", first_block("yaml"))[0]
    section = re.sub(r"localhost:\d+", f"{server.host}:{server.port}", section)
    (file := Path("distjob.yaml")).write_text(
        f"namespace: {fresh_namespace}\ncontroller: api-1\n{section}\n"
    )

    exec(first_block("python"), first_run := {})
    exec(first_block("python"), {})
    assert capsys.readouterr().out == "attach the disk\n" * 2
    with fencing.Guard("vm-42.db") as guard, pytest.raises(distjob.StaleToken):
        guard.admit("vm-42", first_run["lease"].fence)

    with distjob.connect(file) as jobs, jobs.begin("vm-42", "modify", api="resize"):
        file.write_text(file.read_text() + "job: {wait: 0.2}\n")
        with pytest.raises(distjob.JobTimeout) as raised:
            exec(first_block("python"), {})
    assert without_numbers(raised.exconly()) == without_numbers(first_block("text"))
