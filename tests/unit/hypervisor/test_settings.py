"""A missing or wrong setting of a host does not turn its protection off."""

from __future__ import annotations

import os

import pytest

from distjob import ConfigError
from distjob.hypervisor.settings import HostSettings, read_variables


def test_defaults_make_every_check():
    found = HostSettings({})
    assert (found.placement, found.require_job, found.allow_without_store) == (True, True, False)


@pytest.mark.parametrize(
    ("variables", "error"),
    [
        ({}, "DISTJOB_CONFIG is not set"),
        ({"distjob_config": "a"}, "did you mean DISTJOB_CONFIG"),
        ({"DISTJOB_CONFIG": os.devnull}, "no store is named"),
        ({"DISTJOB_CONFIG": "redis://store", "DISTJOB_HOOK_HOST": "a"}, "mean DISTJOB_HOST"),
        ({"DISTJOB_HOOK_NO_STORE": "alow"}, "must be allow or refuse"),
        ({"DISTJOB_HOOK_PATIENCE": "ten"}, "must be a number of seconds"),
    ],
)
def test_wrong_variable_is_an_error(variables, error):
    with pytest.raises(ConfigError, match=error):
        HostSettings(variables).store()


def test_line_that_fails_is_not_skipped(tmp_path):
    (file := tmp_path / "distjob.conf").write_text("DISTJOB_HOST: a\nDISTJOB=distjob\n")
    with pytest.raises(ConfigError, match="DISTJOB_HOST"):
        read_variables(file)
