"""Credentials from files are trimmed, and are read again for each login.

A loaded value keeps its original text; ``current(value)`` reads its file again.
"""

import copy
import os
import pickle

import pytest

from distjob import ConfigError
from distjob.backend.credentials import FileText, current
from distjob.config import load


def password_from(file):
    return load({"etcd": {"user": "ctl", "password_file": str(file)}}).section.password


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "password"
    path.write_text("old\n")
    return path


@pytest.mark.parametrize(
    ("content", "value"),
    [
        (b"pw", "pw"),
        (b"pw\n\n", "pw"),
        (b"pw\r\n\r\n", "pw"),
        (b"pw\r", "pw"),
        (b"pw\n  \n\t\n", "pw"),
        (b"\xef\xbb\xbfpw\r\n", "pw"),
        (b" p w \n", " p w "),
    ],
)
def test_line_ends_and_byte_order_mark_are_not_part_of_a_password(file, content, value):
    loaded_before = password_from(file)
    file.write_bytes(content)
    assert password_from(file) == current(loaded_before) == value


def test_replaced_file_gives_the_new_value_and_the_setting_keeps_the_old(file):
    password = password_from(file)
    file.write_text("new\n")
    assert (password, current(password)) == ("old", "new")
    assert type(current(password)) is str


@pytest.mark.parametrize("section", ["etcd", "zookeeper"])
def test_user_is_read_again_too(file, section):
    user = load({section: {"user_file": str(file)}}).section.user
    file.write_text("new")
    assert current(user) == "new"


def test_url_is_read_again_too(file):
    file.write_text("redis://:old@localhost/0")
    url = load({"redis": {"url_file": str(file)}}).section.url
    file.write_text("redis://:new@localhost/0")
    assert current(url) == "redis://:new@localhost/0"


@pytest.mark.parametrize("content", [None, b"", b"\n", b"\xff"])
def test_unusable_file_gives_the_last_value_and_a_warning(file, content, caplog):
    password = password_from(file)
    file.write_text("s3cret")
    current(password)
    file.unlink()
    if content is not None:
        file.write_bytes(content)
    assert current(password) == "s3cret"
    assert str(file) in caplog.text
    assert "s3cret" not in caplog.text


def test_relative_link_is_followed_anew_after_a_change_of_directory(file, tmp_path, monkeypatch):
    link = tmp_path / "link"
    link.symlink_to(file)
    monkeypatch.chdir(tmp_path)
    password = password_from("link")
    monkeypatch.chdir("/")
    (tmp_path / "next").write_text("new")
    link.unlink()
    link.symlink_to("next")
    assert current(password) == "new"


def test_pipe_is_not_opened_again(file):
    password = password_from(file)
    file.unlink()
    os.mkfifo(file)
    assert current(password) == "old"


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_copy_remembers_the_file(file, clone):
    password = clone(password_from(file))
    file.write_text("new")
    assert current(password) == "new"


def test_values_other_than_credentials_are_plain_text(file):
    assert not isinstance(
        load({"backend": "memory", "controller_file": str(file)}).controller, FileText
    )


def test_store_path_with_a_blank_line_is_refused_instead_of_trimmed(file):
    file.write_text("/var/lib/jobs.db\n\n")
    with pytest.raises(ConfigError, match="names another store"):
        load({"sqlite": {"path_file": str(file)}})
