"""``distjob completion``: print a shell completion script."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

_SHELLS = ("bash", "zsh", "fish")


@click.command()
@click.argument("shell", type=click.Choice(_SHELLS))
def completion(shell: str) -> None:
    """Print a script for SHELL that completes subcommands, options, values and stored names.

    \b
        eval "$(distjob completion bash)"                            # in ~/.bashrc
        eval "$(distjob completion zsh)"                             # in ~/.zshrc
        distjob completion fish > ~/.config/fish/completions/distjob.fish
    """
    completion_class = get_completion_class(shell)
    if completion_class is None:
        raise AssertionError(f"click has no completion for {shell}")
    root = click.get_current_context().find_root().command
    click.echo(completion_class(root, {}, "distjob", "_DISTJOB_COMPLETE").source())
