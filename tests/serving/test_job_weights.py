"""JOB:PATH as a model, an adapter and weights, with real daemons and a stand-in for vLLM."""

import json
import os
import re
import shlex
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from tests.accounts import Accounts, UserOf, open_directory
from tests.core.serving.adapters import adapter
from tests.fakes.hub import FakeHub, chat_model, gguf, safetensors
from tests.gateway.harness import request
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import SLEEP
from tests.integration.programs import PYTHON, sh
from tests.integration.traffic import gateway_port
from tests.serving.trainings import training, written
from tests.serving.weight_jobs import GPU
from tests.suite import gate_runs_only

LEFT_OUT = {"optimizer.pt": b"o", "training_args.bin": b"t", "checkpoint-5/model.safetensors": b"c"}
SHOW = 'cd "$GPULAYER_WEIGHTS" && grep -r . | sort'
FAST = ("--min-healthy", "0s")
OTHER = chat_model() | {"vocab.txt": b"v"}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    home = tmp_path_factory.mktemp("job-weights")
    engine = shlex.join([*PYTHON, str(Path(__file__).with_name("stand_in_engine.py"))])
    (home / "vllm").write_text(f'#!/bin/sh\nexec {engine} "$@"\n')
    (home / "vllm").chmod(0o755)
    with closing(FakeHub()) as hub:
        hub.add("org/other", chat_model())
        hub.add("org/templated", adapter({"chat_template.jinja": b"own"}))
        env = {"PATH": f"{home}:{os.environ['PATH']}", "UV_OFFLINE": "1"}
        daemon = Daemon(home, config=GPU, env=hub.env(home / "hf") | env)
        try:
            yield daemon.start()
        finally:
            daemon.end()


@pytest.fixture
def node(shared_node):
    yield shared_node
    cancel_live_jobs(shared_node)


def start_of(node, job):
    """Return the engine's arguments and files."""
    port = gateway_port(node)
    return wait_for(lambda: (found := request(port, "GET", f"/s/{job}/version")).status == 200 and found).json


def serve(caller, *arguments):
    done = caller.cli("serve", "--name", "tuned", "--public", *arguments)
    assert done.returncode == 0, done.stderr
    return done.stderr


def wait_serving(node, revision):
    node.wait_job("tuned", lambda job: (job["revision"], job["state"]) == (revision, "running"))


def score(node):
    """Return the job's id, and the files of the model that has answered it."""
    url = "os.environ['OPENAI_BASE_URL'].replace('/v1', '/s/tuned/version')"
    fetch = f"import os, urllib.request; print(urllib.request.urlopen({url}).read())"
    done = node.cli("submit", "--name", "score", "--uses", "tuned", "--", *PYTHON, "-c", fetch)
    assert done.returncode == 0, done.stderr
    return node.job("score")["id"], done.stdout


def hinted(text, command):
    return re.search(f"gpulayer ({command} [^`]*)`", text)[1].split()


def test_the_rerun_of_a_score_says_that_its_model_has_changed(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out")
    job, _ = score(node)
    assert "has changed" not in node.cli("job", "rerun", job).stderr
    training(node, tmp_path / "2", chat_model() | {"vocab.txt": b"v"})()
    serve(node, "train:out")
    assert (
        "tuned has changed since the earlier job; this one uses its revision 2" in node.cli("job", "rerun", job).stderr
    )


def test_the_hints_after_a_failed_training_lead_to_a_score_of_the_new_weights(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out")
    training(node, tmp_path / "2", chat_model() | {"vocab.txt": b"v"})(3)
    late = node.cli("serve", "--detach", "--name", "tuned", "--public", "train:out")
    assert (late.returncode, "stays at revision 1, because train failed" in late.stderr) == (5, True), late.stderr
    assert "update missing: it has its old weights, because train failed" in node.cli("job", "status", "tuned").stdout
    refused = node.cli("submit", "--uses", "tuned", "--", "true")
    assert (refused.returncode, "gpulayer model accept tuned" in refused.stderr) == (125, True), refused.stderr

    (tmp_path / "2/code").write_text("0")
    rerun = node.cli(*hinted(refused.stderr, "job rerun"), "--detach")
    assert "tuned gets the weights of this run" in rerun.stderr
    job, files = score(node)
    assert "vocab.txt" in files
    source = f"from train:out ({rerun.stdout.strip()})"
    assert f"uses: tuned, revision 2 {source}\n" in node.cli("job", "status", job).stdout
    for view in (("job", "status", "tuned"), ("job", "history", "tuned"), ("model", "list")):
        assert source in node.cli(*view).stdout
    assert "tuned keeps the weights of an earlier run" in node.cli("job", "rerun", "train").stderr
    # `train:out` would now be other weights than those that the model has.
    # A node without a packet filter restarts a model to close it.
    assert "updating tuned" in node.cli("serve", "tuned", "--update", "--shared").stderr
    assert source in node.cli("job", "status", "tuned").stdout


@pytest.mark.full
@pytest.mark.parametrize("is_early", [True, False])
def test_a_rerun_starts_a_model_that_has_never_run_and_a_namesake_does_not(node, tmp_path, is_early):
    end = training(node, tmp_path / "1", chat_model() | {"vocab.txt": b"v"})
    first = node.job("train")["id"]
    if is_early:
        serve(node, "--detach", "train:out")
    end(3)
    if not is_early:
        with pytest.raises(gl.Refused, match="tuned never started, because train failed"):
            node.client().submit(gl.model("train:out", name="tuned", public=True))
    assert node.wait_ended("tuned")["state"] == "failed"
    training(node, tmp_path / "2", chat_model())()
    refused = node.cli("submit", "--uses", "tuned", "--", "true").stderr
    assert hinted(refused, "job rerun") == ["job", "rerun", first]
    assert node.cli("job", "rerun", first).returncode == 3
    (tmp_path / "1/code").write_text("0")
    assert node.cli("job", "rerun", first).returncode == 0
    assert "vocab.txt" in score(node)[1]


def test_a_dry_run_records_nothing_and_old_weights_can_be_accepted_or_served_again(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    good = node.job("train")["id"]
    serve(node, "train:out")
    training(node, tmp_path / "2", chat_model())(3)
    command = ("serve", "--name", "tuned", "--public", "--priority", "1", "train:out")
    assert (node.cli(*command, "--dry-run").returncode, node.job("tuned")["missing_update"]) == (5, None)
    for way_on in (("model", "accept", "tuned"), (*command[:-1], f"{good}:out")):
        assert node.cli(*command).returncode == 5
        assert node.cli("job", "update", "tuned", "--priority", "2").returncode == 0
        assert node.job("tuned")["missing_update"] is not None
        assert node.cli(*way_on).returncode == 0
        status = node.job(score(node)[0])
        assert (status["warnings"], status["uses"][0]["got"][0]["weight_sources"][0]["job"]) == ([], good)


@pytest.mark.full
@pytest.mark.parametrize("has_run", [False, True])
def test_a_second_update_is_added_to_the_one_that_waits(node, tmp_path, has_run):
    if has_run:
        training(node, tmp_path / "1", chat_model())()
        serve(node, "train:out", "--env", "OLD=1", "--env", "GONE=1")
    end = training(node, tmp_path / "2", chat_model() | {"vocab.txt": b"v"})
    bundle = str(written(tmp_path / "code", {"a": b"a"}))
    serve(node, "--detach", "--update", "train:out", "--env", "A=1", "--env", "GONE=2", "--bundle", bundle)
    serve(node, "--detach", "--update", "train:out", "--env", "B=1", "--", "--seed", "7")
    last = node.cli("serve", "--detach", "--update", "tuned", "--unset", "env.GONE", "--priority", "7")
    assert "added to the update" in last.stderr
    assert "no setting" in node.cli("serve", "--detach", "--update", "tuned", "--unset", "env.NONE").stderr
    with pytest.raises(gl.Refused) as refusal:
        node.client().submit(gl.model("train:out", name="tuned"))
    assert "update=True" in refusal.value.hint
    end()
    assert "vocab.txt" in score(node)[1]
    spec = node.client().job("tuned").spec()
    assert {"A", "B", "GONE", "OLD"} & spec["env"].keys() == {"A", "B", *["OLD"] * has_run}
    assert (spec["priority"], spec["command"][-2:], bool(spec["bundle"])) == (7, ["--seed", "7"], True)


def after_a_failed_update(node, tmp_path, *options):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out")
    training(node, tmp_path / "2", chat_model() | {"vocab.txt": b"v"})(3)
    assert node.cli("serve", "--name", "tuned", "--public", "train:out", *options).returncode == 5
    (tmp_path / "2/code").write_text("0")


@pytest.mark.full
def test_a_missing_update_refuses_a_dry_run_and_not_a_new_schedule(node, tmp_path):
    after_a_failed_update(node, tmp_path)
    assert "still has its old weights" in node.cli("submit", "--dry-run", "--uses", "tuned", "--", "true").stderr
    made = node.client().schedule(gl.batch(["true"], name="nightly", uses=["tuned"]), "0 0 1 1 *")
    node.client().remove_schedule(made["name"])


@pytest.mark.full
def test_a_rerun_renews_no_update_after_a_change_that_needs_a_restart(node, tmp_path):
    after_a_failed_update(node, tmp_path, "--env", "ASKED=1")
    assert node.cli("job", "update", "tuned", "--env", "LATER=1").returncode == 0
    rerun = node.cli("job", "rerun", "train")
    assert "gets the weights of this run" not in rerun.stderr
    refused = node.cli("submit", "--uses", "tuned", "--", "true").stderr
    assert ("repeat your `gpulayer serve`" in refused, "job rerun" in refused) == (True, False), refused
    serve(node, "--update", "train:out")
    assert "vocab.txt" in score(node)[1]


def test_a_merge_finds_a_waiting_model_that_was_submitted_without_update(node, tmp_path):
    training(node, tmp_path, chat_model())
    first = node.client().submit(gl.model("train:out", name="tuned"))
    assert node.client().submit(gl.model("train:out", name="tuned", merge=True, priority=7)).id == first.id


@pytest.mark.parametrize("has_weights", gate_runs_only([False, True], True))
def test_run_does_without_its_default_gpu_if_its_model_needs_that(node, tmp_path, has_weights):
    end = training(node, tmp_path, chat_model())
    serve(node, "--detach", "train:out")
    if has_weights:
        end()
        wait_serving(node, 1)
    done = node.cli("run", "--detach", "--uses", "tuned", "true", env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert "the job gets no GPU, because" in done.stderr
    if not has_weights:
        end()
    assert node.wait_ended(done.stdout.strip())["state"] == "succeeded"


def test_weights_that_are_older_than_their_training_are_in_doubt(node, tmp_path):
    for file in written(tmp_path / "out", chat_model()).iterdir():
        os.utime(file, (time.time() - 3600,) * 2)
    node.wait_ended(node.batch(["touch", "out/tokenizer_config.json"], name="train", workdir=str(tmp_path)))
    assert "before that job was submitted" in serve(node, "train:out")
    assert "before that job was submitted" in evaluate(node)
    assert "; in doubt)" in node.cli("job", "history", "tuned").stdout


@pytest.mark.full
def test_the_weights_of_a_training_whose_code_has_changed_are_in_doubt(node, tmp_path):
    (script := tmp_path / "train.sh").write_text("exit 1")
    options = ("--detach", "--gpus", "0", "--name", "train", "--workdir", str(tmp_path), "--begin", "+3s")
    node.cli("run", *options, "--current-code", "sh", "train.sh", env={"XDG_CONFIG_HOME": str(tmp_path)})
    script.write_text(f"cp -r {written(tmp_path / 'made', chat_model())} out")
    serve(node, "train:out")
    assert "in train, the code has changed since the submit: train.sh" in evaluate(node)


@pytest.mark.full
def test_a_job_that_misses_a_later_training_is_warned(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out")
    reader = node.batch(["true"], weights=["job://train/out"])
    node.wait_ended(reader)
    assert "warning" not in evaluate(node, "--after", "train") + node.cli("job", "rerun", reader).stderr
    training(node, tmp_path / "2", chat_model())()
    assert "tuned has the weights of another train" in evaluate(node, "--after", "train")
    assert "not those of a later train" in node.cli("job", "rerun", reader).stderr
    assert "tuned keeps the weights" in node.cli("job", "rerun", "train").stderr
    served = node.call("GET", "/v1/jobs/tuned/spec")["weights"]
    assert node.cli("serve", "--update", "tuned", "--env", "A=1").returncode == 0
    assert node.call("GET", "/v1/jobs/tuned/spec")["weights"] == served


@pytest.mark.full
def test_an_update_keeps_the_options_of_the_missing_one(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out")
    end = training(node, tmp_path / "2", chat_model())
    serve(node, "--detach", "--update", "train:out", "--env", "A=1")
    end(3)
    node.wait_job("tuned", lambda job: job["missing_update"])
    training(node, tmp_path / "3", chat_model())()
    serve(node, "--update", "train:out", "--env", "B=1")
    assert {"A", "B"} <= node.client().job("tuned").spec()["env"].keys()


@pytest.mark.full
def test_one_good_task_of_a_failed_sweep_is_served(node, tmp_path):
    script = f"cp -r {written(tmp_path / 'out', chat_model())} .; test $GPULAYER_INDEX = 1"
    first = node.batch(sh(script), name="lr", completions=2, parallelism=2)
    node.wait_ended(first)
    assert "weights: from lr.1:out" in serve(node, "lr.1:out")
    rerun = node.cli("job", "rerun", "lr", "--failed")
    assert (rerun.returncode != 0, "tuned" in rerun.stderr) == (True, False), rerun.stderr
    serve(node, "lr.1:out")
    assert node.job("tuned")["weight_sources"][0]["job"] == first
    assert "lr.0 failed" in node.cli("serve", "--name", "tuned", "--public", "lr.0:out").stderr


def test_a_model_waits_for_its_training_and_is_replaced_only_by_one_that_succeeds(node, tmp_path):
    end = training(node, tmp_path / "1", chat_model() | LEFT_OUT)
    serve(node, "--detach", "train:out")
    waiting = node.job("tuned")
    assert (waiting["gateway"]["models"], "train" in waiting["reason"]["text"]) == (["tuned"], True)
    end()
    wait_serving(node, 1)
    assert start_of(node, "tuned")["files"] == ["config.json", "model.safetensors", "tokenizer_config.json"]

    end = training(node, tmp_path / "2", chat_model())
    serve(node, "--detach", "train:out")
    end(3)
    kept = node.wait_job("tuned", lambda job: job["dropped_update"])
    assert (kept["revision"], kept["ready"], "train failed" in kept["dropped_update"]["text"]) == (1, 1, True)

    training(node, tmp_path / "3", chat_model(max_position_embeddings=2048) | {"vocab.txt": b"v"})()
    serve(node, "train:out")
    assert (node.job("tuned")["revision"], node.job("tuned")["dropped_update"]) == (2, None)
    wait_for(lambda: "vocab.txt" in start_of(node, "tuned")["files"])


@pytest.mark.full
def test_a_repeated_command_changes_nothing_and_an_update_keeps_settings(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    for _ in range(2):
        serve(node, "train:out", "--env", "A=1", "--bundle", str(written(tmp_path / "code", {"a": b"a"})))
    first = node.client().job("tuned").spec()
    assert (first["revision"], bool(first["bundle"])) == (1, True)
    end = training(node, tmp_path / "2", chat_model())
    job = node.client().submit(gl.model("train:out", name="tuned", merge=True))
    job.update(public=False, private=True)
    node.restart9()
    end()
    wait_serving(node, 3)
    spec = job.spec()
    assert (spec["env"]["A"], spec["private"], spec["bundle"]) == ("1", True, first["bundle"])
    assert spec["weights"] != first["weights"]


@pytest.mark.full
@pytest.mark.parametrize("base", ["name", "hub weights", "uploaded weights"])
def test_an_adapter_is_served_on_the_model_that_it_was_trained_on(node, tmp_path, base):
    written(tmp_path / "out", {"adapter_model.safetensors": safetensors()} | LEFT_OUT)
    config = json.dumps({"r": 8, "base_model_name_or_path": "%s"})
    script = f"cp -r {tmp_path}/out .; printf '{config}' ${{GPULAYER_WEIGHTS-org/other}} > out/adapter_config.json"
    weights = {"name": (), "hub weights": "hf://org/other", "uploaded weights": written(tmp_path / "b", chat_model())}
    node.client().submit(gl.batch(sh(script), name="train", weights=weights[base]))
    assert "tuned is ready" in serve(node, "train:out")
    line = shlex.join(start_of(node, "tuned")["arguments"])
    assert ("--served-model-name tuned-base " in line, "--lora-modules tuned=/" in line) == (True, True)
    for model, variable in (("train:out", "A=1"), ("tuned", "A=2")):
        serve(node, model, "--update", "--env", variable)
        assert node.job("tuned")["gateway"]["models"] == ["tuned", "tuned-base"]
    training(node, tmp_path / "merged", chat_model())()
    serve(node, "train:out", "--update")
    assert node.job("tuned")["gateway"]["models"] == ["tuned"]


@pytest.mark.full
def test_an_adapter_from_a_job_joins_a_local_model(node, tmp_path):
    end = training(node, tmp_path, {"adapter_model.safetensors": safetensors(), "adapter_config.json": b'{"r": 8}'})
    serve(node, "--detach", str(written(tmp_path / "base", chat_model())), "--lora", "sql=train:out")
    assert node.job("tuned")["gateway"]["models"] == ["base", "sql"]
    assert node.cli("model", "list").returncode == 0
    end()
    wait_serving(node, 1)
    assert "--lora-modules sql=/" in shlex.join(start_of(node, "tuned")["arguments"])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("train:none", "'none' does not exist"),
        ("train:out", "no final model, and checkpoint-5 is unusable"),
        ("trian:out", "no job is named trian"),
        ("qwen3:8b", "qwen3:./8b"),
        ("train.1:out", "no replica or task 1"),
    ],
)
def test_a_wrong_reference_is_explained(node, tmp_path, source, expected):
    training(node, tmp_path, LEFT_OUT)()
    node.batch(["true"], name="qwen3")
    done = node.cli("serve", source)
    assert (done.returncode != 0, expected in done.stderr) == (True, True), done.stderr


def test_the_guides_command_drops_no_option_and_narrower_access_applies_at_once(node, tmp_path):
    def guide(*options):
        return node.cli("serve", "--detach", "--name", "tuned", "train:out", *options)

    def settings():
        spec = node.client().job("tuned").spec()
        return [spec[key] for key in ("model", "min_replicas", "shared", "private")]

    end = training(node, tmp_path / "1", chat_model())
    assert guide("--shared", "--model", "ours", "--min-replicas", "1").returncode == 0
    omitted = "tuned would lose what this command omits: model, shared, min-replicas"
    assert omitted in guide().stderr  # while it waits for its first weights
    end()
    wait_serving(node, 1)
    end = training(node, tmp_path / "2", OTHER)
    refused = guide()
    assert (refused.returncode, omitted in refused.stderr) == (5, True)
    assert guide("--update").returncode == 0
    assert settings() == [["ours"], 1, True, False]

    assert guide("--update", "--private", "--env", "A=1").returncode == 0
    assert settings() == [["ours"], 1, False, True]
    assert "omits: env.A" in guide("--model", "ours", "--min-replicas", "1").stderr
    end()
    wait_serving(node, 3)
    assert (settings(), node.client().job("tuned").spec()["env"]["A"]) == ([["ours"], 1, False, True], "1")


@pytest.mark.full
def test_a_trainings_weights_keep_the_name_and_an_option_can_be_removed_while_they_wait(node, tmp_path):
    serve(node, "org/other", "--min-replicas", "1")
    end = training(node, tmp_path, OTHER)
    serve(node, "--detach", "train:out", "--min-replicas", "1")
    run(node, "serve", "--detach", "--update", "tuned", "--unset", "min-replicas", "--unset", "public")
    assert not node.client().job("tuned").spec()["public"]
    end()
    node.wait_job("tuned", lambda job: job["revision"] == 3)
    spec = node.client().job("tuned").spec()
    assert (spec["model"], spec["min_replicas"], spec["public"]) == (["org/other"], 0, False)


@pytest.mark.full
def test_a_plain_serve_drops_no_adapter(node):
    serve(node, "--detach", "org/other", "--lora", "a=org/templated", "--lora", "b=org/templated")
    refused = node.cli("serve", "--name", "tuned", "--public", "org/other", "--lora", "a=org/templated")
    assert (refused.returncode, "adapters that this command omits: b" in refused.stderr) == (5, True)


def test_a_wait_can_be_corrected_replaced_and_undone(node, tmp_path):
    end = training(node, tmp_path, chat_model())
    for source in ("train:typo", "train:out"):
        serve(node, "--detach", source)
    assert "without --update" in node.cli("serve", "org/other", "--name", "tuned", "--update").stderr
    serve(node, "org/other", "--model", "tuned")
    serve(node, "--detach", "--update", "train:out")
    assert "next revision: " in node.cli("job", "status", "tuned").stdout
    assert "no longer waits" in node.cli("job", "rollback", "tuned").stderr
    node.client().job("tuned").scale(0)
    serve(node, "--detach", "--update", "train:out")
    end()
    wait_serving(node, 2)


def test_local_files_with_after_get_a_warning(node, tmp_path):
    training(node, tmp_path, chat_model())
    assert "train:PATH" in serve(node, "--detach", str(tmp_path / "out"), "--after", "train")


@pytest.mark.full
def test_weights_take_patterns_tasks_single_files_and_many_files(node, tmp_path):
    script = "mkdir out many; echo $GPULAYER_INDEX > out/a; ln -s a out/b; ln -s /etc/passwd out/c; echo x > out/d"
    node.batch(sh(f"{script}; cd many; seq 5000 | split -l 1"), name="sweep", completions=2)
    (tmp_path / "job.toml").write_text('weights = ["sweep.1:out#!d", "sweep.0:out/d", "sweep.0:many"]')
    show = f"{SHOW}; ls $GPULAYER_WEIGHTS_1; ls $GPULAYER_WEIGHTS_2 | wc -l"
    done = node.cli("submit", "--file", str(tmp_path / "job.toml"), "--", *sh(show))
    assert done.stdout.split() == ["a:1", "b:1", "d", "5000"], done.stderr
    assert "sweep.0:out" in node.cli("submit", "--weights", "sweep:out", "--", "true").stderr
    assert node.cli("submit", "--dry-run", "--weights", "sweep.0:out", "--", "true").stdout.count("did not") == 0

    service = node.submit(SLEEP, port=False)
    done = node.cli("job", "update", service, "--weights", "sweep.0:out", "--min-healthy", "0s")
    assert (done.returncode, node.job(service)["revision"]) == (0, 2), done.stderr


def test_a_rerun_takes_the_weights_of_the_latest_run(node, tmp_path):
    end = training(node, tmp_path / "1", {"a": b"1"})
    job = node.client().submit(gl.batch(sh(SHOW), weights="train:out"))
    end(1)
    assert node.wait_ended(job.id)["reason"]["code"] == "dependency_failed"
    training(node, tmp_path / "2", {"a": b"2"})()
    assert node.cli("job", "rerun", job.id).stdout.split() == ["a:2"]


@pytest.mark.full
def test_a_new_leader_brings_the_files_to_another_node(cluster, tmp_path):
    hosts = cluster(3)
    hosts.wait_for_members(voters=3)
    leader = hosts.leader()
    one, other = (daemon for daemon in hosts.all if daemon is not leader)
    jobs = []
    for holder, user in ((one, other), (other, one)):
        source = one.batch(sh(f"until [ -e {tmp_path}/go ]; do sleep 0.05; done; echo 1 > a"), node=holder.name)
        jobs.append(one.client().submit(gl.batch(sh(SHOW), weights=f"{source}:a", node=user.name)).id)
    leader.kill9()
    (tmp_path / "go").touch()
    hosts.leader(other_than=leader)
    for job in jobs:
        assert (one.wait_ended(job)["state"], one.output(job)) == ("succeeded", ["a:1"])


@pytest.mark.root
@pytest.mark.full
def test_a_user_serves_only_what_their_own_account_can_read():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        for name in ("alice", "bob"):
            accounts.add(name)
        daemon = Daemon(home / "node", command=accounts.command(), env={"PATH": "/usr/bin:/bin"})
        engine = home / "engine.toml"
        engine.write_text(
            'command = "exec python3 -m http.server -b $GPULAYER_HOST -d {weights} $GPULAYER_PORT"\ncheck = "/"\n'
        )
        try:
            daemon.start()
            alice, bob = UserOf(daemon, "alice"), UserOf(daemon, "bob")
            for revision in (1, 2):
                alice.run(
                    f"cp -r {written(home / 'out', chat_model())} .; echo x > closed; chmod 0 closed", name="train"
                )
                serve(alice, "--detach", "train:out", "--engine", str(engine), "--gpus", "0")
                wait_serving(daemon, revision)
            for wanted in (gl.model("train:out"), gl.batch(["true"], weights="train:out")):
                with pytest.raises(gl.PermissionDenied):
                    bob.client().submit(wanted)
            assert "Permission denied" in alice.cli("submit", "--weights", "train:closed", "--", "true").stderr
        finally:
            daemon.end()


@pytest.mark.full
def test_new_weights_replace_a_revision_that_has_never_worked(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "--detach", "train:out", "--setup", "exit 1")
    node.wait_replica("tuned", lambda replica: replica["last_exit"])
    training(node, tmp_path / "2", chat_model())()
    serve(node, "--detach", "train:out", "--update", "--unset", "setup")
    wait_serving(node, 2)


@pytest.mark.full
def test_a_gguf_file_is_served_by_itself(node, tmp_path):
    engine = tmp_path / "engine.toml"
    command = "test -f {weights} && exec python3 -m http.server -b $GPULAYER_HOST $GPULAYER_PORT"
    engine.write_text(f'command = "{command}"\ncheck = "/"\nformats = ["gguf"]\n')
    training(node, tmp_path, chat_model() | {"my model.gguf": gguf()})()
    assert "tuned is ready" in serve(node, "train:out/my model.gguf", "--engine", str(engine))
    assert "tuned is ready" in serve(node, "tuned", "--update", "--env", "A=1")


def test_what_cannot_wait_says_so(node, tmp_path):
    training(node, tmp_path, chat_model())()
    assert "JOB:PATH cannot be used" in node.cli("model", "pull", "train:out").stderr
    for table in ('[models.m]\nsource = "train:out"', '[services.s]\ncommand = ["true"]\nweights = ["train:out"]'):
        (tmp_path / "cluster.toml").write_text(table)
        assert "JOB:PATH cannot be used" in node.cli("apply", str(tmp_path / "cluster.toml")).stderr


@pytest.mark.full
def test_a_job_that_uses_the_model_sees_the_weights_of_each_new_training(node, tmp_path):
    url = "os.environ['OPENAI_BASE_URL'].replace('/v1', '/s/tuned/version')"
    fetch = f"import os, urllib.request; print(urllib.request.urlopen({url}).read())"
    for name, file in (("first", "vocab.txt"), ("second", "merges.txt")):
        end = training(node, tmp_path / name, chat_model() | {file: b"v"})
        serve(node, "--detach", "train:out", "--model", name)
        job = node.batch([*PYTHON, "-c", fetch], uses=["tuned", name])
        end()
        assert node.wait_ended(job)["state"] == "succeeded"
        assert file in node.output(job)[0]


@pytest.mark.full
def test_a_job_that_waits_for_a_broken_model_does_not_block_its_repair(node, tmp_path):
    training(node, tmp_path, chat_model())()
    serve(node, "--detach", "train:out", "--setup", "exit 1")
    job = node.batch(["true"], uses="tuned")
    node.wait_replica("tuned", lambda replica: replica["last_exit"])
    serve(node, "--detach", "train:out", "--update", "--unset", "setup")
    assert node.wait_ended(job)["state"] == "succeeded"


@pytest.mark.full
def test_a_prune_leaves_a_job_whose_weights_are_still_awaited(node, tmp_path):
    node.wait_ended(node.batch(sh("echo 1 > a"), name="base"))
    end = training(node, tmp_path, {"b": b"2"})
    job = node.client().submit(gl.batch(sh(SHOW), name="merge", weights=["base:a", "train:out"])).id
    assert "merge needs the files of base" in node.cli("job", "prune", "base").stderr
    node.call("POST", "/v1/prune", {})
    end()
    assert node.wait_ended(job)["state"] == "succeeded"
    assert node.cli("job", "prune", "base").returncode == 0


def evaluate(node, *options):
    done = node.cli("submit", "--name", "score", "--uses", "tuned", *options, "--", "true")
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.full
def test_a_job_that_turns_out_not_to_fit_lets_its_model_shrink(node, tmp_path):
    end = training(node, tmp_path, chat_model())
    serve(node, "--detach", "train:out")
    evaluate(node, "--detach", "--gpus", "0.6")
    end()
    node.wait_job("score", lambda job: "0.6 for the job, 0.5 for tuned" in job["reason"]["text"])
    serve(node, "--detach", "train:out", "--gpus", "0.4")
    assert node.wait_ended("score")["state"] == "succeeded"


@pytest.mark.full
def test_a_job_need_not_fit_beside_the_revision_that_is_being_replaced(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out", "--gpus", "1")
    end = training(node, tmp_path / "2", chat_model())
    serve(node, "--detach", "train:out", "--update", "--unset", "gpus")
    evaluate(node, "--detach", "--gpus", "0.5")
    end()
    assert node.wait_ended("score")["state"] == "succeeded"


@pytest.mark.full
def test_a_failed_training_ends_the_waiting_evaluation_and_refuses_a_later_one(node, tmp_path):
    training(node, tmp_path / "1", chat_model())()
    serve(node, "train:out")
    end = training(node, tmp_path / "2", chat_model())
    serve(node, "--detach", "train:out")
    assert "warning" not in evaluate(node, "--detach")
    end(3)
    assert "train failed" in node.wait_ended("score")["reason"]["text"]
    assert "still has its old weights" in node.cli("job", "rerun", "score").stderr
    training(node, tmp_path / "3", chat_model())
    serve(node, "--detach", "train:out")
    node.cli("job", "cancel", "train")
    node.wait_job("tuned", lambda job: job["missing_update"])
    for options in ((), ("--detach",)):
        assert "warning: score uses the old weights of tuned" in evaluate(node, *options)
    assert [each["code"] for each in node.wait_ended("score")["warnings"]] == ["old_weights"]


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ("--gpus 0", "merge_and_unload()"),
        ("--engine transformers", "merge_and_unload()"),
        ("--engine llama.cpp", "convert_lora_to_gguf.py"),
        ("--engine sglang --setup true", "--lora tuned=train:out"),
    ],
)
def test_an_adapter_without_vllm_gets_a_next_step(node, tmp_path, options, hint):
    config = b'{"r": 8, "base_model_name_or_path": "org/other"}'
    training(node, tmp_path, {"adapter_model.safetensors": safetensors(), "adapter_config.json": config})()
    assert hint in node.cli("serve", "--name", "tuned", "train:out", *options.split()).stderr


def checkpoint(step, files, **state):
    whole = files | {"optimizer.pt": b"o", "trainer_state.json": json.dumps({"global_step": step} | state).encode()}
    return {f"checkpoint-{step}/{name}": content for name, content in whole.items()}


def test_the_last_whole_checkpoint_of_an_adapter_is_served_with_its_template(node, tmp_path):
    def trained(template):
        tokenizer = {"tokenizer_config.json": json.dumps({"chat_template": template}).encode()}
        return adapter(tokenizer, base_model_name_or_path="org/other")

    cut_off = {"checkpoint-45/adapter_model.safetensors": b""}
    training(node, tmp_path, checkpoint(5, trained("early")) | checkpoint(30, trained("own")) | cut_off)()
    printed = serve(node, "train:out")
    arguments = start_of(node, "tuned")["arguments"]
    assert Path(arguments[arguments.index("--chat-template") + 1]).read_text() == "own"
    status = node.cli("job", "status", "tuned").stdout
    for note in ("its last complete checkpoint is served: checkpoint-30", "so tuned-base will use it too"):
        assert (note in printed, note in status) == (True, True), printed + status
    assert "from train:out/checkpoint-30" in status


@pytest.mark.full
def test_the_best_of_many_checkpoints_gets_the_tokenizer_beside_it(node, tmp_path):
    model = chat_model()
    files = {"tokenizer_config.json": model.pop("tokenizer_config.json")}
    for step in range(1, 111):
        files |= checkpoint(step, model, best_model_checkpoint=f"out/checkpoint-{min(step, 99)}")
    training(node, tmp_path, files)()
    assert "its best checkpoint is served: checkpoint-99" in serve(node, "train:out")
    assert start_of(node, "tuned")["files"] == [*sorted(chat_model()), "trainer_state.json"]


def test_a_checkpoint_without_any_tokenizer_is_refused(node, tmp_path):
    model = {name: content for name, content in chat_model().items() if "tokenizer" not in name}
    training(node, tmp_path, checkpoint(5, model))()
    done = node.cli("serve", "train:out")
    assert (done.returncode != 0, "save the tokenizer" in done.stderr) == (True, True), done.stderr


@pytest.mark.full
@pytest.mark.parametrize("is_local", [True, False], ids=["local checkpoints", "hub"])
def test_an_update_keeps_an_adapters_template(node, tmp_path, is_local):
    out = written(tmp_path / "out", checkpoint(30, adapter({"chat_template.jinja": b"own"})))
    printed = serve(node, "org/other", "--lora", str(out) if is_local else "org/templated")
    assert ("checkpoint is served: checkpoint-30" in printed, "own chat template" in printed) == (is_local, True)
    assert node.job("tuned")["gateway"]["models"] == ["org/other", "out" if is_local else "org/templated"]
    serve(node, "org/other", "--update", "--", "--seed", "1")
    wait_serving(node, 2)
    arguments = wait_for(lambda: "--seed" in (found := start_of(node, "tuned")["arguments"]) and found)
    assert Path(arguments[arguments.index("--chat-template") + 1]).read_text() == "own"


def run(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done


def follow_hint(node, text, purpose):
    for command in re.search(f"{purpose}.*?, run (gpulayer .*)", text)[1].split(" && "):
        run(node, *shlex.split(command)[1:])


def trained(node, directory, files):
    training(node, directory, files)()
    return node.job("train")["id"]


def test_the_hint_of_a_rollback_restores_the_earlier_weights_and_keeps_the_option(node, tmp_path):
    good = trained(node, tmp_path / "1", chat_model())
    serve(node, "train:out")
    trained(node, tmp_path / "2", OTHER)
    serve(node, "train:out")
    tuned = node.client().job("tuned")
    for priority in range(11):
        tuned.update(priority=priority)
    tuned.update(min_replicas=1)

    printed = run(node, "job", "rollback", "tuned").stderr
    assert "the weights of tuned stay as they are" in printed
    assert f"revision 1, from train:out ({good})" in printed
    follow_hint(node, printed, "to restore")
    assert "vocab.txt" not in str(start_of(node, "tuned"))
    assert (tuned.spec()["min_replicas"], tuned.status()["weight_sources"][0]["job"]) == (1, good)


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--to", "1"), ("--weights",)])
def test_a_model_that_was_made_private_stays_private(node, tmp_path, options):
    good = trained(node, tmp_path / "1", chat_model())
    serve(node, "train:out")
    assert "has no earlier revision with other weights" in node.cli("job", "rollback", "tuned", "--weights").stderr
    trained(node, tmp_path / "2", OTHER)
    run(node, "serve", "--name", "tuned", "--private", "train:out")
    done = run(node, "job", "rollback", "tuned", *options, *FAST, "--json")
    assert f"from train:out ({good})" in done.stderr
    assert json.loads(done.stdout)["rollback"]["weight_sources"][0]["job"] == good
    assert request(gateway_port(node), "GET", "/s/tuned/version").status == 401


def test_an_engine_argument_changes_after_the_training_is_pruned(node, tmp_path):
    source = trained(node, tmp_path, OTHER)
    serve(node, "train:out")
    weights = node.client().job("tuned").spec()["weights"]
    run(node, "job", "prune", source)
    run(node, "serve", "--update", "tuned", "--", "--max-model-len", "1024")
    spec = node.client().job("tuned").spec()
    assert (spec["weights"], spec["model"], spec["public"]) == (weights, ["tuned"], True)
    assert re.search(r"--max-model-len\W+1024", str(start_of(node, "tuned")))
    assert node.job("tuned")["weight_sources"][0]["job"] == source


@pytest.mark.full
def test_a_model_from_local_files_changes_without_them(node, tmp_path):
    directory = written(tmp_path / "mine", OTHER)
    serve(node, str(directory))
    before = node.client().job("tuned").spec()
    shutil.move(directory, tmp_path / "away")
    assert "without a restart" in run(node, "serve", "--update", "tuned", "--min-replicas", "1").stderr
    run(node, "serve", "--update", "tuned", "--", "--max-model-len", "1024")
    spec = node.client().job("tuned").spec()
    assert (spec["weights"], spec["model"], spec["min_replicas"]) == (before["weights"], before["model"], 1)
    assert "1024" in spec["command"]
    # The path still finds the job, and its plan.
    shutil.move(tmp_path / "away", directory)
    assert (
        "updating tuned, without a restart" in run(node, "serve", "--update", str(directory), "--priority", "1").stderr
    )


@pytest.mark.full
@pytest.mark.parametrize("is_base_stored", [False, True])
def test_an_adapter_from_a_pruned_training_stays_in_a_new_plan(node, tmp_path, is_base_stored):
    source = trained(node, tmp_path, adapter({}))
    base = str(written(tmp_path / "base", chat_model())) if is_base_stored else "org/other"
    serve(node, base, "--lora", "mine=train:out")
    before = node.client().job("tuned").spec()
    run(node, "job", "prune", source)
    run(node, "serve", "--update", "tuned", "--", "--max-model-len", "1024")
    spec = node.client().job("tuned").spec()
    assert (spec["weights"], spec["model"]) == (before["weights"], before["model"])
    assert "1024" in spec["command"]


def test_a_second_rollback_says_that_it_returns_to_the_newer_weights(node, tmp_path):
    for number, files in enumerate((chat_model(), OTHER)):
        serve(node, str(written(tmp_path / str(number), files)), "--model", "tuned")
    first, second = (run(node, "job", "rollback", "tuned", "--weights", *FAST).stderr for _ in range(2))
    assert ("are newer than" in first, "are newer than" in second) == (False, True)


def test_stored_weights_without_their_code_cannot_be_trusted_to_run_it(node, tmp_path):
    files = chat_model(auto_map={"AutoModelForCausalLM": "own.Model"}) | {"own.py": b"class Model: ..."}
    directory = written(tmp_path / "mine", files)
    serve(node, str(directory))
    refused = node.cli("serve", "--update", "tuned", "--", "--trust-remote-code")
    assert "were stored without the model's code" in refused.stderr
    assert (refused.returncode != 0, node.job("tuned")["revision"]) == (True, 1)

    hinted = re.search("name its files again: gpulayer (.*)", refused.stderr)[1]
    run(node, *shlex.split(hinted.replace("PATH", str(directory))))
    run(node, "serve", "--update", "tuned", "--", "--max-model-len", "1024")
    assert {"--trust-remote-code", "1024"} <= set(node.client().job("tuned").spec()["command"])


def test_a_rollback_of_weights_keeps_the_names_and_says_how_to_queue_the_dropped_release(node, tmp_path):
    trained(node, tmp_path / "1", chat_model())
    serve(node, "train:out")
    tuned = node.client().job("tuned")
    good = tuned.spec()["weights"]
    trained(node, tmp_path / "2", OTHER)
    serve(node, "train:out", "--env", "B=1", "--model", "tuned", "--model", "alias")
    end = training(node, tmp_path / "3", chat_model() | {"merges.txt": b"m"})
    serve(node, "--detach", "--update", "train:out", "--priority", "7", "--env", "C=1", "--", "--seed", "3")

    printed = run(node, "job", "rollback", "tuned", "--weights", *FAST).stderr
    assert (tuned.spec()["model"], tuned.spec()["weights"]) == (["tuned", "alias"], good)
    assert "alias" in start_of(node, "tuned")["arguments"]
    assert "go back too: env.B: removed" in printed
    assert "is dropped (it also set env.C," in printed
    follow_hint(node, printed, "to queue it again")
    end()
    wait_for(lambda: "merges.txt" in start_of(node, "tuned")["files"])
    spec = tuned.spec()
    assert (spec["model"], spec["priority"], spec["command"][-2:]) == (["tuned", "alias"], 7, ["--seed", "3"])


def test_one_adapter_is_replaced_from_a_job_and_another_is_kept_by_its_name(node, tmp_path):
    pruned = trained(node, tmp_path / "1", adapter({}))
    serve(node, "org/other", "--lora", "acme=train:out", "--lora", "globex=train:out")
    tuned = node.client().job("tuned")
    base, old, _ = tuned.spec()["weights"][:3]
    run(node, "job", "prune", pruned)
    end = training(node, tmp_path / "2", adapter({}, r=16))
    update = ("serve", "--update", "tuned", "--lora", "acme=train:out")
    assert "tuned loses globex" in run(node, *update, "--dry-run").stderr
    assert "loses" not in run(node, *update, "--lora", "globex", "--detach").stderr
    run(node, "serve", "--update", "tuned", "--lora", "globex", "--lora", "acme", "--detach")
    end()
    wait_serving(node, 2)
    spec = tuned.spec()
    assert (spec["model"], spec["weights"][:2]) == (["org/other", "globex", "acme"], [base, old])
    assert spec["weights"][2] != old
    assert "tuned loses acme" in run(node, "serve", "--update", "tuned", "--lora", "globex", "--dry-run").stderr


@pytest.mark.parametrize(("stops", "has_note"), [(1, True), ([1, 2], False)])
def test_a_note_names_end_tokens_that_differ(node, tmp_path, stops, has_note):
    tokens = [{"id": 1, "content": "<|endoftext|>"}, {"id": 2, "content": "<|im_end|>"}]
    documents = {
        "tokenizer_config.json": {"eos_token": "<|im_end|>", "chat_template": "{{ messages }}<|im_end|>"},
        "tokenizer.json": {"added_tokens": tokens},
        "generation_config.json": {"eos_token_id": stops},
    }
    written(tmp_path, chat_model() | {name: json.dumps(each).encode() for name, each in documents.items()})
    note = "with '<|im_end|>', but generation_config.json has '<|endoftext|>'"
    assert (note in serve(node, str(tmp_path), "--dry-run")) == has_note
