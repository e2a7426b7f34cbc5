"""Types of parameters: durations, job types, paths, and values from environment variables."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import click
from click.shell_completion import CompletionItem

from distjob._util.durations import check_not_months, parse_duration
from distjob._util.text import path_without_line_end, suggestion, without_line_end
from distjob.rules.job_names import explain_deletion

if TYPE_CHECKING:
    ParamType: TypeAlias = click.ParamType[Any]
else:
    ParamType = click.ParamType  # generic since click 8.3
F = TypeVar("F", bound=Callable[..., Any])
"""The function of a command, which a decorator returns unchanged."""


class Line(click.types.StringParamType):
    """Text that cannot end in a line break, such as a URL. One from a variable is removed."""

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> str:
        """Return the text without its line end."""
        return without_line_end(super().convert(value, param, ctx))


class InputPath(click.Path):
    """The path of a file to read. A line break at its end is removed, unless that file exists."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path without its line end."""
        return super().convert(path_without_line_end(str(value)), param, ctx)


class Seconds(ParamType):
    """A duration: ``5``, ``5s``, ``2m``, ``1h30m``. With ``long``, months are plausible."""

    name = "duration"

    def __init__(self, within: click.FloatRange | None = None, *, long: bool = False) -> None:
        self._within, self._long = within, long

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse the duration and return it in seconds."""
        if isinstance(value, float):  # a default
            return value
        try:
            check_not_months(str(value) if self._long else "")
        except ValueError as error:
            self.fail(f"{value!r}: {error}", param, ctx)
        try:
            seconds = parse_duration(str(value))
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, ctx)
        return float(self._within.convert(seconds, param, ctx)) if self._within else seconds


class Wait(Seconds):
    """The time to wait: a duration, or ``inf``."""

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse the time and return it in seconds."""
        if str(value).strip().lower() in ("inf", "infinity"):
            return math.inf
        return super().convert(value, param, ctx)


class PortOption(click.Option):
    """An option for a port, which ignores its environment variable if that is a service link.

    For a Service named distjob-serve, Kubernetes sets ``DISTJOB_SERVE_PORT=tcp://IP:PORT`` in all
    pods of the namespace. That is the Service's address, which need not have the container's port.
    """

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """Return the value of the environment variable, or None for a service link."""
        value = super().resolve_envvar_value(ctx)
        return None if value and value.startswith(("tcp://", "udp://", "sctp://")) else value


class ListOption(click.Option):
    """A repeatable option whose environment variable separates values by commas or spaces."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """Return the value of the environment variable, with the spaces at which click splits."""
        value = super().resolve_envvar_value(ctx)
        return value and value.replace(",", " ")


class EnumChoice(ParamType):
    """A value of a string enum. Case is ignored, and ``-`` or ``_`` may replace a space."""

    name = "word"

    def __init__(self, members: Iterable[StrEnum]) -> None:
        self._choices = [member.value for member in members]

    def get_metavar(
        self,
        param: click.Parameter,
        ctx: click.Context | None = None,  # noqa: ARG002  click's signature
    ) -> str | None:
        """List the choices for an option. Return None for an argument, which is shown by name."""
        if param.param_type_name == "argument":
            return None
        return f"[{'|'.join(map(_dashed, self._choices))}]"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> str:
        """Return the enum value that matches the input."""
        text = re.sub(r"[-_\s]+", " ", str(value)).strip().lower()
        if text not in self._choices:
            if explanation := explain_deletion(value, self._choices):
                self.fail(explanation, param, ctx)
            choices = [_dashed(choice) for choice in self._choices]
            hint = suggestion(text, choices)
            self.fail(f"{value!r} is not one of {', '.join(choices)}{hint}", param, ctx)
        return text

    def shell_complete(
        self,
        ctx: click.Context,  # noqa: ARG002  click's signature
        param: click.Parameter,  # noqa: ARG002  click's signature
        incomplete: str,
    ) -> list[CompletionItem]:
        """Complete the choices with dashes, because a space would end the shell word."""
        dashed = map(_dashed, self._choices)
        return [CompletionItem(name) for name in dashed if name.startswith(incomplete.lower())]


def _dashed(text: str) -> str:
    return text.replace(" ", "-")
