"""``--config``, ``--store`` and ``-v``, which are accepted before or after the subcommand.

Their values are kept in ``Context.meta``, which all contexts of one invocation share. If
``--config`` or ``--store`` is given in both places, the later value wins.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import click
from click.core import ParameterSource

from distjob._util.url import split_url
from distjob.cli.options.types import F, InputPath, Line
from distjob.cli.output import log_to_stderr

if TYPE_CHECKING:
    from distjob.config import Settings


Source: TypeAlias = str | Path | None
"""The source of the settings: a store URL, a settings file, or None if neither is given."""
_CONFIG, _STORE, _VERBOSE = "distjob.config", "distjob.store", "distjob.verbose"


def _remember_store(context: click.Context, param: click.Parameter, url: str | None) -> None:
    if url is not None:
        from distjob._util.redact import Secret  # imported late: --help needs no msgspec

        if not split_url(url):
            raise click.BadParameter(
                "expected a URL such as redis://HOST or sqlite:///FILE; for a settings file, use"
                " --config",
                context,
                param,
            )
        context.meta[_STORE] = Secret(url)


def _resolve_source(context: click.Context, param: click.Parameter, file: Path | None) -> Source:
    """Return the settings source. Command-line options take precedence over DISTJOB_CONFIG."""
    if context.get_parameter_source(param.name or "") is ParameterSource.COMMANDLINE:
        context.meta[_CONFIG] = file
    if _CONFIG in context.meta and _STORE in context.meta:
        raise click.UsageError("--config cannot be combined with --store")
    return context.meta.get(_STORE) or context.meta.get(_CONFIG) or file


def source_origin(context: click.Context) -> str:
    """Return the name of the option or environment variable that selected the settings."""
    file_origin = "--config" if _CONFIG in context.meta else "DISTJOB_CONFIG"
    return "--store" if _STORE in context.meta else file_origin


def _increase_verbosity(context: click.Context, _: click.Parameter, count: int) -> None:
    if count:
        context.meta[_VERBOSE] = context.meta.get(_VERBOSE, 0) + count
        log_to_stderr(context.meta[_VERBOSE])


def _source_options(*, expose: bool) -> Callable[[F], F]:
    """Return a decorator that adds ``--config`` and ``--store``.

    With ``expose``, the command receives the result as its parameter ``source``.
    """
    store = click.option(
        "--store",
        type=Line(),
        is_eager=True,
        expose_value=False,
        callback=_remember_store,
        metavar="URL",
        help="Store URL, such as redis://HOST or sqlite:///FILE.",
    )
    config = click.option(
        "--config",
        "source",
        type=InputPath(path_type=Path),
        envvar="DISTJOB_CONFIG",
        show_envvar=True,
        expose_value=expose,
        callback=_resolve_source,
        metavar="FILE",
        help="Settings file (YAML)." + (' See "distjob config --help".' if expose else ""),
    )
    return lambda command: config(store(command))


config_option = _source_options(expose=True)
verbose_option = click.option(
    "-v",
    "--verbose",
    count=True,
    expose_value=False,
    callback=_increase_verbosity,
    help="Log more to stderr; -vv logs everything.",
)


def store_options(command: F) -> F:
    """Add ``--config``, ``--store`` and ``-v`` to a subcommand. The first two set ``source``."""
    return verbose_option(config_option(command))


def group_options(command: F) -> F:
    """Add ``--config``, ``--store`` and ``-v`` to a group, which passes them to its subcommand."""
    return verbose_option(_source_options(expose=False)(command))


def location_suffix(settings: Settings) -> str:
    """Return a suffix for "nothing found" messages that says where the command looked.

    An empty result often means that the user queried the wrong store or namespace.
    """
    return f" in namespace {settings.namespace!r}"
