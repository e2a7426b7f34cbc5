"""deploy/prepare.sh creates new secrets, and gives each machine only its own."""

import subprocess
import uuid
from pathlib import Path

import pytest

from distjob.config import load

SCRIPT = Path(__file__).parents[3] / "deploy/prepare.sh"
ADDRESSES = "192.0.2.3", "192.0.2.21", "10.0.0.1"

pytestmark = pytest.mark.third_tier


def prepare(folder, *args):
    folder.mkdir(exist_ok=True)
    return subprocess.run([SCRIPT, *args], cwd=folder, capture_output=True, text=True, check=False)


def secrets_in(folder):
    return {file.name: file.read_text() for file in (folder / "secrets").iterdir()}


@pytest.mark.parametrize("store", ["redis", "etcd", "zookeeper"])
def test_secrets_are_new_private_and_never_replaced(store, tmp_path):
    first, second = (tmp_path / name / f"distjob-{store}" for name in ("my site", "other"))
    for site in first, second:
        assert prepare(site.parent, store, *ADDRESSES).returncode == 0
    created = secrets_in(first)
    assert not created.items() & secrets_in(second).items()
    assert {folder.stat().st_mode & 0o777 for folder in first.rglob("secrets")} == {0o700}
    assert list(first.rglob("ca.key")) == [first / "secrets/ca.key"]
    assert {Path(name).stem for name in secrets_in(first / "controller")} == {"ca", "distjob"}
    section = repr(load(first / "controller/distjob.yaml").section)
    assert all(f"{address}:" in section for address in ADDRESSES)

    ids = {uuid.UUID(load(site / "controller/distjob.yaml").store_id) for site in (first, second)}
    assert [each.version for each in ids] == [4, 4]

    assert "exists" in prepare(first.parent, store, *ADDRESSES).stderr
    assert secrets_in(first) == created


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["etcd", *ADDRESSES[:2]], "usage"),
        (["sqlite", *ADDRESSES], "unknown store"),
        (["etcd", *ADDRESSES[:2], ADDRESSES[0]], "must differ"),
        *(
            (["etcd", *ADDRESSES[:2], address], "IPv4 address")
            for address in ("", "etcd3", "10.0.0.1:2379", "10.0.0.256", "0.0.0.0", "10.0.0.1\nx")
        ),
    ],
)
def test_wrong_arguments_create_nothing(args, message, tmp_path):
    done = prepare(tmp_path / "site", *args)
    assert (done.returncode, list((tmp_path / "site").iterdir())) == (2, [])
    assert message in done.stderr
