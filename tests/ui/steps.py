"""What a person does on the page, and the text with which the tests try to inject markup."""

from pathlib import Path

from playwright.sync_api import expect

from tests.integration.programs import PYTHON
from tests.ui.browser import DESKTOP, PHONE

# Names of jobs and nodes can hold only letters, digits and hyphens.
MARKUP = "<img class=injected src=x onerror=alert(1)>'\"&amp;"
MARKUP_IN_MARKDOWN = MARKUP.replace("&", "&amp;")
CHAT_ENGINE = [*PYTHON, str(Path(__file__).with_name("chat_engine.py"))]


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def follow(page, name):
    page.get_by_role("link", name=name, exact=True).first.click()


def assert_shows_markup_as_text(page, where):
    expect(where).to_contain_text(MARKUP)
    assert page.locator(".injected").count() == 0
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    page.set_viewport_size(DESKTOP)


def choose(row, label):
    """Click an item in the menu of a person's row."""
    row.get_by_role("button", name="Actions for").click()
    row.get_by_role("menuitem", name=label, exact=True).click()


def act(page, label, command, *, value=None, within=None, menu_of=None, confirm=None):
    """Open an action's dialog, check its command, and confirm it."""
    if menu_of:
        choose(menu_of, label)
    else:
        (within or page.locator(".heading")).get_by_role("button", name=label, exact=True).click()
    dialog = page.get_by_role("dialog")
    if value is not None:
        dialog.get_by_role("spinbutton").fill(value)
    expect(dialog.locator("code")).to_have_text(command)
    dialog.get_by_role("button", name=confirm or label, exact=True).click()
    expect(dialog).to_be_hidden()


def say(page, text, label="Message"):
    """Send a message in the playground, once the previous answer is complete."""
    expect(page.get_by_role("button", name="Send")).to_be_enabled()
    page.get_by_label(label, exact=True).fill(text)
    page.keyboard.press("Enter")


def last_answer(page):
    return page.locator(".turn.assistant").last


def row_of(page, person):
    return region(page, "People").get_by_role("row").filter(has=page.get_by_role("link", name=person, exact=True))


def add_person(page, name, *, days, gpus):
    """Return the message to send to her, and the token in it."""
    page.get_by_role("button", name="Add a person").click()
    dialog = page.get_by_role("dialog")
    for label, value in {"Name": name, "Valid for days": days, "GPU quota": gpus}.items():
        dialog.get_by_label(label, exact=True).fill(str(value))
    dialog.get_by_role("button", name="Add", exact=True).click()
    message = region(page, f"Login for {name}").locator("code").inner_text()
    return message, next(word for word in message.split() if word.startswith("gpl_"))
