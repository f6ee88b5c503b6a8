"""A command says so at the moment when it does something that people do not expect, and not otherwise."""

import shlex
import subprocess
import time
from types import SimpleNamespace

import pytest

import gpulayer as gl
from gpulayer.cli.jobs.preflight import option_notes
from tests.configs import clean_environment
from tests.fakes.kfd import FakeKfd
from tests.integration.conftest import cluster  # noqa: F401
from tests.integration.daemon import GPULAYER, wait_for


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"completions": 4}, "one at a time"),
        ({"completions": 1}, None),
        ({"completions": 4, "parallelism": 1}, None),
        ({"completions": 4, "gpus": 1}, None),
        ({"completions": 4, "cpus": 1}, None),
        ({"notify": "ops"}, "last lines of output"),
        ({}, None),
    ],
)
def test_a_surprising_option_gets_one_note(options, expected):
    notes = list(option_notes(gl.batch(["true"], **options).spec, SimpleNamespace(nodes=list)))
    assert [expected in text for text in notes] == ([True] if expected else [])


def test_reuse_says_where_the_results_go(daemon):
    assert "takes over" in daemon.cli("submit", "--dry-run", "--reuse", "env", "--", "true").stderr


def test_an_update_names_the_files_that_it_leaves_behind(daemon, tmp_path):
    job = daemon.client().submit(gl.service(["sleep", "600"], name="lab", port=False))

    def update(*options):
        wait_for(lambda: job.status()["state"] == "running")
        done = daemon.cli("job", "update", "lab", "--min-healthy", "0s", *options)
        assert done.returncode == 0, done.stderr
        return done.stderr

    assert "job cp" not in update("--env", "A=1")
    job.exec(["sh", "-c", "echo work > thesis.ipynb"])
    assert "job cp" not in update("--priority", "60")
    assert daemon.cli("job", "update", "lab", "--env", "A=2").returncode == 5
    (line,) = (line for line in update("--env", "A=2", "--movable").splitlines() if "thesis.ipynb" in line)
    command = shlex.split(line.partition("gpulayer ")[2].replace("lab-files", str(tmp_path / "saved")))
    assert daemon.cli(*command).returncode == 0
    assert (tmp_path / "saved/thesis.ipynb").read_text() == "work\n"
    assert job.id in line, "another owner may have a job of that name"
    update("--reuse", "lab", "--unset", "movable")
    job.exec(["touch", "kept"])
    assert "job cp" not in update("--env", "A=3")


def test_a_prune_of_all_jobs_leaves_the_one_whose_files_a_queued_job_takes(daemon):
    client = daemon.client()
    client.submit(gl.batch(["sh", "-c", "echo 7 > out"], name="prepare")).wait(timeout=60)
    client.submit(gl.batch(["true"], name="other")).wait(timeout=60)
    gate = client.submit(gl.batch(["sleep", "600"], name="gate"))
    reader = ["sh", "-c", "cat $GPULAYER_INPUTS/prepare/out"]
    report = client.submit(gl.batch(reader, after="prepare:out", after_any="gate"))
    pruned = [job["name"] for job in client.prune()]
    gate.cancel()
    assert report.wait(timeout=60)["state"] == "succeeded"
    assert pruned == ["other"]
    assert "prepare" in [job["name"] for job in client.prune()]


def test_an_admin_is_told_what_a_token_or_a_policy_also_does(daemon):
    client = daemon.client()
    assert "all that an admin can" in daemon.cli("token", "create", "--role", "submit").stderr
    assert client.create_token("read")["notes"] == []

    tokens = {name: client.create_token("user", user=name)["id"] for name in ("alice", "bob")}
    client.create_token("invoke", user="alice")
    expired = client.create_token("invoke", user="bob", lasts_seconds=1)
    assert "token revoke --user alice" in daemon.cli("token", "revoke", tokens["alice"]).stderr
    wait_for(lambda: time.time() > expired["expires_at_utc"])
    assert "--user" not in daemon.cli("token", "revoke", tokens["bob"]).stderr

    assert "downloads" in daemon.cli("policy", "set", "--idle-timeout", "4h").stderr
    assert "downloads" not in daemon.cli("policy", "set", "--idle-timeout", "0").stderr


def test_a_start_on_loopback_says_that_the_last_one_had_another_address(daemon):
    assert "address.loopback_only" not in daemon.log_path.read_text()
    daemon.stop()
    (daemon.data_dir / "address").write_text("192.0.2.7\n")
    daemon.start()
    assert "address.loopback_only" in daemon.log_path.read_text()


def test_a_checkpoint_without_a_copy_gets_a_note_only_if_there_is_another_node(daemon, cluster):  # noqa: F811
    def has_note(node, *options):
        done = node.cli("submit", "--dry-run", "--checkpoint", "saves", *options, "--", "true")
        return "--checkpoint-every" in done.stderr

    node = cluster(2).all[0]
    assert has_note(node)
    assert not has_note(node, "--checkpoint-every", "10m")
    assert not has_note(daemon)


@pytest.mark.parametrize(
    ("version", "config", "warns"),
    [(110501, "", True), (110501, '[resources]\nmemory = "1GiB"', False), (110003, "", False), (90010, "", False)],
)
def test_detect_warns_of_an_apu_whose_memory_counts_twice(tmp_path, version, config, warns):
    driver = FakeKfd(tmp_path)
    driver.add(version=version)
    (tmp_path / "config.toml").write_text(config)
    command = [*GPULAYER, "resources", "detect", "--config", str(tmp_path / "config.toml")]
    done = subprocess.run(command, env=clean_environment() | driver.env(), capture_output=True, text=True, check=True)
    driver.remove_locks()
    assert ("resources.memory" in done.stderr) == warns


@pytest.mark.parametrize("team", [None, "vision"])
def test_the_default_priority_makes_preemptible_pointless_only_without_teams(team):
    fits = {"nodes": [{"refusal": {"node": "gpu1", "code": "owned_by_team"}}]}
    client = SimpleNamespace(nodes=lambda: [{"team": team}], fits=lambda request: fits)
    notes = option_notes(gl.batch(["true"], preemptible=True).spec, client)
    assert any("only jobs with --priority" in text for text in notes) == (team is None)
