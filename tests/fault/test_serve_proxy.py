"""The dashboard works behind nginx with TLS, HTTP/2, a login cookie and a prefix."""

import select
import socket

import pytest
import trustme
from selenium.common import WebDriverException
from selenium.webdriver import Keys

from distjob import connect
from support.fixtures.serve import TOKEN, run_serve, set_screen
from support.page import click_when_present, find, open_rows, sign_in, text
from support.servers.proxies import nginx
from support.wait import until

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.timeout(180)]
NAME = "dashboard.test"
NETWORK_EVENTS = 0x1 | 0x10 | 0x100  # RTMGRP_LINK, RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR
ATTEMPTS = 5


@pytest.fixture
def settings(redis_server, fresh_namespace):
    return {
        "namespace": fresh_namespace,
        "redis": {"url": redis_server.url},
        "session": {"ttl": 120},
        "history": {"keep": 10},
        "disposable": True,
    }


@pytest.fixture
def url(settings, tmp_path):
    """Provide the dashboard's URL at a proxy that refuses every path outside the prefix."""
    pem = tmp_path / "proxy.pem"
    trustme.CA().issue_cert(NAME).private_key_and_cert_chain_pem.write_to_path(pem)
    with run_serve(settings, tmp_path, "--allow-host", NAME) as server:
        lines = f"""
            ssl_certificate {pem};
            ssl_certificate_key {pem};
            if ($uri !~ ^/distjob/) {{ return 404; }}
            location /distjob/ {{
                if ($cookie_login != anna) {{ return 403; }}
                proxy_pass {server.url};
                proxy_set_header Host {NAME};
                proxy_buffering off;
            }}
        """
        with nginx(f"127.0.0.1:{server.port}", lines, "ssl http2") as proxy:
            yield f"https://{proxy.address}/distjob/"


@pytest.fixture
def page(browser, url):
    set_screen(browser, 1400, 900)
    browser.get("about:blank")
    browser.execute_cdp_cmd("Security.setIgnoreCertificateErrors", {"ignore": True})
    browser.execute_cdp_cmd("Network.setCookie", {"name": "login", "value": "anna", "url": url})
    yield browser
    browser.delete_cookie("login")
    browser.get("about:blank")
    browser.execute_cdp_cmd("Security.setIgnoreCertificateErrors", {"ignore": False})


def links_outside(page, url):
    links = page.execute_script("return [...document.links].map((link) => link.href)")
    return [link for link in links if not link.startswith(url)]


def use_the_dashboard(page, url, settings):
    page.get(url)
    page.execute_script("sessionStorage.clear()")  # an earlier attempt may have signed in
    page.get("about:blank")
    page.get_log("browser")

    page.get(url)
    until(lambda: text(page, "#state") == "live")
    protocol = "return performance.getEntriesByType('navigation')[0].nextHopProtocol"
    assert page.execute_script(protocol) == "h2"
    with connect(settings) as jobs, jobs.begin_async("web-1", "backup") as lease:
        open_rows(page, "vm web-1")
        assert links_outside(page, url) == []

        sign_in(page, TOKEN)
        click_when_present(page, "[data-key=abort]")
        find(page, "#reason").send_keys("the target is full", Keys.ENTER)
        assert lease.wait_abort(30).reason == "anna: the target is full"
        until(lambda: "the target is full" in text(page, ".abort"))

        page.get(find(page, "[data-key=history]").get_property("href"))
        until(lambda: "async backup" in text(page, "#rows") and text(page, "#namespace"))
        assert links_outside(page, url) == []
    assert page.get_log("browser") == []


def test_updates_actions_and_history_work_below_a_prefix(page, url, settings):
    """Chromium aborts its HTTP/2 requests whenever a network interface of the host changes.

    That happens when another test starts or removes a container. An attempt that fails after such a
    change is therefore repeated.
    """
    for attempt in range(1, ATTEMPTS + 1):
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as changes:
            changes.bind((0, NETWORK_EVENTS))
            try:
                use_the_dashboard(page, url, settings)
            except (AssertionError, WebDriverException):
                has_changed = bool(select.select([changes], [], [], 0)[0])
                if attempt == ATTEMPTS or not has_changed:
                    raise
            else:
                return
