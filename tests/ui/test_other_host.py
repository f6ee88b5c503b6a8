"""Chromium on a laptop signs in to a node over TLS. Each of the two has its own network namespace."""

import json
import shlex
import shutil
import ssl
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Error, expect, sync_playwright

from tests.hosts.hosts import Node
from tests.hosts.network import Lan, missing
from tests.integration.daemon import SECONDS_MAX
from tests.ui.steps import follow, region

pytestmark = [pytest.mark.full, pytest.mark.root]
# Debian's Chromium reads its policies here. The headless shell has none.
SETTINGS = "/etc/chromium"


def browser_on(host, playwright, directory, ca_pem=None):
    """Start Chromium on a host. It trusts the CA as if that had been imported, and checks certificates as usual."""
    policies = directory / "settings/policies/managed"
    policies.mkdir(parents=True)
    trusted = [b64encode(ssl.PEM_cert_to_DER_cert(ca_pem)).decode()] if ca_pem else []
    (policies / "ca.json").write_text(json.dumps({"CACertificates": trusted}))
    command = host.inside_with({SETTINGS: directory / "settings"}, shutil.which("chromium"))
    program = directory / "chromium"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    program.chmod(0o755)
    return playwright.chromium.launch(executable_path=program, args=["--no-proxy-server"])


def test_a_person_on_another_host_signs_in_runs_a_job_and_downloads_its_file(tmp_path):
    if reason := missing():
        pytest.skip(reason)
    if not shutil.which("chromium") or not Path(SETTINGS).is_dir():
        pytest.skip("Debian's Chromium is not installed")
    expect.set_options(timeout=SECONDS_MAX * 1000)
    with ExitStack() as stack:
        server, laptop = stack.enter_context(Lan(2)).hosts
        node = Node(server, tmp_path / "node")
        stack.callback(node.end)
        node.up()
        node.wait_until_ready()
        # The node runs jobs as root, which only an admin may ask for.
        token = node.call("POST", "/v1/tokens", {"role": "admin", "user": "ann"})["token"]
        playwright = stack.enter_context(sync_playwright())

        with browser_on(laptop, playwright, tmp_path / "before") as browser:
            page = browser.new_page()
            # Whoever omits https:// is told so.
            page.goto(node.url.replace("https://", "http://") + "/ui")
            expect(page.locator("body")).to_contain_text("https")
            with pytest.raises(Error, match="ERR_CERT_AUTHORITY_INVALID"):
                page.goto(node.url)

        ca_pem = (node.data_dir / "trust/ca.pem").read_text()
        page = stack.enter_context(browser_on(laptop, playwright, tmp_path / "after", ca_pem)).new_page()
        page.set_default_timeout(SECONDS_MAX * 1000)
        faults = []
        page.on("pageerror", faults.append)
        assert page.goto(node.url).security_details()["protocol"] == "TLS 1.3"
        page.get_by_label("API token").fill(token)
        page.keyboard.press("Enter")
        expect(page.locator(".liveness")).to_have_text("Live")
        expect(page.locator(".caller")).to_have_text("ann")

        follow(page, "New job")
        page.get_by_label("Command", exact=True).fill("seq 500000 > numbers; echo counted")
        page.get_by_role("button", name="Submit job").click()
        expect(region(page, "End of the output")).to_contain_text("counted")
        page.reload()
        with page.expect_download() as started:
            page.get_by_role("button", name="Download numbers").click()
        assert Path(started.value.path()).read_text().split() == [str(number) for number in range(1, 500_001)]

        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_text("You have signed out")).to_be_visible()
        page.reload()
        expect(page.get_by_label("API token")).to_be_visible()
        assert faults == []
        assert "Traceback" not in node.log_path.read_text()
