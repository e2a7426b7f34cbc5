"""Run a few lines of Python with a client of a release, in a process of its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from compat.releases import LAST_RELEASE, WITH_INIT, environment_for
from support.fixtures.stores import create_namespace, plain_settings_of


@pytest.fixture(scope="module")
def release(request):
    """Return the release of `old`: the last one, unless the test is parametrized."""
    return getattr(request, "param", LAST_RELEASE)


@pytest.fixture(scope="module")
def old_tree(release):
    if not release.is_in_clone():
        pytest.skip(f"this checkout lacks commit {release.commit}")
    return release.tree()


@pytest.fixture
def store():
    return "sqlite"


@pytest.fixture
def settings(store, request, quick_folder, fresh_namespace, release):
    settings = plain_settings_of(store, request, quick_folder, fresh_namespace)
    if release in WITH_INIT:  # an earlier one goes first, and creates its own layout
        create_namespace(settings)
    return settings | {"history": True}


@pytest.fixture
def old(old_tree, settings, release):
    """Return a function that runs Python code with ``jobs``, a client of the release."""

    def run(code):
        connect = f"distjob.connect({settings | {'controller': 'old'}!r})"
        check = f"assert distjob.__version__ == {release.version!r}"
        script = f"import distjob\n{check}\nwith {connect} as jobs:{code}"
        command = [sys.executable, "-P", "-c", script]
        subprocess.run(command, env=environment_for(old_tree), check=True)

    return run
