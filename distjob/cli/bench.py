"""``distjob bench``: what the store, distjob on it, and the locks of others cost here."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import click
import msgspec
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from distjob.bench.locks.registry import JOBS
from distjob.bench.plot import plot
from distjob.bench.results import FORMAT, Line, Report
from distjob.bench.run import MEASURES, Watcher, run
from distjob.bench.tables import markdown, table
from distjob.cli.options import Source, store_options
from distjob.cli.output import EX_DATAERR, EX_USAGE, fail, mute_for_readers, printable, terminable
from distjob.config import load

_File = click.Path(path_type=Path)
_TITLES = {name: measure.about for name, measure in MEASURES.items()}


def _read(file: Path) -> Report:
    """What ``--json`` has written there."""
    try:
        report = msgspec.json.decode(file.read_bytes(), type=Report)
    except OSError as error:
        fail(f"{file} can't be read: {error.strerror}", EX_DATAERR)
    except msgspec.DecodeError as error:
        fail(f"{file} was not written by distjob bench --json: {error}", EX_DATAERR)
    if report.format != FORMAT:
        fail(f"{file} has format {report.format}, this distjob reads {FORMAT}", EX_DATAERR)
    return report


@click.command(epilog="\b\nMeasures:\n" + "\n".join(f"  {n:<10}{a}" for n, a in _TITLES.items()))
@click.argument("measures", nargs=-1, type=click.Choice(list(MEASURES)), metavar="[MEASURE]...")
@click.option("--peers", is_flag=True, help="Measure the locks of other libraries, too.")
@click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=None,
    help="Measure everything so many times. Without it: as often as fits into a minute or so.",
)
@click.option(
    "--size",
    "sizes",
    type=click.IntRange(0),
    multiple=True,
    metavar="N",
    help="Only the case with N processes, sessions or jobs. May be repeated.",
)
@click.option("--quick", is_flag=True, help="Only check that it works: the figures mean nothing.")
@click.option("--json", "data", type=_File, metavar="FILE", help="Write all figures to FILE.")
@click.option(
    "--plot", "pictures", type=_File, metavar="DIR", help="Draw them, as SVG files in DIR."
)
@click.option(
    "--markdown",
    "page",
    type=_File,
    metavar="FILE",
    help="Only print the tables of a FILE that --json wrote.",
)
@store_options
def bench(
    measures: tuple[str, ...],
    source: Source,
    data: Path | None,
    pictures: Path | None,
    page: Path | None,
    *,
    rounds: int | None,
    sizes: tuple[int, ...],
    peers: bool,
    quick: bool,
) -> None:
    """Measure what jobs cost on the store, and compare that with plain writes to it.

    \b
        distjob bench --store redis://localhost pair play
        distjob bench --config distjob.yaml --peers --json redis.json --plot pictures
        distjob bench --markdown redis.json

    Without a MEASURE it takes all of them, in about ten minutes. Nothing else should run on this
    machine or on the server. It works in a namespace of its own, and leaves nothing behind.
    docs/explanation/benchmarks.md explains the figures.

    Exit code 1: distjob could not be measured; the output says why.
    """
    if page is not None:
        click.echo("\n".join(markdown(_read(page), _TITLES)))
        return
    if pictures is not None and find_spec("matplotlib") is None:  # told now, and not in the end
        fail('--plot needs matplotlib: pip install "distjob-vm[bench]"', 1)
    if data is not None and not data.parent.is_dir():
        fail(f"there is no folder {data.parent} for --json", EX_USAGE)
    mute_for_readers()
    warnings.simplefilter("ignore")  # what other libraries are warned of
    with terminable(), _watcher() as watcher:
        settings, names = load(source), measures or [*MEASURES]
        report = run(settings, names, watcher, rounds=rounds, sizes=sizes, quick=quick, peers=peers)
    if data is not None:
        data.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n")
    if pictures is not None:
        plot(report.lines, _TITLES, pictures)
    sys.exit(any(line.reason for line in report.lines if line.who in JOBS))


@contextmanager
def _watcher() -> Iterator[Watcher]:
    """Prints each measure's table, and shows on a terminal what is under way."""
    out, err = Console(), Console(stderr=True)
    columns = BarColumn(), TimeElapsedColumn(), TextColumn("{task.description}")
    # The bar moves between measurements only: a thread of its own would disturb them.
    with Progress(
        *columns, console=err, transient=True, auto_refresh=False, disable=not err.is_terminal
    ) as bar:
        task = bar.add_task("connecting", total=None)

        def follow(what: str, over: int, turns: int) -> None:
            bar.update(task, description=what, completed=over, total=turns, refresh=True)

        def done(lines: Sequence[Line]) -> None:
            out.print(table(lines, f"{lines[0].measure}: {_TITLES[lines[0].measure]}"))
            for line in lines:
                if line.reason:
                    click.echo(printable(f"{line.case}: {line.who}: {line.reason}"))
            click.echo()

        yield Watcher(follow, done)
