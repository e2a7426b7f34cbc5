"""The SQL recipes of docs/howto/sql-guard.md, read from the page."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

PAGE = Path(__file__).parents[2] / "docs" / "howto" / "sql-guard.md"
CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"


class Recipe(NamedTuple):
    create: str
    timeout: str
    upsert: str
    admit: Callable[..., None]
    upgrade: list[str]
    """The statements that upgrade the table of an earlier release."""


def sql_blocks(page, heading):
    section = page.read_text().partition(f"## {heading}\n")[2].partition("\n#")[0]
    return re.findall(r"```sql\n(.*?)```", section, re.DOTALL)


def recipe(server: str) -> Recipe:
    """Return the statements under the heading ``server``, and the page's function ``admit``."""
    text = PAGE.read_text()
    [sql] = sql_blocks(PAGE, server)
    create, timeout, upsert = map(str.strip, re.sub(r" *--.*", "", sql).split(";")[:-1])
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    [code] = [block for block in blocks if "def admit(" in block]
    names: dict[str, Any] = {"RAISE_MARKS": upsert}
    exec(compile(code, str(PAGE), "exec"), names)
    return Recipe(create, timeout, upsert, names["admit"], sql_blocks(CHANGELOG, server))
