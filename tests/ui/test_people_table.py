"""An admin works with many people in Chromium: the table, a selection, and a pasted class list."""

import csv
import re
from datetime import date, timedelta

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from tests.files.class_lists import CLASS_LISTS
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon
from tests.ui.axe import serious_findings
from tests.ui.browser import PHONE, address_of, sign_in
from tests.ui.steps import MARKUP, choose, follow, region, row_of

REFUSAL = {"status": 409, "json": {"code": "refused", "message": "the test refuses this"}}


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    made = Daemon(tmp_path_factory.mktemp("people") / "n1", name="n1", config=ONE_GPU)
    try:
        yield made.start()
    finally:
        made.end()


def add(daemon, name, *, days=90, **limits):
    daemon.call("POST", "/v1/tokens", {"role": "user", "user": name, "lasts_seconds": days * 86400})
    daemon.call("POST", "/v1/policy", {"owner": name, "limits": limits})


def limits_of(daemon, name):
    policy = daemon.call("GET", "/v1/policy")
    return policy["owners"].get(name, {}) if name else policy["limits"]


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def refuse(page, path, **fields):
    """Refuse the requests whose body has these fields."""

    def answer(route):
        body = route.request.post_data_json or {}
        if fields.items() <= body.items():
            route.fulfill(**REFUSAL)
        else:
            route.fallback()

    page.route(f"**{path}", answer)


def test_the_table_finds_spent_budgets_and_ending_access_and_a_menu_sets_one_limit(daemon, page):
    add(daemon, "lab-ann", gpu_hours_per_month=0.000001, max_gpus=2)
    add(daemon, "lab-bob", days=3, outside_tokens_per_month=0)
    add(daemon, "lab-cy", gpu_hours_per_month="unlimited")
    daemon.call("POST", "/v1/policy", {"limits": {"gpu_hours_per_month": 50}})
    token = daemon.call("POST", "/v1/tokens", {"role": "submit", "user": "lab-ann"})["token"]
    job = gl.connect(daemon.url, token=token).submit_document(gl.batch(["sleep", "0.1"], gpus=1))
    daemon.wait_ended(job["id"])
    sign_in(page, daemon, "admin", "/people?q=lab-", user="eve")
    names = region(page, "People").get_by_role("link")
    button(page, "Person").click()
    page.reload()
    expect(names).to_have_text(["lab-cy", "lab-bob", "lab-ann"])
    button(page, "Access ends soon 1").click()
    expect(names).to_have_text(["lab-bob"])
    button(page, "Budget spent 1").click()
    page.reload()
    expect(names).to_have_text(["lab-ann"])

    button(page, "Actions for lab-ann").press("Enter")
    expect(page.get_by_role("menuitem", name="GPU usage")).to_have_attribute("href", "/ui/usage?q=lab-ann")
    page.keyboard.press("ArrowUp")
    expect(page.get_by_role("menu").locator("hr + .dangerous:focus")).to_have_text("Remove")
    expect(page.get_by_role("menu")).to_be_in_viewport(ratio=1)
    page.keyboard.press("Escape")
    expect(page.get_by_role("menu")).to_be_hidden()
    expect(button(page, "Actions for lab-ann")).to_be_focused()

    choose(row_of(page, "lab-ann"), "Set limits")
    dialog = page.get_by_role("dialog")
    hours = dialog.get_by_label("GPU-hours per month")
    hours.fill("1,5")
    expect(hours).to_have_accessible_description(re.compile("Enter a number"))
    expect(button(dialog, "Save")).to_be_disabled()
    hours.fill("")
    expect(hours).to_have_attribute("placeholder", "Default: 50")
    with page.expect_request(lambda request: request.method == "POST") as sent:
        button(dialog, "Save").click()
    assert sent.value.post_data_json == {"owner": "lab-ann", "limits": {"gpu_hours_per_month": None}}
    expect(button(page, "Budget spent 0")).to_be_visible()


def test_a_selection_names_hidden_people_spares_the_admin_and_reports_each_failure(daemon, page):
    add(daemon, "team-ann", max_gpus=1)
    add(daemon, "team-bob", max_gpus=2)
    add(daemon, "team-cy")
    page.set_viewport_size(PHONE)
    sign_in(page, daemon, "admin", "/people?q=team-", user="team-eve")
    dialog = page.get_by_role("dialog")
    selection = page.get_by_role("group", name="Selection")
    page.get_by_label("Select all").check()
    button(selection, "Set limits").click()
    dialog.get_by_label("Tokens per month", exact=True).fill("2M")
    button(dialog, "Save").click()
    expect(page.get_by_text("Changed the limits of 4 people")).to_be_visible()
    assert limits_of(daemon, "team-bob") == {"max_gpus": 2, "tokens_per_month": 2_000_000}
    assert limits_of(daemon, "team-cy") == {"tokens_per_month": 2_000_000}
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]

    button(selection, "Extend").click()
    dialog.get_by_label("New last day").fill(str(date.today() + timedelta(days=30)))
    expect(dialog.get_by_label("Last days")).to_contain_text("Stays at")
    expect(button(dialog, "Extend")).to_be_disabled()
    button(dialog, "Close").click()
    button(selection, "End date").click()
    expect(button(dialog, "Save")).to_be_disabled()
    dialog.get_by_label("Last day").fill("2099-06-30")
    button(dialog, "Save").click()
    expect(region(page, "Result")).to_contain_text("Changed the end date of 3 people")

    page.get_by_role("searchbox").fill("team-ann")
    expect(selection).to_contain_text("3 of them hidden")
    refuse(page, "/team-bob/suspend")
    button(selection, "Suspend").click()
    expect(dialog).to_contain_text("search or filter hides: team-bob, team-cy")
    expect(dialog).to_contain_text("Left out (that is you): team-eve")
    button(dialog, "Suspend").click()
    expect(region(page, "Result")).to_contain_text("Suspended 2 of 3 people")
    expect(region(page, "Result")).to_contain_text("team-bob: The test refuses this")

    def states():
        return [daemon.client().person(f"team-{name}")["state"] for name in ("ann", "bob", "cy", "eve")]

    assert states() == ["suspended", "active", "suspended", "active"]
    for label, result in {"Restore": "Restored 2 people", "Remove": "Removed 3 people"}.items():
        button(selection, label).click()
        button(dialog, label).click()
        expect(page.locator(".toast")).to_have_text(result)
    assert states() == ["removed", "removed", "removed", "active"]


def test_a_pasted_class_is_checked_first_and_its_tokens_survive_a_partial_failure(daemon, page):
    add(daemon, "known")
    sign_in(page, daemon, "admin", "/people", user="eve")
    button(page, "Add a class").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Class list").fill(f"dana\nDana\nAda Lovelace\nann#2\n{MARKUP}")
    expect(dialog).to_contain_text("Correct 4 lines")
    expect(dialog.get_by_label("Preview")).to_contain_text(MARKUP)
    expect(button(dialog, "Check the names")).to_be_disabled()

    dialog.get_by_label("Class list").fill('\ufeffName\t\r\n"dana",\r\nknown\r\n\r\nfinn\r\ngus@example.org\r\n')
    dialog.get_by_label("GPU-hours per month").fill("20")
    button(dialog, "Check the names").click()
    expect(button(dialog, "Add 4 people")).to_be_disabled()
    dialog.get_by_label("known is the same person").check()
    expect(dialog).to_contain_text("No node has a Unix account for dana, finn, gus@example.org.")
    dialog.get_by_label("Let the nodes create the missing Unix accounts").check()
    expect(dialog).not_to_contain_text("No node has a Unix account")
    refuse(page, "/v1/tokens", user="finn")
    refuse(page, "/v1/policy", owner="known")
    button(dialog, "Add 4 people").click()
    logins = region(page, "Logins for the class")
    expect(logins).to_contain_text("Added 3 of 4 people. It failed for finn. The limits of 1 person could not be set.")

    button(logins, "Done").click()
    expect(dialog).to_contain_text("Discard the tokens?")
    page.keyboard.press("Escape")
    follow(page, "Nodes")
    follow(page, "People")
    with page.expect_download() as download:
        button(logins, "Download CSV").click()
    rows = list(csv.DictReader(download.value.path().read_text().splitlines()))
    assert [row["name"] for row in rows] == ["dana", "known", "gus@example.org"]
    assert rows[0]["sign_in_at"] == address_of(daemon)
    assert gl.connect(daemon.url, token=rows[0]["token"]).whoami()["name"] == "dana"
    assert limits_of(daemon, "dana") == {"gpu_hours_per_month": 20}
    assert daemon.call("GET", "/v1/policy")["create_accounts"]
    button(logins, "Done").click()
    expect(logins).to_be_hidden()


def test_the_page_reads_a_class_list_as_the_command_does(daemon, page):
    page.goto(address_of(daemon))
    for text, expected in CLASS_LISTS.items():
        lines = page.evaluate("async (text) => (await import('/ui/static/class_list.js')).readClassList(text)", text)
        people = [(line["name"], line["isSame"]) for line in lines if "name" in line]
        assert (None if any("problem" in line for line in lines) else people) == expected, text


def test_the_last_day_ends_only_the_newcomers_and_a_removal_lists_what_it_affects(daemon, page):
    add(daemon, "term-tutor", days=3650)
    add(daemon, "term-guest")
    guests_end = daemon.client().set_end_date("term-guest", "+2d")["end_date_utc"]
    sign_in(page, daemon, "admin", "/people?q=term-", user="eve")
    button(page, "Add a class").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Class list").fill("Email\nterm-ann\nterm-tutor same\nterm-guest same\nterm-bob")
    year = date.today().year + 1
    dialog.get_by_label("Last day").fill(f"{year}-06-30")
    button(dialog, "Check the names").click()
    expect(dialog).to_contain_text("term-tutor (no end date), term-guest (")
    assert serious_findings(page) == []
    button(dialog, "Add 4 people").click()
    expect(row_of(page, "term-bob")).to_contain_text(f"until 30 Jun {year}")
    ann, tutor, guest = (daemon.client().person(f"term-{name}") for name in ("ann", "tutor", "guest"))
    assert ann["end_date_utc"] == ann["logins"][0]["expires_at_utc"]
    assert (tutor["end_date_utc"], guest["end_date_utc"]) == (None, guests_end)

    token = daemon.call("POST", "/v1/tokens", {"role": "submit", "user": "term-ann"})["token"]
    client = gl.connect(daemon.url, token=token)
    train = client.submit(gl.batch(["sleep", "600"], name="train", gpus=1))
    daemon.wait_job(train.id, lambda status: status["state"] == "running")
    client.submit_document(gl.batch(["true"], name="queued", gpus=1))
    client.schedule(gl.batch(["true"], name="nightly"), "@yearly")
    button(page, "Default limits").click()
    dialog.get_by_label("GPUs at a time").fill("0.5")
    expect(dialog).to_contain_text("1 waiting job of term-ann cannot start")
    button(dialog, "Close").click()
    choose(row_of(page, "term-ann"), "Suspend")
    expect(dialog.get_by_label("These jobs go on")).to_have_text("train")
    button(dialog, "Close").click()
    choose(row_of(page, "term-ann"), "End date")
    expect(dialog.get_by_label("These schedules skip")).to_have_text("nightly")
    button(dialog, "Close").click()
    for name in ("term-ann", "term-bob"):
        page.get_by_label(f"Select {name}").check()
    button(page.get_by_role("group", name="Selection"), "Remove").click()
    expect(dialog.get_by_label("These jobs are held")).to_have_text("term-ann: queued")
    expect(dialog.get_by_label("These jobs go on")).to_have_text("term-ann: train")
    expect(dialog.get_by_label("These tokens end").get_by_role("listitem")).to_have_count(2)
    expect(dialog).not_to_contain_text("notebook")
    assert serious_findings(page) == []
    button(dialog, "Remove").click()
    expect(dialog).to_be_hidden()
    follow(page, "Overview")
    expect(region(page, "Problems")).to_contain_text("train holds 1 GPU, but term-ann was removed")
    assert serious_findings(page) == []


def test_a_person_whose_only_token_was_revoked_is_not_shown_as_active(daemon, page):
    add(daemon, "revoked-ann", max_gpus=1)
    [login] = daemon.client().person("revoked-ann")["logins"]
    daemon.client().revoke_token(login["id"])
    sign_in(page, daemon, "admin", "/people?q=revoked-", user="eve")
    expect(row_of(page, "revoked-ann")).to_contain_text("no login")
