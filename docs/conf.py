"""The Sphinx configuration: MyST for the pages, autodoc for the API, and the furo theme.

`make docs` builds the site into build/site. Warnings are errors, so the build fails on a broken
link, a page that is in no index, or a docstring that refers to a name that does not exist.
"""

from __future__ import annotations

import builtins
import re
import sys
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.util.nodes import make_refnode

import distjob

if TYPE_CHECKING:
    from sphinx.application import Sphinx
    from sphinx.environment import BuildEnvironment

ROOT = Path(__file__).parent.parent
sys.path[:0] = [str(ROOT), str(ROOT / "docs")]

project = "distjob"
author = copyright = "The distjob authors"  # noqa: A001  # Sphinx reads it under this name
release = version = distjob.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
extensions += ["api_links", "generated"]  # in this folder
suppress_warnings = ["misc.highlighting_failure"]  # some JSON and YAML examples are incomplete
linkcheck_timeout = 20

myst_heading_anchors = 4
myst_enable_extensions = ["deflist", "colon_fence"]

default_role = "py:obj"  # `name` in a docstring refers to a Python object
napoleon_numpy_docstring = False  # docstrings have Google-style sections
napoleon_use_ivar = True  # an Attributes section must not describe a field a second time
autodoc_mock_imports = ["libvirt", "libvirt_qemu"]  # building them needs libvirt's headers
autodoc_class_signature = "separated"
autodoc_default_options = {
    "members": True,
    "undoc-members": True,
    "exclude-members": "__new__, add_note, args, with_traceback",  # common to all exceptions
}
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
autodoc_typehints_format = "short"
# Signatures show these names, which reference/api/jobs.rst explains, instead of their long values.
autodoc_type_aliases = {
    name: name
    for name in (
        *("JobLike", "AgentJobLike", "AsyncJobLike", "AnyJobLike", "OnOwnerLossLike"),
        *("Seconds", "Limits", "TimeLike"),
    )
}
python_use_unqualified_type_names = True
add_module_names = False
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"distjob {release}"
html_copy_source = False
html_show_sphinx = False
html_theme_options = {
    "navigation_with_keys": True,
    # The theme would print warnings smaller than the text around them.
    "light_css_variables": {"admonition-font-size": "1rem", "admonition-title-font-size": "1rem"},
}


def exists(dotted: str) -> bool:
    """Return whether the name ``dotted`` is an importable module or an attribute of one."""
    parts = dotted.split(".")
    for module_length in range(len(parts), 0, -1):
        try:
            obj: Any = import_module(".".join(parts[:module_length]))
        except ImportError:
            continue
        for part in parts[module_length:]:
            if not hasattr(obj, part) and part not in getattr(obj, "__annotations__", {}):
                return False
            obj = getattr(obj, part, None)
        return True
    return False


def resolve_reference(
    app: Sphinx, env: BuildEnvironment, node: pending_xref, content: nodes.TextElement
) -> nodes.Element | None:
    """Resolve a reference in a docstring that Sphinx could not resolve.

    A short name links to the documented object whose name ends with it, if there is exactly one.
    An object that exists but is not documented is shown without a link. For any other name, return
    None, which makes Sphinx warn.
    """
    if node["refdomain"] != "py":
        return None
    target = node["reftarget"].lstrip("~.")
    matches = env.domains.python_domain.find_obj(env, "", "", target, None, 1)
    if len(matches) == 1:
        ((name, entry),) = matches
        return make_refnode(
            app.builder, node["refdoc"], entry.docname, entry.node_id, content, name
        )
    module, class_name = node.get("py:module"), node.get("py:class")
    scopes = [
        ".".join((module, class_name)) if module and class_name else "",
        module,
        "distjob",
        "",
    ]
    scopes.append("distjob.rules.ticket")  # imported by distjob.errors for type checking only
    scopes += [
        "distjob.backend",
        "distjob.libvirt._calls.plan",
        "distjob.libvirt._long.job_monitor",
    ]
    scopes.append("distjob.worker.blocking")  # Sphinx does not qualify a TypeVarTuple
    known = hasattr(builtins, target) or any(
        exists(f"{scope}.{target}".lstrip(".")) for scope in scopes
    )
    # The annotation of a setting has numbers, and Sphinx does not parse one that contains a dict.
    is_annotation = re.fullmatch(r"[\d.]+|typing\.Annotated\[.*", target)
    return content if known or is_annotation else None


def protect_attribute_docstrings(app: Sphinx) -> None:
    """Keep napoleon from reading the text before a colon as the type of an attribute.

    Napoleon's listener has priority 500. The listeners around it save and restore the lines.
    """
    saved: list[str] = []

    def save(*event: Any) -> None:
        saved[:] = event[-1]

    def restore(_app: Sphinx, what: str, *event: Any) -> None:
        if what in {"attribute", "data", "property"}:
            event[-1][:] = saved

    app.connect("autodoc-process-docstring", save, priority=499)
    app.connect("autodoc-process-docstring", restore, priority=501)


def name_aliases(_app: Sphinx, *event: Any) -> tuple[str | None, ...]:
    """Show only the name of a type alias inside a union, where Sphinx prints its placeholder."""
    signature_and_result = event[-2:]
    placeholder = re.compile(r"(?:[~\w.]+\.)?TypeAliasForwardRef\('(\w+)'\)")
    return tuple(text and placeholder.sub(r"\1", text) for text in signature_and_result)


def qualify_lease(_app: Sphinx, document: nodes.document) -> None:
    """Say which of the two classes ``AsyncJobLease`` the overloads of ``Domain.job`` mean.

    Sphinx does not evaluate a union with a type alias in an overload, so that name stays short.
    """
    for node in document.findall(pending_xref):
        if (node.get("py:class"), node["reftarget"]) == ("Domain", "AsyncJobLease"):
            node["reftarget"] = "distjob.AsyncJobLease"


def link_pages(_app: Sphinx, *event: Any) -> None:
    """Turn each path of a page in a docstring, such as docs/howto/jobs.md, into a link."""
    lines = event[-1]
    lines[:] = [re.sub(r"(?<![`/\w])docs(/[\w/-]+)\.md\b", r":doc:`\1`", line) for line in lines]


def style_warnings(_app: Sphinx, document: nodes.document) -> None:
    """Turn each block quote that starts with ``**Warning:**`` into a warning of the theme.

    The pages use block quotes, because GitHub does not render the directives of Sphinx.
    """
    for quote in list(document.findall(nodes.block_quote)):
        label = quote.next_node(nodes.strong)
        if label and label.astext() == "Warning:":
            label.parent.remove(label)
            quote.replace_self(nodes.warning("", *quote.children))


def setup(app: Sphinx) -> None:
    """Register the event listeners. Sphinx calls this function."""
    protect_attribute_docstrings(app)
    app.connect("autodoc-process-docstring", link_pages, priority=502)
    app.connect("autodoc-process-signature", name_aliases)
    app.connect("doctree-read", qualify_lease)
    app.connect("doctree-read", style_warnings)
    app.connect("missing-reference", resolve_reference)
