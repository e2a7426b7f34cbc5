"""Scrubbing keeps what is no secret. tests/fault/test_secret_invariant.py tests what it hides."""

import logging
from itertools import product

import pytest

from distjob._util.scrub import scrub_traceback, scrubbed, scrubbed_data


@pytest.mark.parametrize(
    "text",
    [
        "qemu+ssh://root@host-2/system",
        "rbd://pool/image@snapshot",
        "https://host:8443/users/anna@example.org",
        "https://[::1]:8443/a@b",
        "token=12 is stale (token 12)",
        "KeyError: key=vda",
        "cpu mode=host-passthrough bypass=on password_file=/run/a secret_uuid=1",
        "wrong password: try again",
        "['login', '--password', '--verbose']",
    ],
)
def test_text_without_a_secret_is_kept(text):
    assert scrubbed(text) == text


@pytest.mark.parametrize(
    "form",
    [
        "['curl', 'https://me:{}@host/vm', 'a@b']",
        "['mysql', '--password={}', 'db']",
        "['mysql', '--password', '{}', 'db']",
        "https://host/?a=1&token={}&b=2 has failed",
        '{{"password": "{}", "user": "me"}}',
        "Authorization: Bearer {} was refused",
        "login failed, password: {}",
        "X-Auth-Token: {}\r\nAccept: */*",
        "{{'password': b'{}'}}",
        "{{'adminPass': '{}'}}",
        r"{{\"password\": \"{}\"}}",
        "rbd:pool/disk:id=nova:key={}",
    ],
)
def test_only_the_secret_is_hidden(form):
    assert scrubbed(form.format("s3cret")) == scrubbed(form.format("***")) == form.format("***")


SUBJECTS = [
    "cannot reset the root password: ",
    "Cannot change password: ",
    "cannot set vm-42 password: ",
    "cannot read the guest's passphrase: ",
    "failed to define secret: ",
    "cannot write /mnt/guest/etc/passwd: ",
    "/run/secrets/db_password: ",
]
FIELDS = [
    *("password: ", "db:\n  password: ", "- password: ", "cannot log in\npassword: "),
    *("X-Auth-Token: ", "request failed: X-Auth-Token: ", "request failed with X-Auth-Token: "),
    *("sent the header Authorization: ", "cannot log in with db_password: "),
    *("login failed, password: ", "new password: ", "user=me with password: "),
    *("user: me password: ", "12 INFO password: ", "secret/db/password: "),
]
CAUSES = ["timeout", "Forbidden.", "ENOSPC", "NOT_FOUND", "read-only", "TimeoutError", "503"]
SECRETS = [
    "swordfish",
    "Sunshine",
    "open-sesame",
    "ELEPHANT",
    "hunter2",
    "pa$$word",
    "xKqTzb",
    "123456",
    "correct-horse-battery",
    "q" * 16,
]
FRAMES = ["{}", "JobFailed: {}", "OSError('{}')", "failed ({})", "{}\r\nnext", "x" * 300 + " {}"]


@pytest.mark.parametrize("frame", FRAMES, ids=range(len(FRAMES)))
def test_word_after_a_colon_is_kept_only_if_both_sides_are_prose(frame):
    for before, after in product(SUBJECTS + FIELDS, CAUSES + SECRETS):
        text = frame.format(before + after)
        result = scrubbed(text)
        if before in SUBJECTS and after in CAUSES:
            assert result == text
        else:
            assert f"{before}***" in result
            assert after not in result
        assert scrubbed(result) == result


def test_field_is_hidden_although_its_name_is_part_of_another_secret():
    assert scrubbed("https://host/?key=password: s3cret") == "https://host/?key=*** ***"


def test_only_text_changes_in_data():
    data = {"token": "a", "key": "b", "secret": None, "password": 1, "list": [1.5, "--pass"]}
    assert scrubbed_data(data) == data


def test_record_without_a_secret_keeps_its_exception():
    record = logging.makeLogRecord({"exc_info": (info := (OSError, OSError("down"), None))})
    assert scrub_traceback(record)
    assert record.exc_info == info
