"""The web UI names a port that answers without the service's key."""

import pytest
from playwright.sync_api import expect

from tests.integration.daemon import Daemon
from tests.integration.programs import sh
from tests.own_ports import free_port
from tests.ui.browser import address_of, sign_in

pytestmark = pytest.mark.full


def test_an_open_port_is_on_the_overview_and_on_the_jobs_page(page, tmp_path):
    daemon = Daemon(tmp_path, api_port=free_port())
    try:
        daemon.start().submit(sh("exec busybox httpd -f -p $PORT"), name="board", expose=True)
        port = daemon.wait_ready("board")[0].rpartition(":")[2]
        sign_in(page, daemon, "admin")
        for path in ("", "/jobs/board"):
            page.goto(address_of(daemon) + path)
            expect(page.locator("main")).to_contain_text(f"open to other machines at port {port}")
            expect(page.locator("main")).to_contain_text("--close-exposed")
    finally:
        daemon.end()
