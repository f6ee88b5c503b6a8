"""A class whose members use single sign-on, in Chromium."""

from datetime import date, timedelta

from playwright.sync_api import expect

from tests.sign_in.provider import ask
from tests.ui.browser import sign_in
from tests.ui.class_steps import button, check_class, confirm, open_class, shown
from tests.ui.steps import region, row_of

LAST_DAY = date.today() + timedelta(days=200)


def test_a_class_gets_its_limits_and_last_day_without_tokens_also_before_a_first_sign_in(daemon, provider, page):
    def student(name):
        return provider.sign_in(daemon, provider.account(name, groups=["research"]))

    student("ann")
    sign_in(page, daemon, "admin", "/people", user="eve")
    expect(row_of(page, "ann@sso")).to_be_visible()
    dialog = check_class(page, "ml-101", "ann@example.com")
    expect(dialog).to_contain_text("For the same person, write ann@sso.")
    expect(button(dialog, "Add 1 person")).to_be_visible()
    dialog.get_by_label("Class list").fill("ann@sso\nlate@sso")
    dialog.get_by_label("Last day").fill(str(LAST_DAY))
    dialog.get_by_label("GPUs at a time").fill("1")
    button(dialog, "Check the names").click()
    expect(dialog).to_contain_text("Keeping their own end date: ann@sso (no end date)")
    dialog.get_by_label("Also lock out ann@sso then").check()
    confirm(page, "Add 2 people")
    expect(row_of(page, "ann@sso")).to_contain_text(f"until {shown(LAST_DAY)}")
    expect(row_of(page, "ann@sso")).to_contain_text("in ml-101")
    expect(button(region(page, "Logins for the class"), "Download CSV")).to_be_hidden()
    assert daemon.client().person("ann@sso")["logins"] == []

    # A record under that name would give her the name late-2@sso, without the team and its limits.
    admin = daemon.client().create_token("admin", user="eve")["token"]
    for path, body in {"end-date": {"end_date_utc": 4e9}, "suspend": {}}.items():
        assert "has not signed in" in ask(daemon, "POST", f"/v1/people/late@sso/{path}", body, admin).text
    assert student("late")["name"] == "late@sso"
    assert daemon.client().person("late@sso")["max_gpus"] == 1

    open_class(page, "ml-101")
    expect(dialog.get_by_label("Last day", exact=True)).to_have_value(str(LAST_DAY))
    dialog.get_by_label("Last day", exact=True).fill(str(later_day := LAST_DAY + timedelta(days=30)))
    button(dialog, "Check the names").click()
    dialog.get_by_label("Also lock out late@sso then").check()
    confirm(page, "Update ml-101")
    for name in ("ann@sso", "late@sso"):
        expect(row_of(page, name)).to_contain_text(f"until {shown(later_day)}")
