"""Stopping, routing to and chatting with served models in Chromium, and what the page says when a request fails."""

import re

import pytest
from playwright.sync_api import expect

from tests.integration.daemon import Daemon, wait_for
from tests.ui.axe import serious_findings
from tests.ui.browser import sign_in
from tests.ui.steps import CHAT_ENGINE, act, follow, last_answer, region, say


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    started = Daemon(tmp_path_factory.mktemp("served"))
    env = {"NOTES": str(tmp_path_factory.mktemp("notes"))}
    try:
        started.start()
        started.submit(CHAT_ENGINE, name="pair", model="org/pair", env=env, replicas=2, spread="any")
        started.wait_ready(started.submit(CHAT_ENGINE, name="llm", model="org/llm", env=env))
        started.client().set_route("chat", {"llm": 3, "pair": 1})
        yield started
    finally:
        started.end()


def close(dialog):
    dialog.get_by_role("button", name="Close").click()
    expect(dialog).to_be_hidden()


def test_a_stopped_model_starts_with_the_replicas_that_it_had(daemon, page):
    sign_in(page, daemon, "admin", "/models")
    row = region(page, "Served models").get_by_role("row").filter(has_text="org/pair")
    act(page, "Stop", "gpulayer job scale pair 0", within=row)
    expect(row.locator(".badge").first).to_have_text("stopped")
    assert daemon.job("pair")["reason"]["hint"] == "resume it with `gpulayer job scale pair 2`"
    act(page, "Start", "gpulayer job scale pair 2", within=row)
    daemon.wait_job("pair", lambda status: status["ready"] == 2)

    follow(page, "org/pair")
    act(page, "Stop", "gpulayer job scale pair 0")
    expect(page.locator(".heading .badge").first).to_have_text("stopped")
    expect(page.locator(".heading").get_by_role("button", name="Start")).to_be_visible()
    assert serious_findings(page) == []
    act(page, "Start", "gpulayer job scale pair 2", within=page.locator(".hint"))
    daemon.wait_job("pair", lambda status: status["ready"] == 2)


def test_changes_that_affect_a_route_or_a_key_warn_first(daemon, page):
    key = daemon.call("POST", "/v1/tokens", {"role": "invoke", "label": "laptop"})
    dialog = page.get_by_role("dialog")
    sign_in(page, daemon, "admin", "/models")
    expect(region(page, "Routes")).to_contain_text("all requests to each target")
    page.get_by_role("button", name="Add a route").click()
    for name, warning in {"chat": "replaces the existing route chat", "org/llm": "then follow this route"}.items():
        dialog.get_by_label("Name", exact=True).fill(name)
        expect(dialog).to_contain_text(warning)
    assert serious_findings(page) == []
    dialog.get_by_label("Name", exact=True).fill("new")
    expect(dialog.locator(".notice")).to_have_count(0)
    close(dialog)

    follow(page, "org/llm")
    page.get_by_role("button", name="Cancel job").click()
    expect(dialog.get_by_role("listitem")).to_have_text(["chat"])
    close(dialog)

    follow(page, "Models")
    follow(page, "Keys")
    page.get_by_role("row").filter(has_text=key["id"]).get_by_role("button", name="Edit").click()
    dialog.get_by_label("Models, with commas").fill("chat, org/lmm")
    expect(dialog.locator(".notice")).to_have_text("You have no model or route named org/lmm. Check the spelling.")
    assert serious_findings(page) == []


def test_each_model_has_its_conversation_and_a_revoked_key_keeps_its_label(daemon, page):
    sign_in(page, daemon, "admin", "/models/playground?model=org/llm")
    say(page, "The beginning[hold]")
    expect(last_answer(page)).to_contain_text("The beginning")
    region(page, "Chat").get_by_role("button", name="Stop").click()
    say(page, "Second")
    expect(last_answer(page)).to_contain_text("Second")
    expect(page.locator(".turn.assistant").first).to_contain_text("You stopped this answer.")
    assert serious_findings(page) == []

    follow(page, "Models")
    follow(page, "org/pair")
    expect(page.get_by_role("log")).to_have_text("Ask org/pair anything.")
    follow(page, "Playground")
    page.get_by_role("combobox").select_option("org/llm")
    expect(page.locator(".turn.assistant")).to_have_count(2)

    (row,) = wait_for(lambda: daemon.call("GET", "/v1/usage/tokens?by=key")["rows"])
    daemon.client().revoke_token(row["key"])
    follow(page, "Models")
    follow(page, "Token usage")
    page.get_by_label("Group").select_option("By key")
    expect(region(page, "Tokens")).to_contain_text(f"playground (temporary) {row['key']}")
    stranger = daemon.call("POST", "/v1/tokens", {"role": "user", "user": "bob"})["token"]
    response = page.request.get(
        page.url.split("/ui")[0] + "/v1/usage/tokens?by=key", headers={"Authorization": f"Bearer {stranger}"}
    )
    assert [each["label"] for each in response.json()["rows"]] == [None]


def test_a_failed_request_is_not_shown_as_an_empty_list(daemon, page):
    routes = re.compile("/v1/routes$")
    page.route(routes, lambda route: route.abort())
    sign_in(page, daemon, "admin", "/models")
    expect(region(page, "Routes")).to_contain_text("Not known, because a request has failed.")
    expect(page.locator(".banner")).to_contain_text("This page may be incomplete")
    assert serious_findings(page) == []
    follow(page, "Nodes")
    expect(page.locator(".banner")).to_be_empty()
    follow(page, "Models")
    expect(page.locator(".banner")).to_contain_text("This page may be incomplete")

    page.unroute(routes)
    expect(region(page, "Routes")).to_contain_text("chat")
    expect(page.locator(".banner")).to_be_empty()
    expect(page.get_by_text("No node has weights.")).to_be_visible()
