"""Every alert has a runbook, and every runbook's commands have a test."""

import re

import pytest
import yaml

from support.production import ROOT
from support.runbooks import INTRODUCTION, PAGE, SECTIONS

[GROUP] = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yaml").read_text())["groups"]
ALERTS = {rule["alert"]: rule for rule in GROUP["rules"]}


@pytest.mark.parametrize("alert", ALERTS)
def test_alert_links_to_the_runbook_that_lists_it(alert):
    page, anchor = ALERTS[alert]["annotations"]["runbook"].split("#")
    assert page == f"docs/{PAGE}"
    assert anchor in {heading.lower().replace(" ", "-") for heading in SECTIONS}
    [row] = (line for line in INTRODUCTION.splitlines() if f"(#{anchor})" in line)
    assert f"`{alert}`" in row.split("|")[2]


@pytest.mark.parametrize(("source", "metric"), [("node_exporter", "placement"), ("serve", "serve")])
def test_guide_names_the_alerts_that_need_a_source(source, metric):
    guide = (ROOT / "docs/howto/metrics.md").read_text()
    [row] = re.findall(rf"(?m)^\| \[[^]]*{source}.*", guide)
    expected = {name for name, rule in ALERTS.items() if f"distjob_{metric}_" in rule["expr"]}
    assert set(re.findall(r"Distjob\w+", row)) == expected


def test_every_runbook_with_commands_has_a_test():
    """`support.runbooks.runbook` then checks that the test runs all its shell blocks."""
    tests = "".join(file.read_text() for file in (ROOT / "tests/fault").rglob("test_runbooks.py"))
    tested = set(re.findall(r'\brunbook\("(.*?)"', tests))
    assert tested == {heading for heading, text in SECTIONS.items() if "```" in text}
    text = INTRODUCTION + "".join(SECTIONS.values())
    assert set(re.findall(r"```(\w+)", text)) == {"sh", "text"}
    assert "###" not in text, "the blocks below a subheading would not be run"
