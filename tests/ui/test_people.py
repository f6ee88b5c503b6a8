"""An admin's second day in Chromium: budgets, routes, a person who leaves, and a model to stop."""

import httpx
import pytest
from playwright.sync_api import expect

import gpulayer as gl
from tests.integration.commands import as_user
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.inference import ENGINE, ENV
from tests.ui.browser import PHONE, sign_in
from tests.ui.steps import act, add_person, choose, follow, region, row_of


def save(page, fields, command):
    dialog = page.get_by_role("dialog")
    for label, text in fields.items():
        dialog.get_by_label(label, exact=True).fill(text)
    expect(dialog.locator("code")).to_contain_text(command)
    dialog.get_by_role("button", name="Save").click()
    expect(dialog).to_be_hidden()


def spend_tokens(daemon, name):
    key = as_user(daemon, name).create_token("invoke")["token"]
    url = daemon.call("GET", "/v1/allowance")["base_url"] + "/chat/completions"
    body = {"model": "org/llm", "messages": [{"role": "user", "content": "Hello"}]}
    with httpx.Client(headers={"Authorization": f"Bearer {key}"}, timeout=SECONDS_MAX, trust_env=False) as gateway:
        wait_for(lambda: gateway.post(url, json=body).is_success)


def edit_routes(page, daemon, outside):
    client = daemon.client()
    routes = region(page, "Routes")
    [before] = client.routes()
    routes.get_by_role("button", name="Edit").click()
    save(page, {"Targets": "llm=3"}, f"chat llm=3 --fallback {outside}")
    [after] = client.routes()
    assert after["targets"] == [{"name": "llm", "weight": 3}]
    assert (after["url_settings"], after["shared"]) == (before["url_settings"], True)
    act(page, "Remove", "gpulayer route remove chat", within=routes)
    routes.get_by_role("button", name="Add a route").click()
    save(page, {"Name": "new", "Targets": "llm"}, "set new llm=1")
    assert [each["name"] for each in client.routes()] == ["new"]


def edit_people(page, daemon):
    row = region(page, "People").get_by_role("row").filter(has_text="ann")
    expect(row).to_contain_text("user")
    page.get_by_role("button", name="Default limits").click()
    save(page, {"Tokens per day": "1.5k"}, "--daily-budget 1.5k")
    expect(row).to_contain_text("13 of 1,500")
    choose(row, "Set limits")
    save(page, {"Tokens per day": "10"}, "gpulayer policy set --owner ann --daily-budget 10")
    expect(row).to_contain_text("13 of 10 spent")
    choose(row, "Set limits")
    save(page, {"Tokens per day": "", "Tokens of outside models per month": "2k"}, "default --outside-budget 2k")
    expect(row).to_contain_text("0 of 2,000")
    expect(row).to_contain_text("13 of 1,500")

    act(page, "Remove", "gpulayer cluster remove-person ann", menu_of=row)
    expect(row).to_contain_text("removed")
    assert [each["user"] for each in daemon.client().tokens()] == ["eve"]
    act(page, "Restore", "gpulayer cluster restore-person ann", menu_of=row)


@pytest.mark.full
def test_an_admin_edits_routes_and_budgets_stops_a_model_and_removes_a_person(make_daemon, page):
    daemon = make_daemon().start()
    client = daemon.client()
    daemon.wait_ready(daemon.submit(ENGINE, name="llm", model="org/llm", env=ENV, shared=True))
    spend_tokens(daemon, "ann")
    outside = daemon.url + "/v1"  # it gets no request
    client.set_secret("provider", "key")
    client.set_route("chat", "llm", fallbacks=[outside], shared=True, model="big", secret="provider", timeout_seconds=7)

    sign_in(page, daemon, "admin", "/models", user="eve")
    edit_routes(page, daemon, outside)
    act(page, "Stop", "gpulayer job scale llm 0", within=region(page, "Served models"))
    expect(region(page, "Served models")).to_contain_text("stopped")
    act(page, "Start", "gpulayer job scale llm 1", within=region(page, "Served models"))

    wait_for(lambda: client.token_usage()["rows"])
    follow(page, "People")
    edit_people(page, daemon)


def test_an_admin_adds_limits_extends_suspends_and_removes_a_colleague_on_a_phone(make_daemon, page):
    daemon = make_daemon().start()
    admin = daemon.client()
    page.set_viewport_size(PHONE)
    sign_in(page, daemon, "admin", "/people", user="eve")
    message, token = add_person(page, "ann", days=3, gpus=2)
    ann = gl.connect(daemon.url, token=token)
    assert (daemon.url in message, ann.whoami()["role"], admin.person("ann")["max_gpus"]) == (True, "user", 2)
    expect(page.get_by_role("button", name="Access ends soon 1")).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    ann.set_secret("HF_TOKEN", "secret")
    key = ann.create_token("invoke")

    row = row_of(page, "ann")
    choose(row, "Set limits")
    save(page, {"GPUs at a time": "0.5"}, "--owner ann --max-gpus 0.5")
    choose(row, "Extend")
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("New last day").fill("2098-06-30")
    expect(dialog.locator("code")).to_have_text("gpulayer cluster extend-person ann --until 2098-06-30")
    dialog.get_by_role("button", name="Extend").click()
    expect(dialog).to_be_hidden()
    assert [admin.person("ann")[each] for each in ("max_gpus", "ends_soon")] == [0.5, False]
    page.goto(f"{daemon.url}/ui/models/keys")
    act(page, "Suspend", f"gpulayer token suspend {key['id']}", within=region(page, "Keys"))
    expect(region(page, "Keys")).to_contain_text("by an admin")

    page.goto(f"{daemon.url}/ui/people/ann")
    page.get_by_role("button", name="End date").click()
    save(page, {"Last day": "2099-06-30"}, "end-date ann 2099-06-30")
    expect(region(page, "Access")).to_contain_text("30 Jun 2099")
    act(page, "Suspend", "gpulayer cluster suspend-person ann")
    with pytest.raises(gl.PermissionDenied, match="suspended"):
        ann.whoami()
    act(page, "Remove", "gpulayer cluster remove-person ann")
    expect(region(page, "What ann still has")).to_contain_text("secret remove --owner ann HF_TOKEN")
