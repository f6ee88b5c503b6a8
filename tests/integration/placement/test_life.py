"""Real daemons run every kind of work on a full cluster, with programs that record the GPUs that they hold."""

import json
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from tests import suite
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import PYTHON
from tests.integration.traffic import gateway_port

GPUS_OF_NODES = (4, 4, 2)
EXPOSED = {"expose": True, "public": True}
FROM_ZERO = EXPOSED | {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 3, "max_wait_seconds": 2}
MODELS = {
    "small": {"gpus": 0.5},
    "warm": {"gpus": 1, "keep_warm": True},
    "group": {"gpus": 1, "nodes": 2},
    "large": {"gpus": 4},
}
# From the stated time until the program runs, on a machine that may stall.
START_MARGIN_SECONDS = 10.0


class Life:
    def __init__(self, hosts, directory):
        self.hosts, self.entry, self.directory = hosts, hosts[3], directory
        self.responses = defaultdict(Counter)
        self._tokens = {
            user: self.entry.call("POST", "/v1/tokens", {"role": "submit", "user": user})["token"]
            for user in ("ann", "bob", "eve")
        }

    def submit(self, owner, name, what, **options):
        """Submit a service if `what` is "serve", and otherwise a batch job that runs for `what` seconds."""
        command = [*PYTHON, str(Path(__file__).parent.with_name("holder.py")), str(self.directory), str(what)]
        body = {"kind": "service" if what == "serve" else "batch", "name": name, "command": command}
        headers = {"Authorization": f"Bearer {self._tokens[owner]}", "Idempotency-Key": name}
        headers["Content-Type"] = "application/json"
        api_port = int(self.entry.url.rpartition(":")[2])
        response = request(api_port, "POST", "/v1/jobs", body | {"stop_grace_seconds": 2} | options, headers)
        assert response.status < 300, response.body
        assert self.entry.job(name)["owner"] == owner

    def records(self, job=None):
        found = [json.loads(path.read_text()) for path in self.directory.glob("*.json")]
        return [each for each in found if job in (None, each["job"])]

    def ask(self, port, name):
        try:
            result = request(port, "POST", f"/s/{name}/echo?pause=0.2", b"{}").status
        except OSError as error:
            result = repr(error)
        self.responses[name][result] += 1
        return result

    @contextmanager
    def traffic(self, *names):
        """Send each service a request every few seconds, through a node that keeps running."""
        ports, done = [gateway_port(each) for each in self.hosts.all[1:]], threading.Event()

        def send(name):
            random = Random(f"{suite.SEED} {name}")
            while not done.is_set():
                self.ask(random.choice(ports), name)
                done.wait(random.uniform(0.5, 8))

        threads = [threading.Thread(target=send, args=(name,)) for name in names]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()

    def wait_for_more(self, job, count):
        goal = len(self.records(job)) + count
        wait_for(lambda: len(self.records(job)) >= goal, what=lambda: self.entry.job(job))

    def succeeds_as_expected(self, name):
        """Wait for a batch job to succeed, and return whether it was given an expected start, which it has met."""
        stated = []

        def has_ended(status):
            stated.extend([status["expected_start_utc"]] if status["expected_start_utc"] else [])
            return status["state"] not in ("waiting", "starting", "running", "stopping")

        assert self.entry.wait_job(name, has_ended)["state"] == "succeeded"
        began = min(each["began"] for each in self.records(name))
        assert all(began <= each + START_MARGIN_SECONDS for each in stated), (name, began, stated)
        return bool(stated)


def overbooked(records):
    """Return each GPU, with its holders, at the moments at which they held more than all of it."""
    found = []
    for record in records:
        for gpu in record["gpus"]:
            holders = [
                each for each in records if gpu in each["gpus"] and each["began"] <= record["began"] < each["ended"]
            ]
            if sum(each["share"] for each in holders) > 1:
                found.append((gpu, holders))
    return found


@pytest.fixture
def life(tmp_path):
    hosts = Hosts(tmp_path, len(GPUS_OF_NODES))
    for node, count in zip(hosts.all, GPUS_OF_NODES, strict=True):
        table = (
            f'[[accelerators]]\nkind = "cuda"\nmodel = "T"\nmemory = "8GiB"\nuuid = "{node.name}"\ncount = {count}\n'
        )
        node.config_path.write_text(node.config_path.read_text() + table)
    (directory := tmp_path / "records").mkdir()
    try:
        yield Life(hosts.start(), directory)
    finally:
        hosts.end()


@pytest.mark.full
@pytest.mark.randomized
def test_every_kind_of_work_gets_its_turn_and_no_gpu_is_held_twice(life):
    entry = life.entry
    life.submit("ann", "web", "serve", gpus=0.5, node="n3", **EXPOSED)
    for name, options in MODELS.items():
        life.submit("bob", name, "serve", **FROM_ZERO | options)
    port = gateway_port(entry)
    for name in ("web", *MODELS):
        wait_for(lambda name=name: request(port, "GET", f"/s/{name}/").status == 200)
    entry.wait_job("large", lambda status: status["state"] == "idle")

    # The sweep's tasks end one at a time, and it refills each GPU unless that is kept for another job.
    entry.call("POST", "/v1/quotas/eve", {"max_gpus": 3})
    life.submit("eve", "filler", 9, gpus=1, completions=10_000, preemptible=True, priority=10, checkpoint="state")
    life.wait_for_more("filler", 3)
    life.submit("bob", "sweep", 6, gpus=1, completions=10_000, timeout_seconds=20)
    life.wait_for_more("sweep", 8)

    with life.traffic("web", "small", "warm", "group"):
        assert life.ask(port, "large") == 200
        life.wait_for_more("sweep", 8)

        life.submit("ann", "gang", 2, gpus=4, nodes=2, priority=60)
        estimates = [life.succeeds_as_expected("gang")]
        life.wait_for_more("sweep", 8)

        # Only the time limit of the first job ends the wait of the second.
        life.submit("ann", "overrun", 600, gpus=4, node="n2", priority=60, timeout_seconds=8)
        life.wait_for_more("overrun", 1)
        life.submit("ann", "next", 1, gpus=4, node="n2", priority=60)
        estimates.append(life.succeeds_as_expected("next"))
        assert entry.job("overrun")["reason"]["code"] == "timeout"

        entry.call("POST", "/v1/jobs/web/update", {"changes": {"env": {"LABEL": "new"}}})
        wait_for(lambda: request(port, "GET", "/s/web/").json["replica"] == "new0")

        entry.call("POST", "/v1/nodes/n2/drain", {})
        wait_for(lambda: not entry.call("GET", "/v1/nodes/n2/drain")["left"])
        entry.call("POST", "/v1/nodes/n2/uncordon")

        # The founding node is the leader, and hands that role over when it stops.
        life.hosts[1].stop()
        life.hosts[1].start()

        life.submit("eve", "pair", 1, gpus=2, priority=60, interactive=True)
        estimates.append(life.succeeds_as_expected("pair"))
        assert life.ask(port, "large") == 200
        life.wait_for_more("sweep", 4)

    for name in ("sweep", "filler", "web", *MODELS):
        entry.cancel(name)
    for name in ("sweep", "filler", "web", *MODELS):
        entry.wait_ended(name)
    records = life.records()
    assert overbooked(records) == []
    assert len({gpu for each in records for gpu in each["gpus"]}) == sum(GPUS_OF_NODES)
    assert {name: set(results) for name, results in life.responses.items()} == {
        name: {200} for name in ("web", *MODELS)
    }
    assert any(estimates), "no job was given an expected start"
    assert entry.job("sweep")["tasks"]["failed"] == 0
