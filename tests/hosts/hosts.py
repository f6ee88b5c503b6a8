"""Run a real daemon on each host of a Lan, and query them together.

Hosts have separate networks but share the file system, so a test can reach every daemon's Unix socket during a network
fault.
"""

import json
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.hosts.network import Host, Lan
from tests.integration.daemon import GPULAYER, SECONDS_MAX, Answered, Daemon, Json, is_alive, standing_still, wait_for
from tests.integration.programs import python, serve

_FETCH = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=5)
connection.request("GET", "/")
print(connection.getresponse().read().decode(), end="")
"""

API_PORT, PEER_PORT = 7450, 7451
# No cgroups, because a simulated power-off would leave them behind. Other tests cover cgroups.
CONFIG = """
[[accelerators]]
kind = "cuda"
model = "H100"
memory = "80GiB"
count = 2

[supervision]
cgroups = "off"
"""


class Node(Daemon):
    """A daemon that listens on its host's address and has the label `host=NAME`."""

    def __init__(self, host: Host, home: Path, *, command: Iterable[str] = (), config: str = CONFIG) -> None:
        """`command` replaces the default, which runs gpulayer in the host's namespace."""
        super().__init__(
            home,
            config=config,
            api_port=API_PORT,
            peer_port=PEER_PORT,
            command=command or host.inside(*GPULAYER),
            name=f"n{host.number}",
        )
        self.host = host

    @property
    def address(self) -> str:
        return self.host.address

    @property
    def url(self) -> str:
        return f"https://{self.address}:{API_PORT}"

    @property
    def id(self) -> str:
        return str(json.loads((self.data_dir / "node.json").read_text())["node_id"])

    # Lifecycle

    def up(self, *more: str) -> subprocess.Popen[bytes]:
        """Start the daemon without waiting for it. A --bind in `more` overrides the host's address."""
        bind = () if "--bind" in more else ("--bind", self.address)
        return self.spawn("--log-format", "json", "--label", f"host={self.name}", *bind, *more)

    def join_words(self, seed: str, token: str) -> tuple[str, ...]:
        """Return the arguments of up() for joining. The token goes in a file, to keep it out of the process list."""
        path = self.home / "token"
        path.touch(mode=0o600)
        path.write_text(token)
        return "--join", seed, "--token-file", str(path)

    def wait_until_ready(self) -> Node:
        assert self.process is not None
        process = self.process

        def serves() -> bool:
            assert process.poll() is None, f"the daemon ended with {process.returncode}:\n{self.log_tail()}"
            return self.is_ready()

        wait_for(serves, what=self.log_tail)
        return self

    def wait_until_ended(self) -> int:
        """Wait for the daemon to exit, and return its exit code."""
        assert self.process is not None
        wait_for(lambda: self.process.poll() is not None, what=self.log_tail)
        return self.process.returncode

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Pause the daemon, but not its shims and replicas."""
        with standing_still({self.pid}):
            yield

    # Queries

    def new_token(self, *, uses: int = 1, seconds: float = 600.0) -> str:
        """Create a join token."""
        made = self.call("POST", "/v1/join-tokens", {"uses": uses, "lasts_seconds": seconds})
        return str(made["token"])

    def nodes(self) -> dict[str, Json]:
        return {node["name"]: node for node in self.call("GET", "/v1/nodes")}

    def states(self) -> dict[str, str]:
        """Return the state of every node as this node sees it."""
        return {name: node["state"] for name, node in self.nodes().items()}

    def status(self) -> Json:
        return dict(self.call("GET", "/v1/status"))

    def warnings(self) -> list[str]:
        return list(self.status()["warnings"])

    def endpoints(self, job: str) -> list[Json]:
        return list(self.call("GET", f"/v1/jobs/{job}/endpoints"))

    def runs_of(self, job: str) -> list[Json]:
        """Return the job's replicas on this node, according to the node's own record."""
        told = self.call("GET", f"/v1/nodes/{self.name}")["replicas"]
        return [replica for replica in told if replica["job"] == job]

    def fetch(self, endpoint: str) -> str:
        """Return a service's response to a client on this host."""
        return self.host.run(*python(_FETCH), endpoint)

    def attempts_of(self, job: str) -> list[str]:
        """Return the job's sandbox names on this node, one for each attempt that started here."""
        root = self.data_dir / "sandboxes"
        return sorted(path.name for path in root.glob(f"{job}.*")) if root.exists() else []

    def log_events(self, *kinds: str, since: int = 0) -> list[Json]:
        """Return the daemon's log events of these kinds, from a position that log_end() returned."""
        found = []
        for line in self.log_path.read_bytes()[since:].splitlines() if self.log_path.exists() else ():
            if line.startswith(b"{"):
                try:
                    event = json.loads(line)
                except ValueError:
                    continue  # truncated by a full disk
                if event.get("event") in kinds:
                    found.append(event)
        return found

    def log_end(self) -> int:
        return self.log_path.stat().st_size if self.log_path.exists() else 0


class Cluster:
    """Nodes on a private network, with the log on n1. close() removes all their processes."""

    def __init__(self, directory: Path, count: int, *, disk_mib: int | None = None) -> None:
        """With `disk_mib`, each node gets its own disk of that size."""
        self.directory = directory
        self.lan = Lan(count)
        homes = [directory / f"n{host.number}" for host in self.lan.hosts]
        self._disks = homes if disk_mib is not None else []
        for home in self._disks:
            home.mkdir()
            mount = ["mount", "-t", "tmpfs", "-o", f"size={disk_mib}m", "gpulayer-test", str(home)]
            subprocess.run(mount, check=True)
        self.nodes = [Node(host, home) for host, home in zip(self.lan.hosts, homes, strict=True)]

    def close(self) -> None:
        self.lan.close()
        for node in self.nodes:
            if node.process is not None:
                node.process.wait(60)
        for home in self._disks:
            subprocess.run(["umount", "-l", str(home)], check=False)

    def __getitem__(self, number: int) -> Node:
        """Return a node by its number, starting at 1."""
        return self.nodes[number - 1]

    # Lifecycle

    def start(self, count: int | None = None) -> Cluster:
        """Bootstrap the cluster on n1, and join the rest of the first `count` nodes concurrently."""
        first, *others = self.nodes[:count]
        first.up()
        first.wait_until_ready()
        token = first.new_token(uses=max(1, len(others)))
        for node in others:
            node.up(*node.join_words(first.address, token))
        for node in others:
            node.wait_until_ready()
        self.wait_for_one_view()
        return self

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running]

    def mend(self) -> None:
        """Heal the network, power on every host, restart every daemon that has run, and wait for convergence."""
        self.lan.heal()
        for node in self.nodes:
            if not node.host.is_on:
                node.host.power_on()
        for node in self.nodes:
            if node.process is not None and not node.is_running:
                node.up()
        for node in self.running():
            node.wait_until_ready()
        self.wait_for_one_view()

    # Waiting

    def wait_for[T](self, predicate: Callable[[], T], what: str = "", *, seconds: float = SECONDS_MAX) -> T:
        """Like wait_for(), but report every node's view on a timeout."""
        return wait_for(predicate, seconds, what=lambda: f"{what}\n{self.told()}")

    def wait_for_one_view(self) -> None:
        """Wait until every running node sees all running nodes alive, by name and with their current records."""
        names = {node.name for node in self.running()}

        def is_one() -> bool:
            for node in self.running():
                seen = {name: each for name, each in node.nodes().items() if name in names}
                if seen.keys() != names:
                    return False
                if any(each["state"] != "alive" or each["record"] != "current" for each in seen.values()):
                    return False
            return True

        self.wait_for(is_one, f"one view of {sorted(names)}")

    def wait_until_seen(self, subject: Node, state: str, *, by: Iterable[Node]) -> None:
        by = list(by)
        self.wait_for(
            lambda: all(node.states().get(subject.name) == state for node in by),
            f"{subject.name} {state} at {', '.join(node.name for node in by)}",
        )

    def told(self) -> str:
        lines = []
        for node in self.running():
            try:
                lines.append(f"{node.name}: {node.states()}")
            except (OSError, Answered, ValueError) as error:
                lines.append(f"{node.name}: {error!r}")
        lines += [f"--- {node.name}\n{node.log_tail(12)}" for node in self.nodes if node.process is not None]
        return "\n".join(lines)

    def serve_on(self, node: Node, *options: str, by: Node | None = None, **spec: object) -> str:
        """Submit a service that is restricted to the node, wait until it is ready, and return its id."""
        asked = by or self[1]
        job = asked.submit(serve(*options), labels={"host": node.name}, **spec)
        asked.wait_ready(job)
        return job


class Watched:
    """The log events of a cluster's nodes since this object was created."""

    def __init__(self, cluster: Cluster) -> None:
        self._from = {node.name: (node, node.log_end()) for node in cluster.nodes}

    def deaths(self, *, at: Iterable[Node] = (), of: Node | None = None) -> list[str]:
        """Return each reported death as `n1: n3 (silent)`, optionally only those reported by `at` or about `of`."""
        names = {node.name for node in at} or self._from.keys()
        return [
            f"{name}: {event['member']} ({event.get('cause')})"
            for name, (node, since) in self._from.items()
            if name in names
            for event in node.log_events("member.dead", since=since)
            if of is None or event["member"] == of.name
        ]


def stays_so(predicate: Callable[[], bool], seconds: float) -> bool:
    """Return whether the predicate holds throughout the next `seconds`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if not predicate():
            return False
        time.sleep(0.05)
    return True


def all_alive(pids: Iterable[int]) -> bool:
    return all(map(is_alive, pids))
