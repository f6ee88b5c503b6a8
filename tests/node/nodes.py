"""Run two or three API nodes in one trio run, with real logs, links, certificates and HTTP servers but no daemon."""

import json
import os
import secrets
import time
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import trio

from gpulayer.api.components.changes import Changes
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.peers import PeerAnswer
from gpulayer.api.components.replicas import AuditReport
from gpulayer.api.http.application import make_app, make_peer_app
from gpulayer.api.http.server import BoundSockets, bind_sockets, serve
from gpulayer.api.jobs.submission import new_job_id
from gpulayer.core.cluster.commands import (
    AdmitNode,
    Command,
    CommitPlan,
    CreateCluster,
    CreateToken,
    Placement,
    SubmitJob,
)
from gpulayer.core.placement.plan import Planner
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId, TokenId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.member import Run
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.node_view import NodeState, NodeView, Table
from gpulayer.model.serving.gateway import Catalog
from gpulayer.model.state.cluster import ClusterState, Role
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.rpc.peer_http import BulkRequests, PeerApi
from gpulayer.runtime.net.frame_stream import FrameStream, Limits
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.watch import Watch
from gpulayer.shim.log_writer import LogWriter
from gpulayer.wire.peer.messages import RequestHead
from tests.node.voters import sole_voter
from tests.runtime.net.link_ends import AUTHORITY, CLUSTER, End, contexts_of, end

ANSWER_SECONDS_MAX = 40.0


async def _no_sandboxes() -> list[object]:
    return []


@dataclass
class Node:
    """Implements those interfaces of api/components that a node without a daemon needs."""

    name: str
    directory: Path
    voter: RaftServer | None = None
    peers: dict[NodeId, Node] = field(default_factory=dict)
    states: dict[NodeId, NodeState] = field(default_factory=dict)
    """This node's view of the others; alive by default."""
    changes: Changes = field(default_factory=Changes)
    observed: dict[AttemptId, ReplicaStatus] = field(default_factory=dict)
    histories: dict[AttemptId, tuple[tuple[float, str], ...]] = field(default_factory=dict)
    end: End | None = None
    bulk: BulkRequests | None = None
    sockets: BoundSockets | None = None
    writers: dict[AttemptId, LogWriter] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)
    """The paths that it served for other nodes."""
    audit_report: AuditReport = field(
        default_factory=lambda: AuditReport(
            checked_at_utc=time.time(), differences=(), replicas_checked=1, processes_seen=2
        )
    )
    warnings: tuple[str, ...] = ()
    not_ready: str = ""
    removal_notice: str = ""
    outages: tuple = ()
    running: int = 0
    hosts_up: set[NodeId] = field(default_factory=set)
    """Unreachable nodes whose hosts respond."""
    stale: set[NodeId] = field(default_factory=set)
    """Nodes whose record has not arrived yet."""
    looks: int = 0
    """How often its table was read. A waiting request polls it."""

    @property
    def node_id(self) -> NodeId:
        return NodeId(f"n-{self.name}")

    def facade(self) -> NodeFacade:
        return NodeFacade(
            node_id=self.node_id,
            node_name=self.name,
            advertise="127.0.0.1",
            bind_address="127.0.0.1",
            service_ports=range(0),
            cluster=self,
            peers=self,
            lifecycle=self,
            replicas=self,
            metrics=self,
            changes=self.changes,
            planner=Planner(),
            closed_nodes=self,
            links=None,
            restorer=None,
            bundles=None,
            weights=None,
            weight_imports=None,
            weight_uploads=None,
            disk=SimpleNamespace(reports=(), needed_sandboxes=_no_sandboxes),
            events=None,
            usage=None,
            catalog=Watch(Catalog()),
            ca_pem=lambda: AUTHORITY.certificate_pem,
        )

    @property
    def supervisor(self) -> Node:
        return self

    @property
    def leads(self) -> bool:
        return self.voter is not None

    @property
    def has_log(self) -> bool:
        return self.voter is not None

    async def read(self) -> None:
        assert self.voter is not None, "the log is elsewhere"
        await self.voter.read()

    def log_status(self) -> None:
        return None

    def end_all_here(self) -> None:
        self.running = 0

    async def host_answers(self, node: NodeId) -> bool:
        await trio.lowlevel.checkpoint()
        return node in self.hosts_up

    def has_vote(self, node: NodeId) -> bool:
        return node == self.node_id and self.voter is not None

    async def close_gateway(self) -> None:
        pass

    async def hand_over(self) -> None:
        raise AssertionError("there is one voter")

    @property
    def leader(self) -> NodeId | None:
        return self.table().leader

    @property
    def leader_name(self) -> str:
        leader = self.table().leader
        return self.table().nodes[leader].name if leader is not None else ""

    @property
    def state(self) -> ClusterState:
        return self.voter.state.value if self.voter is not None else ClusterState()

    @property
    def observed_state(self) -> ClusterState:
        return self.state

    def table(self) -> Table:
        self.looks += 1
        nodes = {each.node_id: self._seen(each) for each in (self, *self.peers.values())}
        leader = next((each.id for each in nodes.values() if each.is_voter and each.state == "alive"), None)
        return Table(seen_by=self.node_id, nodes=nodes, leader=leader)

    def _seen(self, each: Node) -> NodeView:
        state = self.states.get(each.node_id, "alive")
        return NodeView(
            id=each.node_id,
            name=each.name,
            state=state,
            reason="" if state == "alive" else "nothing of it answers",
            age_seconds=0.0 if state == "alive" else 42.0,
            facts=None,
            is_self=each is self,
            is_voter=each.leads,
            epoch=1,
            is_stale=each.node_id in self.stale,
        )

    def ask(self, node: NodeId, head: RequestHead) -> AbstractAsyncContextManager[PeerAnswer]:
        assert self.bulk is not None
        return self.bulk.ask(node, head)

    async def open_stream(self, node: NodeId) -> FrameStream:
        assert self.end is not None
        other = self.peers[node].end
        assert other is not None
        return await self.end.links.open_stream(node, (other.address,))

    def time_utc(self) -> float:
        return time.time()

    def leaving(self) -> Collection[NodeId]:
        return ()

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        pass

    def tasks_ahead_of_gossip(self):
        return []

    def search_for_leader(self):
        pass

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]:
        return self.observed

    def history(self, attempt: AttemptId) -> tuple[tuple[float, str], ...]:
        return self.histories.get(attempt, ())

    def load_of(self, job: JobId) -> None:
        return None

    def now(self) -> Mapping[NodeId, str]:
        return {node: "" for node in self.state.nodes}

    def listeners_checked_seconds_ago(self) -> float:
        return 0.0

    async def propose(self, command: Command) -> Any:
        assert self.voter is not None, "the log is elsewhere"
        accepted = await self.voter.propose(command)
        self.changes.notify()
        return accepted

    def store_stats(self) -> Any:
        assert self.voter is not None
        assert self.voter.store is not None
        return self.voter.store.stats()

    def sandbox_path(self, attempt: AttemptId) -> Path:
        return Sandboxes(self.directory).path(attempt)

    def sandbox_state(self, attempt: AttemptId) -> None:
        return None

    def log_dir(self, attempt: AttemptId) -> Path:
        return Sandboxes(self.directory).logs(attempt)

    def check_status(self, attempt: AttemptId) -> None:
        return None

    async def audit(self) -> AuditReport:
        await trio.lowlevel.checkpoint()
        return self.audit_report

    def note_left(self) -> str:
        return ""

    async def leave(self) -> None:
        await trio.lowlevel.checkpoint()

    # --- test actions -----------------------------------------------------------------------------------------------

    async def token(self, role: Role) -> str:
        """Commit a token and return its secret."""
        secret = "gpl_" + secrets.token_urlsafe(32)
        token_id, digest = "t-" + secrets.token_hex(4), sha256(secret.encode()).hexdigest()
        await self.propose(CreateToken(token=TokenId(token_id), role=role, digest=digest))
        return secret

    async def place(self, name: str, *nodes: Node, kind: Any = "service") -> JobId:
        """Create a job with one replica on each of the nodes."""
        job = new_job_id()
        spec = JobSpec(kind=kind, name=name, argv=("true",), replicas=len(nodes), spread="any")
        await self.propose(SubmitJob(job=job, spec=spec))
        placements = tuple(
            Placement(job=job, revision=1, replica=index, node=node.node_id, attempt=1)
            for index, node in enumerate(nodes)
        )
        await self.propose(CommitPlan(based_on=self.state.index, placements=placements))
        return job

    def write(self, job: JobId, replica: int, text: str, *, attempt: int = 1) -> None:
        """Write replica output, as its shim would."""
        each = AttemptId(ReplicaId(job, replica), attempt)
        if each not in self.writers:
            self.log_dir(each).mkdir(parents=True)
            self.writers[each] = LogWriter(os.open(self.log_dir(each), os.O_RDONLY), max_bytes=1_000_000, keep=3)
        self.writers[each].output(1, 1, memoryview(text.encode()))

    @property
    def port(self) -> int:
        assert self.sockets is not None
        assert self.sockets.port is not None
        return self.sockets.port

    def http(self, role_token: str | None = None) -> httpx.AsyncClient:
        """Return a client for the unix socket, or for the TCP port if a token is given."""
        if role_token is None:
            uds = str(self.directory / "gpulayer.sock")
            return httpx.AsyncClient(
                transport=httpx.AsyncHTTPTransport(uds=uds), base_url="http://localhost", timeout=ANSWER_SECONDS_MAX
            )
        headers = {"Authorization": f"Bearer {role_token}"}
        return httpx.AsyncClient(base_url=f"http://127.0.0.1:{self.port}", headers=headers, timeout=ANSWER_SECONDS_MAX)

    async def get(self, path: str, role_token: str | None = None) -> httpx.Response:
        async with self.http(role_token) as client:
            return await client.get(path)


@asynccontextmanager
async def running(
    directory: Path, names: str, *, bind: str = "127.0.0.1", limits: Limits | None = None
) -> AsyncIterator[list[Node]]:
    """Run one node for each letter in `names`. The first is the voter."""
    async with AsyncExitStack() as stack:
        nodes = [Node(name, directory / name) for name in names]
        voter = await stack.enter_async_context(sole_voter(directory / "log.db", nodes[0].node_id))
        nodes[0].voter = voter
        for node in nodes:
            node.peers = {other.node_id: other for other in nodes if other is not node}
            node.directory.mkdir()
        await nodes[0].propose(CreateCluster(cluster_id=CLUSTER, feature_level=OLDEST_LIVE_LEVEL))
        for node in nodes:
            capabilities = Capabilities(cpus_milli=64_000, memory_mib=100_000)
            await nodes[0].propose(
                AdmitNode(node=node.node_id, name=node.name, advertise="127.0.0.1", capabilities=capabilities)
            )
        for node in nodes:
            await stack.enter_async_context(_served(node, bind, limits))
        yield nodes
        for node in nodes:
            for writer in node.writers.values():
                writer.close()


@asynccontextmanager
async def _served(node: Node, bind: str, limits: Limits | None) -> AsyncIterator[None]:
    shutdown = trio.Event()
    facade = node.facade()
    peer_api = PeerApi(make_peer_app(facade), shutdown)
    node.bulk = BulkRequests(node.open_stream)

    async def on_bulk(run: Run, stream: FrameStream) -> None:
        await peer_api.serve(run, stream)

    contexts = contexts_of(node.directory, str(node.node_id))
    files = TrustFiles(node.directory)
    with bind_sockets(unix_path=node.directory / "gpulayer.sock", host=bind, port=0) as sockets:
        node.sockets = sockets
        async with (
            end(node.directory, str(node.node_id), contexts=contexts, on_bulk=on_bulk, limits=limits) as node.end,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(node.bulk.run)
            await nursery.start(
                lambda task_status: serve(
                    make_app(facade, trusted=True),
                    make_app(facade, trusted=False, over_tls=sockets.needs_tls),
                    sockets,
                    shutdown=shutdown,
                    tls=lambda: files.server_context(ask_for_client_certificate=False),
                    task_status=task_status,
                )
            )
            yield
            shutdown.set()
            nursery.cancel_scope.cancel()


async def lines_of(response: httpx.Response, count: int) -> list[Any]:
    """Return the next `count` JSON lines of a stream."""
    found: list[Any] = []
    with trio.fail_after(ANSWER_SECONDS_MAX):
        async for line in response.aiter_lines():
            if line.strip():
                found.append(json.loads(line))
            if len(found) >= count:
                break
    return found
