"""In Chromium, a page of another owner cannot use my sign-in to a web app, with and without a `domain`."""

import threading
from base64 import b64encode
from contextlib import ExitStack
from hashlib import sha1
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import expect

from tests.gateway.harness import Gateway, key_of, route

DOMAIN = "gpu.localhost"
# Returns the ways in which the page could read the app at a URL.
READ = """async (url) => {
  const frame = Object.assign(document.createElement("iframe"), { src: url });
  const ways = {
    fetch: async () => (await fetch(url, { credentials: "include" })).text(),
    frame: async () => {
      await new Promise((resolve) => { frame.onload = resolve; document.body.append(frame); });
      return frame.contentDocument.body.innerText;
    },
    window: async () => {
      const opened = open(url);
      while (!opened.document.body?.innerText) await new Promise((resolve) => setTimeout(resolve, 10));
      return opened.document.body.innerText;
    },
    socket: () => new Promise((resolve, reject) => {
      const socket = new WebSocket(url.replace("http", "ws"));
      socket.onopen = () => resolve("content of the socket");
      socket.onerror = reject;
    }),
  };
  const found = [];
  for (const [name, read] of Object.entries(ways)) {
    if ((await read().catch(() => "")).includes("content of")) found.push(name);
  }
  return found;
}"""
ALL_WAYS = ["fetch", "frame", "window", "socket"]


class App(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if key := self.headers["Sec-WebSocket-Key"]:
            accept = b64encode(sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest())
            self.wfile.write(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
            self.wfile.write(b"Sec-WebSocket-Accept: %b\r\n\r\n" % accept)
        else:
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<p>content of the app")
        self.close_connection = True


@pytest.fixture
def visit(browser, tmp_path, domain):
    """Provide a function that opens a service by its path in a new tab of one browser, and enters a key."""
    with ExitStack() as stack:
        app = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), App))
        threading.Thread(target=app.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(app.shutdown)
        gateway = Gateway(tmp_path, domain=domain)
        stack.callback(gateway.end)
        gateway.set_routes(
            route("notebook", app.server_port, owner="alice", is_private=True, is_notebook=True),
            route("board", app.server_port, owner="alice"),
            route("demo", app.server_port, owner="bob", is_public=True),
            route("tool", app.server_port, owner="bob"),
            keys=[key_of("gpl_alice", owner="alice"), key_of("gpl_bob", owner="bob")],
        )
        context = stack.enter_context(browser.new_context())

        def open_tab(name, key=""):
            page = context.new_page()
            page.goto(f"http://{DOMAIN}:{gateway.port}/s/{name}/")
            if key:
                page.get_by_label("Key").fill(key)
                page.keyboard.press("Enter")
                expect(page.get_by_text("content of")).to_be_visible()
            return page

        yield open_tab


@pytest.mark.parametrize("domain", ["", DOMAIN])
def test_a_page_of_another_owner_cannot_use_my_sign_in(visit, domain):
    opened_before = visit("demo")
    if not domain:
        opened_before.get_by_role("link", name="View in a sandbox").click()
    expect(opened_before.get_by_text("content of")).to_be_visible()
    notebook = visit("notebook", "gpl_alice")
    assert notebook.evaluate(READ, notebook.url) == ALL_WAYS
    for page in (opened_before, visit("tool", "gpl_bob") if domain else visit("demo")):
        assert page.evaluate(READ, notebook.url) == []
        assert "content of" not in page.frames[1].content()


@pytest.mark.parametrize("domain", [""])
def test_a_notebooks_link_names_the_owner_and_needs_one_click(visit):
    page = visit("notebook")
    expect(page.get_by_text("open it from gpulayer's web UI")).to_be_visible()
    expect(page.get_by_label("Key")).to_be_visible()

    page.goto(f"{page.url}lab#gpl_alice")
    expect(page.get_by_role("paragraph")).to_contain_text(["This notebook belongs to alice, and the button signs"])
    expect(page.get_by_label("Key")).to_be_hidden()
    page.get_by_role("button").click()
    expect(page.get_by_text("content of")).to_be_visible()


@pytest.mark.full
@pytest.mark.parametrize("domain", ["", DOMAIN])
def test_the_apps_of_one_owner_can_embed_each_other(visit, domain):
    notebook = visit("notebook", "gpl_alice")
    assert notebook.evaluate(READ, visit("board", "gpl_alice").url) == ([] if domain else ALL_WAYS)
    assert "content of" in notebook.frames[1].content()


@pytest.mark.full
@pytest.mark.parametrize("domain", [""])
def test_a_link_with_another_owners_key_does_not_sign_me_in(visit):
    page = visit("tool")
    page.goto(f"{page.url}link#gpl_bob")
    expect(page.get_by_label("Key")).to_have_value("gpl_bob")
    visit("notebook", "gpl_alice")
    page.get_by_role("button").click()
    expect(page.get_by_text("signed in to another owner")).to_be_visible()


@pytest.mark.full
@pytest.mark.parametrize("domain", [""])
def test_a_public_app_works_without_a_key_beside_another_owners_service(visit):
    demo = visit("demo")
    demo.get_by_role("button", name="Open").click(timeout=5000)
    expect(demo.get_by_text("content of")).to_be_visible()
    assert visit("demo").evaluate(READ, demo.url) == ALL_WAYS
    assert demo.evaluate("localStorage.length") == 0
    expect(visit("notebook").get_by_text("signed in to another owner")).to_be_visible()
