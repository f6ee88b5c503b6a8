"""Two students use a lab's computer, one after the other, and the first signs out or only closes her tab."""

import re
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.jupyterlab import stand_in_index
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.programs import serve
from tests.ui.axe import serious_findings
from tests.ui.browser import DESKTOP, address_of, sign_in
from tests.ui.notebook_steps import INSTALL_SECONDS, ask_for_notebook, run_cell, wait_for_jupyterlab

STAND_INS_ANSWER = re.compile("^[0-9a-f]{64}$")
OPEN_SOCKET = """async () => {
  const base = JSON.parse(document.getElementById("jupyter-config-data").textContent).baseUrl;
  const [kernel] = await (await fetch(`${base}api/kernels`)).json();
  window.held = new WebSocket(`ws://${location.host}${base}api/kernels/${kernel.id}/channels`);
  await new Promise((resolve) => (held.onopen = resolve));
  return kernel.id;
}"""


@pytest.fixture
def stack(tmp_path):
    """It closes before `tmp_path` is removed."""
    with ExitStack() as opened:
        yield opened


def start_node(stack, home, **options):
    node = Daemon(home, **options)
    stack.callback(node.end)
    return node.start()


def new_computer(stack, browser):
    context = stack.enter_context(browser.new_context(viewport=DESKTOP))
    context.set_default_timeout(SECONDS_MAX * 1000)
    return context


def enter_token(page, node, token):
    page.goto(address_of(node))
    type_token(page, token)


def type_token(page, token):
    page.get_by_label("API token").fill(token)
    page.keyboard.press("Enter")
    expect(page.locator(".caller")).to_be_visible()


def sign_out(page):
    expect(page.locator(".caller")).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_text("You have signed out")).to_be_visible()


def client_of(node, token):
    return gl.connect(address_of(node).removesuffix("/ui"), token=token)


def new_student(node, name):
    # A user's notebook would need a Unix account, and so root.
    return node.call("POST", "/v1/tokens", {"role": "submit", "user": name})["token"]


def test_signing_out_ends_this_browsers_links_and_signs_out_her_other_tabs(browser, stack, tmp_path):
    node = start_node(stack, tmp_path / "node", env=stand_in_index(tmp_path))
    alice = new_student(node, "alice")
    lab, laptop = new_computer(stack, browser), new_computer(stack, browser)
    sign_in(admins := lab.new_page(), node, "admin", user="root2")
    in_lab, on_laptop = lab.new_page(), laptop.new_page()
    for tab in (in_lab, on_laptop):
        enter_token(tab, node, alice)
        ask_for_notebook(tab)
        expect(tab.locator("body")).to_have_text(STAND_INS_ANSWER)
    enter_token(hers := lab.new_page(), node, alice)
    hers.goto(f"{address_of(node)}/jobs/notebook-alice")
    admins.reload()
    expect(admins.locator(".caller")).to_be_visible()

    enter_token(front := lab.new_page(), node, alice)
    assert in_lab.reload().status == 200
    sign_out(front)

    assert not serious_findings(front)
    assert in_lab.reload().status == 401
    assert on_laptop.reload().status == 200
    expect(hers.get_by_label("API token")).to_be_visible()
    assert (hers.url, hers.title()) == (address_of(node), "gpulayer")
    # This tab showed her notebook during the sign-out, and still has her token.
    in_lab.goto(address_of(node))
    expect(in_lab.get_by_label("API token")).to_be_visible()
    expect(admins.get_by_role("button", name="Sign out")).to_be_visible()

    enter_token(in_lab, node, alice)
    ask_for_notebook(in_lab)
    expect(in_lab.locator("body")).to_have_text(STAND_INS_ANSWER)
    enter_token(front, node, alice)
    front.route("**/v1/tokens/*", lambda route: route.abort())
    front.get_by_role("button", name="Sign out").click()
    expect(front.get_by_role("alert")).to_contain_text("may still open in this browser")
    front.unroute_all()
    enter_token(front, node, alice)
    sign_out(front)
    assert in_lab.reload().status == 401


def test_after_she_has_only_closed_her_tab_the_next_sign_in_ends_her_links(browser, stack, tmp_path):
    node = start_node(stack, tmp_path / "node", env=stand_in_index(tmp_path))
    alice, bob = new_student(node, "alice"), new_student(node, "bob")
    client_of(node, alice).submit(gl.service(serve(), name="app", expose=True))
    lab = new_computer(stack, browser)
    enter_token(hers := lab.new_page(), node, alice)
    hers.goto(f"{address_of(node)}/jobs/app")
    with lab.expect_page() as opened:
        hers.get_by_role("button", name="Open", exact=True).click()
    opened.value.wait_for_url("**/s/app/")
    ask_for_notebook(hers)
    expect(hers.locator("body")).to_have_text(STAND_INS_ANSWER)
    addresses = [opened.value.url, hers.url]
    opened.value.close()
    hers.close()
    # The browser forgets such cookies when it is closed.
    assert {cookie["expires"] for cookie in lab.cookies() if cookie["name"].startswith("gpulayer_")} == {-1}

    enter_token(his := lab.new_page(), node, bob)
    wait_for(lambda: all(key["role"] != "invoke" for key in node.call("GET", "/v1/tokens")["tokens"]))
    for address in addresses:
        wait_for(lambda address=address: his.goto(address).status == 401)


def test_the_next_person_finds_nothing_of_her_page(page, stack, tmp_path):
    node = start_node(stack, tmp_path / "node")
    alice, bob = new_student(node, "alice"), node.call("POST", "/v1/tokens", {"role": "user", "user": "bob"})["token"]
    client_of(node, alice).submit(gl.batch(["sleep", "300"], name="her-thesis"))
    address = f"{address_of(node)}/jobs/her-thesis"
    page.goto(address)
    type_token(page, alice)
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    expect(page.locator(".toast")).to_contain_text("her-thesis")
    sign_out(page)
    assert (page.url, page.title()) == (address_of(node), "gpulayer")
    with page.expect_event("load"):
        type_token(page, bob)
    expect(page.locator(".caller")).to_have_text("bob")
    assert "her-thesis" not in page.content()
    sign_out(page)

    # Her login ends by itself. She keeps her place, and he does not get it.
    for name, lands_at in (("alice", address), ("bob", address_of(node))):
        login = sign_in(page, node, "submit", "/jobs/her-thesis", user="alice")
        expect(page).to_have_title(re.compile("her-thesis"))
        assert node.request("DELETE", f"/v1/tokens/{login['id']}")[0] == 204
        type_token(page, new_student(node, name))
        expect(page).to_have_url(lands_at)
        sign_out(page)


@pytest.mark.full
@pytest.mark.root
@pytest.mark.parametrize("domain", ["", "gpu.localhost"], ids=["no domain", "domain"])
def test_the_next_student_reaches_nothing_of_hers_and_opens_his_own_jupyterlab(browser, stack, domain):
    home = stack.enter_context(open_directory())
    accounts = Accounts(home / "accounts")
    for name in ("alice", "bob"):
        accounts.add(name)
    config = f'[gateway]\ndomain = "{domain}"\n' if domain else ""
    node = start_node(stack, home / "node", command=accounts.command(), config=config)
    alice, bob = UserOf(node, "alice"), UserOf(node, "bob")
    bob.client().start_notebook()
    lab = new_computer(stack, browser)

    def enter(tab, student):
        enter_token(tab, node, student.token)
        ask_for_notebook(tab)
        if not domain:
            tab.wait_for_url("**/.gpulayer/sign-in*", timeout=INSTALL_SECONDS * 1000)
            tab.get_by_role("button", name="Open notebook").click()
        wait_for_jupyterlab(tab)

    enter(hers := lab.new_page(), alice)
    expect(run_cell(hers, "x = 6 * 7\n!echo her-diary | tee diary.txt")).to_contain_text("her-diary")
    kernel = hers.evaluate(OPEN_SOCKET)
    base = hers.url.partition("/lab")[0]
    script = hers.locator("script[src*='/static/lab/main.']").evaluate("(element) => element.src")
    assert "no-store" not in hers.evaluate("async (url) => (await fetch(url)).headers.get('Cache-Control')", script)

    enter(front := lab.new_page(), alice)
    front.evaluate("(url) => location.assign(url)", f"{base}/files/diary.txt")
    expect(front.locator("body")).to_contain_text("her-diary")
    front.goto(address_of(node))
    sign_out(front)

    hers.wait_for_function("held.readyState === WebSocket.CLOSED")
    expect(hers.locator("#gpulayer-notice")).to_contain_text("signed out")
    expect(hers.locator("#main")).to_be_hidden()
    while front.url != "about:blank":
        front.go_back(wait_until="commit")
        expect(front.get_by_text("her-diary").locator("visible=true")).to_have_count(0)
        expect(front.get_by_role("button", name="Sign out")).to_be_hidden()
        expect(front.locator("#jp-main-dock-panel")).to_be_hidden()

    enter(front, bob)
    expect(run_cell(front, "!whoami; ls")).to_contain_text("bob")
    his_base = front.url.partition("/lab")[0]
    assert lab.new_page().goto(f"{base}/files/diary.txt").status in (401, 403)
    front.goto(address_of(node))
    sign_out(front)

    # She returns. Her old tab reconnects to the same kernel, and his notebook is closed to her.
    enter(front, alice)
    wait_for(lambda: hers.evaluate("dispatchEvent(new Event('focus'))") and hers.locator("#main").is_visible())
    assert hers.evaluate(OPEN_SOCKET) == kernel
    assert lab.new_page().goto(f"{his_base}/lab").status in (401, 403)

    # This time she only closes her tabs. He needs no private window.
    for tab in list(lab.pages):
        tab.close()
    enter(his := lab.new_page(), bob)
    assert his.goto(f"{base}/files/diary.txt").status in (401, 403)
