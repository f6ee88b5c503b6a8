"""Services whose replicas are groups of ranks on several nodes, with real daemons and gateways."""

import importlib.util
import os
import signal
import sys

import pytest

from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import is_alive, wait_for
from tests.integration.groups import get, ranks, serving
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import SERVER, Traffic, gateway_port


def started(directory, count):
    made = Hosts(directory, count, config=ONE_GPU)
    try:
        yield made.start()
    finally:
        made.end()


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    yield from started(tmp_path_factory.mktemp("groups"), 3)


@pytest.fixture(scope="module")
def five(tmp_path_factory):
    yield from started(tmp_path_factory.mktemp("five"), 5)


def run(daemon, *arguments):
    done = daemon.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_group_restarts_on_its_nodes_when_any_rank_ends_and_no_waiting_job_gets_its_gpus(hosts):
    daemon = hosts[1]
    with serving(hosts) as job:
        before = ranks(daemon, job)
        assert [(each["rank"], bool(each["endpoint"])) for each in before] == [(0, True), (1, False)]
        assert (daemon.job(job)["ready"], get(hosts[2]).status) == (1, 200)
        lines = sorted(each.split(" at ") for each in daemon.output(job) if each.startswith("rank"))
        assert lines == [["rank 0 of 2", lines[0][1]], ["rank 1 of 2", lines[0][1]]]
        assert run(daemon, "job", "exec", "big.1", "--", "sh", "-c", "echo $NODE_RANK") == "1\n"
        waiting = daemon.batch(["sleep", "300"], gpus=1, completions=3)
        # A worker that exits with 0 in an idle group, while the head stays healthy; then a dead head.
        for attempt, (rank, number) in enumerate(((1, signal.SIGUSR1), (0, signal.SIGKILL)), 2):
            os.kill(before[rank]["pid"], number)
            after = ranks(daemon, job, attempt=attempt)
            assert not any(is_alive(each["pid"]) for each in before)
            assert [each["node"] for each in after] == [each["node"] for each in before]
            before = after
        causes = [line for line in run(daemon, "job", "events", "big").splitlines() if "its group restarts" in line]
        assert ("rank 1 (big.1" in causes[0], "rank 0 (big.0" in causes[1]) == (True, True)
        assert (daemon.job(job)["restarts"], get(hosts[3]).status) == (2, 200)
        daemon.cancel(waiting)


def test_a_failure_names_the_rank_and_shows_its_output(hosts):
    command = ["sh", "-c", "test $NODE_RANK = 1 && { echo no such device; exit 3; }; sleep 300"]
    with serving(hosts, command) as job:
        found = hosts[1].wait_job(job, lambda each: (each["reason"] or {}).get("code") == "retrying")
        assert "rank 1 (big.1 on n" in found["reason"]["text"]
        hosts[1].wait_replica(job, lambda each: "no such device" in each["last_lines"], 1)
    ended = hosts[1].wait_ended(hosts[1].submit(command, nodes=2, max_restarts=0))
    assert (ended["state"], ended["reason"]["text"].startswith("replica 1 ended")) == ("failed", True)


def test_a_rank_that_never_starts_ends_the_attempt_at_the_start_timeout(hosts):
    with serving(hosts, setup="test $NODE_RANK = 0 || sleep 300", start_timeout_seconds=0.5) as job:
        wait_for(lambda: "rank 1 (big.1" in (hosts[1].job(job)["reason"] or {}).get("text", ""))
        assert not [line for line in hosts[1].output(job) if line.startswith("rank")]


@pytest.mark.full
def test_an_update_without_spare_room_reuses_the_gpus_of_the_group_and_can_roll_back(hosts):
    daemon = hosts[1]
    with serving(hosts, drain_timeout_seconds=0) as job:
        nodes = [each["node"] for each in ranks(daemon, job)]
        failed = daemon.cli("job", "update", "big", "--", "sh", "-c", "test $NODE_RANK = 0 && sleep 300")
        assert "replica 1 ended" in failed.stderr
        assert [(each["node"], each["revision"]) for each in ranks(daemon, job, attempt=3)] == [(n, 3) for n in nodes]


@pytest.mark.full
def test_groups_that_do_not_fit_together_take_turns_for_their_requests(hosts):
    daemon, options = hosts[1], {"min_replicas": 0, "max_replicas": 1}
    with serving(hosts, **options) as first:
        ranks(daemon, first)
        with serving(hosts, name="other", **options) as second:
            wait_for(lambda: get(daemon, "other").status == 200)  # until the gateway knows the service
            assert daemon.job(first)["state"] == "idle"
            assert get(daemon).status == 200
            assert daemon.job(second)["state"] == "idle"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--nodes", "4"), "each group needs 4 nodes, but the cluster has 3"),
        (("--nodes", "2", "--spread", "any"), "nodes cannot be combined with spread"),
        (("--same", "rack"), "is for jobs on several nodes"),
    ],
)
def test_an_impossible_group_is_refused_at_submit(hosts, options, message):
    done = hosts[1].cli("submit", "--service", *options, "--", "sleep", "300")
    assert (done.returncode != 0, message in done.stderr) == (True, True), done.stderr


@pytest.mark.full
def test_no_request_fails_while_two_groups_are_updated_drained_and_scaled_down(five):
    daemon = five[1]
    # Rank 0 stops answering as soon as the other rank has gone.
    script = "f=$SHARED/$MASTER_PORT.$((GPULAYER_REPLICA / 2)); if test $NODE_RANK = 1; then "
    script += 'trap "touch $f; exit" TERM; while :; do sleep 0.05; done; fi; '
    script += '(until test -e $f; do sleep 0.02; done; kill -9 $$) & exec "$@"'
    with serving(five, ["sh", "-c", script, "sh", *SERVER], replicas=2, env={"SHARED": str(daemon.home)}) as job:
        ranks(daemon, job)
        for each in five.all:
            wait_for(lambda each=each: get(each).status == 200)
        with Traffic(map(gateway_port, five.all), "/s/big/", clients=1) as traffic:
            traffic.wait_for_more()
            run(daemon, "job", "update", "big", "--env", "LABEL=new", "--min-healthy", "1s")
            worker = ranks(daemon, job, attempt=2)[1]["node"]
            run(daemon, "node", "drain", worker, "--wait")
            assert worker not in [each["node"] for each in ranks(daemon, job)]
            run(daemon, "node", "uncordon", worker)
            run(daemon, "job", "scale", "big", "1")
            daemon.wait_job(job, lambda each: len(each["replicas"]) == 2)
            traffic.wait_for_more()
        assert (traffic.failures, daemon.job(job)["restarts"]) == ([], 0)


@pytest.mark.full
def test_a_group_whose_worker_loses_its_host_keeps_its_other_node(five):
    daemon = five.leader()
    with serving(five, lost_after_seconds=0) as job:
        head, worker = ranks(daemon, job)
        lost = next(each for each in five.all if each.name == worker["node"])
        daemon = next(each for each in five.all if each is not lost and each.name == head["node"])
        lost.kill9()
        try:
            after = wait_for(lambda: ranks(daemon, job, attempt=2))
            assert (after[0]["node"], after[1]["node"] != lost.name) == (head["node"], True)
        finally:
            lost.start()
        wait_for(lambda: not is_alive(worker["pid"]))


# Rank 0 answers with a sum to which every rank contributes. Its health check needs no other rank.
GLOO = """
import os, http.server, torch, torch.distributed as dist
dist.init_process_group("gloo", rank=int(os.environ["NODE_RANK"]), world_size=int(os.environ["NNODES"]))
def total():
    value = torch.tensor([dist.get_rank() + 20])
    dist.all_reduce(value)
    return int(value)
while dist.get_rank():
    total()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"" if self.path == "/health" else b"%d" % total())
http.server.HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


@pytest.mark.full
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")
def test_a_pytorch_server_on_two_nodes_answers_again_after_its_second_rank_is_killed(hosts):
    with serving(hosts, [sys.executable, "-c", GLOO], check={"path": "/health"}) as job:
        for attempt in (1, 2):
            worker = ranks(hosts[1], job, attempt=attempt)[1]
            assert get(hosts[3]).body == b"41"
            os.kill(worker["pid"], signal.SIGKILL)


def test_the_failed_rank_is_named_while_the_others_are_still_stopping(hosts):
    command = ["sh", "-c", "test $NODE_RANK = 1 && { sleep 0.5; exit 3; }; trap '' TERM; sleep 300"]
    with serving(hosts, command, stop_grace_seconds=3) as job:
        found = hosts[1].wait_job(job, lambda each: "has stopped on" in (each["reason"] or {}).get("text", ""))
        assert "rank 1 (big.1 on n" in found["reason"]["text"]
