"""Name the right command if the user types an unknown one, such as that of another tool."""

from __future__ import annotations

import click

from distjob._util.text import suggestion

_UNLOCK_WORDS = "unlock force-unlock break break-lock free unhold clear remove rm delete end"
_UNLOCK = """\
first run "distjob status VM" to see who holds the VM.
  A manual hold:     "distjob discard VM" releases it.
  An orphaned job:   check the VM, and then end it with "distjob discard VM".
  A live async job:  "distjob abort VM" asks it to stop.
  Another live job:  wait for its end, or stop its process.
"distjob evict" is the last resort, because the holder may still change the VM."""
_RELEASE_CLAIM = 'For the claims of a powered-off host, see "distjob placement release --help".'

_ADVICE = {
    "": {
        _UNLOCK_WORDS: _UNLOCK,
        "cancel kill stop": _UNLOCK,
        "release": f"{_UNLOCK}\n{_RELEASE_CLAIM}",
        "lock acquire begin": 'use "distjob hold" for manual work, or "distjob run" for a command',
        "list locks jobs ps watch": 'use "distjob ls"',
        "show info get describe inspect": 'use "distjob status"',
        "log logs": 'use "distjob history"',
        "exec": 'use "distjob run", or "distjob libvirt exec" for a Python program',
        "sync": 'use "distjob libvirt sync"',
        "check": 'use "distjob config check" for the settings, or "distjob doctor" for the store',
        "help": 'use "distjob --help"',
        "version": 'use "distjob --version"',
    },
    "config": {
        "show get list validate": 'use "distjob config check"',
    },
    "guard": {
        "check verify": 'use "distjob guard admit"',
        "show list ls status": 'use "distjob guard marks"',
        f"{_UNLOCK_WORDS} release reset": (
            'a guard holds no job. To free a VM, start with "distjob status VM". If the marks are'
            ' too high, see "distjob guard forget --help"'
        ),
    },
    "libvirt": {
        f"{_UNLOCK_WORDS} release": f"{_UNLOCK}\n{_RELEASE_CLAIM}",
        "install": 'use "distjob libvirt setup"',
        "uninstall remove": 'use "distjob libvirt setup --remove"',
        "list ls status": 'use "distjob placement ls" for guests, or "distjob ls" for jobs',
        "run": 'use "distjob libvirt exec"',
    },
    "placement": {
        _UNLOCK_WORDS: (
            'first run "distjob placement show VM" to see which host claims the guest.\n'
            f'If that host is up, run "distjob libvirt sync" there.\n{_RELEASE_CLAIM}'
        ),
        "list": 'use "distjob placement ls"',
        "status info get": 'use "distjob placement show"',
    },
}
"""For each group, the advice for the words in each key. The last entry for a word applies."""


class AdvisingGroup(click.Group):
    """A command group whose error for an unknown subcommand names the right one."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the subcommand. If it is unknown, fail with advice or with a similar name."""
        name, known = args[0], self.list_commands(ctx)
        if name in known or name.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        table = _ADVICE[str(self.name) if ctx.parent else ""]
        advice = {word: f"; {text}" for words, text in table.items() for word in words.split()}
        hint = advice.get(name.lower().replace("_", "-")) or suggestion(name, known)
        raise click.UsageError(f"no such command: {name!r}{hint}", ctx)
