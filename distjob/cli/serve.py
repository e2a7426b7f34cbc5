"""``distjob serve``: all jobs in the browser, as JSON and for Prometheus."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import click

from distjob.cli.options import Source, store_options
from distjob.cli.output import EX_OSERR, fail, say
from distjob.config import load

_EXTRA = ("starlette", "uvicorn", "anyio", "h11")
_ANY = ("0.0.0.0", "::")  # noqa: S104  compared with, not bound


@click.command()
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    envvar="DISTJOB_SERVE_HOST",
    help="The address to listen on.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=8642,
    show_default=True,
    envvar="DISTJOB_SERVE_PORT",
    help="0: any free port.",
)
@click.option(
    "--tokens",
    type=click.Path(path_type=Path),
    envvar="DISTJOB_SERVE_TOKENS",
    metavar="FILE",
    help="Who can abort, discard and evict: one line for each person, NAME TOKEN.",
)
@click.option(
    "--allow-host",
    "names",
    multiple=True,
    envvar="DISTJOB_SERVE_ALLOW_HOST",
    metavar="NAME",
    help="A host name that browsers use for it; can be repeated. localhost always works.",
)
@click.option(
    "--every",
    type=click.FloatRange(0.1, 60.0),
    default=0.5,
    show_default=True,
    envvar="DISTJOB_SERVE_EVERY",
    metavar="S",
    help="Seconds between two reads of the store while somebody watches.",
)
@store_options
def serve(
    *,
    source: Source,
    host: str,
    port: int,
    tokens: Path | None,
    names: tuple[str, ...],
    every: float,
) -> None:
    """Show all jobs in the browser, live: who holds a VM, who waits for whom, for how long.

    \b
        distjob serve
        distjob serve --tokens /etc/distjob/tokens

    One client reads the store, whatever the number of browsers. Everybody who reaches the port can
    look. Only people with a token can abort, discard and evict.

    \b
    /                         the page
    /v1/vms  /v1/vms/VM       JSON
    /v1/events                server-sent events: first everything, then changes
    /metrics                  for Prometheus
    /healthz                  200 while this process answers
    /readyz                   200 while the store can be read

    While the store can't be reached it says so, and tries again. Exit code 0 after SIGTERM and
    Ctrl-C; 71 if it can't listen on the address; 78 if the settings are wrong.
    """
    try:
        from distjob.serve import server
        from distjob.serve.auth import People
        from distjob.serve.middleware import LOOPBACK
    except ModuleNotFoundError as error:
        missing = (error.name or "").partition(".")[0]
        if missing not in _EXTRA:
            raise
        fail(f'serve needs the package {missing!r}: pip install "distjob-vm[web]"', 1)
    settings = load(source)
    people = People(tokens) if tokens else None
    try:
        there = server.listen(host, port)
    except server.CannotListen as error:
        fail(str(error), EX_OSERR)
    server.end_by_signals()  # before it is said that it serves
    inside = ip_address(there.getsockname()[0]).is_loopback
    shown = "localhost" if host in _ANY else f"[{host}]" if ":" in host else host
    what = f"tokens: {tokens}" if tokens else "reads only, no --tokens"
    say(f"serving http://{shown}:{there.getsockname()[1]}/ ({what})")
    if not inside and not names:
        say(f"anybody who reaches {host} may look; nothing is encrypted: see docs/howto/serve.md")
    known = {*LOOPBACK, *(name.lower() for name in (host, *names))}
    allowed = known if inside or names else None
    with there:
        server.serve(settings, there, every=every, people=people, names=allowed)
