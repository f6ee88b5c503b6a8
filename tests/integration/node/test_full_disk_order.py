"""Real daemons on a disk that is full of old jobs: models and new results outlast what is cheaper to lose."""

import os
import shutil
from contextlib import closing

import pytest

import gpulayer as gl
from tests.fakes.hub import FakeHub
from tests.integration.daemon import wait_for
from tests.integration.small_disks import MIB, events, has_files, leave_free, result
from tests.integration.small_disks import small_disks as small_disks

PACKAGES = ".venv/lib/python3.12/site-packages"
INSTALL = f"mkdir -p {PACKAGES}; touch .venv/pyvenv.cfg score; head -c {10 * MIB} /dev/zero > {PACKAGES}/torch.so"


def sandbox_of(node, job):
    return node.data_dir / "sandboxes" / f"{job.id}.0.1"


def database(node, *options):
    done = node.cli("submit", "--service", "--stateful", "--no-port", "--name", "db", *options, "--", "sleep", "600")
    assert done.returncode == 0, done.stderr
    return node.client().job("db")


def wait_for_room(node):
    wait_for(lambda: shutil.disk_usage(node.data_dir).free > 21 * MIB)


@pytest.mark.root
def test_an_environment_goes_before_any_result_unless_it_is_kept_or_needed(small_disks):
    node = small_disks()[1]
    client = node.client()
    model = result(client, "model", 60)
    jobs = []
    for options in ({}, {}, {"reuse": "key"}, {}):
        jobs.append(client.submit(gl.batch(["sh", "-c", INSTALL], **options)))
        jobs[-1].wait()
    kept, named, _, plain = jobs
    kept.keep()
    node.batch([f"{sandbox_of(node, named)}/work/.venv/bin/python"], gpus=64)
    node.wait_nothing_left()

    leave_free(node, 14)
    wait_for_room(node)
    assert has_files(node, model)
    assert [(sandbox_of(node, job) / "work" / PACKAGES).exists() for job in jobs] == [True, True, True, False]
    assert (sandbox_of(node, plain) / "work/score").exists()
    assert events(node, "results.removed") == []


@pytest.mark.root
def test_a_cancelled_stateful_service_loses_its_packages_before_a_result_and_keeps_its_own_files(small_disks):
    node = small_disks()[1]
    client = node.client()
    db = database(node, "--setup", INSTALL)
    assert node.cli("job", "exec", "db", "--", "sh", "-c", "echo mine > rows").returncode == 0
    assert node.cli("job", "cancel", "db").returncode == 0
    model = result(client, "model", 60)
    node.wait_nothing_left()

    leave_free(node, 14)
    wait_for_room(node)
    assert has_files(node, model)
    assert not (sandbox_of(node, db) / "work" / PACKAGES).exists()
    assert (sandbox_of(node, db) / "work/rows").read_text() == "mine\n"


@pytest.mark.root
def test_a_save_deletes_no_new_result_for_its_temporary_copy(small_disks, tmp_path):
    node = small_disks()[1]
    database(node, "--disk", "48MiB")  # or the disk guard may stop the writer
    assert node.cli("job", "exec", "db", "--", "sh", "-c", f"head -c {40 * MIB} /dev/urandom > rows").returncode == 0
    model = result(node.client(), "model", 60)
    leave_free(node, 45)

    refused = node.cli("job", "files", "db", "--save", str(tmp_path / "db.tar"))
    assert has_files(node, model)
    advice = refused.stderr.partition("run gpulayer ")[2].split()
    saved = node.cli(*(str(tmp_path / "db.tar") if word == "FILE" else word for word in advice))
    assert saved.returncode == 0, saved.stderr
    assert (tmp_path / "db.tar").stat().st_size > 40 * MIB
    assert has_files(node, model)


@pytest.mark.root
@pytest.mark.full
def test_a_save_may_leave_room_short_while_it_lasts_and_costs_no_result(small_disks, tmp_path):
    node = small_disks(options="size=1g")[1]  # room is short below 46 MiB
    database(node)
    assert node.cli("job", "exec", "db", "--", "sh", "-c", f"head -c {40 * MIB} /dev/urandom > rows").returncode == 0
    model = result(node.client(), "model", 60)
    leave_free(node, 78)

    saved = node.client().job("db").save_directory(tmp_path / "db.tar")
    assert saved["bytes"] >= 40 * MIB
    assert has_files(node, model)


@pytest.mark.root
def test_the_packages_that_a_service_has_left_go_before_a_result_and_return_with_a_restore(small_disks):
    node = small_disks(2, small=2).all[0]
    client = node.client()

    def ok(*arguments):
        done = node.cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    client.cordon("n2")
    # Like `uv venv` and `conda create`, this setup refuses an environment that exists.
    setup = f"mkdir .venv && {{ {INSTALL}; }}"
    ok("submit", "--service", "--no-port", "--name", "web", "--setup", setup, "--", "sleep", "600")
    web = client.job("web")
    ok("job", "exec", "web", "--", "sh", "-c", "echo mine | tee state.json >.venv/notes")
    model = result(client, "model", 60)
    client.uncordon("n2")
    ok("node", "drain", "n1", "--wait")
    client.uncordon("n1")
    wait_for(lambda: [each["state"] for each in web.directories()] == ["current", "kept"])

    leave_free(node, 14)
    wait_for_room(node)
    assert (has_files(node, model), events(node, "results.removed")) == (True, [])
    assert not (sandbox_of(node, web) / "work" / PACKAGES).exists()
    ok("job", "exec", "web", "--", "test", "-s", f"{PACKAGES}/torch.so")

    (node.data_dir / "foreign").unlink()
    client.cordon("n2")
    ok("job", "files", "web", "--restore", "1")
    check = f"cat state.json .venv*/notes; ls {PACKAGES}"
    assert ok("job", "exec", "web", "--", "sh", "-c", check).split() == ["mine", "mine", "torch.so"]
    ok("node", "drain", "n1", "--deadline", "0s", "--wait")
    client.uncordon("n1")
    node.wait_replica("web", lambda each: (each["state"], each["attempt"]) == ("ready", 4))
    assert "the setup has already run" in ok("job", "logs", "web")


@pytest.mark.root
@pytest.mark.full
def test_the_last_copy_of_a_stopped_model_stays_on_a_full_disk(small_disks, tmp_path):
    node = small_disks()[1]
    node.stop()
    with closing(FakeHub()) as hub:
        hub.add("org/model", {"model.safetensors": os.urandom(30 * MIB)})
        node.start(env=hub.env(tmp_path / "hub"))
        node.wait_ready(node.submit(["sleep", "600"], name="llm", port=False, weights=["hf://org/model"]))
        assert node.cli("job", "scale", "llm", "0").returncode == 0
        node.wait_nothing_left()
        (weights,) = node.data_dir.glob("weights/sets/*.json")

        leave_free(node, 14)
        wait_for(lambda: events(node, "node.cannot_free_space"))
        assert weights.exists()


@pytest.mark.root
@pytest.mark.full
def test_tasks_prefer_the_node_with_room(small_disks):
    leader, node = small_disks(2).all
    leave_free(node, 25)
    result(leader.client(), "pinned", 0, node="n2")

    def nodes_of_tasks():
        job = leader.batch(["sh", "-c", "echo $GPULAYER_NODE"], completions=2, cpus=0.1)
        leader.wait_ended(job)
        return {each.name for each in (leader, node) if list(each.data_dir.glob(f"sandboxes/{job}.*"))}

    wait_for(lambda: nodes_of_tasks() == {"n1"})


@pytest.mark.full
def test_jobs_without_files_do_not_push_a_trained_model_off_the_list(daemon, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "from gpulayer.core.leader.jobs import forgetting\n"
        "forgetting.ENDED_JOBS_MAX = 5\nforgetting.FORGET_INTERVAL = 0.5\n"
    )
    client = daemon.client()
    result(client, "model", 1)
    for number in range(4):
        client.submit(gl.batch(["echo", "fine"], name=f"check-{number}")).wait()
    daemon.stop()
    daemon.start(env={"PYTHONPATH": f"{tmp_path}:{os.getcwd()}"})

    def listed():
        return {job["name"] for job in daemon.cli_json("job", "list", "--all")}

    wait_for(lambda: "disk.empty_jobs" in daemon.log_tail())
    result(daemon.client(), "later", 1)
    wait_for(lambda: len(listed()) == 5)
    assert listed() == {"model", "check-1", "check-2", "check-3", "later"}
