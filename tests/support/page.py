"""Helpers that read and operate the pages of ``distjob serve`` in a browser."""

from __future__ import annotations

from typing import Any

from selenium.webdriver import Keys
from selenium.webdriver.common.by import By

from support.wait import until


def text(browser: Any, css: str) -> str:
    return browser.execute_script(
        "return document.querySelector(arguments[0])?.textContent ?? ''", css
    )


def texts(browser: Any, css: str) -> list[str]:
    script = "return [...document.querySelectorAll(arguments[0])].map((node) => node.textContent)"
    return browser.execute_script(script, css)


def find(browser: Any, css: str) -> Any:
    return browser.find_element(By.CSS_SELECTOR, css)


def click_when_present(browser: Any, css: str) -> None:
    """Wait until the element exists, then click it."""
    until(lambda: browser.find_elements(By.CSS_SELECTOR, css))
    find(browser, css).click()


def names(browser: Any) -> list[str]:
    """Return the names in the table's rows, from the top."""
    return texts(browser, "#vms .name button")


def open_rows(browser: Any, *keys: str) -> None:
    """Wait for each row, such as "vm web-1" or "resource hv1/out", and open it."""
    script = """
    const rows = [...document.querySelectorAll("[data-row]")];
    const row = rows.find((one) => one.dataset.row === arguments[0]);
    row?.querySelector("[aria-expanded=false]")?.click();
    return Boolean(row);
    """
    for key in keys:
        until(lambda key=key: browser.execute_script(script, key))


def sign_in(browser: Any, token: str) -> None:
    click_when_present(browser, "#account:not([hidden])")
    find(browser, "#token").send_keys(token, Keys.ENTER)


FIND_LOW_CONTRAST = """
const luminance = (colour) => {
  const parts = colour.match(/[0-9.]+/g).slice(0, 3).map((part) => part / 255);
  const [r, g, b] = parts.map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4));
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const background = (element) => {
  const colour = getComputedStyle(element).backgroundColor;
  return colour.startsWith("rgba(0, 0, 0, 0") ? background(element.parentElement) : colour;
};
const failures = [];
for (const element of document.querySelectorAll("body *")) {
  const hasText = [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
  if (!hasText || !element.checkVisibility()) continue;
  const [a, b] = [getComputedStyle(element).color, background(element)].map(luminance).sort();
  if ((b + 0.05) / (a + 0.05) < 4.5) failures.push(`${element.className} ${element.textContent}`);
}
return [...new Set(failures)];
"""
"""A script that returns the texts whose contrast is below 4.5, the minimum of WCAG 2.2 (1.4.3)."""
