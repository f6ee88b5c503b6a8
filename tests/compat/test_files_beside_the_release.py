"""Inputs and checkpoints keep their names, modes and times between the previous release and the current one."""

import pytest

from tests.compat.release import LATEST, upgrade
from tests.integration.checkpoint_copies import resume, wait_for_copy
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.preempting import running

pytestmark = [pytest.mark.parametrize("version", [LATEST]), pytest.mark.full]

WRITE = r"""
umask 077  # the daemons apply this mask to inputs
mkdir -p d/empty; : > d/zero; echo 1 > n; echo 2 > 'a b'; echo 3 > "$(printf 'x\377\ny')"; echo 4 > .unverified
head -c 20000000 /dev/urandom > big; ln big same; ln -s ../n d/link; chmod 400 big; chmod 700 n
touch -d @0 'a b'; touch -d @-1000.5 d/zero; touch -d @1.000000001 big
"""
SHOW = r"""
echo tree $( (find . -type f -printf '%p %m %T@\n' -exec cksum {} \; -o -printf '%p %y %l\n') | sort | cksum)
"""


def trees(daemon, job, query=""):
    return [line for line in daemon.output(job, query) if line.startswith("tree")]


@pytest.mark.parametrize("current", [1, 2], ids=["leader", "follower"])
def test_files_move_in_both_directions(release, tmp_path, current):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    for node in hosts.all:
        node.config_path.write_text(node.config_path.read_text().replace("GPU-a", f"GPU-{node.name}"))
        node.command = list(release.command)
    with running(hosts):
        upgrade(hosts[current])
        daemon = hosts.leader()
        for source, target in (("n1", "n2"), ("n2", "n1")):
            pass_on_results(daemon, source, target)
        move_a_checkpoint(hosts, daemon, tmp_path / "seen")


def pass_on_results(daemon, source, target):
    producer = daemon.batch(["sh", "-c", f"mkdir out; cd out; {WRITE}{SHOW}"], node=source)
    command = ["sh", "-c", f'cd "$GPULAYER_INPUTS"/*/out; {SHOW}']
    sweep = daemon.batch(command, after=[f"{producer}:out"], gpus=1, node=target, completions=2)
    assert daemon.wait_ended(sweep)["state"] == "succeeded"
    assert trees(daemon, sweep, "replica=0") + trees(daemon, sweep, "replica=1") == 2 * trees(daemon, producer)


def move_a_checkpoint(hosts, daemon, seen):
    def wait_for_start(number):
        wait_for(lambda: seen.read_text().count("tree") == number, what=lambda: daemon.job(job))

    seen.touch()
    script = f"cd ckpt; test -e n || ({WRITE}); ({SHOW}) >> {seen}; exec sleep 300"
    job = daemon.batch(["sh", "-c", script], gpus=1, checkpoint="ckpt", checkpoint_every_seconds=1)
    wait_for_start(1)
    for number in (2, 3):
        wait_for_copy(hosts, job)
        node = daemon.replica(job)["node"]
        daemon.call("POST", f"/v1/nodes/{node}/drain", {})
        wait_for_start(number)
        daemon.call("POST", f"/v1/nodes/{node}/uncordon")
    daemon.call("POST", f"/v1/nodes/{daemon.replica(job)['node']}/cordon", {})
    daemon.cancel(job)
    daemon.wait_ended(job)
    job = resume(daemon, job)
    wait_for_start(4)
    assert len(set(seen.read_text().splitlines())) == 1
