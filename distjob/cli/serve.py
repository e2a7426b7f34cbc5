"""``distjob serve``: the command that starts the web page, JSON API and metrics server.

Users with an access token can also abort, retry, discard and evict jobs.
"""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import click

from distjob._util.extras import missing_extra
from distjob.cli.options.store import Source, store_options
from distjob.cli.options.types import InputPath, Line, ListOption, PortOption, Seconds
from distjob.cli.output import EX_OSERR, fail, print_message
from distjob.config._selection import load_selected

_WEB_EXTRA_MODULES = ("starlette", "uvicorn", "anyio", "h11", "prometheus_client")
_WILDCARD_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104  only compared, never bound


@click.command()
@click.option(
    "--host",
    type=Line(),
    default="127.0.0.1",
    show_default=True,
    envvar="DISTJOB_SERVE_HOST",
    show_envvar=True,
    help="The address to listen on.",
)
@click.option(
    "--port",
    cls=PortOption,
    type=click.IntRange(0, 65_535),
    default=8642,
    show_default=True,
    envvar="DISTJOB_SERVE_PORT",
    show_envvar=True,
    help="The port to listen on; 0 picks a free one.",
)
@click.option(
    "--tokens",
    type=InputPath(path_type=Path),
    envvar="DISTJOB_SERVE_TOKENS",
    show_envvar=True,
    metavar="FILE",
    help="The users who can abort, retry, discard and evict: one NAME TOKEN line per user.",
)
@click.option(
    "--allow-host",
    "names",
    cls=ListOption,
    type=Line(),
    multiple=True,
    envvar="DISTJOB_SERVE_ALLOW_HOST",
    show_envvar=True,
    metavar="NAME",
    help="A host name by which browsers reach this server; repeatable. localhost always works."
    " In the variable, separate the names by commas or spaces.",
)
@click.option(
    "--every",
    type=Seconds(within=click.FloatRange(0.1, 60.0)),
    default=0.5,
    show_default=True,
    envvar="DISTJOB_SERVE_EVERY",
    show_envvar=True,
    metavar="S",
    help="Seconds between reads of the store while a browser is connected.",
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
    """Serve a live web page that shows the holders and waiters of all VMs.

    \b
        distjob serve
        distjob serve --tokens /etc/distjob/tokens

    One client reads the store, regardless of the number of browsers. Anyone who can reach the port
    can view the jobs. Only users with a token can abort, retry, discard and evict.

    \b
    /                         the page
    /v1/vms  /v1/vms/VM       JSON
    /v1/events                server-sent events: the full state, then changes
    /metrics                  Prometheus metrics
    /healthz                  200 while this process is running
    /readyz                   200 while the store can be read

    While the store is unreachable, the server reports the error and retries. The exit code is 0
    after SIGTERM or Ctrl-C, 71 if the address cannot be bound, and 78 if the settings or the tokens
    are invalid, or the store needs a repair such as "distjob init".
    """
    try:
        from distjob.serve import server
        from distjob.serve.auth import TokenFile
        from distjob.serve.middleware import LOOPBACK_HOSTS
    except ModuleNotFoundError as error:
        missing = (error.name or "").partition(".")[0]
        if missing not in _WEB_EXTRA_MODULES:
            raise
        fail(missing_extra("serve", "web"), 1)
    settings = load_selected(source)
    token_file = TokenFile(tokens) if tokens else None
    try:
        listener = server.listen(host, port)
    except server.CannotListen as error:
        fail(str(error), EX_OSERR)
    was_signalled = server.install_signal_handlers()  # A signal may follow the message at once.
    is_loopback = ip_address(listener.getsockname()[0]).is_loopback
    url_host = "localhost" if host in _WILDCARD_ADDRESSES else f"[{host}]" if ":" in host else host
    mode = f"tokens: {tokens}" if tokens else "read-only, no --tokens"
    print_message(f"serving http://{url_host}:{listener.getsockname()[1]}/ ({mode})")
    if not is_loopback and not names:
        print_message(
            f"anyone who can reach {host} can view all jobs, unencrypted; see docs/howto/serve.md"
        )
    own_hosts = {*LOOPBACK_HOSTS, *(name.lower() for name in (host, *names))}
    # None disables the check of the Host header: on a public address without --allow-host, the
    # server's names are unknown.
    allowed = own_hosts if is_loopback or names else None
    with listener:
        server.serve(
            settings,
            listener,
            interval=every,
            tokens=token_file,
            allowed_hosts=allowed,
            was_signalled=was_signalled,
        )
