"""Build the documentation site like `make docs`, and check its links and contents."""

from __future__ import annotations

import html
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec
import pytest

import distjob
from distjob import aio, hooks
from distjob.cli.app import cli
from distjob.config import backends
from distjob.config.field_types import find_struct, union_members
from distjob.config.settings import Common
from support.cli import invoke
from support.fixtures.serve import set_screen
from support.recipes.examples import help_texts

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
pytestmark = [pytest.mark.xdist_group("site"), pytest.mark.timeout(420)]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the site with the Makefile's command, in a temporary directory."""
    makefile = (ROOT / "Makefile").read_text()
    recipe = re.search(r"^docs:.*\n\t\$\(BIN\)/python (.*)$", makefile, re.MULTILINE)
    assert recipe
    *args, _ = recipe[1].split()
    assert {"-W", "-n"} <= set(args)
    folder = tmp_path_factory.mktemp("site")
    result = subprocess.run(
        [sys.executable, *args, "-d", folder / "doctrees", folder / "html"],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=400,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    return folder / "html"


class Page(HTMLParser):
    """An HTML page with its links, the resources that it loads, and its anchors."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.resources: set[str] = set()
        self.anchors: set[str] = set()
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        self.anchors.add(attributes.get("id", ""))
        if tag == "a" and "href" in attributes:
            self.links.add(attributes["href"])
        elif source := attributes.get("src") or (tag == "link" and attributes.get("href")):
            self.resources.add(source)


@pytest.fixture(scope="module")
def pages(site: Path) -> Mapping[Path, Page]:
    return {file: Page(file) for file in site.rglob("*.html")}


def test_internal_links_and_anchors_resolve(site: Path, pages: Mapping[Path, Page]) -> None:
    assert len(pages) > 20
    dead = []
    for file, page in pages.items():
        for link in page.links | page.resources:
            parts = urlsplit(link)
            if parts.scheme or parts.netloc:
                continue
            target = (file.parent / unquote(parts.path)).resolve() if parts.path else file
            anchor = unquote(parts.fragment)
            anchor_missing = target in pages and anchor and anchor not in pages[target].anchors
            if not target.exists() or anchor_missing:
                dead.append(f"{file.relative_to(site)}: {link}")
    assert dead == []


def test_no_page_loads_an_external_resource(pages: Mapping[Path, Page]) -> None:
    for file, page in pages.items():
        external = [url for url in page.resources if urlsplit(url).netloc]
        assert external == [], file


def test_every_markdown_page_is_built(site: Path) -> None:
    for page in DOCS.rglob("*.md"):
        assert (site / page.relative_to(DOCS).with_suffix(".html")).exists(), page


def test_api_reference_covers_all_public_names(pages: Mapping[Path, Page]) -> None:
    documented = {anchor for page in pages.values() for anchor in page.anchors}
    public = {f"distjob.{name}" for name in distjob.__all__ if name != "aio"}
    public |= {f"distjob.aio.{name}" for name in aio.__all__}
    public |= {f"distjob.hooks.{n}" for n in hooks.__all__ if isinstance(getattr(hooks, n), type)}
    for client in (distjob.Client, aio.AsyncClient):
        module = "distjob.aio" if client is aio.AsyncClient else "distjob"
        public |= {f"{module}.{client.__name__}.{n}" for n in vars(client) if not n.startswith("_")}
    assert public - documented == set()


def test_asyncio_methods_have_full_documentation(site: Path) -> None:
    """Their docstrings are copied from the blocking methods at run time."""
    text = (site / "reference" / "api" / "asyncio.html").read_text()
    assert "for all waiting in this call" in " ".join(text.split())


def test_docstring_examples_are_rendered_as_code(site: Path) -> None:
    """Without a preceding ``::``, indented text becomes a block quote and loses its line breaks."""
    for file in (site / "reference" / "api").glob("*.html"):
        assert "<blockquote" not in file.read_text(), file


def test_guides_link_names_to_the_api_but_not_job_types(site, pages):
    anchors = {urlsplit(link).fragment for link in pages[site / "howto" / "jobs.html"].links}
    assert {"distjob.Client.begin", "distjob.Lease.end", "distjob.JobTimeout"} <= anchors
    assert "distjob.Job.DESTROY" not in anchors


def test_overview_has_the_guarantees_and_limitations_of_the_readme(site, pages):
    assert {"guarantees", "what-it-does-not-do"} <= pages[site / "index.html"].anchors


def test_each_warning_is_set_apart_by_the_theme(site):
    for page in DOCS.rglob("*.md"):
        built = (site / page.relative_to(DOCS).with_suffix(".html")).read_text()
        warnings = page.read_text().count("**Warning:**")
        assert built.count('class="admonition warning"') == warnings, page


def _text(markup: str) -> str:
    return html.unescape(re.sub(r"<[^>]*>", "", markup))


def test_every_command_has_a_section_with_its_help(site: Path) -> None:
    page = (site / "reference" / "commands.html").read_text()
    sections = re.findall(r"(?s)<h[23]>(<code.*?</code>).*?<pre>(.*?)</pre>", page)
    shown = {_text(heading): _text(block).split() for heading, block in sections}
    # Only a launcher calls the hook.
    names = [name for name, _ in help_texts(cli, "distjob") if name != "distjob libvirt hook"]
    assert list(shown) == names
    for name in names:
        printed = invoke(*name.split()[1:], "--help").output.split()
        # The usage line has the runner's name for the program, and line breaks depend on the width.
        assert "".join(shown[name][2:]) == "".join(printed[2:]), name


def _keys(prefix: str, struct: type[msgspec.Struct]) -> Iterator[str]:
    """Yield the full name of each key in a section and in its subsections."""
    for field in msgspec.structs.fields(struct):
        yield prefix + field.encode_name
        if inner := find_struct(union_members(field.type)):
            yield from _keys(f"{prefix}{field.encode_name}.", inner)


@pytest.fixture(scope="module")
def settings_rows(site: Path) -> Mapping[str, list[str]]:
    """Return the other cells of each key's row in the tables of settings."""
    page = (site / "reference" / "configuration.html").read_text()
    section = page[page.index('id="keys"') : page.index('id="the-identity-of-a-namespace"')]
    rows = (re.findall(r"(?s)<td>(.*?)</td>", row) for row in section.split("<tr"))
    return {_text(row[0]).strip(): [_text(cell).strip() for cell in row[1:]] for row in rows if row}


def test_every_setting_has_a_row_with_a_type_and_a_description(settings_rows):
    keys = set(_keys("", Common))
    for name in ("sqlite", "redis", "etcd", "zookeeper", "memory"):
        keys |= set(_keys(f"{name}.", backends.find(name).settings))
    assert set(settings_rows) == keys
    assert [key for key, cells in settings_rows.items() if not all(cells)] == []


@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("session.ttl", "a duration, 0.1 to 86400 s; default 10"),
        ("history", "true or false, or a section; default false"),
        ("history.max_age", "a duration, 1 to 1000000000 s; default 30d"),
        ("limits", "a mapping; each value 1 to 1000"),
        ("backend", "text"),  # its description has the default
        ("redis.sentinel.hosts", "a list or text; required"),
        ("redis.ca_file", "a path"),
        ("zookeeper.auth", "digest or sasl; default digest"),
    ],
)
def test_row_of_a_setting_has_its_range_and_default(settings_rows, key, values):
    assert settings_rows[key][0] == values


CUT_OFF_TABLES = """
const tables = [...document.querySelectorAll("article .table-wrapper")];
const cut = tables.filter((table) => table.scrollWidth > table.clientWidth);
return [tables.length, cut.map((table) => table.querySelector("tr").innerText)];
"""


def test_each_table_fits_a_window_of_1400_pixels(pages, browser):
    set_screen(browser, 1400, 1000)
    measured, cut_off = 0, {}
    for file in pages:
        browser.get(file.as_uri())
        count, headings = browser.execute_script(CUT_OFF_TABLES)
        measured += count
        if headings:
            cut_off[file.name] = headings
    assert measured > 50
    assert cut_off == {}
