"""The nodes of lab.py: the interfaces of api/components without a daemon. Tests set their attributes."""

import json
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import trio

from gpulayer import __version__
from gpulayer.api.components.cluster import LogStatus
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.application import make_app, make_job_app, make_peer_app
from gpulayer.api.http.caller import ACTOR
from gpulayer.api.http.request_context import PEER_REQUEST
from gpulayer.core.cluster.commands import Command
from gpulayer.core.disk.pruning import JobFiles
from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.core.placement.plan import Planner
from gpulayer.core.views.account_outlook import AccountFacts
from gpulayer.core.views.node_table import why_closed
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.services.scraping import metrics_path_of
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.nodes.record import NodeFacts, ReplicaRecord
from gpulayer.model.serving.gateway import Catalog, GatewayFacts
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.runtime.pki.secret_keys import open_value, seal_value
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.messages import RequestHead

if TYPE_CHECKING:
    from tests.api.lab import Lab


@dataclass
class Reply:
    status: int = 0
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = b""
    is_complete: bool = False

    @property
    def is_stream(self) -> bool:
        return ("content-type", "application/x-ndjson") in self.headers

    def decoded(self) -> Any:
        """Return a document, a text, or the documents of a stream with None for each keepalive."""
        if self.is_stream:
            return [json.loads(line) if line else None for line in self.body.splitlines()]
        return json.loads(self.body) if ("content-type", "application/json") in self.headers else self.body.decode()

    async def parts(self) -> AsyncIterator[bytes]:
        yield self.body


async def call(
    app: Any, method: str, target: str, headers: Iterable[tuple[str, str]], body: bytes, *, seconds: float, **more: Any
) -> Reply:
    """Send one request to an ASGI application. The client disconnects after `seconds`."""
    path, _, query = target.partition("?")
    scope = {
        "type": "http",
        "method": method,
        "path": unquote(path),
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode()) for name, value in headers],
        "client": ("127.0.0.1", 0),
        "state": {"shutdown": trio.Event()},
        **more,
    }
    reply = Reply()
    unread = [{"type": "http.request", "body": body}]
    deadline = trio.current_time() + seconds

    async def receive() -> Any:
        if unread:
            return unread.pop()
        await trio.sleep_until(deadline)
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            reply.status = message["status"]
            reply.headers = tuple((name.decode(), value.decode()) for name, value in message["headers"])
        else:
            reply.body += message.get("body", b"")
            reply.is_complete = not message.get("more_body", False)
        await trio.lowlevel.checkpoint()

    # In a task of its own, because a request sets context variables.
    with trio.fail_at(deadline + 1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(app, scope, receive, send)
    return reply


@dataclass
class Accounts:
    """The host's user database. Everyone has an account of their own, except for those in `missing`."""

    missing: set[str | None] = field(default_factory=set)
    fallback: str = ""
    has_run_as: bool = False
    runs_jobs_as_root: bool = False

    async def find(self, user: str | None) -> None:
        if user in self.missing:
            raise NoAccount(f"there is no account {user}")

    def uids_version(self) -> int:
        return 0

    async def facts(self, users: Iterable[str]) -> dict[str, AccountFacts]:
        without = AccountFacts(fallback=self.fallback, problem="there is no such account")
        return {user: without if user in self.missing else AccountFacts(has_own=True) for user in users}


@dataclass
class Disk:
    node: LabNode
    reports: tuple[Any, ...] = ()
    needed: list[Any] = field(default_factory=list)
    pruned: list[Any] = field(default_factory=list)
    job_bytes: int = 0
    """The size of each job's files."""
    obstacle: str = ""
    """Why nothing more may be stored."""

    async def obstacle_to_store(self, size_bytes: int) -> str:
        return self.obstacle

    async def bytes_to_copy(self, attempt: AttemptId) -> int:
        return self.job_bytes

    async def bytes_of_jobs(self, jobs: Collection[JobId]) -> dict[JobId, int]:
        return dict.fromkeys(jobs, self.job_bytes)

    async def needed_sandboxes(self) -> list[Any]:
        return self.needed

    async def pruned_jobs(self) -> list[Any]:
        return self.pruned

    async def prune_files(self, query: Any) -> list[Any]:
        if not self.job_bytes:
            return []
        self.node.did(f"has to {query.action} the files of", [job.id for job in query.jobs])
        freed = self.job_bytes if query.action == "delete" else 0
        left = self.job_bytes - freed
        return [JobFiles(job=job.id, directory="/sandboxes", left_bytes=left, freed_bytes=freed) for job in query.jobs]

    def check_left_files(self, jobs: Collection[JobId]) -> None:
        self.node.did("checks the left files of", jobs)


class LabNode:
    def __init__(self, lab: Lab, number: int, directory: Path) -> None:
        self.lab = lab
        self.name = f"gpu{number}"
        self.id = NodeId(f"n-{self.name}")
        self.address = f"10.0.0.{number}"
        self.peer_address: Address | None = Address(self.address, 7701)
        self.api_address: Address | None = Address(self.address, 7700)
        self.running_in: Any = None
        """The surroundings of every replica, for a session."""
        self.audit_report: Any = None
        self.seen_as: Any = "alive"
        """Its state in the table of every other node."""
        self.hangs = False
        """It accepts the requests of other nodes, and never responds."""
        self.is_voter = number == 1
        self.is_standby = False
        self.log: LogStatus | None = None
        self.gateway_facts: GatewayFacts | None = GatewayFacts(url=f"http://{self.address}:7780")
        self.supported_level = SUPPORTED_LEVEL
        self.accounts = Accounts()
        self.sandboxes = Sandboxes(directory / self.name)
        self.on_loopback: set[str] = set()
        """The names of the jobs whose replicas listen only on loopback."""
        self.disk = Disk(self)
        self.traffic = TrafficTotals()
        self.kept_empty: set[NodeId] = set()
        self.problems_of_delivery: dict[str, str] = {}
        self.age_seconds = 0.0
        self.not_ready = ""
        self.removal_notice = ""
        self.warnings: tuple[str, ...] = ()
        self.outages: list[Any] = []
        self.has_backup = False
        self.more_components: dict[str, Any] = {}
        """Replaces fields of the facade, until its first use."""

    def did(self, what: str, detail: object = None) -> None:
        self.lab.effects.append((f"{self.name} {what}", detail))

    @cached_property
    def facade(self) -> NodeFacade:
        absent = ("links", "restorer", "bundles", "weights", "weight_imports", "weight_uploads", "events", "usage")
        own = ("cluster", "peers", "lifecycle", "replicas", "metrics", "closed_nodes")
        plain = NodeFacade(
            node_id=self.id,
            node_name=self.name,
            advertise=self.address,
            bind_address=self.address,
            service_ports=range(20000, 21000),
            started_at_utc=self.lab.now_utc - 60,
            changes=self.lab.changes,
            planner=Planner(),
            disk=self.disk,
            catalog=Watch(Catalog()),
            ca_pem=lambda: self.lab.authority.certificate_pem,
            **dict.fromkeys(absent) | dict.fromkeys(own, self),
        )
        return replace(plain, **self.more_components)

    def app_at(self, socket: object) -> Any:
        return self._apps[socket if socket in (None, "admin") else "job"]

    @cached_property
    def _apps(self) -> dict[object, Any]:
        node = self.facade
        return {None: make_app(node, trusted=False), "admin": make_app(node, trusted=True), "job": make_job_app(node)}

    @cached_property
    def peer_app(self) -> Any:
        return make_peer_app(self.facade)

    # --- Cluster ----------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self.lab.leader == self.name

    @property
    def leader(self) -> NodeId | None:
        return self.lab.nodes[self.lab.leader].id if self.lab.leader else None

    @property
    def has_log(self) -> bool:
        return self.is_voter or self.is_standby

    @property
    def state(self) -> ClusterState:
        return self.lab.state if self.has_log else ClusterState()

    observed_state = state

    async def read(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.lab.leader is None:
            raise Unreachable("there is no quorum", code="no_leader")

    async def propose(self, command: Command) -> Any:
        assert self.leads
        await trio.lowlevel.checkpoint()
        accepted = self.lab.do(command, by=ACTOR.get())
        is_whole = self.lab.shows_commands_whole
        self.lab.effects.append(("commits", command) if is_whole else (f"commits {type(command).__name__}", None))
        return accepted

    def time_utc(self) -> float:
        return self.lab.now_utc

    def seal(self, value: str) -> Any:
        return seal_value(value, self.state, (), self.name)

    def secret(self, owner: str, name: str, pin: int | None = None) -> str | None:
        return open_value(self.state, owner, name, (), self.name, pin)

    def delivery_problem(self, destination: str) -> str:
        return self.problems_of_delivery.get(destination, "")

    def deliver_now(self, destination: str) -> None:
        self.did("delivers to", destination)

    def rotation_waits_for(self) -> list[NodeId]:
        return list(self.state.nodes)

    def has_vote(self, node: NodeId) -> bool:
        return any(each.is_voter for each in self.lab.nodes.values() if each.id == node)

    async def when_placed(self, attempt: AttemptId) -> None:
        return None

    def log_status(self) -> LogStatus | None:
        return self.log

    def store_stats(self) -> None:
        return None

    async def recover(self) -> None:
        self.did("recovers")

    # --- Peers ------------------------------------------------------------------------------------------------------

    def table(self) -> Table:
        members = [each for each in self.lab.nodes.values() if each.id in self.lab.state.nodes or each is self]
        return Table(seen_by=self.id, nodes={each.id: each.as_seen_by(self) for each in members}, leader=self.leader)

    def as_seen_by(self, viewer: LabNode) -> NodeView:
        known = self.lab.state.nodes.get(self.id)
        is_alive = viewer is self or self.seen_as == "alive"
        return NodeView(
            id=self.id,
            name=self.name,
            state="alive" if is_alive else self.seen_as,
            reason="" if is_alive else "no response for 42s",
            age_seconds=0.0 if is_alive else 42.0,
            facts=known and self._facts(known.capabilities),
            replicas=self._records(),
            marks=known.marks if known else (),
            blocks=known.blocks if known else (),
            is_self=viewer is self,
            is_voter=self.is_voter,
            epoch=1,
            peer_address=self.peer_address,
        )

    def _facts(self, capabilities: Any) -> NodeFacts:
        return NodeFacts(
            name=self.name,
            advertise=self.address,
            capabilities=capabilities,
            api=self.api_address,
            gpulayer_version=__version__,
            is_voter=self.is_voter,
            supported_level=self.supported_level,
            gateway=self.gateway_facts,
        )

    def _records(self) -> dict[AttemptId, ReplicaRecord]:
        records = {}
        for each in self.lab.state.assignments(self.id):
            job = self.lab.state.jobs[each.replica.job]
            if status := self.lab.statuses.get(each.id):
                records[each.id] = ReplicaRecord(
                    status=status,
                    job_name=job.name,
                    kind=job.spec.kind,
                    revision=each.revision,
                    devices=each.devices,
                    metrics=metrics_path_of(job.spec),
                    is_on_loopback=job.name in self.on_loopback,
                )
        return records

    def statuses(self) -> Mapping[AttemptId, Any]:
        return dict(self.lab.statuses)

    def tasks_ahead_of_gossip(self) -> list[Any]:
        return []

    def search_for_leader(self) -> None:
        pass

    @asynccontextmanager
    async def ask(self, node: NodeId, head: RequestHead) -> AsyncIterator[Reply]:
        other = next(each for each in self.lab.nodes.values() if each.id == node)
        target = f"{head.path}?{head.query}".rstrip("?")
        if head.path != "/v1/local/token":  # its approval is cached for some time
            self.lab.peer_requests.append(f"{self.name} asks {other.name}: {head.method} {target}")
        if other.hangs:
            await trio.sleep_forever()
        if other.seen_as not in ("alive", "suspect"):
            raise Unreachable(f"cannot connect to {other.name}")
        more = {PEER_REQUEST: head, "client": (self.id, 0)}
        yield await call(other.peer_app, head.method, target, head.headers, head.body, seconds=100.0, **more)

    async def host_answers(self, node: NodeId) -> bool:
        return self.table().nodes[node].state == "unsupervised"

    # --- PlaceableNodes ---------------------------------------------------------------------------------------------

    def now(self) -> Mapping[NodeId, str]:
        return {id: why_closed(seen) for id, seen in self.table().nodes.items()}

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        self.kept_empty.add(node)
        self.did(f"keeps {node} empty for", seconds)

    def leaving(self) -> Collection[NodeId]:
        return self.kept_empty

    # --- Lifecycle --------------------------------------------------------------------------------------------------

    @property
    def leader_name(self) -> str:
        return self.lab.leader or ""

    def end_all_here(self) -> None:
        self.did("ends its replicas")

    async def close_gateway(self) -> None:
        self.did("closes its gateway")

    async def hand_over(self) -> None:
        successor = next(each for each in self.lab.nodes.values() if each is not self)
        self.did("hands over to", successor.name)
        self.lab.leader = successor.name
        self.is_voter = False
        successor.is_voter = True

    def note_left(self) -> str:
        self.did("records that it has left")
        return ""

    async def leave(self) -> None:
        self.did("stops its daemon")

    # --- LocalReplicas, its supervisor, and Metrics -----------------------------------------------------------------

    @property
    def supervisor(self) -> LabNode:
        return self

    @property
    def running(self) -> int:
        return len(self._records())

    async def audit(self) -> Any:
        return self.audit_report

    def history(self, attempt: AttemptId) -> tuple[tuple[float, str], ...]:
        return ((1.5, f"started on {self.name}"),)

    def orders(self) -> dict[AttemptId, Any]:
        """A job has the `owner` and the `spec` that the handlers read of an order."""
        state = self.lab.state
        return {each.id: state.jobs[each.replica.job] for each in state.assignments(self.id)}

    def has_account(self, attempt: AttemptId) -> bool:
        return True

    def sandbox_path(self, attempt: AttemptId) -> Path:
        return self.sandboxes.path(attempt)

    def log_dir(self, attempt: AttemptId) -> Path:
        return self.sandboxes.logs(attempt)

    def sandbox_state(self, attempt: AttemptId) -> None:
        return None

    def check_status(self, attempt: AttemptId) -> None:
        return None

    def surroundings(self, attempt: AttemptId) -> Any:
        return self.running_in

    def may_forward(self, attempt: AttemptId, port: int) -> bool:
        return False

    def account_facts(self, attempt: str) -> None:
        return None

    def listeners_checked_seconds_ago(self) -> float:
        return 0.25

    def load_of(self, job: JobId) -> None:
        return None
