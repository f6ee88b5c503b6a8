"""Drive Chromium with Playwright, and run `gpulayer ui` for it."""

import json
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from urllib.parse import urlsplit

from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests import suite
from tests.integration.daemon import SECONDS_MAX, Daemon

_BROWSERS = ("chromium", "chromium-browser", "google-chrome")
# The headless shell has the same engine, and needs less CPU time. The full suite uses the browser that people use.
_PROGRAMS = _BROWSERS if suite.IS_FULL else ("chromium-headless-shell", *_BROWSERS)
CHROMIUM = next(filter(None, map(shutil.which, _PROGRAMS)), None)
DESKTOP = {"width": 1360, "height": 900}
PHONE = {"width": 375, "height": 740}


@contextmanager
def chromium(program: str | None = CHROMIUM, local_names: str = "*.localhost") -> Iterator[Browser]:
    expect.set_options(timeout=SECONDS_MAX * 1000)
    # Only loopback resolves, so that the browser sends nothing elsewhere.
    rules = f"MAP {local_names} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"
    flags = [f"--host-resolver-rules={rules}", "--disable-quic", "--no-proxy-server"]
    if not suite.IS_FULL:
        flags.append("--disable-gpu")  # an emulated GPU costs CPU time, and the web UI needs none
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=flags)
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def watched_page(browser: Browser, **options: object) -> Iterator[Page]:
    """Open a page in a new profile. Fail on a script error, a policy violation, or a secret or other host in a URL."""
    faults: list[str] = []

    def on_console(message):
        # The browser also logs every failed request, which tests cause on purpose.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            faults.append(message.text)

    def on_request(request):
        url = urlsplit(request.url)
        if url.hostname not in ("127.0.0.1", "localhost") or "gpl_" in request.url or "gps_" in request.url:
            faults.append(f"requested {request.url}")

    context = browser.new_context(**{"viewport": DESKTOP, **options})
    context.set_default_timeout(SECONDS_MAX * 1000)
    context.on("console", on_console)
    context.on("request", on_request)
    context.on("weberror", lambda raised: faults.append(raised.error.stack or raised.error.message))
    context.on("dialog", lambda dialog: (faults.append(f"dialog: {dialog.message}"), dialog.dismiss()))
    try:
        yield context.new_page()
    finally:
        context.close()
        assert not faults, faults


@contextmanager
def relay(
    daemon: Daemon, *options: str, env: dict[str, str] | None = None, command: Sequence[str] = ()
) -> Iterator[dict[str, str]]:
    """Run `gpulayer ui`, and yield its `url` and `link`."""
    with subprocess.Popen(
        [*(command or daemon.command), "ui", "--json", "--port", "0", *options],
        env=daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir), "BROWSER": "true"} | (env or {}),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            line = process.stdout.readline()
            assert line, process.stderr.read()
            yield json.loads(line)
        finally:
            process.send_signal(signal.SIGINT)
            try:
                errors = process.communicate(timeout=SECONDS_MAX)[1]
            finally:
                process.kill()  # leaving the block would wait for it without a limit
        assert process.returncode == 0, errors
        assert "Traceback" not in errors, errors


def address_of(daemon: Daemon) -> str:
    """Return the page's address on the daemon's own port."""
    return f"http://127.0.0.1:{json.loads((daemon.data_dir / 'api.json').read_text())['port']}/ui"


def sign_in(page: Page, daemon: Daemon, role: str, path: str = "", **fields: str) -> dict[str, str]:
    """Open the page at the daemon with a new token, and return that token."""
    made = daemon.call("POST", "/v1/tokens", {"role": role, **fields})
    page.goto(address_of(daemon) + path)
    page.get_by_label("API token").fill(made["token"])
    page.keyboard.press("Enter")
    return made
