"""The advice after the abort of a migration. tests/fault/libvirt runs it on a real guest."""

import pytest

from distjob.cli.virsh_advice import advise_domjobabort
from distjob.rules.optional_formats.work_labels import with_own_labels


@pytest.mark.parametrize(
    ("command", "source", "advice"),
    [
        ("virsh migrate --copy-storage-all", {}, "run on the source host: virsh"),
        ("virsh -c a:///?b&c migrate", {"source": "a"}, "run: virsh --connect 'a:///?b&c'"),
        ("virsh -q -ca:/// migrate", {}, "run: virsh --connect a:///"),
        ("virsh --connect a:/// migrate", {}, "run: virsh --connect a:///"),
        ("virsh --connect=a:/// migrate", {}, "run: virsh --connect a:///"),
        ("sh -c ./migrate.sh", {"source": "a"}, "run on a: virsh"),
    ],
)
def test_advice_names_the_connection_or_else_the_host(capsys, command, source, advice):
    words = command.split()
    advise_domjobabort("web 1", with_own_labels({}, {"call": words[0], **source}), words)
    assert capsys.readouterr().err.endswith(f"{advice} domjobabort 'web 1'\n")


@pytest.mark.parametrize(
    "labels",
    [
        {"call": "virsh", "source": "a"},  # a program's own labels
        with_own_labels({}, {"call": "openstack"}),
        with_own_labels({}, {"call": "virDomainMigrateToURI3", "source": "a"}),
    ],
)
def test_other_migrations_get_no_advice(capsys, labels):
    advise_domjobabort("web-1", labels)
    assert capsys.readouterr().err == ""
