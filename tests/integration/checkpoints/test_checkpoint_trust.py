"""A checkpoint is verified, keeps its path, leaves no older ones behind and outlives its job, with real daemons."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.accounts import UserOf, require_mount_namespaces
from tests.integration.checkpoint_copies import copies, in_sandboxes, resume, wait_for_copy
from tests.integration.conftest import ONE_GPU, cancel_live_jobs
from tests.integration.counting import COUNTER, directory_of, wait_line
from tests.integration.daemon import GPULAYER, Answered, wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.preempting import PREEMPTIBLE, preempt, running
from tests.root import IS_ROOT

# Stores real paths as Lightning does, and shows whether they are those of the first attempt.
PATHS = """
paths="$(realpath ckpt) $(realpath "$GPULAYER_CHECKPOINT") $(pwd -P)"
test -e ckpt/paths.txt || { echo "$paths" > ckpt/paths.txt; ln -s "$GPULAYER_CHECKPOINT/paths.txt" ckpt/link; }
test "$(cat ckpt/link)" = "$paths" && same=same || same="other than $(cat ckpt/link)"
echo >> ckpt/starts.log; echo kept > result; echo "start $(wc -l < ckpt/starts.log) $same"
exec sleep 300
"""
# Fails until it has the checkpoint of an earlier run.
SECOND_TIME = 'test "$(cat ckpt/own.txt)" = "$GPULAYER_REPLICA" && exit; echo $GPULAYER_REPLICA > ckpt/own.txt; exit 1'


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with running(Hosts(tmp_path_factory.mktemp("trust"), 2, config=ONE_GPU)) as made:
        yield made


@pytest.fixture
def hosts(shared):
    yield shared
    cancel_live_jobs(shared[1])


def holders(hosts, job):
    """Return the node of the job's sandbox, and the other one."""
    name = hosts[1].replica(job)["node"]
    return sorted(hosts.all, key=lambda each: each.name != name)


def notes(daemon, job):
    return [each["text"] for each in daemon.log_lines(job) if each["text"].startswith("checkpoint: ")]


def flip_a_bit(path):
    before, content = path.stat(), path.read_bytes()
    path.write_bytes(bytes([content[0] ^ 2]) + content[1:])
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.root
def test_paths_stay_valid_on_another_node_and_in_a_resumed_job_and_only_the_last_checkpoint_remains(hosts):
    require_mount_namespaces()  # the nodes' data directories differ
    daemon = hosts[1]
    job = daemon.batch(["sh", "-c", PATHS], **PREEMPTIBLE)
    wait_line(daemon, job, "start 1")
    first, second = holders(hosts, job)
    preempt(daemon, job)
    assert wait_line(daemon, job, "start 2") == "start 2 same"
    assert daemon.cli("job", "exec", job, "--", "sh", "-c", 'test "$GPULAYER_CHECKPOINT" -ef ckpt').returncode == 0
    wait_for(lambda: not in_sandboxes(first, job))
    assert len(in_sandboxes(first, job, "result")) == 1

    daemon.cancel(job)
    daemon.wait_ended(job)
    wait_for(lambda: not list(second.data_dir.glob(f"checkpoints/{job}.*")))
    again = json.loads(daemon.cli("job", "rerun", job, "--resume", "--json").stdout)["id"]
    assert wait_line(daemon, again, "start") == "start 3 same"
    assert [each.read_text() for each in in_sandboxes(second, job, "ckpt/starts.log")] == ["\n\n"]
    with pytest.raises(Answered, match="already used"):
        resume(daemon, job)


def test_paths_stay_valid_under_a_daemon_that_may_not_mount(make_daemon, tmp_path):
    daemon = make_daemon(config=ONE_GPU)
    if IS_ROOT:
        daemon.command = ["setpriv", "--bounding-set=-sys_admin", *GPULAYER]
    job = daemon.start().batch(["sh", "-c", PATHS], **PREEMPTIBLE)
    wait_line(daemon, job, "start 1")
    assert directory_of(daemon, job).parent.is_symlink()
    daemon.cancel(preempt(daemon, job))
    assert wait_line(daemon, job, "start 2") == "start 2 same"
    assert len(in_sandboxes(daemon, job)) == 1

    daemon.restart9().cancel(job)
    daemon.wait_ended(job)
    wait_for(lambda: not list(daemon.data_dir.glob("checkpoints/running/*")))
    assert daemon.cli("job", "cp", f"{job}:ckpt/starts.log", str(tmp_path / "starts")).returncode == 0
    assert wait_line(daemon, daemon.client().job(job).rerun(resume=True).id, "start") == "start 3 same"


@pytest.mark.full
def test_a_node_has_at_most_two_checkpoints_of_a_job_that_is_preempted_50_times(hosts):
    daemon, most = hosts[1], 0
    job = daemon.batch(["sh", "-c", COUNTER], checkpoint_every_seconds=1, **PREEMPTIBLE)
    for start in range(1, 51):
        wait_line(daemon, job, f"start {start} ")
        most = max(most, *(len(in_sandboxes(each, job) + copies(each, job)) for each in hosts.all))
        daemon.cancel(preempt(daemon, job))
    wait_line(daemon, job, "start 51 stopped=50 ")
    print(f"the most checkpoints on a node as an attempt started: {most}")
    wait_for(lambda: sum(len(in_sandboxes(each, job) + copies(each, job)) for each in hosts.all) <= 2)


def test_a_damaged_final_copy_is_noticed_and_the_sandbox_is_used(hosts):
    daemon = hosts[1]
    daemon.wait_ready(blocker := daemon.batch(SLEEP, gpus=1, node="n2"))
    job = daemon.batch(["sh", "-c", COUNTER], checkpoint_every_seconds=3600, **PREEMPTIBLE)
    wait_line(daemon, job, "start 1")
    preempt(daemon, job)
    wait_for(lambda: (wait_for_copy(hosts, job) / "stopped").exists())
    flip_a_bit(wait_for_copy(hosts, job) / "n")
    daemon.cancel(blocker)
    daemon.wait_replica(job, lambda each: (each["attempt"], each["state"]) == (2, "ready"))
    assert "checkpoint: could not use the one on n2: it is damaged" in notes(daemon, job)
    assert wait_line(daemon, job, "start 2") == "start 2 stopped=1 files=n stopped"


@pytest.mark.parametrize("copy_is", ["damaged", pytest.param("of 0.3.0", marks=pytest.mark.full)])
def test_the_only_copy_of_an_ended_job_stays_and_is_verified_when_another_node_fetches_it(hosts, copy_is):
    daemon = hosts[1]
    job = daemon.batch(["sh", "-c", COUNTER], checkpoint="ckpt", checkpoint_every_seconds=1, node="n1")
    copy = wait_for_copy(hosts, job)
    sandbox = directory_of(daemon, job).parent.resolve()
    # Its copy is on the same node, which checks it after that of the job.
    witness = daemon.batch(["sh", "-c", COUNTER], checkpoint="ckpt", checkpoint_every_seconds=1, node="n1")
    wait_for_copy(hosts, witness)
    shutil.rmtree(sandbox / "ckpt")
    for each in (job, witness):
        daemon.cancel(each)
        daemon.wait_ended(each)
    wait_for(lambda: not any(copies(each, witness) for each in hosts.all))  # its sandbox replaces its copy
    assert copies(hosts[2], job) == [copy]

    if copy_is == "damaged":
        flip_a_bit(copy / "n")
        reason = daemon.wait_ended(resume(daemon, job))["reason"]
        assert (reason["code"], "n2: it is damaged" in reason["text"]) == ("checkpoint_lost", True)
        daemon.call("POST", "/v1/prune", {"jobs": [job]})
        wait_for(lambda: not copy.exists())
    else:
        Path(f"{copy}.sums").unlink()
        assert wait_line(daemon, resume(daemon, job), "start") == "start 2 stopped= files=n"


def test_a_file_that_was_overwritten_half_way_is_replaced_by_the_copy(hosts, tmp_path):
    script = f"""test $GPULAYER_ATTEMPT = 2 && exec echo has $(cat ckpt/last.ckpt)
    echo old > ckpt/last.ckpt; echo 1 > ckpt/n; until test -e {tmp_path}/copied; do sleep 0.05; done
    printf 'PK\\003\\004 and no more' > ckpt/last.ckpt; exit 1"""
    job = hosts[1].batch(["sh", "-c", script], checkpoint="ckpt", checkpoint_every_seconds=1, retries=1)
    wait_for_copy(hosts, job)
    (tmp_path / "copied").touch()
    assert wait_line(hosts[1], job, "has") == "has old"


@pytest.mark.full
def test_a_restore_from_a_final_copy_warns_of_a_save_that_has_no_replacement(hosts):
    daemon = hosts[1]
    daemon.wait_ready(blocker := daemon.batch(SLEEP, gpus=1, node="n2"))
    script = "test -e ckpt/n || printf 'PK\\003\\004 cut' > ckpt/last.ckpt; echo 1 > ckpt/n; echo has ckpt/*; sleep 300"
    job = daemon.batch(["sh", "-c", script], checkpoint="ckpt", gpus=1)
    wait_line(daemon, job, "has")
    assert daemon.cli("node", "drain", "n1", "--wait").returncode == 0
    daemon.cancel(blocker)
    wait_for(lambda: "has ckpt/n" in daemon.output(job))
    daemon.call("POST", "/v1/nodes/n1/uncordon", {})
    assert "checkpoint: warning: there is no earlier save of 'last.ckpt', and no copy" in notes(daemon, job)


def test_the_unfinished_tasks_of_an_array_resume_with_their_own_checkpoints(hosts):
    daemon, script = hosts[1], f"test $GPULAYER_INDEX = 1 && exit; {SECOND_TIME}"
    job = daemon.batch(["sh", "-c", script], checkpoint="ckpt", completions=3, parallelism=3)
    assert daemon.wait_ended(job)["state"] == "failed"
    assert "limited to its own jobs" in UserOf(daemon, "mallory").cli("job", "rerun", job, "--resume").stderr
    response = daemon.call("POST", f"/v1/jobs/{job}/rerun", {"resume": True})
    assert (response["tasks"], daemon.wait_ended(response["id"])["state"]) == (2, "succeeded")


def test_a_gang_that_has_timed_out_resumes(hosts):
    daemon, script = hosts[1], SECOND_TIME.replace("exit 1", "echo saved; exec sleep 300")
    job = daemon.batch(["sh", "-c", script], checkpoint="ckpt", nodes=2)
    wait_for(lambda: daemon.output(job, "replica=0").count("saved") and daemon.output(job, "replica=1").count("saved"))
    assert daemon.cli("job", "update", job, "--timeout", "1s").returncode == 0
    assert daemon.wait_ended(job)["reason"]["code"] == "timeout"
    assert daemon.wait_ended(resume(daemon, job))["state"] == "succeeded"


def test_a_job_whose_checkpoint_is_gone_or_never_existed_is_not_resumed(hosts):
    daemon = hosts[1]
    job, without = daemon.batch(["false"], checkpoint="ckpt", node="n2"), daemon.batch(["false"])
    for each in (job, without):
        daemon.wait_ended(each)
    shutil.rmtree(wait_for(lambda: [each for each in in_sandboxes(hosts[2], job) if not each.parent.is_symlink()])[0])
    with pytest.raises(Answered, match="is gone") as refused:
        resume(daemon, job)
    assert refused.value.code == "checkpoint_lost"
    with pytest.raises(Answered, match="without --checkpoint"):
        resume(daemon, without)


@pytest.mark.full
def test_a_copy_of_the_results_follows_the_paths_that_the_job_has_seen(daemon, tmp_path):
    listen = "import os, socket; socket.socket(socket.AF_UNIX).bind(os.environ.get('TMPDIR', '') + '/s')"
    script = 'echo 1 > ck/step-1; ln -s "$GPULAYER_CHECKPOINT/step-1" ck/last; echo "$PWD"'
    script += f'; [ "$TMPDIR" != "$PWD/.tmp" ] || {sys.executable} -c "{listen}"'
    job = daemon.batch(["sh", "-c", script], checkpoint="ck")
    assert daemon.wait_ended(job)["state"] == "succeeded"
    for source, name in ((f"{job}:.", "all"), (f"{job}:{daemon.output(job)[0]}/ck", "one"), (f"{job}.*:ck", "each")):
        done = daemon.cli("job", "cp", source, str(tmp_path / name))
        assert done.returncode == 0, done.stderr
    assert [(tmp_path / each / "last").read_text() for each in ("all/ck", "one", "each/0/ck")] == ["1\n"] * 3
