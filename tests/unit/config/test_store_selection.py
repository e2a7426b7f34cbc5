"""A value that would select another store by accident is refused."""

import pytest

from distjob.config import load
from distjob.errors import ConfigError
from distjob_zookeeper import ZookeeperSettings

STRAY = ["\n{}", "{}\nx", "{} \n", "{} ", "{}\t", " {}", "{}\xa0", "\ufeff{}", "{}\u200b", '"{}"']
SELECTORS = {
    "namespace": ("prod", lambda value: {"namespace": value, "backend": "memory"}),
    "absolute path": ("/srv/jobs.db", lambda value: {"sqlite": {"path": value}}),
    "relative path": ("jobs.db", lambda value: {"sqlite": {"path": value}}),
    "redis url": ("redis://redis1/1", lambda value: {"redis": {"url": value}}),
    "etcd endpoint": ("etcd1:2379", lambda value: {"etcd": {"endpoints": [value]}}),
    "chroot": ("vms", lambda value: {"zookeeper": {"hosts": f"zk1/{value}"}}),
}


@pytest.mark.parametrize("template", STRAY, ids=ascii)
@pytest.mark.parametrize("selector", SELECTORS)
def test_stray_characters_from_a_variable_are_refused(selector, template, monkeypatch):
    value, settings = SELECTORS[selector]
    monkeypatch.setenv("VALUE", value)
    load(settings("${VALUE}"))
    monkeypatch.setenv("VALUE", template.format(value))
    with pytest.raises(ConfigError):
        load(settings("${VALUE}"))


@pytest.mark.parametrize("suffix", ["%0D", "%0A", "%20"])
@pytest.mark.parametrize("url", ["sqlite:///srv/jobs.db", "zookeeper://zk1/vms"])
def test_stray_characters_in_a_url_are_refused(url, suffix):
    with pytest.raises(ConfigError):
        load(url + suffix)


def test_blank_line_in_a_path_file_is_refused_and_named(tmp_path):
    file = tmp_path / "path"
    file.write_text("/srv/jobs.db\n\n")
    with pytest.raises(ConfigError, match=r"sqlite.path: contains .* U\+000A.*stop all"):
        load({"sqlite": {"path_file": file}})


@pytest.mark.parametrize(
    "path", ["jobs.db", "./jobs.db", "../data/jobs.db", "%2E/jobs.db", "./a/jobs.db", "~/jobs.db"]
)
def test_sqlite_url_that_looks_relative_is_refused(path):
    with pytest.raises(ConfigError, match=r"not in the current directory.*four slashes"):
        load(f"sqlite:///{path}")


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("sqlite:////jobs.db", "/jobs.db"),
        ("sqlite:///srv/jobs.db", "/srv/jobs.db"),
        ("sqlite:////srv/jobs.db", "/srv/jobs.db"),
        ("sqlite:///.state/jobs.db", "/.state/jobs.db"),
    ],
)
def test_absolute_sqlite_url_selects_its_file(url, path):
    assert load(url).section.path == path


def test_blanks_and_letters_inside_a_path_are_kept():
    path = "/srv/Eve's VMs/Auftr\xe4ge 2.db"
    assert load({"sqlite": {"path": path}}).section.path == path


@pytest.mark.parametrize(
    "source",
    [
        {"zookeeper": {"hosts": ["zk1:2181/vms", "zk2:2181/vms"]}},
        {"zookeeper": {"hosts": ["zk1:2181/vms", "zk2:2181"]}},
        {"zookeeper": {"hosts": "zk1/vms,zk2/vms"}},
        {"zookeeper": {"hosts": "zk1:2181/vms;zk2:2181/vms"}},
        "zookeeper://zk1:2181/vms,zk2:2181/vms",
    ],
)
def test_chroot_before_the_last_host_is_refused(source):
    with pytest.raises(ConfigError, match="write the chroot once, after the last host"):
        load(source)


@pytest.mark.parametrize("hosts", ["zk1/vms,zk2/vms", "zk1/vms\n", "zk1/vms "])
def test_chroot_is_checked_in_settings_that_a_program_builds(hosts):
    with pytest.raises(ValueError, match="stop all controllers"):
        ZookeeperSettings(hosts=hosts)
