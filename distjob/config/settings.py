"""The types of the settings that all backends share, and their JSON Schema."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from distjob._util.durations import MAX_TTL, MAX_WAIT, MIN_TTL, check_ttl, check_wait
from distjob._util.labels import MAX_LABEL, NOT_IN_LABEL
from distjob._util.redact import redacted_repr
from distjob.errors import ConfigError
from distjob.history.rules import HistorySettings
from distjob.limits.rules import MAX_PERMITS

_NAMESPACE = r"^[A-Za-z0-9._-]{1,64}\Z"
_STORE_ID = r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\Z"
_STORE_ID_FORMAT = "a UUID in lower case, as 'distjob init' prints it"
NO_IDENTITY = "backend {!r} does not keep an identity: remove this key"


class JobSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Defaults for job requests."""

    wait: Annotated[
        float,
        msgspec.Meta(
            ge=0,
            le=MAX_WAIT,
            description="Seconds that begin waits for a job. `.inf` means the maximum.",
        ),
    ] = 30.0
    max_queued: Annotated[
        int,
        msgspec.Meta(
            ge=0,
            le=1_000_000,
            description="Maximum number of held and queued jobs per VM; further requests are "
            "rejected. 0: no limit.",
        ),
    ] = 0

    def __post_init__(self) -> None:
        check_wait(self.wait)


class SessionSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of the session that represents a controller in the store."""

    ttl: Annotated[
        float,
        msgspec.Meta(
            ge=MIN_TTL,
            le=MAX_TTL,
            description="Seconds after the last renewal at which a session expires and its jobs "
            "are released. On etcd, a shorter time is raised to 2.",
        ),
    ] = 10.0

    def __post_init__(self) -> None:
        check_ttl(self.ttl)


class Common(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that do not belong to a backend's section."""

    namespace: Annotated[
        str,
        msgspec.Meta(
            pattern=_NAMESPACE,
            extra={"right": "text of 1 to 64 characters of A-Z a-z 0-9 . _ -"},
            description="1 to 64 characters of A-Z, a-z, 0-9, dot, underscore, hyphen. "
            "Controllers in the same namespace share jobs.",
        ),
    ] = "default"
    store_id: Annotated[
        str,
        msgspec.Meta(
            pattern=_STORE_ID,
            extra={"right": f"text: {_STORE_ID_FORMAT}"},
            description="The identity that the namespace must have: a UUID, as `distjob init` "
            "prints it. Any other store is refused, even if it has a namespace of the same name. "
            "Default: the identity that the client finds when it connects.",
        ),
    ] = msgspec.field(default_factory=str)  # a factory keeps "" out of the schema
    disposable: Annotated[
        bool,
        msgspec.Meta(
            description="For a throw-away store, as in CI: create a missing namespace without "
            "`distjob init`. A store that has lost its data then grants every job again. It has no "
            "effect together with `store_id`.",
        ),
    ] = False
    controller: Annotated[
        str,
        msgspec.Meta(
            pattern=rf"^[^{NOT_IN_LABEL}]{{1,{MAX_LABEL}}}\Z",
            extra={"right": "text of 1 to 255 characters on one line"},
            description="The name of this controller, shown with its pid in status and errors. 1 "
            "to 255 characters on one line, without control characters. Default: the host name.",
        ),
    ] = msgspec.field(default_factory=lambda: socket.gethostname() or "unknown")
    job: JobSettings = JobSettings()
    session: SessionSettings = SessionSettings()
    limits: Annotated[
        dict[str, Annotated[int, msgspec.Meta(ge=1, le=MAX_PERMITS)]],
        msgspec.Meta(
            description="The number of permits of each resource, by name or by shell pattern such "
            "as `*/out`. The smallest limit that matches applies. Example: `{'*/out': 2}`."
        ),
    ] = {}
    history: Annotated[
        HistorySettings | bool,
        msgspec.Meta(
            description="Keep the last jobs of each VM in the store. true selects the default "
            "limits."
        ),
    ] = False
    backend: Annotated[
        str,
        msgspec.Meta(
            extra={"one_line": True},
            description="The backend to use, which is also the name of its section. It must be "
            "installed. The key is required if there are sections for several backends. Default: "
            "the backend of the only section.",
        ),
    ] = msgspec.field(default_factory=str)


class Settings(Common, frozen=True, kw_only=True):
    """Validated settings, as returned by `load`.

    Instances are immutable and can be shared between threads. Their repr hides secrets.
    """

    section: Any = None
    """The settings of the selected backend: an instance of its `Backend.settings` type."""
    templates: Mapping[str, str] = msgspec.field(default_factory=dict)
    """Maps a key path to the text to display for a value that came from a variable or a file."""

    def __post_init__(self) -> None:
        if not re.match(_NAMESPACE, self.namespace):
            raise ConfigError("namespace: must be 1 to 64 characters of A-Z a-z 0-9 . _ -")
        if self.store_id != "" and not re.match(_STORE_ID, str(self.store_id)):
            raise ConfigError(f"store_id: must be {_STORE_ID_FORMAT}")

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Return the fields with secrets hidden. Used by rich and by `__repr__`."""
        section = _Verbatim(redacted_repr(self.section, self.backend, self.templates))
        names = Common.__struct_fields__
        return [*((name, getattr(self, name)) for name in names), ("section", section)]

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"Settings({fields})"


class _Verbatim(str):
    """A string whose repr has no quotes."""

    __slots__ = ()
    __repr__ = str.__str__


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of the settings file, for all installed backends."""
    from distjob.config.schema import file_schema

    return file_schema(Common)
