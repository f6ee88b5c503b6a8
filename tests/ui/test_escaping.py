"""The page shows control characters in users' text as escapes."""

import pytest
from playwright.sync_api import expect

from tests.integration.daemon import Daemon
from tests.own_ports import free_port
from tests.ui.browser import address_of, sign_in

pytestmark = pytest.mark.full
CONTROLS = "\x9b\u202e\u2066\u2028\u2029"


def test_text_from_users_cannot_reorder_or_break_a_line(page, tmp_path):
    daemon = Daemon(tmp_path, api_port=free_port())
    try:
        job = daemon.start().batch(["sh", "-c", f"echo 'é{CONTROLS}gpj'; exit 1"], name="hostile")
        daemon.client().job(job).wait(60)
        sign_in(page, daemon, "admin")
        for path in ("/jobs/hostile", "/jobs/hostile/logs"):
            page.goto(address_of(daemon) + path)
            expect(page.locator("main")).to_contain_text(r"é\x9b\u202e\u2066\u2028\u2029gpj")
            assert not set(CONTROLS) & set(page.content())
    finally:
        daemon.end()
