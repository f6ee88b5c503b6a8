"""Back after Sign out, in a browser that keeps whole pages in memory. Playwright turns that cache off by default."""

import shutil

import pytest
from playwright.sync_api import expect

from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.ui.browser import address_of, sign_in

# Only a page from the cache has `persisted`. Its text is noted as soon as the page's own handlers have run.
NOTE_RESTORED = """addEventListener("load", () => addEventListener("pageshow", ({ persisted }) => {
    const fields = [...document.querySelectorAll("input, textarea")].map((field) => field.value);
    if (persisted) window.restored = [document.title, document.body.innerText, ...fields].join();
}))"""


@pytest.fixture(scope="module")
def caching_browser(browser):
    # The headless shell has no such cache.
    if (program := shutil.which("chromium")) is None:
        pytest.skip("Chromium is not installed")
    flags = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server", "--disable-gpu"]
    with browser.browser_type.launch(
        executable_path=program, args=flags, ignore_default_args=["--disable-back-forward-cache"]
    ) as started:
        yield started


@pytest.mark.parametrize("where", ["this tab", pytest.param("another tab", marks=pytest.mark.full)])
def test_a_page_from_the_cache_shows_nothing_of_hers_after_she_has_signed_out(caching_browser, make_daemon, where):
    node = make_daemon().start()
    with caching_browser.new_context() as context:
        context.set_default_timeout(SECONDS_MAX * 1000)
        page = context.new_page()
        page.add_init_script(NOTE_RESTORED)
        # Playwright's own calls lose track of a page that returns from the cache.
        debugger = context.new_cdp_session(page)

        def evaluate(script):
            return debugger.send("Runtime.evaluate", {"expression": script})["result"].get("value")

        sign_in(page, node, "submit", "/submit", user="alice")
        page.get_by_label("Command", exact=True).fill("python her-thesis.py")
        expect(page.get_by_text("Fits now")).to_be_visible()
        page.goto(f"{address_of(node)}/jobs")
        leaving = page
        if where == "another tab":
            sign_in(leaving := context.new_page(), node, "submit", user="alice")
        expect(leaving.locator(".caller")).to_be_visible()
        leaving.get_by_role("button", name="Sign out").click()
        expect(leaving.get_by_text("You have signed out")).to_be_visible()
        page.bring_to_front()

        authorized = []
        debugger.on("Network.requestWillBeSent", lambda sent: authorized.extend(sent["request"]["headers"]))
        debugger.send("Network.enable")
        evaluate("history.back()")
        shown = wait_for(lambda: evaluate("window.restored"), what="the page has not come from the cache")
        assert "alice" not in shown
        assert "her-thesis" not in shown
        wait_for(lambda: "API token" in evaluate("document.body.innerText"))
        assert "Authorization" not in authorized
