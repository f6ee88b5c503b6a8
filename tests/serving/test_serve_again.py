"""`gpulayer serve` can be repeated and corrected, and ends when a start cannot succeed."""

import json
import shutil

import pytest

import gpulayer as gl
from tests.fakes.hub import NO_RIGHT_TO_GATED, OUTAGE, chat_model, rate_limit
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.serving import tiny_model
from tests.serving.serve_command import chatty_engine, engine_in_wheel, in_background, offline_index
from tests.serving.tiny_model import GPU, pid_of, serve, spec_of

hub, node, shared_hub, shared_node = tiny_model.hub, tiny_model.node, tiny_model.shared_hub, tiny_model.shared_node


def test_the_same_command_keeps_the_service_and_a_changed_one_updates_it(node, hub):
    serve(node, "--detach")
    first = spec_of(node)
    hub.add("org/Tiny-1.5", chat_model(max_position_embeddings=2048))
    asked = hub.requests if node.wait_ready("tiny-1-5") else None
    keys = [json.loads(serve(node, "--json").stdout)["key"] for _ in range(2)]
    assert (keys[0][:4], keys[1], spec_of(node), hub.requests) == ("gpl_", None, first, asked)

    assert "a second copy beside your job tiny-1-5" in serve(node, "--model", "other", "--dry-run").stderr

    pid = pid_of(node)
    assert "public: false -> true" in serve(node, "--public").stderr
    assert (spec_of(node)["public"], pid_of(node)) == (True, pid)

    changed = serve(node, "--public=false", "--env", "A=hidden", "--", "--seed", "7").stderr
    assert ("+ --seed 7" in changed, "env.A" in changed, "hidden" in changed) == (True, True, False)
    now = spec_of(node)
    assert (now["command"][-1], now["public"], now["weights"]) == ("7", False, first["weights"])
    assert pid_of(node) != pid
    assert node.cli("job", "cancel", "org/Tiny-1.5").returncode == 0
    assert node.wait_ended("tiny-1-5")["state"] == "cancelled"


def test_a_start_that_fails_ends_the_command_with_the_error_and_can_be_corrected(node):
    failed = serve(node, "--", "--sed", "7", code=1).stderr
    assert "vllm: error: unrecognized arguments: --sed 7" in failed
    job = node.job("tiny-1-5")
    assert job["state"] == "parked"
    # A plan that has never worked is made again, because the user may have repaired a node.
    assert not json.loads(serve(node, "--dry-run", "--json", "--", "--sed", "7").stdout)["service"]["keeps_plan"]
    corrected = serve(node, "--json", "--", "--seed", "7")
    assert json.loads(corrected.stdout)["id"] == job["id"]


@pytest.mark.full
def test_the_difference_hides_tokens_and_a_renamed_model_is_not_reported_as_ready(node):
    serve(node)
    shown = serve(node, "--dry-run", "--", "--hf-token", "hunter2", "--admin-api-key=hunter2").stderr
    assert ("+ --hf-token" in shown, "hunter2" in shown) == (True, False)
    assert node.cli("job", "update", "tiny-1-5", "--model", "other").returncode == 0
    assert "already serves another model, other" in serve(node, code=5).stderr


def test_a_job_that_is_not_the_callers_served_model_is_left_alone(node, hub):
    engine = chatty_engine(node.home)[1]
    hub.add("rival/Tiny-1.5", chat_model())
    token = node.call("POST", "/v1/tokens", {"role": "submit", "user": "bob"})["token"]
    bob, own = gl.connect(node.url, token), node.client()
    theirs = bob.submit(gl.model("org/Tiny-1.5", engine=engine))
    plain = own.submit(gl.service(SLEEP, name="plain", port=False))
    for client, source, options in (
        (own, "org/Tiny-1.5", {}),
        (own, "org/Tiny-1.5", {"name": "another"}),
        (own, "rival/Tiny-1.5", {"name": "plain"}),
        (bob, "rival/Tiny-1.5", {}),
    ):
        with pytest.raises(gl.Refused) as refused:
            client.submit(gl.model(source, engine=engine, update=True, **options))
        assert refused.value.code == "name_in_use"
    with pytest.raises(gl.Refused):
        bob.submit(gl.model("org/Tiny-1.5", engine=engine))
    assert bob.submit(gl.model("org/Tiny-1.5", engine=engine, update=True)).id == theirs.id
    assert (theirs.status()["revision"], plain.status()["revision"]) == (1, 1)
    bob.submit(gl.model("rival/Tiny-1.5", engine=engine, update=True, name=theirs.name, model="rival/Tiny-1.5"))
    assert theirs.spec()["model"] == ["rival/Tiny-1.5"]


@pytest.mark.full
def test_a_failed_update_shows_the_root_cause_and_leaves_the_old_revision_serving(node):
    serve(node)
    pid = pid_of(node)
    failed = serve(node, "--", "--too-long", code=1).stderr
    assert ("ValueError: To serve at least one" in failed, "--gpus" in failed, "utils.py" in failed) == (
        True,
        True,
        False,
    )
    serve(node)
    assert pid_of(node) == pid


@pytest.mark.full
def test_a_command_that_waits_for_an_earlier_update_reports_its_failure(node, tmp_path):
    serve(node)
    arguments = ("--", "--too-long", "--load-after", str(tmp_path / "go"))
    serve(node, "--detach", *arguments)
    with in_background(node, "serve", "org/Tiny-1.5", *chatty_engine(node.home), *arguments) as screen:
        screen.wait_for("loading the model")
        (tmp_path / "go").touch()
        screen.wait_for("ValueError")
        assert screen.process.wait(SECONDS_MAX) == 1


@pytest.mark.full
def test_a_service_that_crash_loops_or_never_loads_is_corrected(node, tmp_path):
    serve(node, "--detach", "--", "--too-long")
    node.wait_replica("tiny-1-5", lambda replica: replica["last_exit"])
    never = ("--", "--load-after", str(tmp_path / "never"))
    serve(node, "--update", "--unset", "engine.too-long", "--wait", "3s", *never, code=124)
    serve(node, "--update", "--unset", "engine.load-after")
    assert [each["state"] for each in node.call("GET", "/v1/jobs/tiny-1-5/history")].count("failed") == 0


@pytest.mark.full
def test_ctrl_c_leaves_the_start_to_the_next_command_which_prints_the_key(node, tmp_path):
    arguments = ("--", "--load-after", str(tmp_path / "go"))
    with in_background(node, "serve", "org/Tiny-1.5", *chatty_engine(node.home), *arguments) as screen:
        screen.wait_for("loading the model")
    assert screen.process.returncode == 130
    (tmp_path / "go").touch()
    assert "OPENAI_API_KEY=gpl_" in serve(node, *arguments).stdout


@pytest.mark.full
def test_an_idle_model_stays_unloaded_unless_it_changes_and_a_bad_change_is_undone(node):
    options = ("--gpus", "1", "--scale-down-after", "1s")
    serve(node, *options)
    first = spec_of(node)["command"]
    node.wait_job("tiny-1-5", lambda job: job["autoscaling"]["start_seconds"] is not None)
    node.wait_ended(node.batch(["true"], gpus=1, priority=90))
    node.wait_job("tiny-1-5", lambda job: job["state"] == "idle")
    serve(node, *options)
    assert node.job("tiny-1-5")["state"] == "idle"
    serve(node, *options, "--", "--too-long", code=1)
    assert spec_of(node)["command"] == first


@pytest.mark.full
def test_another_revision_is_served_only_when_the_command_names_it(node, hub):
    serve(node)
    newer = hub.add("org/Tiny-1.5", chat_model())
    assert newer.commit[:8] in serve(node, model="org/Tiny-1.5@main").stderr
    hub.add("org/Tiny-1.5", chat_model())
    serve(node, "--", "--seed", "1", model="org/Tiny-1.5@main")
    assert newer.commit in spec_of(node)["weights"][0]


@pytest.mark.full
def test_local_files_that_have_changed_update_the_service(node, tmp_path):
    (directory := tmp_path / "tiny-1-5").mkdir()
    revisions = []
    for is_new in (True, False, True):
        for path, content in chat_model().items() if is_new else ():
            (directory / path).write_bytes(content)
        serve(node, model=str(directory))
        revisions.append(spec_of(node)["revision"])
    assert revisions == [1, 1, 2]


@pytest.mark.full
def test_a_model_is_served_again_right_after_its_cancel_with_a_new_key(node):
    first = json.loads(serve(node, "--json", "--pre-stop", "sleep 3").stdout)
    node.cancel("tiny-1-5")
    second = json.loads(serve(node, "--json").stdout)
    assert (second["id"] != first["id"], second["key"][:4]) == (True, "gpl_")


@pytest.mark.full
def test_a_new_node_does_not_change_the_plan_and_a_follower_has_the_stored_model(hub, tmp_path):
    hosts = Hosts(tmp_path, 2, config=GPU)
    hosts[2].config_path.write_text(hosts[2].config_path.read_text().replace("24GiB", "80GiB"))
    for each in hosts.all:
        each.env |= hub.env(each.home / "hf")
    try:
        leader = hosts.start().leader()
        other = next(each for each in hosts.all if each is not leader)
        serve(leader, "--node", other.name)
        leader.cancel("tiny-1-5"), leader.wait_ended("tiny-1-5")
        assert not list(leader.data_dir.glob("weights/blobs/*"))

        hub.refusal = OUTAGE
        leader.stop(), leader.start()  # it forgets the hub's responses
        wait_for(lambda: leader.cli("node", "cordon", other.name).returncode == 0)
        wait_for(lambda: other.name in str(leader.call("GET", "/v1/weights")))
        serve(leader)
        planned = spec_of(leader)
        assert leader.cli("node", "uncordon", other.name).returncode == 0
        assert leader.cli("node", "cordon", leader.name).returncode == 0
        serve(leader)
        assert spec_of(leader) == planned
    finally:
        hosts.end()


def test_a_failed_installation_ends_the_command(node):
    done = node.cli("serve", "org/Tiny-1.5", *engine_in_wheel(node.home, "2.0"))
    assert (done.returncode, "cannot install chatty==2.0" in done.stderr) == (1, True), done.stderr
    assert node.job("tiny-1-5")["state"] == "parked"


def test_a_stored_model_is_served_while_the_hub_is_down(node, hub):
    engine = chatty_engine(node.home)[1]
    commit = hub.add("org/stored", chat_model() | {"README.md": b"x"}, token="t").commit
    node.call("POST", "/v1/secrets/HF_TOKEN", {"value": "t"})
    try:
        reference = node.cli("model", "pull", f"hf://org/stored@{commit}#*.json,*.safetensors").stdout.strip()
        hub.refusal = OUTAGE
        node.call("POST", "/v1/secrets/HF_TOKEN", {"value": "for which no response is cached"})
        for name in ("org/stored", f"org/stored@{commit}"):
            assert node.client().plan_model(gl.model(name, engine=engine))["spec"]["weights"] == [reference]
        node.wait_ready(node.client().submit(gl.model("org/stored", engine=engine)).id)
        # Only the hub can tell whether a user may have a gated model, and which commit a tag has.
        alice = gl.connect(node.url, node.call("POST", "/v1/tokens", {"role": "user", "user": "alice"})["token"])
        for client, name in ((alice, "org/stored"), (node.client(), "org/stored@v1")):
            with pytest.raises(gl.Refused) as refused:
                client.plan_model(gl.model(name, engine=engine))
            assert refused.value.code == "hub_unreachable"
    finally:
        node.client().remove_secret("HF_TOKEN")


def test_the_hubs_refusals_keep_their_reasons_and_a_rate_limit_is_waited_out(node, hub):
    hub.add("org/limited", chat_model())
    plan = lambda: node.client().plan_model(gl.model("org/limited", engine=chatty_engine(node.home)[1]))  # noqa: E731
    hub.refusal, hub.refuses_only_files = NO_RIGHT_TO_GATED, True
    with pytest.raises(gl.PermissionDenied, match="enable access to public gated repositories"):
        plan()
    hub.refusal, hub.refuses_only_files, hub.refused = rate_limit(1), False, []
    with pytest.raises(gl.Refused, match="500 requests in 300s") as refused:
        plan()
    assert (refused.value.code, len(hub.refused)) == ("hub_rate_limited", 1)
    hub.refusal = None
    serve(node, "--detach", model="org/limited")


@pytest.mark.full
def test_a_download_asks_a_rate_limited_hub_again_only_after_the_time_that_it_names(node, hub):
    hub.add("org/slowed", {"model.safetensors": b"x" * 5000})
    hub.refusal, hub.refuses_only_files = rate_limit(8), True
    job = node.batch(["true"], weights=["hf://org/slowed"])
    node.wait_replica(job, lambda replica: "500 requests" in replica["reason"]["text"])
    wait_for(lambda: len(hub.refused) == 2)
    hub.refusal = None
    assert hub.refused[1] - hub.refused[0] >= 8
    assert node.wait_ended(job)["state"] == "succeeded"


@pytest.mark.full
def test_a_first_run_is_quiet_can_be_chatted_with_and_is_not_fetched_again_by_a_daemon(hub, tmp_path):
    files = hub.add("org/first", chat_model(2**20)).files
    (wheels := tmp_path / "wheels").mkdir()
    engine, daemon = engine_in_wheel(wheels), Daemon(tmp_path, env=hub.env(tmp_path / "hf") | offline_index(wheels))
    loaded = tmp_path / "loaded"
    with in_background(daemon, "serve", "hf.co/org/first", *engine, "--", "--load-after", str(loaded)) as screen:
        screen.wait_for("loading the model")
        loaded.touch()
        screen.wait_for("gpulayer job logs")
        assert daemon.cli("chat", "org/first", "hi").stdout.startswith(f"hi from {daemon.data_dir}/local-weights/")
    assert ("/health" in screen.text, "POST" in screen.text) == (False, False), screen.text

    (wheels / "chatty-1.0-py3-none-any.whl").unlink()
    sent = hub.bytes_of("org/first")
    try:
        assert (done := daemon.start().cli("serve", "org/first", *engine)).returncode == 0, done.stderr
        assert hub.bytes_of("org/first") - sent < len(files["model.safetensors"])
        assert daemon.cli("chat", "org/first", "hi").stdout.startswith(f"hi from {daemon.data_dir}/weights/")
        # Nothing of the environment may point to its origin.
        shutil.move(daemon.data_dir / "local-weights", tmp_path / "gone")
        scripts = daemon.data_dir.glob("weights/sets/*/bin/*")
        assert [each for each in scripts if b"local-weights" in each.read_bytes()] == []
    finally:
        daemon.end()


def test_access_that_job_update_has_set_outlasts_the_command(node):
    def access_after(**options):
        request = gl.model("org/Tiny-1.5", engine=chatty_engine(node.home)[1], update=True, **options)
        spec = node.client().submit(request).spec()
        return [key for key in ("public", "shared", "private") if spec[key]]

    assert access_after(shared=True) == ["shared"]
    with pytest.raises(gl.Refused, match="omits: shared"):
        access_after()
    assert access_after(shared=False) == []
    job = node.client().job("tiny-1-5")
    job.update(shared=True)
    assert "stays shared" in serve(node, "--detach").stderr
    assert access_after() == ["shared"]

    assert access_after(public=True) == ["public"]
    job.update(public=False)
    assert access_after(public=True) == []
    job.update(private=True)
    assert access_after(public=True) == access_after() == ["private"]
    assert access_after(shared=True) == ["shared"]


def test_an_admin_who_names_the_owner_updates_their_model(node):
    engine = chatty_engine(node.home)[1]
    bob = gl.connect(node.url, node.call("POST", "/v1/tokens", {"role": "submit", "user": "bob"})["token"])
    job = bob.submit(gl.model("org/Tiny-1.5", engine=engine))
    assert "--owner bob --name tiny-1-5" in node.cli("serve", "org/Tiny-1.5", "--engine", engine).stderr
    assert "without a restart" in serve(node, "--owner", "bob", "--name", "tiny-1-5", "--shared", "--detach").stderr
    assert (job.status()["owner"], job.spec()["shared"]) == ("bob", True)
    bob.submit(gl.model("org/Tiny-1.5", name="tiny-1-5", merge=True, unset=["shared"]))
    assert not job.spec()["shared"]
    with pytest.raises(gl.PermissionDenied):
        bob.submit(gl.model("org/Tiny-1.5", engine=engine, update=True, owner="ann"))
    with pytest.raises(gl.NotFound):
        node.client().submit(gl.model("org/Tiny-1.5", engine=engine, update=True, owner="bob", model="new"))


def test_an_agents_model_is_not_its_persons_and_a_gated_one_needs_her_secret(node, hub):
    person = node.client()
    hub.add("org/gated", chat_model(), token="hf_of_person")
    person.set_secret("HF_TOKEN", "hf_of_person")
    try:
        plain, trusted = (person.create_token("agent", lasts_seconds=600, secrets=each) for each in ([], ["HF_TOKEN"]))
        request = "serve", "org/gated", "--detach"
        assert "which this agent's token lacks" in node.cli(*request, "--token", plain["token"]).stderr
        assert node.cli(*request, "--token", trusted["token"]).returncode == 0
        assert "ends with the agent's token" in node.cli(*request).stderr
        person.job("gated").cancel(wait=True)
    finally:
        person.remove_secret("HF_TOKEN")
