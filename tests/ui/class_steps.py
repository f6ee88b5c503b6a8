"""What an admin does in the dialog of a class."""

from playwright.sync_api import expect

from tests.ui import axe
from tests.ui.browser import DESKTOP, PHONE
from tests.ui.steps import follow


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def assert_accessible(page):
    if axe.SCRIPT.exists():
        assert axe.serious_findings(page) == []
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    page.set_viewport_size(DESKTOP)


def shown(day):
    """Return a day as the page writes it."""
    return f"{day.day} {day:%b %Y}".replace("Sep ", "Sept ")


def open_class(page, team):
    follow(page, "People")
    button(page, "Add a class").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Team", exact=True).fill(team)
    return dialog


def check_class(page, team, *names):
    button(page, "Add a class").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Class list").fill("\n".join(names))
    dialog.get_by_label("Team", exact=True).fill(team)
    button(dialog, "Check the names").click()
    return dialog


def confirm(page, label):
    expect(button(page.get_by_role("dialog"), label)).to_be_enabled()
    assert_accessible(page)
    button(page.get_by_role("dialog"), label).click()
    expect(page.get_by_role("dialog")).to_be_hidden()
