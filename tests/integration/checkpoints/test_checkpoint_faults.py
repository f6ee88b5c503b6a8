"""Checkpoints meet a leaving node, containers, job accounts and a disk that is too small, with real daemons."""

import subprocess
from contextlib import ExitStack

import pytest

from tests.accounts import Accounts, UserOf, open_directory, require_mount_namespaces
from tests.containers.conftest import site  # noqa: F401
from tests.integration.conftest import ONE_GPU
from tests.integration.counting import COUNTER, wait_line
from tests.integration.daemon import Answered
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.preempting import PREEMPTIBLE, preempt, running

# Changes every restored file, and shows the owners of the entries. Fails if a path that it has stored is not valid.
NESTED = """
test -e ckpt/path.txt || realpath ckpt > ckpt/path.txt
test "$(cat ckpt/path.txt)" = "$(realpath "$GPULAYER_CHECKPOINT")" || exit 3
new=$(mktemp) && ln "$new" ckpt/moved.$GPULAYER_ATTEMPT || exit 4
cd "$GPULAYER_CHECKPOINT"; mkdir -p deep/er; echo $GPULAYER_ATTEMPT >> deep/er/state; ln -sf deep/er/state last
chmod 600 deep/er/state; touch deep/er/new.$GPULAYER_ATTEMPT new.$GPULAYER_ATTEMPT
trap 'echo stopped >> last; exit 0' TERM
echo start $GPULAYER_ATTEMPT: $(cat last) owners $(stat -c %u . deep deep/er deep/er/state last | sort -u)
while :; do sleep 0.1; done
"""


def test_leave_waits_until_a_checkpoint_is_on_another_node(tmp_path):
    with running(Hosts(tmp_path, 2, config=ONE_GPU)) as hosts:
        daemon = hosts[1]
        blocker = daemon.batch(SLEEP, gpus=1, node="n1")
        daemon.wait_ready(blocker)
        job = daemon.batch(["sh", "-c", COUNTER], name="train", **PREEMPTIBLE)
        wait_line(daemon, job, "start 1")
        urgent = preempt(daemon, job)
        daemon.call("POST", "/v1/nodes/n2/cordon", {})
        daemon.cancel(urgent)
        daemon.wait_ended(urgent)
        daemon.call("POST", "/v1/nodes/n1/drain", {})  # so that no node can take a copy
        with pytest.raises(Answered, match="train, whose checkpoint is only here"):
            hosts[2].call("POST", "/v1/leave", {})

        daemon.call("POST", "/v1/nodes/n1/uncordon", {})
        assert "another node has the checkpoint of train" in hosts[2].cli("leave").stderr
        hosts[2].process.wait(60)
        daemon.cancel(blocker)
        assert wait_line(daemon, job, "start 2") == "start 2 stopped=1 files=n stopped"


@pytest.mark.full
def test_a_checkpoint_follows_a_container_to_another_node(site):  # noqa: F811
    first = site.node()
    second = site.node(name="n2", join=first)
    image = first.engine.build("localhost/box:1")
    second.engine.build(image)
    job = first.batch(["sh", "-c", NESTED], image=image, checkpoint="ckpt")
    wait_line(first, job, "start 1")
    assert first.cli("node", "drain", first.replica(job)["node"], "--deadline", "0s", "--wait").returncode == 0
    assert wait_line(first, job, "start 2").startswith("start 2: 1 stopped 2 owners")
    first.cancel(job)
    first.wait_ended(job)


@pytest.mark.full
def test_a_restored_checkpoint_belongs_to_the_account_of_the_job_on_any_node():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        uid = accounts.add("alice").uid
        hosts = Hosts(home, 2, config=ONE_GPU)
        for each in hosts.all:
            each.command, each.env["PATH"] = [*accounts.command()], "/usr/bin:/bin"
        with running(hosts):
            daemon = hosts[1]
            job = UserOf(daemon, "alice").submit(["sh", "-ec", NESTED], **PREEMPTIBLE)
            assert wait_line(daemon, job, "start 1") == f"start 1: 1 owners {uid}"
            preempt(daemon, job)
            assert wait_line(daemon, job, "start 2") == f"start 2: 1 stopped 2 owners {uid}"
            daemon.cancel(preempt(daemon, job))
            assert wait_line(daemon, job, "start 3") == f"start 3: 1 stopped 2 stopped 3 owners {uid}"


@pytest.mark.full
def test_a_job_whose_checkpoint_does_not_fit_on_the_free_node_waits_and_says_why(tmp_path):
    require_mount_namespaces()
    (disk := tmp_path / "disk").mkdir()
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    hosts[2].place(disk / "data")
    with ExitStack() as stack:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4g", "gpulayer-test", disk], check=True)
        stack.callback(subprocess.run, ["umount", "-l", disk], check=True)
        daemon = stack.enter_context(running(hosts))[1]
        daemon.call("POST", "/v1/nodes/n2/cordon", {})
        # A sparse file has its size, but takes no room until it is copied.
        job = daemon.batch(["sh", "-c", f"test -e ckpt/big || truncate -s 5G ckpt/big; {COUNTER}"], **PREEMPTIBLE)
        wait_line(daemon, job, "start 1")
        urgent = preempt(daemon, job)
        daemon.call("POST", "/v1/nodes/n2/uncordon", {})
        waiting = daemon.wait_replica(job, lambda each: (each["reason"] or {}).get("code") == "checkpoint_unavailable")
        assert "on n2: the disk has no room for its 5" in waiting["reason"]["text"]
        assert "the disk has no room" in daemon.cli("job", "status", job).stdout
        daemon.cancel(urgent)
        assert wait_line(daemon, job, "start 2") == "start 2 stopped=1 files=big n stopped"
        assert daemon.replica(job)["node"] == "n1"
