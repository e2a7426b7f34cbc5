"""The warning of ``setup`` and ``doctor --host`` for a host without ``store_id``.

The advice ends with a shell command that pins the store's present identity. The command contains
that identity, because ``distjob init`` may need variables that only the hook's settings define.
"""

from __future__ import annotations

import json
from pathlib import Path
from shlex import join, quote
from typing import cast

import yaml

from distjob._util.url import split_url
from distjob.backend.findings import Finding, warning
from distjob.config.backends import url_to_mapping
from distjob.hypervisor.files import Tree
from distjob.hypervisor.plan import DEFAULT_CONFIG

RISK = "store_id is not set, so an emptied store lets this host start a second copy of a guest"


def unpinned_warning(
    identity: str, source: str, program: str, tree: Tree, *, lock_driver: bool = False
) -> Finding:
    """Return the warning for the settings file or URL ``source``. ``program`` runs distjob."""
    setup = _setup_command(program, tree, lock_driver=lock_driver)
    url = split_url(source)
    if url is None and Path(source).is_file():
        remedy = f"run: {_edit_command(identity, Path(source).absolute())}"
    elif url and not url.may_have_password:
        remedy = f"replace the URL with a file. Run: {_url_command(identity, source, setup, tree)}"
    else:  # a password must not be printed, and a pipe cannot be edited
        remedy = (
            f"write the store's settings and 'store_id: {identity}' into {DEFAULT_CONFIG}, and"
            f" run: {setup} --config {quote(str(tree.locate(DEFAULT_CONFIG)))}"
        )
    return warning(RISK, f"all hosts need the same store_id. To set it here, {remedy}")


def _edit_command(identity: str, file: Path) -> str:
    """Return a command that makes ``store_id`` the first key of a valid settings file."""
    text = file.read_text(encoding="utf-8-sig")
    root = cast("yaml.MappingNode", yaml.compose(text, yaml.SafeLoader))
    if root.flow_style:  # such as JSON
        edit = f'{root.start_mark.line + 1}s/{{/&"store_id": "{identity}", /'
    else:
        key, _ = root.value[0]
        start, end = key.start_mark, key.end_mark
        spelling, indent = text[start.index : end.index], " " * start.column
        edit = rf"{start.line + 1}s/{spelling}/store_id: {identity}\n{indent}&/"
    # A second run must change nothing: with a duplicate key, the hook would refuse every start.
    is_set = join(["grep", "-q", '^[^#]*store_id"*:', str(file)])
    return f"{is_set} || {join(['sed', '-i', '--follow-symlinks', edit, str(file)])}"


def _url_command(identity: str, url: str, setup: str, tree: Tree) -> str:
    """Return a command that moves the host to a new file, because a URL has no ``store_id``."""
    file = tree.locate(DEFAULT_CONFIG.with_stem(f"store-{identity[:8]}"))
    settings = json.dumps({**url_to_mapping(url), "store_id": identity})
    return (
        rf"mkdir -p {quote(str(file.parent))} && printf '%s\n' {quote(settings)}"
        f" >{quote(str(file))} && {setup} --config {quote(str(file))}"
    )


def _setup_command(program: str, tree: Tree, *, lock_driver: bool) -> str:
    words = ["libvirt", "setup"]
    if lock_driver:  # after a dry run, it is not installed yet
        words.append("--lock-driver")
    if tree.is_live:
        return join([program, *words])
    return join(["distjob", *words, "--root", str(tree.root)])  # ``program`` is the image's
