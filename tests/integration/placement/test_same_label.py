"""`--same` with real daemons, and what the CLI reports about groups and gangs."""

import pytest

from tests import suite
from tests.fakes.hub import chat_model
from tests.integration.conftest import ONE_GPU, cancel_live_jobs
from tests.integration.daemon import Daemon
from tests.integration.local_cluster import SLEEP, Hosts

# Without `--same`, a pair would be n1 and n3: the other ranks prefer the `rack` of the first.
LABELS = {"n1": ("x", "a"), "n2": ("y", "b"), "n3": ("y", "a")}
GROUP = ("submit", "--service", "--no-port", "--name", "big", "--gpus", "1")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("same"), 3, config=ONE_GPU)
    for each in hosts.all:
        with open(each.config_path, "a") as file:
            file.write('\n[labels]\nswitch = "{}"\nrack = "{}"\n'.format(*LABELS[each.name]))
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.fixture
def daemon(cluster):
    yield cluster[1]
    cancel_live_jobs(cluster[1])


def run(daemon, *arguments):
    done = daemon.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def nodes_of(status):
    return sorted(each["node"] for each in status["replicas"])


@pytest.mark.parametrize(
    ("label", "nodes"), suite.gate_runs_first(1, [("switch", ["n2", "n3"]), ("rack", ["n1", "n3"])])
)
def test_a_group_and_a_gang_stay_within_one_value_of_the_label(daemon, label, nodes):
    job = daemon.submit(SLEEP, port=False, gpus=1, nodes=2, same=label)
    assert nodes_of(daemon.wait_job(job, lambda found: found["ready"] == 1)) == nodes
    daemon.cancel(job)
    ended = daemon.wait_ended(daemon.batch(["true"], gpus=1, nodes=2, same=label))
    assert (ended["state"], nodes_of(ended)) == ("succeeded", nodes)


def test_a_submit_that_waits_warns_that_no_label_value_has_enough_nodes(daemon):
    done = daemon.cli(*GROUP, "--nodes", "3", "--same", "switch", "--wait", "0.2s", "--", *SLEEP)
    assert "the group needs 3 nodes in one switch, but only 2 nodes can run this job" in done.stderr


def test_a_waiting_group_is_not_told_to_use_the_spread_that_it_cannot_have(daemon):
    job = daemon.submit(SLEEP, port=False, nodes=3, replicas=2)
    found = daemon.wait_job(job, lambda each: "already on" in (each["replicas"][-1]["reason"] or {}).get("text", ""))
    assert found["replicas"][-1]["reason"]["hint"].startswith("add nodes")
    assert "--spread any" not in str(found)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--nodes 3", "1 group or gang of 3 nodes could start now"),
        ("--nodes 2 --same switch", "1 group or gang of 2 nodes in one switch could start now"),
        ("--nodes 3 --same switch", "0 groups or gangs of 3 nodes in one switch could start now"),
    ],
)
def test_fits_counts_whole_groups(daemon, options, expected):
    assert run(daemon, "resources", "list", "--fits", *options.split()).splitlines()[0] == expected


@pytest.mark.full
def test_restart_and_stop_name_every_rank_that_they_affect(daemon):
    job = daemon.submit(SLEEP, name="big", port=False, nodes=2)
    daemon.wait_job(job, lambda found: found["ready"] == 1)
    assert "restarting the group of big.0 to big.1;" in run(daemon, "job", "restart", "big.1")
    daemon.wait_job(job, lambda found: found["ready"] == 1 and found["replicas"][0]["attempt"] == 2)
    assert "restarting 1 group of big;" in run(daemon, "job", "restart", "big")
    assert "stopping the group of big.0 to big.1;" in run(daemon, "job", "stop", "big.1", "--detach")


def test_serve_on_several_nodes_needs_a_daemon(tmp_path):
    for name, content in chat_model().items():
        (tmp_path / name).write_bytes(content)
    done = Daemon(tmp_path / "home").cli("serve", str(tmp_path), "--nodes", "2", "--target", "local", "--dry-run")
    assert (done.returncode, "--nodes 2 needs a cluster" in done.stderr) == (2, True)
