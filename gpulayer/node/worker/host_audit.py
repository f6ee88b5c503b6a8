"""Check that the host runs exactly what the log assigns, by reading /proc, cgroups, sockets and sandboxes.

The daemon's own claims, such as endpoints, are checked too. A replica in transition looks wrong for a moment, so only a
difference that two scans find is reported.

`gpulayer audit` leads to `audit_host`, which changes nothing. An *order* assigns one *attempt* (a placement of a
replica) to this node. The attempt's *sandbox* is its directory, and its *shim* is the parent of its processes. For
example, a process has an attempt's environment but is not below its shim, so it is reported as a `stray_process`.
"""

import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

import trio
from msgspec import Struct

from gpulayer.api.components.replicas import AuditReport, Difference
from gpulayer.core.agent.gpu_health import GpuProcess
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import Endpoint, ReplicaStatus
from gpulayer.model.reasons.gpus import gpus_not_held
from gpulayer.runtime.checks.listening_port import ListeningSocket, accepting, inodes_of, listening, owner_of
from gpulayer.runtime.checks.probes import CHECK_VARIABLE
from gpulayer.runtime.process.abandoned_shims import abandoned_shims
from gpulayer.runtime.process.adoption import cgroup_of
from gpulayer.runtime.process.orphans import attempt_of, variable
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.shim_link import LockHolder, lock_holders
from gpulayer.runtime.storage.data_dir import known_node_id
from gpulayer.shim import containers, notes, tree
from gpulayer.shim.tree import ProcessStat

# Longer than any lifecycle transition, such as from exec to its report.
RECHECK_SECONDS = 0.4


@dataclass(slots=True)
class _Sandbox:
    """One attempt, as its directory and the host's processes show it."""

    shim: ProcessStat | None
    tree: dict[int, ProcessStat] = field(default_factory=dict)
    """Descendants of the running shim, and the processes of its containers."""
    marked: dict[int, ProcessStat] = field(default_factory=dict)
    """Processes with the attempt's environment or cgroup, anywhere in the process tree."""
    run: notes.RunRecord | None = None


type _Found = tuple[AttemptId | None, Difference]
# Identifies a difference across the two scans.
type _Key = tuple[str, AttemptId | None, tuple[int, ...]]


class _Host(Struct, frozen=True):
    """One scan: the assignments, the daemon's claims, and the host's actual state."""

    orders: Mapping[AttemptId, Order]
    claimed: Mapping[AttemptId, ReplicaStatus]
    processes: Mapping[int, ProcessStat]
    sandboxes: Mapping[AttemptId, _Sandbox]
    sockets: Sequence[ListeningSocket]
    on_gpus: Sequence[GpuProcess]
    abandoned: Sequence[LockHolder]

    def differences(self) -> dict[_Key, Difference]:
        found: dict[_Key, Difference] = {}
        checks = (self._strays(), self._missing(), self._port_troubles(), self._gpus_not_held(), self._zombies())
        for attempt, each in chain(*checks, self._abandoned()):
            found[each.kind, attempt, each.pids] = each
        return found

    @property
    def processes_seen(self) -> int:
        count = 0
        for sandbox in self.sandboxes.values():
            count += len(sandbox.tree)
            if sandbox.shim is not None:
                count += 1
        return count

    def _strays(self) -> Iterator[_Found]:
        """Find processes that have no assignment."""
        for attempt, sandbox in self.sandboxes.items():
            shim_pid = {sandbox.shim.pid} if sandbox.shim else set()
            if attempt not in self.orders and sandbox.shim is not None:
                yield _difference(
                    "stray_supervisor",
                    attempt,
                    f"{attempt} is not assigned to this node, but its shim is running (pid {sandbox.shim.pid})",
                    shim_pid | set(sandbox.tree),
                    "the daemon should stop it within seconds; report a bug if it stays",
                )
            for pid, stat in sandbox.marked.items():
                if (
                    pid not in sandbox.tree
                    and pid not in shim_pid
                    and not stat.is_zombie
                    and not (tree.is_of_session(pid) or tree.is_of_session(stat.ppid))
                ):
                    yield _difference(
                        "stray_process",
                        attempt,
                        f"pid {pid} ({stat.comm}) belongs to {attempt} but is outside its shim's process tree",
                        {pid},
                        f"inspect it with ps -fp {pid}; stop it with kill {pid}",
                    )

    def _abandoned(self) -> Iterator[_Found]:
        """Find this node's shims in a data directory that no daemon uses."""
        for holder in self.abandoned:
            yield _difference(
                "abandoned_shim",
                holder.attempt,
                f"{holder.attempt} has a shim (pid {holder.shim.pid}) in {holder.root.parent}, which no daemon uses",
                {holder.shim.pid},
                "restart this daemon to kill the shim and its replica, and to free their devices",
            )

    def _missing(self) -> Iterator[_Found]:
        """Find replicas that are assigned or reported as running, but do not run."""
        for attempt in self.orders:
            status = self.claimed.get(attempt)
            sandbox = self.sandboxes.get(attempt)
            if status is None:
                yield _difference(
                    "not_supervised",
                    attempt,
                    f"{attempt} is assigned to this node, but the daemon does not supervise it",
                )
            elif status.state not in ("ready", "unready"):
                continue
            elif sandbox is None or sandbox.shim is None:
                text = f"{attempt} is reported as {status.state}, but its shim is not running"
                yield _difference("no_supervisor", attempt, text)
            elif not sandbox.tree:
                text = f"{attempt} is reported as {status.state}, but has no running process"
                yield _difference("no_process", attempt, text)

    def _port_troubles(self) -> Iterator[_Found]:
        """Find foreign listeners on a replica's ports, and listed endpoints that the replica does not serve."""
        for attempt, order in self.orders.items():
            status = self.claimed.get(attempt)
            sandbox = self.sandboxes.get(attempt)
            if status is None or sandbox is None or sandbox.run is None or sandbox.run.exit is not None:
                continue
            port = sandbox.run.marker.get("port")
            if not isinstance(port, int):
                continue
            owned = inodes_of(sandbox.tree)
            for socket in self.sockets:
                if port <= socket.port < port + order.spec.ports and socket.inode not in owned:
                    yield self._foreign_listener(attempt, order, socket)
            if status.endpoint is not None and not self._is_served(status.endpoint, owned):
                text = f"{status.endpoint} is listed, but no process of {attempt} listens there"
                yield _difference("dead_endpoint", attempt, text)

    def _foreign_listener(self, attempt: AttemptId, order: Order, socket: ListeningSocket) -> _Found:
        holders = owner_of(socket.inode)
        names = [
            f"pid {pid} ({self.processes[pid].comm})" if pid in self.processes else f"pid {pid}" for pid in holders
        ]
        return _difference(
            "foreign_listener",
            attempt,
            f"port {socket.port} belongs to {order.job_name}.{attempt.replica.index}, but "
            f"{', '.join(names) or 'an unknown process'} listens on it",
            holders,
            "stop that process, or run `gpulayer job restart` to give the replica another port",
        )

    def _is_served(self, endpoint: Endpoint, owned: Container[int]) -> bool:
        on_port = [socket for socket in self.sockets if socket.port == endpoint.port]
        return any(socket.inode in owned for socket in accepting(on_port, endpoint.address))

    def _gpus_not_held(self) -> Iterator[_Found]:
        """Find replicas with processes on GPUs that they do not hold."""
        holders: dict[str, list[str]] = {}
        for attempt, order in self.orders.items():
            for share in order.assignment.devices:
                holders.setdefault(share.uuid, []).append(f"{order.job_name}.{attempt.replica.index}")
        for attempt, order in self.orders.items():
            sandbox = self.sandboxes.get(attempt, _Sandbox(None))
            held = {share.uuid for share in order.assignment.devices}
            found = [
                each
                for each in self.on_gpus
                if each.device.uuid not in held and (each.pid in sandbox.tree or each.pid in sandbox.marked)
            ]
            gpus = {
                each.device.label + (f" of {'/'.join(names)}" if (names := holders.get(each.device.uuid)) else "")
                for each in found
            }
            if gpus:
                reason = gpus_not_held(f"{order.job_name}.{attempt.replica.index}", sorted(gpus))
                hint = f"remove whatever overrides CUDA_VISIBLE_DEVICES, or run `gpulayer job cancel {order.job_name}`"
                yield _difference(reason.code, attempt, reason.text, {each.pid for each in found}, hint)

    def _zombies(self) -> Iterator[_Found]:
        """Find children of this daemon that it has not reaped."""
        for stat in self.processes.values():
            if stat.ppid == os.getpid() and stat.is_zombie:
                text = f"pid {stat.pid} ({stat.comm}) has exited and the daemon has not reaped it"
                yield _difference("zombie", None, text, {stat.pid})


def _difference(kind: str, attempt: AttemptId | None, text: str, pids: Iterable[int] = (), hint: str = "") -> _Found:
    return attempt, Difference(
        kind=kind,
        text=text,
        pids=tuple(sorted(pids)),
        job=attempt.replica.job if attempt else "",
        replica=attempt.replica.index if attempt else None,
        hint=hint,
    )


async def audit_host(
    *,
    data_dir: Path,
    orders: Callable[[], tuple[Order, ...]],
    statuses: Callable[[], Mapping[AttemptId, ReplicaStatus]],
    now_utc: Callable[[], float],
    gpu_processes: Callable[[], Sequence[GpuProcess]] = tuple,
) -> AuditReport:
    """Scan the host twice, in a thread, and report the differences that both scans find."""

    async def compare() -> tuple[dict[_Key, Difference], _Host]:
        ordered = {order.assignment.id: order for order in orders()}
        return await trio.to_thread.run_sync(
            _scan_host, Sandboxes(data_dir), ordered, dict(statuses()), gpu_processes()
        )

    first, host = await compare()
    second = first
    if first:
        await trio.sleep(RECHECK_SECONDS)
        second, host = await compare()
    found = [difference for key, difference in second.items() if key in first]
    return AuditReport(
        checked_at_utc=now_utc(),
        differences=tuple(sorted(found, key=lambda each: (each.kind, each.job, each.replica or 0, each.pids))),
        replicas_checked=len(host.orders),
        processes_seen=host.processes_seen,
    )


def _scan_host(
    sandboxes: Sandboxes,
    orders: Mapping[AttemptId, Order],
    claimed: Mapping[AttemptId, ReplicaStatus],
    on_gpus: Sequence[GpuProcess],
) -> tuple[dict[_Key, Difference], _Host]:
    processes = {stat.pid: stat for stat in tree.all_processes()}
    abandoned = abandoned_shims(sandboxes, known_node_id(sandboxes.root.parent))
    host = _Host(orders, claimed, processes, _sandboxes(sandboxes, processes), listening(), on_gpus, abandoned)
    return host.differences(), host


def _sandboxes(on_disk: Sandboxes, processes: Mapping[int, ProcessStat]) -> dict[AttemptId, _Sandbox]:
    """Return every attempt that has a directory or a process."""
    found: dict[AttemptId, _Sandbox] = {}
    children: dict[int, list[ProcessStat]] = {}
    for stat in processes.values():
        children.setdefault(stat.ppid, []).append(stat)
    in_containers: dict[int, list[ProcessStat]] = {}
    for mark, stat in containers.all_processes():
        in_containers.setdefault(mark.shim_pid, []).append(stat)
    # Find shims by their locks: a file may be stale, or the sandbox may have been deleted by hand.
    shims = {
        holder.attempt: processes[holder.shim.pid]
        for holder in sorted(lock_holders(on_disk.root), key=lambda holder: holder.is_in_place)
        if holder.shim.pid in processes
    }
    for attempt in sorted({*on_disk.attempts(), *shims}):
        shim = shims.get(attempt)
        sandbox = _Sandbox(shim)
        if shim is not None:
            own = (*_below(shim.pid, children), *in_containers.get(shim.pid, ()))
            sandbox.tree = {stat.pid: stat for stat in own if not stat.is_zombie}
            sandbox.run = next(reversed(on_disk.runs(attempt)), None)
        cgroup = cgroup_of(attempt, on_disk.read_attempt(attempt))
        for pid in tree.cgroup_pids(cgroup) if cgroup is not None else ():
            if pid in processes:
                sandbox.marked[pid] = processes[pid]
        found[attempt] = sandbox
    for pid, stat in processes.items():
        owner = attempt_of(pid, on_disk.root)
        # A check command runs in the replica's environment, but under the daemon.
        if owner is not None and not variable(pid, f"{CHECK_VARIABLE}=".encode()):
            found.setdefault(owner, _Sandbox(None)).marked[pid] = stat
    return found


def _below(pid: int, children: Mapping[int, list[ProcessStat]]) -> list[ProcessStat]:
    """Return all descendants of a process, without recursion."""
    below = list(children.get(pid, ()))
    for stat in below:
        below.extend(children.get(stat.pid, ()))
    return below
