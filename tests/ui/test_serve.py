"""From the form to a chat and a working key, in Chromium."""

import os
import re
import shlex
import subprocess
from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.fakes.hub import FakeHub, chat_model
from tests.ui.browser import sign_in
from tests.ui.steps import CHAT_ENGINE, follow, last_answer, region, say

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 1\n'
HUB_TOKEN = "hf_secret_of_the_test"


def test_a_gated_model_is_served_with_a_wrong_argument_corrected_and_used(page, make_daemon, tmp_path):
    (programs := tmp_path / "programs").mkdir()
    refusal = 'case "$*" in *--wrong*) echo "vllm: error: unrecognized arguments: --wrong"; exit 2;; esac'
    (programs / "vllm").write_text(f"#!/bin/sh\n{refusal}\nNOTES={programs} exec {shlex.join(CHAT_ENGINE)}\n")
    (programs / "vllm").chmod(0o755)
    with closing(FakeHub()) as hub:
        hub.add("org/gated", chat_model(), token=HUB_TOKEN)
        env = hub.env(tmp_path / "hf") | {"PATH": f"{programs}:{os.environ['PATH']}"}
        daemon = make_daemon(config=GPU, env=env).start()
        sign_in(page, daemon, "submit", "/models", user="alice")
        form = region(page, "Serve a model")
        expect(form.locator(".suggestion").last).to_contain_text(re.compile("Qwen/Qwen3-8B.*1 × Test"))
        assert hub.requests == 0

        def plan(arguments):
            page.get_by_label("Model", exact=True).fill("org/gated")
            page.get_by_label("Who may use it").select_option("All who can sign in")
            page.get_by_label("Engine arguments").fill(arguments)
            page.get_by_role("button", name="Plan").click()

        page.get_by_text("More options").click()
        page.get_by_label("Model", exact=True).fill("/srv/models/own.gguf")
        page.keyboard.press("Enter")
        expect(form.get_by_role("alert")).to_contain_text("gpulayer serve PATH")
        plan("--wrong")
        expect(form.get_by_role("alert")).to_contain_text("gated")
        page.get_by_label("Hugging Face token").fill(HUB_TOKEN)
        plan("--wrong")
        expect(form.locator(".copyable code")).to_have_text("gpulayer serve org/gated --update --shared -- --wrong")
        expect(page.get_by_label("Hugging Face token")).to_have_value("")
        page.get_by_role("button", name="Serve", exact=True).click()
        expect(region(page, "Progress")).to_contain_text("unrecognized arguments: --wrong")
        expect(region(page, "Progress").get_by_role("alert")).to_contain_text("failed to start")

        follow(page, "Models")
        expect(page.get_by_label("Hugging Face token")).to_have_attribute("placeholder", "saved")
        page.get_by_text("More options").click()
        page.get_by_label("Settings to reset").fill("engine.wrong")
        plan("--seed '1 2'")
        page.get_by_role("button", name="Update gated").click()
        say(page, "Hello")
        expect(last_answer(page)).to_contain_text("Hello1 token")

    spec = daemon.call("GET", "/v1/jobs/gated/spec")
    assert (spec["shared"], spec["command"][-2:], HUB_TOKEN in str(spec)) == (True, ["--seed", "1 2"], False)
    settings = region(page, "Use it in a client")
    expect(settings).to_contain_text("export OPENAI_BASE_URL")
    exports, _, curl = settings.locator("details code").all_text_contents()
    assert "Hello!" in subprocess.check_output(["sh", "-c", f"{exports}; {curl} -sf"], env=daemon.env, text=True)


@pytest.mark.full
def test_the_form_names_what_the_engine_lacks(page, make_daemon, tmp_path):
    with closing(FakeHub()) as hub:
        hub.add("org/chat", chat_model())
        sign_in(page, make_daemon(env=hub.env(tmp_path / "hf")).start(), "submit", "/models", user="alice")
        page.get_by_label("Model", exact=True).fill("org/chat")
        page.get_by_role("button", name="Plan").click()
        expect(region(page, "Serve a model")).to_contain_text("ignores a JSON schema in response_format")
