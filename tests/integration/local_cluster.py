"""Run a cluster of several daemons on one host, and query it."""

import json
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from tests.integration.daemon import SECONDS_MAX, Answered, Daemon, Json, UnixConnection, wait_for
from tests.own_ports import free_port, service_ports_of_node

SLEEP = ["sleep", "300"]


def _node(directory: Path, number: int, config: str = "") -> Daemon:
    name, ports = f"n{number}", service_ports_of_node(number)
    return Daemon(directory / name, name=name, config=config, peer_port=free_port(), service_ports=ports)


class Hosts:
    """A cluster of daemons named n1, n2, …."""

    def __init__(self, directory: Path, count: int, *, config: str = "") -> None:
        self.all = [_node(directory, number, config) for number in range(1, count + 1)]

    def __getitem__(self, number: int) -> Daemon:
        return self.all[number - 1]

    def start(self) -> Hosts:
        first, *others = self.all
        first.start()
        made = first.call("POST", "/v1/join-tokens", {"uses": max(1, len(others)), "advertise": "127.0.0.1"})
        for other in others:
            other.start("--join", f"127.0.0.1:{first.peer_port}", env={"GPULAYER_JOIN_TOKEN": made["token"]})
        if len(self.all) > 1:
            self.wait_for_members(voters=1 if len(self.all) == 2 else min(len(self.all), 3))
            # A standby is listed before it has replicated the log.
            wait_for(lambda: all(member["lag"] == 0 for member in self.status()["members"]), what=self.status)
        return self

    def join(self, by: Daemon) -> Daemon:
        """Add a node, and wait until it has replicated the log."""
        self.all.append(new := _node(by.home.parent, len(self.all) + 1))
        token = once_led(lambda: by.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"}))["token"]
        new.start("--join", f"127.0.0.1:{by.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
        wait_until_caught_up(new)
        return new

    def end(self) -> None:
        with ExitStack() as stack:
            for each in self.all:
                stack.callback(each.end)
            for each in self.all:
                # Stopped gracefully in turn, they would wait for a leader that is already gone.
                if each.is_running:
                    each.kill9()

    def status(self) -> Json:
        """Return the cluster status from any running node."""
        return dict(next(each for each in self.all if each.is_running).call("GET", "/v1/cluster"))

    def wait_for_members(self, *, voters: int, standbys: int | None = None) -> Json:
        seen: list[Any] = [None]

        def has() -> bool:
            seen[0] = found = self.status()
            others = len(self.all) - voters if standbys is None else standbys
            return (len(found["voters"]), len(found["standbys"])) == (voters, others)

        wait_for(has, what=lambda: seen[0])
        return dict(seen[0])

    def leader(self, *, other_than: Daemon | None = None) -> Daemon:
        def found() -> Daemon | None:
            name = self.status()["leader"]
            led = next((each for each in self.all if each.name == name and each.is_running), None)
            return None if led is other_than else led

        return wait_for(found)


def once_led[T](ask: Callable[[], T]) -> T:
    """Return the result of `ask`, retrying on 503: on a busy machine an election can outlast the daemon's own wait."""
    answers: list[T] = []

    def is_answered() -> bool:
        try:
            answers.append(ask())
        except Answered as refused:
            if refused.status != 503:
                raise
        return bool(answers)

    wait_for(is_answered)
    return answers[0]


def add(node: Daemon, name: str) -> str:
    """Submit a job and return its id. The name is the idempotency key, so repeated calls create one job."""
    body = {"kind": "batch", "command": ["true"], "name": name}
    return str(once_led(lambda: node.call("POST", "/v1/jobs", body, headers={"Idempotency-Key": name}))["id"])


def jobs_of(node: Daemon) -> set[str]:
    return {job["id"] for job in once_led(lambda: node.call("GET", "/v1/jobs?state=all&limit=1000"))["jobs"]}


def stale_jobs_of(node: Daemon) -> set[str]:
    """Return the job ids in the node's own log replica, or none if it has no replica."""
    with closing(UnixConnection(node.socket, SECONDS_MAX)) as connection:
        connection.request("GET", "/v1/jobs?state=all&limit=1000&stale=ok")
        answer = connection.getresponse()
        is_own_fault = answer.status == 200 and answer.getheader("Age") is not None
        return {job["id"] for job in json.load(answer)["jobs"]} if is_own_fault else set()


def wait_for_copy(node: Daemon, jobs: set[str]) -> None:
    """Wait until the node's own log replica has the jobs. jobs_of() asks the leader instead."""
    wait_for(lambda: jobs <= stale_jobs_of(node), what=node.log_tail)


def wait_until_caught_up(node: Daemon) -> None:
    wait_for(
        lambda: (node.name, 0) in {(each["name"], each["lag"]) for each in node.by_leader()["members"]},
        what=node.log_tail,
    )
