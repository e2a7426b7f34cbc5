"""Hide secrets in free text, such as the message of a user's exception.

A secret is recognized by its surroundings: the login of a URL, a name such as ``password``, or an
HTTP authorization scheme. The rest of the text stays, because an operator needs it. Scrubbing a
result again does not change it.
"""

from __future__ import annotations

import errno
import logging
import re
import traceback
from typing import Any

from distjob._util.redact import HIDDEN, USER_SCHEME

_NAME = (
    r"(?:pass(?:word|wd|phrase)|(?<![a-z])pass|(?:admin|require|root)pass|pwd|secret|authorization"
    r"|(?:access|account|api|private|secret)[_-]?key"
    r"|(?:access|api|auth|private|refresh|security|session|vault)[_-]?token)"
)
"""The end of a secret's name. A plain ``key`` or ``token`` often names other things."""
_VALUE = r"""(?:(?<=')[^'\n]+(?=')|(?<=")[^"\n]+(?=")|(?!['"])\S+?(?=&\w+=|['")\]},]{0,8}(?!\S)))"""
"""Text in quotes, or else a word up to the next option of a URL or its closing punctuation."""
_FLAGS = re.IGNORECASE | re.ASCII
_SECRETS = [
    re.compile(pattern, _FLAGS)
    for pattern in (
        # ://user:password@, but not ://host:port/path@
        r"""(://[^\s:/@\[]{0,256}:)(?![0-9]{1,5}[/'"])\S{1,4096}(?=@)""",
        # ://password@, except in the schemes where that is usually a user
        rf"""((?<![\w+])(?!{USER_SCHEME})[\w+]{{1,20}}://)[^\s:/'"]{{1,4096}}(?=@)""",
        rf"""(authorization['"]?[:=] *['"]?(?:basic|bearer|token) +){_VALUE}""",
        rf"""({_NAME}(?: ?= ?|['"]: ?(?=['"]))['"]?)(?!basic |bearer |token ){_VALUE}""",
        # An HTTP header or a line of YAML. In a sentence, more words follow; see also `_is_cause`.
        rf"""({_NAME}: +)(?P<word>[^\s'"]+)(?=['")\]]{{0,8}}[ \r]*(?:\n|\Z))""",
        # The repr of bytes, and JSON inside a JSON string.
        rf"""({_NAME}['"]?[:=] ?b['"]|{_NAME}\\": ?\\")[^'"\\\n]+""",
        rf"""(:key=){_VALUE}""",  # in QEMU's rbd: addresses
        rf"""([?&](?:key|sig|[\w-]{{0,20}}signature)=|token=(?![0-9]+\b)['"]?){_VALUE}""",
        # An argument of a command, also in the repr of a list.
        rf"""(--[\w-]{{0,20}}(?:{_NAME}|token)(?:['"], ['"]| +['"]?))(?!-){_VALUE}""",
    )
]
_SUBJECT = re.compile(
    r"""(?<![^\s'"(\[]) (?:
        # A noun after two words, of which one is in lower case: "reset vm-42 password".
        (?: [a-z]+ [ ] \w[\w'-]* | \w[\w'-]* [ ] [a-z]+ ) [ ] (?: pass(?:word|wd|phrase)? | secret )
        # An absolute path: "/etc/passwd".
        | /[\w./-]+
    ) :[ ] \Z""",
    re.VERBOSE,
)
"""The end of the text that says what has failed. One word makes only a label: "new password"."""
_MAX_SUBJECT = 200
"""The number of characters that are searched for `_SUBJECT`."""
_CAUSE = re.compile(
    rf"""(?:
        (?i: time-?out | denied | forbidden | unauthorized | refused | rejected | failed | expired
            | locked | busy | unavailable | unreachable | unsupported | invalid | missing
            | not[-_]found | read-only )
        | {"|".join(errno.errorcode.values())} | [A-Z][A-Za-z]*Error | [45][0-9][0-9]
    ) [.)\]]*""",
    re.VERBOSE,
)
"""The usual causes of one word. Any other word may be a password."""
_SECRET_KEY = re.compile(rf"{_NAME}\Z", _FLAGS)
_SECRET_FLAG = re.compile(rf"--[\w-]*(?:{_NAME}|token)\Z", _FLAGS)


def scrubbed(text: str) -> str:
    """Return ``text`` with ``***`` in place of each secret that can be recognized."""
    for pattern in _SECRETS:
        text = pattern.sub(_replacement, text)
    return text


def _replacement(match: re.Match[str]) -> str:
    return match[0] if _is_cause(match) else match[1] + HIDDEN


def _is_cause(match: re.Match[str]) -> bool:
    """Return whether ``match`` is the cause of an error: both sides of its colon are prose."""
    if match.lastgroup != "word" or not _CAUSE.fullmatch(match["word"]):
        return False
    start = match.start("word")
    return bool(_SUBJECT.search(match.string, start - _MAX_SUBJECT, start))


def scrubbed_data(value: Any, *, is_secret: bool = False) -> Any:
    """Return a copy of JSON data without secrets. Only text changes."""
    if isinstance(value, str):
        return HIDDEN if is_secret and value else scrubbed(value)
    if isinstance(value, dict):
        return {
            scrubbed(key): scrubbed_data(item, is_secret=bool(_SECRET_KEY.search(key)))
            for key, item in value.items()
        }
    if isinstance(value, list):
        follows_flag = [False, *(bool(_SECRET_FLAG.match(str(item))) for item in value)]
        return [scrubbed_data(item, is_secret=follows_flag[i]) for i, item in enumerate(value)]
    return value


def scrub_traceback(record: logging.LogRecord) -> bool:
    """Replace a record's exception by the text of its traceback, if that has to be scrubbed.

    This is a filter for a logger. It keeps every record.
    """
    if record.exc_info and (error := record.exc_info[1]) is not None:
        messages = "".join(traceback.format_exception(error, limit=0))  # without source lines
        if scrubbed(messages) != messages:
            record.exc_text = scrubbed("".join(traceback.format_exception(error))).rstrip("\n")
            record.exc_info = None
    return True
