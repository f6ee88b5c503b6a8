"""Checkpoints that follow a job, its deadline, and the start of a gang, with real daemons."""

import shutil

import pytest

from tests.integration.conftest import ONE_GPU
from tests.integration.counting import COUNTER, directory_of, wait_line
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    made = Hosts(tmp_path_factory.mktemp("checkpoints"), 3, config=ONE_GPU)
    try:
        yield made.start()
    finally:
        made.end()


def test_a_preempted_job_finds_its_checkpoint_on_another_node(hosts, tmp_path):
    daemon = hosts[1]
    job = daemon.batch(["sh", "-c", COUNTER], gpus=1, checkpoint="ckpt", preemptible=True, priority=1)
    wait_line(daemon, job, "start 1")
    first = daemon.replica(job)["node"]
    (tmp_path / "secret").write_text("not for the job")
    (directory_of(daemon, job) / "outside").symlink_to(tmp_path / "secret")
    (directory_of(daemon, job) / "last").symlink_to("n")
    urgent = daemon.batch(["sleep", "300"], gpus=1, node=first)
    assert wait_line(daemon, job, "start 2") == "start 2 stopped=1 files=last n stopped"
    assert first != daemon.replica(job)["node"] == daemon.replica(job)["checkpoint"]["node"]
    daemon.cancel(job)
    daemon.cancel(urgent)


def test_each_task_returns_to_its_own_checkpoint_after_a_failure(hosts):
    script = 'test -e ckpt/own || { echo $GPULAYER_INDEX $GPULAYER_NODE > ckpt/own; exit 1; }; test "$(cat ckpt/own)"'
    script += ' = "$GPULAYER_INDEX $GPULAYER_NODE"'
    job = hosts[1].batch(["sh", "-c", script], checkpoint="ckpt", completions=3, parallelism=3, retries=1)
    assert hosts[1].wait_ended(job)["state"] == "succeeded"


@pytest.mark.parametrize("end", ["kill -9 $$", "kill $$", pytest.param("exit 1", marks=pytest.mark.full)])
def test_a_save_that_was_killed_is_left_out(hosts, end):
    script = f"cd ckpt; test -e step-1 && exec echo has *; echo a > step-1; echo b > step-2; {end}"
    job = hosts[1].batch(["sh", "-c", script], checkpoint="ckpt", retries=1)
    assert wait_line(hosts[1], job, "has") == ("has step-1" if "kill" in end else "has step-1 step-2")


@pytest.mark.parametrize(("size", "kept"), [(600, "checkpoint-100"), (80000, "checkpoint-100 checkpoint-200")])
def test_after_a_failure_a_much_shorter_save_is_left_out(hosts, size, kept):
    """A launcher hides that its worker was killed."""
    script = "cd ckpt; test -e checkpoint-100 && exec echo has *; mkdir checkpoint-100 checkpoint-200; "
    script += f"yes | head -c 100000 > checkpoint-100/model.bin; yes | head -c {size} > checkpoint-200/model.bin"
    job = hosts[1].batch(["sh", "-c", f"{script}; exit 1"], checkpoint="ckpt", retries=1)
    assert wait_line(hosts[1], job, "has") == f"has {kept}"
    for said in (hosts[1].cli("job", "wait", job).stderr, hosts[1].cli("job", "status", job).stdout):
        assert (f"'checkpoint-200'; to fetch: gpulayer job cp {job}.0:. DIR --attempt 1" in said) == (size == 600)


def test_a_rerun_in_the_foreground_names_the_save_that_it_lacks(hosts):
    script = "cd ckpt; test -e step-1 && exit; echo a > step-1; echo b > step-2; kill -9 $$"
    job = hosts[1].batch(["sh", "-c", script], checkpoint="ckpt")
    hosts[1].wait_ended(job)
    said = hosts[1].cli("job", "rerun", job, "--resume").stderr
    assert "'step-2'" in said
    assert f"job cp {job}.0:. DIR --attempt 1" in said


def test_a_checkpoint_that_the_job_replaced_by_a_link_fails_it_with_the_cause(hosts):
    job = hosts[1].batch(["sh", "-c", "rm -r ckpt; mkdir real; ln -s real ckpt; exit 1"], checkpoint="ckpt", retries=1)
    reason = hosts[1].wait_ended(job)["reason"]
    assert (reason["code"], "is not a directory" in reason["text"]) == ("checkpoint_lost", True)


def test_a_deleted_checkpoint_fails_the_job_instead_of_starting_it_empty(hosts):
    daemon = hosts[1]
    job = daemon.batch(["sh", "-c", COUNTER], gpus=1, checkpoint="ckpt", preemptible=True, priority=1, node="n2")
    wait_line(daemon, job, "start 1")
    work = directory_of(daemon, job).parent
    urgent = daemon.batch(["sleep", "300"], gpus=1, node="n2")
    daemon.wait_ready(urgent)
    shutil.rmtree(work)
    daemon.cancel(urgent)
    assert daemon.wait_ended(job)["reason"]["code"] == "checkpoint_lost"


def test_the_ranks_of_a_gang_start_together_with_their_own_files_and_those_of_rank_0(hosts, tmp_path):
    setup = f"test $NODE_RANK = 0 || {{ sleep 0.5; touch {tmp_path}/prepared.$GPULAYER_ATTEMPT; }}"
    script = f"""test -e {tmp_path}/prepared.$GPULAYER_ATTEMPT || touch {tmp_path}/early
    if test $GPULAYER_ATTEMPT = 1; then
        echo $NODE_RANK > ckpt/own; test $NODE_RANK = 1 || echo m > ckpt/model; touch {tmp_path}/saved.$NODE_RANK
        until test -e {tmp_path}/saved.0 -a -e {tmp_path}/saved.1; do sleep 0.05; done; exit 1
    fi
    test "$(cat ckpt/own)$(cat ckpt/model)" = ${{NODE_RANK}}m"""
    job = hosts[1].batch(["sh", "-c", script], nodes=2, setup=setup, checkpoint="ckpt", retries=1)
    assert hosts[1].wait_ended(job)["state"] == "succeeded"
    assert not (tmp_path / "early").exists()


def test_an_update_moves_the_deadline_of_a_running_job(hosts):
    daemon = hosts[1]
    script = 'echo started; until test "$(cat $GPULAYER_DEADLINE_FILE)" != $GPULAYER_DEADLINE; do sleep 0.05; done'
    job = daemon.batch(["sh", "-c", script], timeout_seconds=600)
    wait_line(daemon, job, "started")
    assert daemon.cli("job", "update", job, "--timeout", "2h").returncode == 0
    assert daemon.wait_ended(job)["state"] == "succeeded"


def test_a_batch_with_gpus_gets_the_variables_of_torchrun(hosts):
    script = "echo has $PET_NNODES $PET_NPROC_PER_NODE $TORCH_ELASTIC_SHUTDOWN_TIMEOUT; test $MASTER_PORT -ge 30000"
    job = hosts[1].batch(["sh", "-c", script], gpus=1, stop_grace_seconds=300)
    assert hosts[1].wait_ended(job)["state"] == "succeeded"
    assert wait_line(hosts[1], job, "has") == "has 1 1 300"


def test_a_drain_ends_only_when_the_checkpoint_is_on_another_node(hosts):
    daemon = hosts[1]
    job = daemon.batch(["sh", "-c", COUNTER], checkpoint="ckpt", node="n2")
    wait_line(daemon, job, "start 1")
    assert daemon.cli("node", "drain", "n2", "--wait").returncode == 0
    assert daemon.replica(job)["checkpoint"]["copy_node"] in ("n1", "n3")
    assert daemon.cli("node", "uncordon", "n2").returncode == 0
    assert wait_line(daemon, job, "start 2") == "start 2 stopped=1 files=n stopped"
    daemon.cancel(job)


def test_a_job_whose_node_is_lost_resumes_from_the_copy_or_else_waits(hosts):
    daemon = hosts.leader()
    victim, other = (each for each in hosts.all if each is not daemon)
    for each in (daemon, other):
        daemon.call("POST", f"/v1/nodes/{each.name}/cordon", {})
    options = {"checkpoint": "ckpt", "lost_after_seconds": 0, "retry_max_attempts": 3}
    copied = daemon.batch(["sh", "-c", COUNTER], checkpoint_every_seconds=1, **options)
    alone = daemon.batch(["sh", "-c", COUNTER], **options)
    retried = daemon.batch(["sh", "-c", COUNTER], checkpoint="ckpt", lost_after_seconds=0, retries=1)
    wait_line(daemon, retried, "start 1")
    wait_line(daemon, alone, "start 1")
    wait_line(daemon, copied, "start 1")
    wait_for(lambda: [path for each in (daemon, other) for path in each.data_dir.glob(f"checkpoints/{copied}*/n")])
    serial = max(int(p.parent.suffix[1:]) for e in (daemon, other) for p in e.data_dir.glob(f"checkpoints/{copied}*/n"))
    daemon.wait_replica(copied, lambda each: (each["checkpoint"]["copied_at_utc"] or 0) * 1000 >= serial)
    daemon.call("POST", f"/v1/nodes/{other.name}/uncordon", {})
    victim.kill9()
    wait_line(daemon, copied, "start 2")
    for job in (alone, retried):
        daemon.wait_replica(job, lambda each: (each["reason"] or {}).get("code") == "checkpoint_unavailable")
    victim.start()
    daemon.wait_replica(alone, lambda each: (each["state"], each["attempt"]) == ("ready", 1))
