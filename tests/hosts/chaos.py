"""Run clients against a cluster under random faults, and check that its responses were correct.

    python -m tests.hosts.chaos --seconds 1800 --nodes 5 --seed 1

Clients submit, read and cancel jobs at any node while daemons are killed, paused and partitioned, hosts lose power, and
disks fill up or slow down. The history must be linearizable (tests/sim/linearizability.py), every acknowledged job must
exist at the end, no batch job may run twice, and the hosts must have no stray processes. Needs root. A seed fixes the
order of faults, but not the history.
"""

import argparse
import http.client
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.hosts.hosts import CONFIG, Cluster, Node
from tests.hosts.network import missing
from tests.integration.daemon import Json, wait_for
from tests.integration.programs import sh
from tests.sim.linearizability import JobOfAKey, Operation, check

CLIENTS = 4
PAUSE_SECONDS = 0.05
CALL_SECONDS_MAX = 20.0
DISK_MIB = 512
"""Per node: quick to fill, and enough for a few thousand jobs."""
SLOW_DISK = "log.before_commit=sleep:0.15"
# Error codes that mean that the request had no effect and observed no state.
NOTHING_DONE = ("no_leader", "busy", "disk_full", "storage_failed")
PHASES = {"cancelled": "cancelled", "succeeded": "ended", "failed": "ended", "lost": "ended"}


@dataclass
class History:
    """The operations of all clients."""

    operations: list[Operation] = field(default_factory=list)
    ids: dict[str, str] = field(default_factory=dict)
    """Ids of acknowledged jobs by idempotency key."""
    refused: int = 0
    slowest_seconds: float = 0.0
    lock: threading.Lock = field(default_factory=threading.Lock)

    def add(self, operation: Operation) -> None:
        with self.lock:
            self.operations.append(operation)
            if operation.returned_at is not None:
                self.slowest_seconds = max(self.slowest_seconds, operation.returned_at - operation.invoked_at)


class Client(threading.Thread):
    def __init__(self, number: int, seed: int, cluster: Cluster, history: History, runs: Path, until: float) -> None:
        super().__init__(name=f"client-{number}", daemon=True)
        self.number, self.cluster, self.history, self.runs, self.until = number, cluster, history, runs, until
        self.random = Random(f"{seed}-{number}")
        self.count = 0
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            while time.monotonic() < self.until:
                self._act()
                time.sleep(PAUSE_SECONDS)
        except BaseException as error:
            self.error = error
            raise

    def _act(self) -> None:
        with self.history.lock:
            known = list(self.history.ids.items())
        chance = self.random.random()
        if chance < 0.4 or not known:
            self.count += 1
            self._submit(f"c{self.number}-{self.count}")
            return
        # Prefer recent jobs, where violations are most likely.
        key, id = known[-1 - min(int(self.random.expovariate(0.2)), len(known) - 1)]
        if chance < 0.5:
            self._submit(key)
        elif chance < 0.6:
            self._call(key, "cancel", id, "POST", f"/v1/jobs/{id}/cancel", {}, lambda status, _: status < 400)
        else:
            self._call(key, "read", id, "GET", f"/v1/jobs/{id}", None, lambda _, job: PHASES.get(job["state"], "live"))

    def _submit(self, key: str) -> None:
        body = {"kind": "batch", "name": key, "command": sh(f"echo $GPULAYER_RUN_ID >> {self.runs}/{key}")}
        result = self._call(key, "submit", None, "POST", "/v1/jobs", body, lambda _, answer: answer["id"], key=key)
        if isinstance(result, str):
            with self.history.lock:
                self.history.ids[key] = result

    def _call(
        self,
        subject: str,
        kind: str,
        argument: str | None,
        method: str,
        path: str,
        body: object,
        read: Callable[[int, Json], object],
        *,
        key: str = "",
    ) -> object:
        node = self.random.choice(self.cluster.nodes)
        headers = {"Idempotency-Key": key} if key else {}
        began, ended, result = time.monotonic(), None, None
        try:
            status, content = node.request(method, path, body, headers=headers, timeout=CALL_SECONDS_MAX)
            answer = json.loads(content)
            if kind == "read" and answer.get("state") == "stopping":
                return None  # either cancelled, or finished and not yet released
            if status == 404:
                ended = time.monotonic()
            elif status < 400 or (status == 409 and kind == "cancel"):
                result, ended = read(status, answer), time.monotonic()
            elif answer["code"] in NOTHING_DONE:
                self.history.refused += 1
                return None
            elif answer["code"] != "no_answer":
                raise AssertionError(f"{method} {path} at {node.name}: {status} {answer}")
        except ConnectionRefusedError:
            return None
        except FileNotFoundError:
            return None
        except OSError, http.client.HTTPException, ValueError:
            pass  # the request was sent, and its outcome is unknown
        operation = Operation(
            process=self.number,
            kind=kind,
            argument=argument,
            invoked_at=began,
            returned_at=ended,
            result=result,  # type: ignore[arg-type]
            key=subject,
        )
        self.history.add(operation)
        return result


# Faults


class Faults:
    """Inject one fault at a time, each for a few seconds."""

    def __init__(self, cluster: Cluster, random: Random, say: Callable[[str], None]) -> None:
        self.cluster, self.random, self.say = cluster, random, say
        self.done: dict[str, int] = {}
        self._all = (
            *(self.kill, self.kill, self.kill_all, self.stop, self.power),
            *(self.cut_off, self.split, self.full_disk, self.slow_disk),
        )

    def one(self) -> None:
        fault = self.random.choice(self._all)
        self.done[fault.__name__] = self.done.get(fault.__name__, 0) + 1
        fault()

    def _victim(self) -> Node:
        """Return a node to fail, which is the leader half of the time."""
        nodes = self.cluster.running()
        if self.random.random() < 0.5:
            try:
                name = self.random.choice(nodes).call("GET", "/v1/cluster", timeout=5)["leader"]
                return next(node for node in nodes if node.name == name)
            except OSError, StopIteration, http.client.HTTPException, ValueError:
                pass
        return self.random.choice(nodes)

    def _for_a_while(self, most: float) -> None:
        time.sleep(self.random.uniform(0.3, most))

    def kill(self) -> None:
        node = self._victim()
        self.say(f"kill -9 {node.name}")
        node.kill9()
        self._for_a_while(4.0)
        node.up()
        node.wait_until_ready()

    def kill_all(self) -> None:
        self.say("kill -9 of all")
        for node in self.cluster.nodes:
            os.kill(node.pid, signal.SIGKILL)
        for node in self.cluster.nodes:
            node.kill9()
        for node in self.cluster.nodes:
            node.up()
        for node in self.cluster.nodes:
            node.wait_until_ready()

    def stop(self) -> None:
        node = self._victim()
        self.say(f"SIGSTOP {node.name}")
        with node.stopped():
            self._for_a_while(6.0)

    def cut_off(self) -> None:
        node = self._victim()
        self.say(f"cut off {node.name}")
        self.cluster.lan.cut([node.host], [other.host for other in self.cluster.nodes if other is not node])
        self._for_a_while(8.0)
        self.cluster.lan.heal()

    def split(self) -> None:
        hosts = [node.host for node in self.cluster.nodes]
        self.random.shuffle(hosts)
        half = len(hosts) // 2
        self.say(f"split {sorted(host.number for host in hosts[:half])} from the rest")
        self.cluster.lan.cut(hosts[:half], hosts[half:])
        self._for_a_while(8.0)
        self.cluster.lan.heal()

    def power(self) -> None:
        node = self._victim()
        self.say(f"power off {node.name}")
        node.host.power_off()
        node.kill9()
        self._for_a_while(6.0)
        node.host.power_on()
        node.up()
        node.wait_until_ready()

    def full_disk(self) -> None:
        node = self._victim()
        self.say(f"full disk {node.name}")
        ballast = node.home / "ballast"
        with open(ballast, "wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 16))
        self._for_a_while(8.0)
        ballast.unlink()
        if not node.is_running or any("storage failed" in text for text in node.warnings()):
            # The node's warning recommends a restart.
            self._restart(node)

    def slow_disk(self) -> None:
        node = self._victim()
        self.say(f"slow disk {node.name}")
        node.env["GPULAYER_FAILPOINTS"] = SLOW_DISK
        self._restart(node)
        self._for_a_while(8.0)
        del node.env["GPULAYER_FAILPOINTS"]
        self._restart(node)

    def _restart(self, node: Node) -> None:
        node.kill9()
        node.up()
        node.wait_until_ready()


# Running and checking


@dataclass(frozen=True, kw_only=True)
class Told:
    operations: int
    open: int
    refused: int
    acknowledged: int
    slowest_seconds: float
    faults: dict[str, int]
    problems: tuple[str, ...]


def play(cluster: Cluster, *, seconds: float, seed: int, runs: Path, say: Callable[[str], None] = print) -> Told:
    """Run clients and faults against a started cluster. `runs` is an empty directory that all hosts share."""
    random, history = Random(seed), History()
    began = time.monotonic()
    clients = [Client(number, seed, cluster, history, runs, began + seconds) for number in range(CLIENTS)]
    faults = Faults(cluster, random, lambda text: say(f"{time.monotonic() - began:7.1f} {text}"))
    for client in clients:
        client.start()
    while time.monotonic() < began + seconds - 10 and not any(client.error for client in clients):
        faults.one()
        time.sleep(random.uniform(0.5, 4.0))
    for client in clients:
        client.join(seconds + 2 * CALL_SECONDS_MAX)
    cluster.mend()
    problems = [f"{client.name}: {client.error!r}" for client in clients if client.error is not None]
    problems += _differences(cluster, history, runs)
    verdict = check(history.operations, JobOfAKey())
    if type(verdict).__name__ != "Linearizable":
        problems.append(verdict.told())
    return Told(
        operations=len(history.operations),
        open=sum(operation.is_open for operation in history.operations),
        refused=history.refused,
        acknowledged=len(history.ids),
        slowest_seconds=round(history.slowest_seconds, 2),
        faults=faults.done,
        problems=tuple(problems),
    )


def _differences(cluster: Cluster, history: History, runs: Path) -> list[str]:
    """Return the inconsistencies between acknowledged jobs, recorded runs and the processes on the hosts."""
    first = cluster[1]
    wait_for(lambda: not first.call("GET", "/v1/jobs?state=live&limit=1")["jobs"], 60, lambda: _live(first))
    found = []
    for key, id in history.ids.items():
        status, content = wait_for(lambda id=id: (got := first.request("GET", f"/v1/jobs/{id}"))[0] != 503 and got)
        if status != 200:
            found.append(f"{key} ({id}) was acknowledged and is lost: {content!r}")
    for path in runs.iterdir():
        lines = path.read_text().split()
        if len(lines) > 1:
            found.append(f"{path.name} has run {len(lines)} times: {lines}")
    with suppress(AssertionError):
        first.wait_in_order()
    return found + [f"audit: {each}" for each in first.differences()]


def _live(node: Node) -> object:
    jobs = node.call("GET", "/v1/jobs?state=live")["jobs"]
    return [node.job(job["id"]) for job in jobs[:3]]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1800.0)
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    if reason := missing():
        print(reason, file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), given.nodes, disk_mib=DISK_MIB)
        try:
            cluster.start()
            wait_until_all_vote(cluster)
            runs = Path(directory) / "runs"
            runs.mkdir()
            told = play(cluster, seconds=given.seconds, seed=given.seed, runs=runs)
        finally:
            cluster.close()
    print(told)
    return 1 if told.problems else 0


def wait_until_all_vote(cluster: Cluster) -> None:
    """Wait until the cluster has its target number of voters and the leader reaches every log replica."""
    votes = 1 if len(cluster.nodes) < 3 else 3 if len(cluster.nodes) < 7 else 5

    def all_vote() -> bool:
        told = cluster[1].call("GET", "/v1/cluster")
        others = [member for member in told["members"] if member["part"] != "leader"]
        heard = [member["answered_seconds_ago"] for member in others]
        return len(told["voters"]) == votes and all(ago is not None and ago < 1.0 for ago in heard)

    cluster.wait_for(all_vote, f"{votes} voters")


__all__ = ["CONFIG", "DISK_MIB", "Told", "play", "wait_until_all_vote"]

if __name__ == "__main__":
    sys.exit(main())
