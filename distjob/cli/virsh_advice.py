"""Tell the operator how to stop a migration that an aborted ``distjob run`` has started.

An abort stops only the command. The source's daemon continues a peer-to-peer migration, and may
finish it before the next ``distjob libvirt sync`` forwards the abort.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from distjob.cli.output import print_message
from distjob.rules.optional_formats.work_labels import CALL, SOURCE, own_labels


def advise_domjobabort(vm: str, labels: Mapping[str, str], command: Sequence[str] = ()) -> None:
    """Print the advice for a migration out with these ``labels``, if it applies.

    ``command`` is that of ``distjob run``, which other processes do not know.
    """
    own = own_labels(labels)
    program = own.get(CALL, "")
    if not program or program.startswith("virDomain"):
        return  # the job is not one of `run`, and its owner stops the work
    if program != "virsh" and SOURCE not in own:
        return  # nothing shows that the VM is a guest of libvirt
    if program == "virsh" and (uri := _connection_uri(command)):
        place, virsh = "", f"virsh --connect {shlex.quote(uri)}"
    else:
        place, virsh = f" on {own.get(SOURCE, 'the source host')}", "virsh"
    print_message(
        f"VM {vm!r}: a peer-to-peer migration continues without its client."
        f" To stop it, run{place}: {virsh} domjobabort {shlex.quote(vm)}"
    )


def _connection_uri(command: Sequence[str]) -> str:
    """Return the value of virsh's option ``--connect``, or "" if it is not given."""
    words = iter(command)
    for word in words:
        if word in ("-c", "--connect"):
            return next(words, "")
        for prefix in ("-c", "--connect="):
            if word.startswith(prefix):
                return word.removeprefix(prefix)
    return ""
