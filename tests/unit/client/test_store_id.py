"""Tests of the setting ``store_id``, which pins a client to one store's identity.

The identity is a random UUID that is stored in the namespace and printed by ``distjob init``.
"""

from unittest.mock import Mock

import pytest

import distjob
from distjob.bench import run as bench
from distjob.config import Settings, load
from distjob.config.dump import as_yaml
from distjob.errors import ConfigError
from support.cli import invoke

STORE_ID = "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10"


@pytest.mark.parametrize("value", ["", None, "prod", STORE_ID.upper(), f"{STORE_ID}\r", 7])
def test_store_id_that_is_not_a_uuid_is_rejected(value):
    """An empty variable or template must not remove the pin."""
    with pytest.raises(ConfigError, match=r"store_id: must be .*UUID.*distjob init"):
        load({"store_id": value})


def test_store_id_is_validated_when_settings_are_built_directly():
    with pytest.raises(ConfigError, match="store_id: must be a UUID"):
        Settings(store_id="prod")


@pytest.mark.parametrize("values", [{}, {"store_id": STORE_ID}])
def test_printed_settings_keep_the_pin(values, tmp_path):
    file = tmp_path / "distjob.yaml"
    file.write_text(as_yaml(load({"redis": {}, **values})))
    assert load(file).store_id == values.get("store_id", "")


def test_backend_without_identity_refuses_the_pin():
    message = "store_id: backend 'memory' does not keep an identity"
    with pytest.raises(ConfigError, match=message):
        load({"backend": "memory", "store_id": STORE_ID})
    with pytest.raises(ConfigError, match=message):
        distjob.connect(Settings(backend="memory", store_id=STORE_ID))
    # 78 is EX_CONFIG, the exit code for invalid settings.
    assert invoke("init", "--store", "memory://plain").exit_code == 78


def test_force_without_a_pin_is_a_usage_error(tmp_path):
    result = invoke("init", "--force", "--store", f"sqlite://{tmp_path}/jobs.db")
    assert "--force needs store_id" in result.output
    assert not list(tmp_path.iterdir())


def test_bench_works_in_its_own_namespace_despite_the_pin(tmp_path):
    path = {"sqlite": {"path": str(tmp_path / "jobs.db")}}
    report = bench.run(load(path | {"store_id": STORE_ID}), [], Mock(), quick=True, peers=False)
    assert report.quick
