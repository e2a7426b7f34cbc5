"""A Sphinx extension that links names in inline code to the API reference.

The pages thus stay plain Markdown, which is also read outside of the site.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from docutils import nodes
from sphinx.util.nodes import make_refnode

if TYPE_CHECKING:
    from sphinx.application import Sphinx

_NAME = re.compile(r"(?P<name>[A-Za-z][\w.]*)(?P<call>\(.*\))?")
_VARIABLES = {
    "jobs": ("Client",),
    "lease": ("Lease", "AsyncJobLease", "aio.Lease"),
    "job": ("AsyncJobLease",),
    "guard": ("fencing.Guard",),
    "error": ("DistjobError",),
}
"""The classes of the variables in the manual's examples."""
_SCOPES = ("", "Client.", "Lease.", "AsyncJobLease.", "aio.Lease.", "fencing.", "libvirt.")
_UNAMBIGUOUS_WORDS = {"begin", "acquire", "connect"}


def candidates(code: str) -> list[str]:
    """Return the names below ``distjob`` that ``code`` can mean, the most likely first."""
    match = _NAME.fullmatch(code)
    if not match:
        return []
    name = match["name"]
    variable, _, member = name.partition(".")
    if variable == "distjob":
        return [member]
    if variable in _VARIABLES:
        return [f"{owner}.{member}" for owner in _VARIABLES[variable]]
    # A plain word, such as "status" or "abort", can also be a command, a job type or a setting.
    is_plain_word = code.isalpha() and code.islower()
    if is_plain_word and code not in _UNAMBIGUOUS_WORDS:
        return []
    return [scope + name for scope in _SCOPES]


def link_names(app: Sphinx, document: nodes.document, page: str) -> None:
    """Wrap each documented name of ``page`` in a link."""
    if page.startswith(("reference/api/", "development/")):
        return
    if page in ("howto/tooz", "howto/coming-from"):  # other libraries also have `acquire`
        return
    objects = app.env.domains.python_domain.objects
    for code in list(document.findall(nodes.literal)):
        if isinstance(code.parent, nodes.reference | nodes.title):
            continue
        for name in candidates(code.astext()):
            if entry := objects.get(f"distjob.{name}"):
                text = code.deepcopy()
                link = make_refnode(app.builder, page, entry.docname, entry.node_id, text)
                code.parent.replace(code, link)
                break


def setup(app: Sphinx) -> None:
    """Register the event listener. Sphinx calls this function."""
    app.connect("doctree-resolved", link_names)
