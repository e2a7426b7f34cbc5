"""Rewrite a date with the names of months and weekdays as ``2026-12-25``.

The forms are those of ``date``, ``journalctl`` and ``systemctl`` in English, German, French,
Spanish, Italian, Portuguese, Dutch, Chinese and Japanese. All text is in lower case.
"""

from __future__ import annotations

import re
from datetime import date, timedelta

_ENGLISH_MONTHS = (
    "january february march april may june july august september october november december"
)
_OTHER_MONTHS = (
    "jan feb mär apr mai jun jul aug sep okt nov dez",
    "janv févr mars avril mai juin juil août sept oct nov déc",
    "ene feb mar abr may jun jul ago sep oct nov dic",
    "gen feb mar apr mag giu lug ago set ott nov dic",
    "jan fev mar abr mai jun jul ago set out nov dez",
    "jan feb mrt apr mei jun jul aug sep okt nov dec",
)
_ENGLISH = {
    name[:length]: number
    for number, name in enumerate(_ENGLISH_MONTHS.split(), 1)
    for length in range(3, len(name) + 1)
}
_MONTHS = _ENGLISH | {
    name: number for names in _OTHER_MONTHS for number, name in enumerate(names.split(), 1)
}
_WEEKDAYS = {
    name: number
    for names in (
        "monday tuesday wednesday thursday friday saturday sunday",
        "mon tue wed thu fri sat sun",
        "mo di mi do fr sa so",
        "lun mar mer jeu ven sam dim",
        "lun mar mié jue vie sáb dom",
        "lun mar mer gio ven sab dom",
        "seg ter qua qui sex sáb dom",
        "ma di wo do vr za zo",
        "星期一 星期二 星期三 星期四 星期五 星期六 星期日",
        "月曜日 火曜日 水曜日 木曜日 金曜日 土曜日 日曜日",
    )
    for number, name in enumerate(names.split())
}
_MONTH, _WEEKDAY, _YEAR = "|".join(_MONTHS), "|".join(_WEEKDAYS), r"(?:19[7-9]\d|20\d\d)"
_NAMED = re.compile(
    rf"""
    (?: (?P<weekday>{_WEEKDAY}) [.,]? \s )?
    (?: (?P<month>{_MONTH}) \.? \s (?P<day>\d\d?)
      | (?P<day2>\d\d?) \.? \s (?P<month2>{_MONTH}) \.? )
    (?: ,? \s (?P<year>{_YEAR}) (?P<rest> ,? \s .* )?
      | (?P<rest2> ,? \s .*? )?? (?: \s (?P<year2>{_YEAR}) )? )
    """,
    re.VERBOSE | re.ASCII,
)
_NUMERIC = re.compile(
    rf"""
    (?: (?P<weekday>{_WEEKDAY}) [.,]? \s )?
    (?P<year>\d{{4}}) (?:-|年\s?) (?P<month>\d\d?) (?:-|月\s?) (?P<day>\d\d?) 日?
    (?: \s (?P<weekday2>{_WEEKDAY}) ,? )? (?P<rest> ,? \s .* )?
    """,
    re.VERBOSE | re.ASCII,
)


def with_numeric_date(text: str, today: date) -> tuple[str, int | None]:
    """Return ``text`` with its date in ISO order, and the weekday that it names (Monday is 0).

    A date without a year is the last such day. Text without such a date is returned as it is.
    """
    if not (match := _NAMED.fullmatch(text) or _NUMERIC.fullmatch(text)):
        return text, None
    parts = {name.rstrip("2"): value for name, value in match.groupdict().items() if value}
    name, day, rest = parts["month"], int(parts["day"]), parts.get("rest", "")
    if name not in _ENGLISH and "year" not in parts and ":" not in rest:
        return text, None  # "5 ago" is not the 5th of August
    month = _MONTHS.get(name) or int(name)
    latest = today + timedelta(days=1)  # allows for a typed zone in which it is already tomorrow
    year = parts.get("year") or latest.year - ((month, day) > (latest.month, latest.day))
    return f"{year}-{month}-{day}{rest}", _WEEKDAYS.get(parts.get("weekday", ""))
