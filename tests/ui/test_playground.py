"""The playground in Chromium, for people who neither own a model nor have a key."""

import base64
import json
import os
import re
import shlex
import struct
import zlib

import pytest
from playwright.sync_api import expect

from gpulayer.model.serving.plan_record import VARIABLE, PlanRecord
from tests.integration.daemon import Daemon, wait_for
from tests.serving import tool_calls
from tests.serving.models import llama_server
from tests.ui.browser import address_of, sign_in
from tests.ui.steps import (
    CHAT_ENGINE,
    MARKUP,
    MARKUP_IN_MARKDOWN,
    assert_shows_markup_as_text,
    follow,
    last_answer,
    region,
    say,
)


@pytest.fixture(scope="module")
def notes(tmp_path_factory):
    return tmp_path_factory.mktemp("notes")


@pytest.fixture(scope="module")
def daemon(tmp_path_factory, notes):
    started = Daemon(tmp_path_factory.mktemp("playground"))
    try:
        started.start()
        started.submit(CHAT_ENGINE, name="closed", model="org/closed", env={"NOTES": str(notes)})
        started.wait_ready(
            started.submit(CHAT_ENGINE, name="llm", model="org/llm", env={"NOTES": str(notes)}, shared=True)
        )
        yield started
    finally:
        started.end()


def last_request(notes):
    return json.loads((notes / "request.json").read_text())


def keys_of(daemon, name):
    return [each["id"] for each in daemon.client().tokens() if each["role"] == "invoke" and each["user"] == name]


def refusals_of(page):
    refused = []
    page.on("response", lambda response: response.status >= 400 and refused.append(response.url))
    return refused


def noise_png(width, height):
    """No compression makes this picture small."""

    def chunk(kind, content):
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))

    rows = b"".join(b"\0" + os.urandom(3 * width) for _ in range(height))
    header = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    content = (
        b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows, 0)) + chunk(b"IEND", b"")
    )
    return {"name": "noise.png", "mimeType": "image/png", "buffer": content}


@pytest.mark.full
def test_a_consumer_lands_in_the_chat_and_makes_no_request_that_is_refused(page, daemon):
    assert daemon.cli("policy", "set", "--owner", "carol", "--daily-budget", "1000", "--rpm", "600").returncode == 0
    refused = refusals_of(page)
    sign_in(page, daemon, "consumer", user="carol")
    expect(page.get_by_label("Message")).to_be_focused()
    page.keyboard.type("**Hello**\n")
    expect(last_answer(page).locator("strong")).to_have_text("Hello")
    expect(page.get_by_label("Model", exact=True).locator("option")).to_have_text(["org/llm"])
    expect(page.get_by_role("navigation", name="Sections").get_by_role("link")).to_have_text(
        ["Playground", "Keys", "Usage", "Requests"]
    )
    wait_for(lambda: any(row["owner"] == "carol" for row in daemon.client().token_usage()["rows"]))

    follow(page, "Keys")
    expect(region(page, "Your token budget")).to_contain_text("988 of 1,000 tokens left")
    page.get_by_role("button", name="Create").click()
    expect(region(page, "Create a key")).to_contain_text("The key opens org/llm.")
    expect(region(page, "Keys").get_by_role("button", name="Edit", disabled=False)).to_have_count(2)
    follow(page, "Usage")
    expect(region(page, "Tokens").locator("tbody tr")).to_have_text([re.compile("carol.*org/llm.*12$")])
    expect(region(page, "Tokens")).not_to_contain_text("GPU-hours")
    follow(page, "Requests")
    page.goto(f"{address_of(daemon)}/nodes")
    expect(page.get_by_label("Message")).to_be_focused()
    assert refused == []


@pytest.mark.full
def test_the_cluster_view_shows_the_limits_of_models_and_those_of_a_newer_leader(page, daemon):
    def with_new_limit(route):
        policy = route.fetch().json()
        policy["owners"]["ivan"]["max_new_things"] = 7
        route.fulfill(json=policy)

    assert daemon.cli("policy", "set", "--owner", "ivan", "--daily-budget", "2000", "--rpm", "30").returncode == 0
    page.route("**/v1/policy*", with_new_limit)
    sign_in(page, daemon, "read", "/cluster")
    limits = region(page, "Limits of owners")
    expect(limits.locator("th")).to_have_text(["Owner", "Requests/min", "Tokens/day", "max new things"])
    expect(limits.get_by_role("row").filter(has_text="ivan").locator("td")).to_have_text(["ivan", "30", "2,000", "7"])
    expect(region(page, "Retention")).to_contain_text("stay until somebody deletes them")


@pytest.mark.full
def test_a_newcomer_starts_with_a_model_that_chats(page, daemon, notes):
    plan = PlanRecord(request="", model="a/embedder", engine="embed", task="embedding", sources=(), scaling={})
    env = {"NOTES": str(notes), VARIABLE: plan.encoded()}
    job = daemon.submit(CHAT_ENGINE, name="embedder", model="a/embedder", env=env, shared=True)
    try:
        daemon.wait_ready(job)
        sign_in(page, daemon, "consumer", user="newcomer")
        expect(page.get_by_label("Model", exact=True).locator("option")).to_have_count(2)
        expect(page.get_by_label("Model", exact=True)).to_have_value("org/llm")
    finally:
        daemon.cancel(job)


def test_a_users_answer_continues_in_another_view_and_ends_with_the_sign_out(page, daemon, notes):
    sign_in(page, daemon, "user", user="alice")
    follow(page, "Playground")
    expect(page.get_by_label("Message")).to_be_focused()
    say(page, f"{MARKUP_IN_MARKDOWN}\n\n```sh\nfirst[hold] second\n```")
    expect(last_answer(page).locator("pre")).to_have_text("first")
    follow(page, "Jobs")
    (notes / "gate").touch()
    follow(page, "Playground")
    expect(last_answer(page).locator("pre")).to_have_text("first second")
    assert_shows_markup_as_text(page, last_answer(page))
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    last_answer(page).locator(".code").get_by_role("button", name="Copy").click()
    wait_for(lambda: page.evaluate("navigator.clipboard.readText()") == "first second")

    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("API token").fill(daemon.call("POST", "/v1/tokens", {"role": "read"})["token"])
    with page.expect_event("load"):
        page.keyboard.press("Enter")
    follow(page, "Playground")
    expect(page.get_by_role("log")).to_have_text(re.compile(r"^Ask \S+ anything\.$"))
    wait_for(lambda: not keys_of(daemon, "alice"))


@pytest.mark.full
def test_the_playgrounds_key_is_kept_replaced_and_never_piles_up(page, daemon):
    def chat(text):
        say(page, text)
        expect(last_answer(page)).to_contain_text(f"{text}1 token")
        return keys_of(daemon, "dave")

    sign_in(page, daemon, "consumer", user="dave")
    first = chat("one")
    page.reload()
    assert chat("two") == first
    daemon.request("DELETE", f"/v1/tokens/{first[0]}")
    wait_for(lambda: "unknown" in daemon.request("POST", "/v1/chats", probe_with(page))[1].decode())
    assert len(second := chat("three")) == 1
    assert second != first
    for number in range(4):
        page.evaluate("sessionStorage.removeItem('gpulayer.playground-key')")  # as in a new tab
        keys = chat(f"tab {number}")
    assert len(keys) == 3


@pytest.mark.full
def test_a_message_that_is_typed_and_sent_within_one_frame_leaves_the_box(page, daemon):
    sign_in(page, daemon, "consumer", user="gina")
    page.get_by_label("Message").evaluate("""(box) => {
      box.value = "Hello";
      box.dispatchEvent(new Event("input"));
      box.form.requestSubmit();
    }""")
    expect(last_answer(page)).to_contain_text("Hello1 token")
    assert page.get_by_label("Message").input_value() == ""


def probe_with(page):
    key = page.evaluate("JSON.parse(sessionStorage.getItem('gpulayer.playground-key')).token")
    return {"model": "org/llm", "messages": [{"role": "user", "content": "a"}], "key": key}


def test_reasoning_and_tool_calls_are_shown_and_results_are_sent(page, daemon, notes):
    sign_in(page, daemon, "consumer", user="erin")
    with_field = json.dumps([{"reasoning_content": "Hmm."}, {"content": "Yes.", "finish_reason": "length"}])
    for count, text in enumerate(("<think>\nHmm.\n</think>\n\nYes.", "Hmm.\n</think>\nYes.", with_field), 1):
        say(page, text)
        expect(page.locator(".reasoning .markdown")).to_have_text(["Hmm."] * count)
        expect(page.locator(".assistant > .markdown")).to_have_text(["Yes."] * count)
    expect(last_answer(page)).to_contain_text("cut off")

    page.get_by_text("Settings", exact=True).click()
    page.get_by_role("button", name="Insert an example tool").click()
    calls = [
        {"index": 0, "id": "a", "function": {"name": "get_weather", "arguments": '{"city":'}},
        {"index": 0, "function": {"arguments": '"Oslo"}'}},
        {"index": 1, "id": "b", "function": {"name": "other", "arguments": MARKUP}},
    ]
    say(page, json.dumps([{"tool_calls": [each]} for each in calls]))
    expect(last_answer(page).locator("pre")).to_have_text(['{ "city": "Oslo" }', MARKUP])
    say(page, "cold", "Result of get_weather")
    say(page, "done", "Result of other")
    expect(last_answer(page)).to_contain_text("done1 token")
    sent = last_request(notes)
    *_, answer, first, second = sent["messages"]
    assert (sent["tools"][0]["function"]["name"], sent["messages"][1]["content"]) == ("get_weather", "Yes.")
    assert answer["tool_calls"][0]["function"] == {"name": "get_weather", "arguments": '{"city":"Oslo"}'}
    assert [(each["tool_call_id"], each["content"]) for each in (first, second)] == [("a", "cold"), ("b", "done")]


@pytest.mark.full
def test_large_images_are_scaled_down_and_the_oldest_make_room(page, daemon, notes):
    sign_in(page, daemon, "consumer", user="fred")
    chooser, picture = page.get_by_label("Add an image"), noise_png(800, 600)
    chooser.set_input_files({"name": "notes.png", "mimeType": "image/png", "buffer": b"text"})
    expect(region(page, "Chat").get_by_role("alert")).to_contain_text("read notes.png as an image")
    for text in ("first", "second"):
        chooser.set_input_files([picture] * 3)
        expect(page.get_by_role("button", name="Remove noise.png")).to_have_count(3)
        say(page, text)
        expect(last_answer(page)).to_contain_text(text)
    expect(last_answer(page)).to_contain_text("earliest images were left out")
    expect(page.get_by_role("log").get_by_role("img")).to_have_count(6)
    first, _, second = (each["content"] for each in last_request(notes)["messages"])
    assert (first, [each["type"] for each in second]) == ("[an image was here] first", [*["image_url"] * 3, "text"])
    assert base64.b64decode(second[0]["image_url"]["url"].removeprefix("data:image/jpeg;base64,"))[:2] == b"\xff\xd8"


def test_a_prompt_that_leaves_the_cluster_is_marked_before_and_after(page, daemon):
    url = f"http://{daemon.replica('closed')['endpoint']}/v1"
    assert daemon.cli("route", "set", "outside", url, "--shared").returncode == 0
    try:
        sign_in(page, daemon, "user", "/models", user="hana")
        expect(region(page, "Routes")).to_contain_text(f"outside shared100%{url} outside the cluster")
        follow(page, "Playground")
        say(page, "Here")
        expect(last_answer(page)).to_have_text(re.compile("^org/llmHere1 token"))
        page.get_by_label("Model", exact=True).select_option("outside")
        expect(region(page, "Chat").locator("header")).to_contain_text("prompts may leave the cluster")
        say(page, "There")
        expect(last_answer(page)).to_have_text(re.compile("^outsideleft the clusterThere1 token"))
    finally:
        daemon.client().remove_route("outside")


def test_the_relay_takes_no_address_as_an_image(daemon):
    message = {"role": "user", "content": "a", "images": ["http://127.0.0.1/a.png"]}
    assert daemon.request("POST", "/v1/chats", {"model": "org/llm", "messages": [message]})[0] == 400


@pytest.mark.full
def test_a_person_without_a_model_is_told_what_to_do_until_one_is_shared(page, make_daemon, notes):
    daemon = make_daemon().start()
    daemon.submit(CHAT_ENGINE, name="llm", model="org/llm", env={"NOTES": str(notes)})
    sign_in(page, daemon, "consumer", user="carol")
    expect(page.get_by_role("main")).to_contain_text("Ask an admin or a model's owner to share one")
    follow(page, "Keys")
    page.get_by_role("button", name="Create").click()
    expect(region(page, "Create a key").locator(".notice.warn")).to_be_visible()
    assert daemon.cli("job", "update", "llm", "--shared").returncode == 0
    follow(page, "Playground")
    say(page, "Hello")
    expect(last_answer(page)).to_contain_text("Hello1 token")


@pytest.mark.full
def test_llama_server_calls_a_tool_and_reads_its_result(page, make_daemon, tmp_path):
    (tmp_path / "template").write_text(tool_calls.TEMPLATE)
    *shell, script = llama_server().command()
    script += f" -n 40 --jinja --chat-template-file {shlex.quote(str(tmp_path / 'template'))}"
    daemon = make_daemon().start()
    daemon.wait_ready(daemon.submit([*shell, script], name="llm", model="smol", check={"path": "/health"}, shared=True))
    sign_in(page, daemon, "consumer", user="carol")
    page.get_by_text("Settings", exact=True).click()
    tool = {"type": "function", "function": {"name": "weather", "description": "", "parameters": tool_calls.SCHEMA}}
    page.get_by_label("Tools").fill(json.dumps([tool]))
    say(page, tool_calls.QUESTION["content"])
    expect(last_answer(page).locator(".code")).to_contain_text(re.compile('Calls weather.*"city": "Paris"', re.DOTALL))
    say(page, "sunny", "Result of weather")
    expect(page.locator(".turn.assistant").nth(1)).to_contain_text("the first after")

    # This model cannot see, and the engine's own error says so.
    page.get_by_role("button", name="New chat").click()
    page.get_by_label("Add an image").set_input_files(noise_png(8, 8))
    expect(page.get_by_role("button", name="Remove noise.png")).to_be_visible()
    say(page, "What is this?")
    expect(region(page, "Chat").get_by_role("alert")).to_contain_text(
        re.compile("take no images.*image input is not supported")
    )
