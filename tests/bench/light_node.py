"""A node that speaks the real protocol to real daemons, and only pretends to run its tasks.

It has the daemon's mesh, leader session and task reports. It has no agent, log or API, persists no assignments, and
knows only the real daemons, so that hundreds fit on one core.
"""

import secrets
import time
from random import Random
from types import SimpleNamespace

import trio
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.core.cluster.commands import ReplicaEnded
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.orders.messages import BEFORE_ALL
from gpulayer.model.nodes.member import Run
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.record import NodeFacts, ReplicaRecord
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.event import Event
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.membership.join import Applicant, join, keep
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.worker.leader_session import LeaderSession, SessionTransport
from gpulayer.node.worker.node_record import PUBLISH_SECONDS
from gpulayer.node.worker.task_reports import CATCH_UP_SECONDS, TaskReports
from gpulayer.runtime.net.peer_sockets import bind_peer_sockets
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.storage.data_dir import membership, open_data_dir
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.wire.peer.messages import EventBatch
from gpulayer.wire.peer.record import changes, entries_of, key_of
from tests.bench.moved_names import Exit, Outcome, ReplicaStatus
from tests.core.cluster.states import gpu

HOST = "127.0.0.1"
GPUS = 8
REPEAT_SECONDS = 5.0


def ignore(*_):
    pass


async def refuse_stream(run, stream):
    await stream.aclose()


class LightNode:
    def __init__(self, directory, voters, members, task_seconds):
        """`voters` has the real daemons' names by id, and `members` is the size of the whole cluster."""
        self.running = 0
        self.ended = 0
        self._directory = directory
        self._voters = voters
        self._members = members
        self._task_seconds = task_seconds
        self._random = Random(directory.name)
        self._records = {}
        self._events = []
        self._event_count = 0
        self._changed = trio.Event()
        devices = tuple(gpu(f"{directory.name}-{number}") for number in range(GPUS))
        self._facts = NodeFacts(
            name=directory.name,
            advertise=HOST,
            capabilities=Capabilities(accelerators=devices, cpus_milli=64_000, memory_mib=512 * 1024),
            gpulayer_version=__version__,
            voter="no",
            supported_level=SUPPORTED_LEVEL,
            pinned_level=SUPPORTED_LEVEL,
        )

    async def run(self, seed, token, task_status):
        with open_data_dir(self._directory) as data, bind_peer_sockets([HOST], 0) as sockets:
            await self._join(data, sockets, seed, token)
            self._connect(data, sockets, seed)
            async with trio.open_nursery() as self._nursery:
                await self._nursery.start(self._mesh.listen)
                await self._mesh.clones.check_at_start()
                await self._nursery.start(self._session.run)
                await self._nursery.start(self._mesh.run)
                task_status.started()
                await self._keep_publishing()

    async def _join(self, data, sockets, seed, token):
        applicant = Applicant(
            node=data.node_id,
            name=self._facts.name,
            name_is_derived=False,
            advertise=HOST,
            peer_port=sockets.port,
            capabilities=self._facts.capabilities,
            keys=TrustFiles(data.path).joining_key(),
        )
        keep(data, await join(applicant, [seed], token, rng=self._random), applicant.keys)

    def _connect(self, data, sockets, seed):
        self._own = Run(node=data.node_id, epoch=data.epoch, run_id=secrets.randbits(63))
        self._tasks = TaskReports(data.node_id, data.epoch, members=lambda: self._members)
        trust = TrustFiles(data.path)
        member = membership(data.path)
        # Each real daemon gets as many probes and syncs as if they were spread over the whole cluster.
        rarer = self._members / len(self._voters)
        profile = Profile(
            probe_interval=Profile().probe_interval * rarer, sync_interval=Profile().sync_interval * rarer
        )
        self._mesh = mesh = Mesh(
            own=self._own,
            name=self._facts.name,
            cluster_id=member.cluster_id,
            advertise=HOST,
            sockets=sockets,
            trust=trust,
            ring=trust.read(data.node_id).key_ring,
            cache=PeerCache(data.path / "real-peers.json"),
            seeds=[seed],
            leader=member.voter,
            entropy=secrets.token_bytes(64),
            profile=profile,
            on_frame=lambda run, frame: self._session.from_peer(run.node, frame),
            on_link=lambda node, is_up: self._session.link(node, is_up),
            on_member=ignore,
            on_record=ignore,
            on_change=ignore,
            on_join=None,
            on_bulk=refuse_stream,
            is_led=lambda: self._session.is_current,
        )
        mesh.set_registry({**self._voters, data.node_id: self._facts.name}, BEFORE_ALL)
        self._session = LeaderSession(
            SimpleNamespace(persist=ignore),
            None,
            own=data.node_id,
            first=member.voter,
            transport=SessionTransport(
                send=mesh.send,
                reach=mesh.reach,
                voters=self._voters.keys,
                members=lambda: self._members,
                on_leader=mesh.follow,
            ),
            on_orders=self._follow,
            on_registry=ignore,
            found=lambda: tuple(self._records),
            on_lease=ignore,
        )

    def _follow(self, followed):
        assigned = {order.assignment.id: order for order in followed.orders}
        self._records = {id: record for id, record in self._records.items() if id in assigned}
        for id in assigned.keys() - self._records.keys():
            self._records[id] = ReplicaRecord(
                status=ReplicaStatus(attempt=id, state="starting"),
                job_name=assigned[id].job_name,
                kind="batch",
                devices=assigned[id].assignment.devices,
            )
            self._nursery.start_soon(self._run_task, id)
        self._changed.set()

    async def _run_task(self, id):
        job, index = id.replica.job, id.replica.index
        seconds = self._task_seconds * self._random.uniform(0.5, 1.5)
        self.running += 1
        await trio.sleep(0.05)
        self._set(id, state="ready", run=1, pid=2, started_at_utc=time.time())
        self._event_count += 1
        numbered = {"source": self._own.node, "epoch": self._own.epoch, "seq": self._event_count}
        self._events.append(
            Event(**numbered, at_utc=time.time(), kind="replica.started", job=job, replica=index, text="started")
        )
        await trio.sleep(seconds)
        self.running -= 1
        self.ended += 1
        exit = Exit(run=1, code=0, ended_at_utc=time.time(), uptime_seconds=seconds)
        outcome = Outcome(result="succeeded", reason=Reason(code="exited", text="exit code 0"), exit=exit)
        self._set(id, state="ended", pid=None, reason=outcome.reason, last_exit=exit)
        while id in self._records:
            self._session.report_nowait(
                ReplicaEnded(job=job, replica=index, attempt=id.attempt, outcome=outcome, released=True)
            )
            await trio.sleep(REPEAT_SECONDS)

    def _set(self, id, **fields):
        if (record := self._records.get(id)) is not None:
            self._records[id] = replace(record, status=replace(record.status, **fields))
            self._changed.set()

    async def _keep_publishing(self):
        mesh = self._mesh
        while True:
            self._changed = trio.Event()
            leader = self._session.leader if self._session.is_current else None
            ended = {key_of(id) for id, each in self._records.items() if each.status.state == "ended"}
            tasks = self._tasks.publish(mesh, entries_of(replicas=self._records.values()), ended=ended, leader=leader)
            if changed := changes(mesh.gossip.record(self._own.node), {**tasks, **entries_of(facts=self._facts)}):
                mesh.publish(changed)
            if self._events and leader is not None:
                mesh.send(leader, EventBatch(events=tuple(self._events)))
                self._events.clear()
            await trio.sleep(PUBLISH_SECONDS)
            with trio.move_on_at(self._tasks.deadline if ended else trio.current_time() + 10 * CATCH_UP_SECONDS):
                await self._changed.wait()
