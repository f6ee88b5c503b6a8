"""`serve --update` and `route set --update` change only what they name, and a plain `serve` drops nothing."""

import json
import shlex

import pytest

import gpulayer as gl
from gpulayer.cli.serving.start import ModelStart
from tests.fakes.hub import chat_model, gguf
from tests.serving import tiny_model
from tests.serving.serve_command import chatty_engine
from tests.serving.tiny_model import pid_of, serve, spec_of

hub, node, shared_hub, shared_node = tiny_model.hub, tiny_model.node, tiny_model.shared_hub, tiny_model.shared_node
TEAM = ("--name", "llm", "--model", "m", "--min-replicas", "1", "--shared")


def update(node, *arguments, model="org/Tiny-1.5", code=0):
    done = node.cli("serve", model, "--update", *arguments)
    assert done.returncode == code, done.stderr
    return done


def settings(node, *more):
    spec = spec_of(node, "llm")
    return [spec["model"], spec["min_replicas"], spec["shared"], *(spec[key] for key in more)]


def run_restoring_command(node, stderr):
    [line] = [line for line in stderr.splitlines() if " --update" in line]
    words = shlex.split(line.partition("gpulayer ")[2])
    done = node.cli(*words)
    assert done.returncode == 0, done.stderr


def test_an_update_keeps_the_rest_and_a_repeat_that_would_drop_it_is_refused(node):
    serve(node, *TEAM, "--env", "A=hunter2")
    update(node, "--", "--seed", "7")
    assert "updating" not in update(node, model="m").stderr
    first = spec_of(node, "llm")
    assert (settings(node), first["command"][-2:], first["env"]["A"]) == ([["m"], 1, True], ["--seed", "7"], "hunter2")

    refused = serve(node, "--name", "llm", code=5).stderr
    omitted = refused.partition("omits: ")[2].splitlines()[0].split(", ")
    assert sorted(omitted) == ["engine.seed", "env.A", "min-replicas", "model", "shared"]
    assert ("hunter2" in refused, spec_of(node, "llm")) == (False, first)

    advised = shlex.split(refused.rpartition("or add ")[2].partition(" to remove")[0])
    serve(node, "--name", "llm", "--detach", *advised)
    assert settings(node) == [["org/Tiny-1.5"], 0, False]
    serve(node, "--name", "llm", "--detach")


def test_a_default_that_a_limit_has_lowered_is_no_dropped_option(node):
    owner = node.client().whoami()["name"]
    node.client().set_policy(limits={"max_stop_grace_seconds": 1}, owner=owner)
    try:
        for _ in range(2):
            serve(node, "--detach")
        assert (spec_of(node)["stop_grace_seconds"], spec_of(node)["revision"]) == (1, 1)
    finally:
        node.client().set_policy(limits={"max_stop_grace_seconds": None}, owner=owner)


def test_a_model_with_a_scale_down_delay_unloads(node):
    serve(node, "--scale-down-after", "1s")
    node.wait_job("tiny-1-5", lambda job: job["state"] == "idle")
    # A busy command may see no status between the start and this one.
    client = node.client()
    assert ModelStart(client, client.job("tiny-1-5")).until_ready(60)["state"] == "idle"


@pytest.mark.full
def test_a_flag_is_turned_off_or_unset_without_a_restart(node):
    serve(node, *TEAM, "--keep-warm=false")
    pid = pid_of(node, "llm")
    assert settings(node, "keep_warm") == [["m"], 1, True, False]
    update(node, "--shared=false", "--unset", "keep-warm")
    assert settings(node, "keep_warm") == [["m"], 1, False, True]
    assert node.cli("job", "update", "llm", "--keep-warm=false").returncode == 0
    assert "updating" not in update(node).stderr
    assert (spec_of(node, "llm")["keep_warm"], pid_of(node, "llm")) == (False, pid)
    assert "engine.sed" in update(node, "--unset", "engine.sed", code=2).stderr


def test_an_omitted_option_never_widens_access(node):
    serve(node, "--private", "--detach")
    assert "stays private" in serve(node, "--detach").stderr
    assert spec_of(node)["private"]
    node.client().submit(gl.model("org/Tiny-1.5", merge=True, public=True, env={"VLLM_API_KEY": "k"}))
    assert "env.VLLM_API_KEY" in serve(node, "--public", "--detach", code=5).stderr


@pytest.mark.full
def test_local_files_a_bundle_and_the_changes_of_job_update_are_kept(node, tmp_path):
    for name in ("tiny", "code"):
        (tmp_path / name).mkdir()
    for path, content in chat_model().items():
        (tmp_path / "tiny" / path).write_bytes(content)
    (tmp_path / "code" / "template").write_text("x")
    source, code = str(tmp_path / "tiny"), str(tmp_path / "code")
    serve(node, *TEAM, "--bundle", code, "--weights", code, "--", "--seed", "1", model=source)
    node.client().job("llm").update(env={"B": "2"}, memory="77MiB", priority=7, min_healthy=0)
    kept = ("weights", "bundle", "memory_mib", "priority")
    before = settings(node, *kept)
    assert "updating" not in update(node, model=source).stderr
    update(node, "--unset", "engine.seed", model=source)
    spec = spec_of(node, "llm")
    assert (settings(node, *kept), spec["env"]["B"], "--seed" in spec["command"]) == (before, "2", False)


@pytest.mark.full
@pytest.mark.parametrize("gpus", [(), ("--gpus", "0.75")])
def test_a_job_whose_record_is_of_the_previous_release_is_updated(node, gpus):
    serve(node, *TEAM, *gpus, "--", "--seed", "1")
    record = json.loads(spec_of(node, "llm")["env"]["SERVE_PLAN"])
    del record["given"]
    node.client().job("llm").update(env={"SERVE_PLAN": json.dumps(record)}, min_healthy=0)
    update(node, "--priority", "7")
    before = settings(node, "gpus", "priority")
    assert "--engine" in update(node, "--", "--seed", "2", code=5).stderr
    update(node, *chatty_engine(node.home), "--", "--seed", "2")
    spec = spec_of(node, "llm")
    assert (settings(node, "gpus", "priority"), spec["command"][4:]) == (before, ["--seed", "2"])
    assert ("gpus" in json.loads(spec["env"]["SERVE_PLAN"])["given"].get("named", {})) == bool(gpus)


@pytest.mark.full
def test_an_update_does_not_guess_between_two_copies_or_take_another_model(node, hub):
    hub.add("rival/Tiny-1.5", chat_model())
    serve(node, "--model", "a", "--detach")
    serve(node, "--model", "b", "--detach")
    assert "--name" in update(node, "--shared", code=5).stderr
    serve(node, "--update", "--detach", model="rival/Tiny-1.5")
    assert [spec_of(node, name)["revision"] for name in ("a", "b", "tiny-1-5")] == [1, 1, 1]


def test_a_route_keeps_what_an_update_omits(node):
    serve(node, *TEAM, "--detach")
    client, url = node.client(), f"{node.url}/v1"
    client.set_route("chat", "llm", fallbacks=url, shared=True, model="big")
    assert node.cli("route", "set", "chat", "--update", "--timeout", "9s").returncode == 0
    route = client.update_route("chat", "m")
    assert (route["shared"], route["urls"][0]["model"], route["urls"][0]["timeout_seconds"]) == (True, "big", 9)
    before = client.routes()
    run_restoring_command(node, node.cli("route", "set", "chat", "m").stderr)
    assert client.routes() == before
    route = client.update_route("chat", fallbacks=[], shared=False)
    assert (route["shared"], route["urls"]) == (False, [])
    client.remove_route("chat")


@pytest.mark.full
def test_a_quantization_is_kept_and_another_one_is_another_model(node, hub):
    hub.add("org/G", {"g-Q4_K_M.gguf": gguf(), "g-Q8_0.gguf": gguf()})
    options = ("--engine", "llama.cpp", "--setup", "sleep 600", "--detach")
    update(node, "--name", "llm", *options, model="org/G:Q8_0")
    before = settings(node, "weights")
    for temperature in ("1", "2"):
        update(node, "--detach", "--", "--temp", temperature, model="org/G")
    update(node, *options, model="org/G:Q4_K_M")
    assert (settings(node, "weights"), spec_of(node, "llm")["command"][-1]) == (before, "2")


@pytest.mark.full
def test_an_idle_model_answers_while_its_update_waits_for_a_gpu(node):
    serve(node, "--name", "llm", "--gpus", "0.5", "--scale-down-after", "1s", "--shared")
    node.wait_job("llm", lambda job: job["state"] == "idle")
    training = node.batch(["sleep", "600"], gpus=0.5)
    node.wait_job(training, lambda job: job["state"] == "running")
    update(node, "--gpus", "1", "--private", "--detach")
    answer = node.cli("chat", "llm", "Hello")
    assert (answer.returncode, spec_of(node, "llm")["private"]) == (0, True), answer.stderr
    update(node, "--scale-down-after", "1h", "--wait", "1s", code=124)
    node.client().job(training).cancel()
    update(node)
    assert (spec_of(node, "llm")["gpus"], node.job("llm")["rollout"]) == (1, None)


def test_a_merge_keeps_the_plan_only_for_the_same_model_and_name(node, hub):
    hub.add("org/Other", chat_model())
    serve(node, "--name", "llm", "--detach")

    def merge(model="org/Tiny-1.5", **more):
        body = {"model": model, "update": True, "merge": True, "options": {"name": "llm"}} | more
        return node.call("POST", "/v1/model-plans", body)

    def is_kept(plan):
        return plan["explanation"][0].endswith("as planned for the job llm")

    plans = (merge(), merge(name="m"), merge("org/Other", name="m"), merge("org/Tiny-1.5@main"))
    assert [is_kept(each) for each in plans] == [True, False, False, False]
    assert merge("llm")["service"]["id"] == node.job("llm")["id"]
    other = merge("org/Other", options={"name": "new"})
    assert (other["service"], other["notes"][-1]) == (None, "you have no model's job named new, so this is a new one")


@pytest.mark.parametrize("more", [(), ("--update",)])
def test_other_weights_rename_the_model_only_if_the_command_says_so(node, hub, more):
    hub.add("org/Renamed", chat_model())
    serve(node, "--name", "llm", "--detach")
    switch = ("--name", "llm", "--detach", *more)
    refused = serve(node, *switch, model="org/Renamed", code=5).stderr
    assert "requests for org/Tiny-1.5 would no longer reach llm" in refused
    advised = shlex.split(refused.partition("add ")[2].partition(" to keep")[0])
    serve(node, *switch, *advised, model="org/Renamed")
    spec = spec_of(node, "llm")
    assert (spec["model"], spec["weights"][0].startswith("hf://org/Renamed")) == (["org/Tiny-1.5"], True)
