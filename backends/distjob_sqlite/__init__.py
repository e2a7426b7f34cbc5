"""distjob on one SQLite file: for the controllers of one host, with nothing to install or run.

settings.py    the keys of the ``sqlite`` section
place.py       where the file is if none is configured, and why
guarantees.py  what is promised, as data
source.py      the verbs; begin here
connecting.py  the file is found, or made, and opened
feed.py        mail: the file is looked at, as it tells nobody
bell.py        wakes a session that waits, by a FIFO beside the file
elsewhere.py   sessions on another clock: of another boot, or of a container with its own
database.py    the layout, and which files are refused
identity.py    the identity of each namespace in the file
faults.py      what a fault of the file means for a controller
migration.py   migration of a namespace of distjob 0.1.0
doctor.py      what an operator should know of the file
"""

from __future__ import annotations

from collections.abc import Mapping

from distjob.backend.sections import Mistake, later, url_parts
from distjob.store import Backend
from distjob_sqlite.guarantees import FILE
from distjob_sqlite.paths import located, reasons
from distjob_sqlite.settings import SqliteSettings

__all__ = ["SqliteSettings", "backend"]


def _where(settings: SqliteSettings) -> tuple[str, str]:
    return str(located(settings.path)), reasons(settings.path)


def _section(url: str) -> Mapping[str, str]:
    right = "sqlite:///var/lib/distjob/jobs.db: an absolute path, as in file:///"
    parts = url_parts(url, right)
    if parts.hosts or parts.login or len(parts.path) < 2:
        raise Mistake("", f"must be {right}")
    return {"path": f"/{parts.path.lstrip('/')}"}


backend = Backend(
    settings=SqliteSettings,
    source=later("distjob_sqlite.connecting:connected"),
    promises={"file": FILE},
    where=_where,
    examine=later("distjob_sqlite.doctor:examine"),
    urls={"sqlite": _section},
    identifies=True,
    pending_migration=later("distjob_sqlite.migration:pending"),
)
