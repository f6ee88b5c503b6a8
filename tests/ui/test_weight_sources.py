"""The training that a model's weights have come from, and an update that is missing."""

import os
import shlex

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from tests.fakes.hub import chat_model
from tests.serving.trainings import training
from tests.serving.weight_jobs import GPU
from tests.ui.browser import address_of, sign_in
from tests.ui.steps import CHAT_ENGINE, act


def test_a_model_names_its_training_and_its_old_weights_can_be_kept(page, make_daemon, tmp_path):
    (programs := tmp_path / "programs").mkdir()
    (programs / "vllm").write_text(f"#!/bin/sh\nNOTES={programs} exec {shlex.join(CHAT_ENGINE)}\n")
    (programs / "vllm").chmod(0o755)
    daemon = make_daemon(config=GPU, env={"PATH": f"{programs}:{os.environ['PATH']}", "UV_OFFLINE": "1"}).start()
    request = gl.model("train:out", name="tuned", update=True)
    training(daemon, tmp_path / "1", chat_model())()
    good = daemon.job("train")["id"]
    daemon.client().submit(request)
    daemon.wait_ended(daemon.batch(["true"], name="score", uses=["tuned"]))
    training(daemon, tmp_path / "2", chat_model())(3)
    with pytest.raises(gl.Refused):
        daemon.client().submit(request)

    sign_in(page, daemon, "admin", "/jobs/tuned")
    source = page.locator(f'div:has(> a[href$="{good}"])')
    expect(source).to_contain_text("train:out")
    notice = page.locator(".notice.warn", has_text="update")
    expect(notice).to_contain_text("Its update is missing, so it has its old weights: train failed")
    act(page, "Keep the old weights", "gpulayer model accept tuned", within=notice)
    expect(notice).to_be_hidden()
    assert daemon.job("tuned")["missing_update"] is None

    page.goto(f"{address_of(daemon)}/jobs/score")
    expect(source.locator("..")).to_have_text("got revision 1train:out")
    page.goto(f"{address_of(daemon)}/models")
    expect(source).to_contain_text("train:out")
