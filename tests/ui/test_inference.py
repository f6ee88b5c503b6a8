"""The playground, the keys, the usage and the routes in Chromium, as a user who owns a private model."""

import csv
import io
import re
import time

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from tests.integration.daemon import wait_for
from tests.integration.inference import ENGINE, ENV
from tests.integration.traffic import SERVER
from tests.ui.browser import relay, sign_in
from tests.ui.steps import MARKUP, MARKUP_IN_MARKDOWN, act, assert_shows_markup_as_text, follow, region


def edit_key(page, daemon, key):
    page.get_by_role("button", name="Edit").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Label", exact=True).fill("laptop")
    dialog.get_by_label("Requests per minute").fill("60")
    dialog.get_by_label("Token budget", exact=True).fill("")
    command = f"gpulayer token update {key} --label laptop --rpm 60 --budget 0"
    expect(dialog.locator("code")).to_have_text(command)
    dialog.get_by_role("button", name="Save").click()
    expect(dialog).to_be_hidden()
    edited = daemon.client().tokens()[-1]
    limits = edited["limits"]
    assert (edited["label"], limits["requests_per_minute"], limits["budget_tokens"]) == ("laptop", 60, 0)
    assert daemon.cli(*command.split()[1:]).returncode == 0
    assert daemon.client().tokens()[-1] == edited


def test_an_owner_chats_makes_a_key_and_opens_a_private_service(make_daemon, page):
    daemon = make_daemon().start()
    for name in ("llm", "canary"):
        daemon.submit(ENGINE, name=name, model=f"org/{name}", env=ENV | {"SAY": MARKUP_IN_MARKDOWN}, private=True)
    daemon.submit(SERVER, name="web", expose=True, private=True)
    for name in ("llm", "canary", "web"):
        daemon.wait_ready(name)
    daemon.client().set_route("chat", {"llm": 3, "canary": 1})
    daemon.client().schedule(gl.batch(["true"]), "@yearly")
    with relay(daemon) as served:
        page.goto(served["link"])
        follow(page, "Jobs")
        expect(region(page, "Schedules")).to_contain_text("@yearly UTC")
        follow(page, "Models")
        expect(region(page, "Routes")).to_contain_text("25%")

        wait_for(lambda: time.time() % 3600 < 3570, 40)  # the legend of History has only the current hour
        follow(page, "Playground")
        page.get_by_role("combobox").select_option("org/llm")
        page.get_by_label("Message").fill("Hello")
        page.keyboard.press("Enter")
        expect(page.get_by_role("log")).to_contain_text("3 tokens, the first after")
        assert_shows_markup_as_text(page, page.get_by_role("log"))
        expect(region(page, "Use it in a client")).to_contain_text('model="org/llm"')
        page.get_by_text("Settings", exact=True).click()
        page.get_by_label("Key", exact=True).fill("gpl_wrong")
        page.get_by_label("Message").fill("Again")
        page.keyboard.press("Enter")
        expect(region(page, "Chat").get_by_role("alert")).to_contain_text("key is unknown")

        wait_for(lambda: daemon.client().token_usage()["rows"])
        follow(page, "Models")
        follow(page, "Requests")
        expect(region(page, "Requests")).to_contain_text("llm.0")
        page.get_by_label("Search").fill("refused")
        expect(region(page, "Requests")).to_contain_text("invalid_api_key")
        expect(region(page, "Requests")).to_contain_text("127.0.0.1")
        expect(region(page, "Requests")).not_to_contain_text("llm.0")
        follow(page, "Token usage")
        expect(region(page, "History")).to_contain_text("org/llm 13")
        expect(region(page, "Tokens")).to_contain_text("org/llm")
        page.get_by_label("Group").select_option("By key")
        expect(region(page, "Tokens")).to_contain_text("playground (temporary)")
        with page.expect_download() as download:
            page.get_by_role("button", name="Download CSV").click()
        printed = daemon.cli("usage", "--tokens", "--by", "owner,key", "--csv").stdout
        # The last two columns are GPU-hours, which grow with time.
        exported, expected = (
            [row[:-2] for row in csv.reader(io.StringIO(text))] for text in (download.value.path().read_text(), printed)
        )
        assert (exported, len(exported)) == (expected, 2)

        follow(page, "Keys")
        page.get_by_label("Label", exact=True).fill(MARKUP)
        page.get_by_text("Limits", exact=True).first.click()
        page.get_by_label("Token budget", exact=True).fill("5000")
        page.get_by_label("Open management paths").check()
        page.get_by_role("button", name="Create").click()
        expect(region(page, "Keys")).to_contain_text("manages")
        expect(region(page, "Create a key")).to_contain_text("gpl_")
        expect(region(page, "Keys")).to_contain_text("0 of 5,000 this month")
        assert_shows_markup_as_text(page, region(page, "Keys"))
        page.get_by_role("searchbox").fill("ONERROR")
        expect(region(page, "Keys").locator("tbody tr")).to_have_count(1)
        key = daemon.client().tokens()[-1]["id"]
        edit_key(page, daemon, key)
        page.get_by_role("searchbox").fill("laptop")
        act(page, "Revoke", f"gpulayer token revoke {key}", within=region(page, "Keys"))
        expect(region(page, "Keys")).to_contain_text("No key matches.")

        follow(page, "Served")
        row = region(page, "Served models").get_by_role("row").filter(has_text="org/canary")
        act(page, "Share", "gpulayer job update canary --shared --unset private", within=row)
        assert daemon.job("canary")["gateway"]["shared"]
        assert daemon.cli("job", "update", "llm", "--shared", "--unset", "private").returncode == 0
        assert daemon.cli("job", "update", "llm", "--unset", "shared").returncode == 0

        page.goto(f"{served['url']}/jobs/web")
        with page.context.expect_page() as opened:
            page.get_by_role("button", name="Open").click()
        expect(opened.value).to_have_url(re.compile(r"/s/web/$"))
        expect(opened.value.locator("body")).to_contain_text('"replica"')


@pytest.mark.full
def test_the_playground_shows_the_wait_for_a_stopped_model_and_its_page_the_wake(make_daemon, page, tmp_path):
    daemon = make_daemon().start()
    (gate := tmp_path / "gate").touch()
    command = ["sh", "-c", f'until test -e {gate}; do sleep 0.02; done; exec "$@"', "sh", *ENGINE]
    scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 0.5}
    daemon.submit(command, name="llm", model="org/llm", env=ENV, **scaling)
    daemon.wait_job("llm", lambda status: status["state"] == "idle" and not status["replicas"])
    gate.unlink()
    with relay(daemon) as served:
        page.goto(served["link"])
        follow(page, "Models")
        follow(page, "Playground")
        page.get_by_label("Message").fill("Hello")
        page.keyboard.press("Enter")
        expect(page.get_by_role("log")).to_contain_text("The model is starting. The expected wait is")
        gate.touch()
        expect(page.get_by_role("log")).to_contain_text("3 tokens")
        page.goto(f"{served['url']}/jobs/llm")
        expect(page.get_by_role("main")).to_contain_text("for the command to be ready")


@pytest.mark.full
def test_the_playground_says_where_to_paste_a_key(make_daemon, page):
    daemon = make_daemon().start()
    daemon.wait_ready(daemon.submit(ENGINE, name="llm", model="org/llm", env=ENV))
    sign_in(page, daemon, role="submit", user="alice")
    follow(page, "Models")
    follow(page, "Playground")
    page.get_by_label("Message").fill("Hello")
    page.keyboard.press("Enter")
    expect(region(page, "Chat").get_by_role("alert")).to_contain_text("field Key")
