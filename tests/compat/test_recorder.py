"""releases.py records the names that a release's manual calls public, as changes."""

from __future__ import annotations

import pytest

from compat import releases

ALWAYS = {"distjob.__version__"}


@pytest.fixture
def names_of(tmp_path):
    """Return a function that writes a source tree, and returns its names other than `ALWAYS`."""

    def read(files, **options):
        for name, text in ({"README.md": ""} | files).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        manual = "\n".join(releases.documentation(tmp_path).values())
        return releases.documented_names(tmp_path, manual, **options) - ALWAYS

    return read


def test_version_is_public_without_a_mention(tmp_path):
    assert releases.documented_names(tmp_path, "") == ALWAYS


@pytest.mark.parametrize("file", ["README.md", "docs/a/b.md", "docs/a.rst", "docs/examples/a/b.py"])
def test_name_in_a_page_or_an_example_is_recorded(names_of, file):
    assert names_of({file: "distjob.fencing.Guard"}) == {"distjob.fencing.Guard"}


@pytest.mark.parametrize("file", ["docs/conf.py", "docs/drawings.py", "docs/extensions/links.py"])
def test_name_in_a_program_that_builds_the_site_is_not_recorded(names_of, file):
    assert names_of({file: "distjob.libvirt.plan"}) == set()


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("distjob/backend/_names.py", ""),
        ("distjob/worker/_parts/calls.py", "\n__all__ = []"),
        ("backends/distjob_redis/_scripts.py", "\n__all__ = []"),
        ("README.md", "distjob.Client._runner and distjob._Base"),
        ("README.md", "from distjob.backend._names import Host"),
    ],
)
def test_name_with_an_underscore_at_any_level_is_not_recorded(names_of, file, text):
    assert names_of({file: text}, internals=True) == set()


def test_name_that_only_starts_like_a_private_package_is_recorded(names_of):
    page = "distjob.rules.codec, distjob.drivers and distjob.rules_of"
    assert names_of({"README.md": page}) == {"distjob.rules_of"}


def test_undocumented_backend_module_is_recorded_only_for_a_release_with_internals(names_of):
    files = {"distjob/backend/inbox.py": "", "distjob/backend/__init__.py": "\n__all__ = []"}
    assert names_of(files) == {"distjob.backend"}
    assert names_of(files, internals=True) == {"distjob.backend", "distjob.backend.inbox"}


@pytest.mark.parametrize("directive", ["module", "currentmodule"])
def test_short_name_in_an_api_page_belongs_to_the_module_of_the_page(names_of, directive):
    page = f".. {directive}:: distjob.worker\n\n.. autofunction:: accept\n"
    assert "distjob.worker.accept" in names_of({"docs/worker.rst": page})


def test_member_that_an_api_page_excludes_is_not_recorded(tmp_path, monkeypatch):
    (tmp_path / "README.md").write_text(
        ".. autoclass:: Orphan\n\n"
        ".. autoclass:: distjob.Held\n   :inherited-members:\n   :exclude-members: watch, plus\n"
    )
    shown = {"attribute distjob.Held.lease", "attribute distjob.Orphan.watch"}
    hidden = {"attribute distjob.Held.watch", "def distjob.Held.plus(lease)"}
    monkeypatch.setattr(releases, "read_surface", lambda *_, **__: shown | hidden)
    assert set(releases.documented_surface(tmp_path).splitlines()) == shown


def test_changes_list_new_facts_first_and_rebuild_the_surface():
    old = {"module a", "def a.f(x)", "def a.gone()"}
    new = {"module a", "def a.f(x, y=None)", "option a --new"}
    changes = releases.format_changes(old, new)
    assert [section.splitlines()[1:] for section in changes.split("\n\n")] == [
        ["+option a --new"],
        ["-def a.f(x)", "+def a.f(x, y=None)"],
        ["-def a.gone()"],
    ]
    assert releases.apply_changes(old, changes) == new
    assert releases.format_changes(new, new) == ""


@pytest.mark.parametrize("line", ["+module a", "-module b", "module b"])
def test_change_that_does_not_fit_the_previous_surface_is_refused(line):
    with pytest.raises(ValueError, match="does not fit"):
        releases.apply_changes({"module a"}, line)
