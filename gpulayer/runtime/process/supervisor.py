"""Apply the agent's effects to this node's processes, and report what happens to them.

Each attempt has its own task (attempt.py). Nothing here decides whether a replica runs. The daemon may be killed at any
moment: all that its successor needs is on disk or in the shims, and `find_attempts` collects it.
"""

import os
import zlib
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import Any

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.agent.gpu_health import GpuProcess
from gpulayer.core.metrics.service_counts import CheckOutcome
from gpulayer.core.orders.reports import LogReport
from gpulayer.core.replica.messages import (
    AttemptEffect,
    AttemptEvent,
    Discard,
    FoundAttempt,
    FoundRun,
    LimitSave,
    Note,
    Order,
    PullNext,
    SetCheck,
    SetHold,
    StartRun,
    StopRun,
    WatchConnections,
)
from gpulayer.core.views.account_outlook import AccountFacts
from gpulayer.model.access.closed_services import is_closed_on_node
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.declarations import GpuIds
from gpulayer.model.jobs.replicas.replica import SandboxState
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.serving.gateway import Catalog
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checks.listening_port import ListenerChecks
from gpulayer.runtime.containers.images import Images
from gpulayer.runtime.containers.settings import EngineSettings
from gpulayer.runtime.pki.secret_keys import SecretKeys
from gpulayer.runtime.process import cgroups, limit_groups, orphans
from gpulayer.runtime.process.abandoned_shims import abandoned_shims
from gpulayer.runtime.process.account_lookup import AccountSettings
from gpulayer.runtime.process.adoption import OnDisk, found_dead_run, found_run
from gpulayer.runtime.process.attempt import AttemptShell
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.process.port_filter import ClosedPorts, PortFilter, UsedPorts
from gpulayer.runtime.process.ports import Ports
from gpulayer.runtime.process.prepared_wakes import PreparedWakes
from gpulayer.runtime.process.run_terminal import RunTerminal
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.services import (
    ClusterLink,
    HostResources,
    JobGateway,
    NodeSettings,
    ProvideBundle,
    ProvideInputs,
    ProvideRequeuedFiles,
    ServeJob,
    Services,
    Sources,
    no_api,
    no_bundles,
    no_inputs,
    no_log,
    no_requeued_files,
)
from gpulayer.runtime.process.session_command import Surroundings
from gpulayer.runtime.process.shim_link import (
    ShimGone,
    ShimSilent,
    Spawner,
    ask_to_listen,
    kill_shim_and_tree,
    living_shim,
    lock_holders,
)
from gpulayer.runtime.process.start.environment import with_user
from gpulayer.runtime.storage.origin_store import OriginStore
from gpulayer.runtime.weights.fetcher import WeightFetcher
from gpulayer.shim import linux, notes, tree

type Json = dict[str, Any]

log = structlog.get_logger()

CONNECTING_AT_ONCE_MAX = 64
EVENTS_HELD_MAX = 100_000
# How long a replica with --reuse waits for the shims of released attempts to exit, which normally takes milliseconds.
RELEASED_SECONDS_MAX = 5.0
NO_ENGINE = EngineSettings(engine="off")
NO_ACCOUNT_SETTINGS = AccountSettings()


class Supervisor:
    """Supervises all attempts on this node. Calls `emit` with every event, in order per attempt, in the trio thread.

    Start `run`, call `find_attempts`, pass the result to the agent, and then call `start_events`. Events are held back
    until then, so that the agent knows each attempt before its events arrive.
    """

    def __init__(
        self,
        *,
        data_dir: Path,
        node_id: NodeId,
        node_name: str,
        advertise: str,
        emit: Callable[[AttemptEvent], None],
        log_max_bytes: int = 10 * 2**20,
        log_keep: int = 3,
        cgroups: cgroups.CgroupMode = "auto",
        base_env: Mapping[str, str],
        node_env: Mapping[str, str] = MappingProxyType({}),
        secret_keys: SecretKeys | None = None,
        volumes: Mapping[str, str] = MappingProxyType({}),
        devices: Devices,
        gpu_ids: GpuIds = "auto",
        isolates_gpus: bool = False,
        ports: tuple[int, int] = (20000, 29999),
        rng: Random | None = None,
        nofile: tuple[int, int] | None = None,
        wanted: Callable[[], Mapping[AttemptId, Order]] = dict,
        is_withdrawn: Callable[[AttemptId], bool] = lambda _: False,
        tethered: bool = False,
        provide_bundle: ProvideBundle = no_bundles,
        provide_inputs: ProvideInputs = no_inputs,
        provide_requeued_files: ProvideRequeuedFiles = no_requeued_files,
        serve_job: ServeJob = no_api,
        weights: WeightFetcher | None = None,
        checkpoints: Restorer | None = None,
        engine: EngineSettings = NO_ENGINE,
        engine_changed: Callable[[], None] = lambda: None,
        accounts: AccountSettings = NO_ACCOUNT_SETTINGS,
        accounts_changed: Callable[[], None] = lambda: None,
        report: Callable[[LogReport], None] = lambda _: None,
        commit: Callable[[LogReport], Awaitable[None]] = no_log,
        count_check: Callable[[AttemptId, CheckOutcome], None] = lambda *_: None,
        capabilities: Callable[[], Capabilities] = lambda: Capabilities(cpus_milli=0, memory_mib=0),
    ) -> None:
        """Configure the supervisor.

        - `ports`: the first and last service port.
        - `nofile`: the open-file limit for runs, if the daemon has raised its own.
        - `wanted`: returns the assigned attempts, whose sandboxes are never removed.
        - `is_withdrawn`: returns whether an assignment was withdrawn after its effect was queued.
        - `tethered`: shims and replicas exit with this process, however it ends.
        - `engine_changed`: called when `images.state` has changed. The caller runs `images`.
        - `accounts_changed`: called when `accounts.state` or the state of `port_filter` has changed.
        - `report`: sends a report to the leader, which may be lost.
        - `commit`: sends a report, and returns once the log has it. Raises GpulayerError.
        """
        self._emit = emit
        self._held: list[AttemptEvent] | None = None
        self._cgroup_mode = cgroups
        self._wanted = wanted
        self._is_tethered = tethered
        self._cgroups_unavailable = ""
        # A daemon that was restored beside the original has the same node id and attempts, but another directory.
        self._place = f"{node_id}-{zlib.crc32(os.fsencode(Sandboxes(data_dir).root.resolve())):08x}"
        self.images = Images(
            engine,
            with_user(base_env),
            owner=self._place,
            node_name=node_name,
            changed=engine_changed,
            nvidia_uuids=devices.nvidia_uuids,
        )
        image_error = "" if self.images.engine is None else self.images.engine.confinement_error
        self.accounts = NodeAccounts(accounts, accounts_changed, image_error=image_error)
        self.origins = OriginStore(data_dir)
        self.limit_groups = limit_groups.detect(f"gpulayer-{self._place}-limited", mode=cgroups)
        checks = ListenerChecks(advertise=advertise, emit=self._publish)
        self.ports = Ports(address=advertise, rng=rng or Random(), ports=range(ports[0], ports[1] + 1))
        self.catalog: Callable[[], Catalog] = Catalog
        """Returns the gateways' catalog, which says whose ports are closed."""
        self.accounts.uids_version = lambda: self.catalog().uids_version
        self._fallback_account = accounts.fallback_account
        self.port_filter = PortFilter(
            data_dir, self._place, self.ports.by_attempt, self._closed_ports, self._used_ports, accounts_changed
        )
        sandboxes = Sandboxes(data_dir.absolute())
        self.prepared = PreparedWakes(sandboxes.root)
        self._services = Services(
            node=NodeSettings(
                id=node_id,
                name=node_name,
                advertise=advertise,
                boot_id=linux.boot_id(),
                base_env=with_user(base_env),
                env=node_env,
                volumes=volumes,
                gpu_ids=gpu_ids,
                isolates_gpus=isolates_gpus,
                is_local_run=tethered,
                log={"max_bytes": log_max_bytes, "keep": log_keep},
                nofile=nofile,
            ),
            host=HostResources(
                sandboxes=sandboxes,
                spawner=Spawner(nofile, tethered=tethered),
                prepared=self.prepared,
                ports=self.ports,
                port_filter=self.port_filter,
                checks=checks,
                devices=devices,
                accounts=self.accounts,
                live_attempts=self._live_attempts,
                limit_groups=self.limit_groups,
                capabilities=capabilities,
            ),
            sources=Sources(
                provide_bundle=provide_bundle,
                provide_inputs=provide_inputs,
                provide_requeued_files=provide_requeued_files,
                images=self.images,
                origins=self.origins,
                secret_keys=secret_keys or SecretKeys(),
                weights=weights,
                checkpoints=checkpoints,
            ),
            cluster=ClusterLink(
                order=lambda attempt: wanted().get(attempt),
                is_withdrawn=is_withdrawn,
                is_exposed=lambda attempt: (order := wanted().get(attempt)) is not None and order.spec.is_relayed,
                emit=lambda attempt, event: self._publish(AttemptEvent(attempt=attempt, event=event)),
                report=report,
                commit=commit,
                count_check=count_check,
                serve_job=serve_job,
            ),
        )
        devices.renewed = self._share_locks_again
        devices.find_misuse = self._find_gpu_misuse
        self._attempts: dict[AttemptId, AttemptShell] = {}
        self._forgotten = trio.lowlevel.ParkingLot()
        self.starts_runs = True
        """False while the host shuts down. The next daemon then starts those runs."""
        self.attempts_changed = 0
        """Rises whenever an attempt begins or ends."""
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Cancellation closes the links; shims and replicas keep running."""
        self._prepare_cgroups()
        if self._is_tethered:
            # A local run submits its job immediately, and the user is waiting for it.
            self._services.host.spawner.start()
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._services.host.checks.run)
                nursery.start_soon(self.accounts.run)
                task_status.started()
        finally:
            self._nursery = None
            await self._services.host.spawner.aclose()

    def set_gateway(self, gateway: JobGateway) -> None:
        self._services.cluster.gateway = gateway

    def perform(self, effect: AttemptEffect) -> None:
        """Queue an effect without blocking. Reports and announcements are ignored; the daemon routes those."""
        if isinstance(effect.effect, StartRun) and not self.starts_runs:
            return
        if isinstance(effect.effect, StartRun | StopRun | LimitSave | SetHold | Note | Discard):
            self._attempt(effect.attempt).enqueue(effect.effect, effect.order)
        elif isinstance(effect.effect, SetCheck) and effect.attempt in self._attempts:
            self._attempts[effect.attempt].set_check(effect.effect, effect.order)
        elif isinstance(effect.effect, WatchConnections) and effect.attempt in self._attempts:
            self._attempts[effect.attempt].watch_connections(effect.effect)
        elif isinstance(effect.effect, PullNext) and effect.attempt in self._attempts:
            self._attempts[effect.attempt].pull_next(effect.effect)

    def running(self) -> list[AttemptId]:
        """Return the attempts whose latest run has not finished."""
        return [id for id, attempt in self._attempts.items() if attempt.is_running]

    def pids(self, attempt: AttemptId) -> list[int]:
        return self._attempts[attempt].pids() if attempt in self._attempts else []

    async def uids_of(self, job: JobId) -> set[int]:
        shells = [shell for attempt, shell in self._attempts.items() if attempt.replica.job == job]
        return await trio.to_thread.run_sync(lambda: {uid for shell in shells for uid in shell.uids()})

    def note_ready(self, attempt: AttemptId, order: Order | None) -> None:
        if order is not None and attempt in self._attempts:
            self._attempts[attempt].note_ready(order.spec)

    def may_forward(self, attempt: AttemptId, port: int) -> bool:
        """Return whether the attempt's own processes may connect to a local port."""
        if attempt not in self._attempts:
            return False
        if port in self._used_ports().ports:
            return False  # the gateway would see the daemon's account, under which another owner's job may run
        account = self._attempts[attempt].account
        return self.port_filter.allows(os.geteuid() if account is None else account.uid, port)

    def _used_ports(self) -> UsedPorts:
        gateway = self._services.cluster.gateway
        has_work = self._attempts or self._wanted()  # a daemon that stops forgets its attempts, which keep running
        return gateway.used_ports() if gateway is not None and has_work else UsedPorts()

    def _closed_ports(self) -> dict[AttemptId, ClosedPorts]:
        if self._services.node.is_local_run:  # it has no gateway, and so no keys
            return {}
        catalog = self.catalog()
        closed = {}
        for id, ports in self.ports.by_attempt().items():
            order = self._wanted().get(id)
            spec = None if order is None else order.spec
            if not is_closed_on_node(catalog, id.replica.job, spec):
                continue
            if spec is not None and spec.has_groups:
                del ports[1:]  # its ranks use the others
            account = self._attempts[id].account if id in self._attempts else None
            is_shared = account is not None and account.name == self._fallback_account
            closed[id] = ClosedPorts(tuple(ports), os.geteuid() if account is None else account.uid, is_shared)
        return closed

    def account_facts(self, attempt: str) -> AccountFacts | None:
        """Describe the account that an attempt has got. None if it has none here, or none yet."""
        account = next((shell.account for id, shell in self._attempts.items() if str(id) == attempt), None)
        if account is None:
            return None
        is_shared = account.name == self._fallback_account
        return AccountFacts(fallback=account.name) if is_shared else AccountFacts(has_own=True)

    def has_account(self, attempt: AttemptId) -> bool:
        """Return False only if the attempt is known to run as the daemon."""
        return attempt not in self._attempts or self._attempts[attempt].has_account

    def note_ended(self, attempt: AttemptId) -> None:
        if attempt in self._attempts:
            self._attempts[attempt].close_job_socket()

    def follow_timeouts(self) -> None:
        """Pass each batch job's current timeout on to its shims."""
        for id, order in self._wanted().items():
            if order.spec.kind == "batch" and id in self._attempts and not order.outcome_known:
                self._attempts[id].set_timeout(order.spec.timeout_seconds)

    def note(self, attempt: AttemptId, text: str) -> None:
        """Write a line to the log of an attempt that has not been released."""
        if attempt in self._attempts:
            self._attempts[attempt].enqueue(Note(text=text), None)

    def check_status(self, attempt: AttemptId) -> CheckStatus | None:
        """Return the attempt's latest health check status; None if it is not being checked."""
        return self._attempts[attempt].check_status if attempt in self._attempts else None

    def surroundings(self, attempt: AttemptId) -> Surroundings | None:
        """Return where an assigned attempt runs; None if it has not started or has been released."""
        order = self._wanted().get(attempt)
        shell = self._attempts.get(attempt)
        return None if order is None or shell is None else shell.surroundings(order)

    def streams_of(self, attempt: AttemptId) -> RunTerminal | None:
        """Return the way to an attempt's standard streams; None if it has been released."""
        return self._attempts[attempt].terminal if attempt in self._attempts else None

    def start_events(self) -> None:
        """Emit the events held back since `find_attempts`, and stop holding events back."""
        held = self._held
        self._held = None
        for event in held or ():
            self._emit(event)

    def renew_leases(self, since: float) -> None:
        """Renew the lease of every run that has one, counting from `since` (CLOCK_BOOTTIME)."""
        self._services.cluster.leased_since = since
        for attempt in self._attempts.values():
            attempt.renew_lease()

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings for the operator."""
        if self._cgroups_unavailable and self._cgroup_mode != "off":
            return (
                f"cgroups are unavailable, so replicas are tracked by process ancestry: {self._cgroups_unavailable}",
                *self.accounts.warnings,
            )
        return self.accounts.warnings

    @property
    def live(self) -> Container[AttemptId]:
        """The attempts that may still use their sandboxes."""
        return _LiveAttempts(self._wanted, self._attempts)

    @property
    def sandboxes(self) -> Sandboxes:
        return self._services.host.sandboxes

    def sandbox_path(self, attempt: AttemptId) -> Path:
        return self._services.host.sandboxes.path(attempt)

    def sandbox_state(self, attempt: AttemptId) -> SandboxState | None:
        return self._services.host.sandboxes.states.get(attempt)

    def reuse_keys(self) -> tuple[tuple[str, int], ...]:
        return self._services.host.sandboxes.reused.keys

    def log_dir(self, attempt: AttemptId) -> Path:
        return self._services.host.sandboxes.logs(attempt)

    def listeners_checked_seconds_ago(self) -> float:
        """Return the age of the last listener check, or 0 if no run is being checked."""
        return self._services.host.checks.checked_seconds_ago

    # --- adoption at startup ---

    async def find_attempts(self, *, skip_finished: bool = False) -> tuple[FoundAttempt, ...]:
        """Return the attempt of every sandbox. Connects to live shims and starts killing the orphans of dead ones.

        `skip_finished` omits the sandboxes that have no process and whose replica is not in `wanted`, like those that
        this daemon discards itself. Should one be assigned again, its shim refuses to repeat a run (P4).
        """
        assert self._nursery is not None, "run() first"
        self._held = []
        replicas = {attempt.replica for attempt in self._wanted()} if skip_finished else None
        on_disk = await trio.to_thread.run_sync(self._read_sandboxes, replicas)
        greetings: dict[AttemptId, Json | None] = {}
        limiter = trio.CapacityLimiter(CONNECTING_AT_ONCE_MAX)
        async with trio.open_nursery() as nursery:
            for disk in on_disk:
                if disk.shim is not None:
                    nursery.start_soon(self._greet, disk, greetings, limiter)
        dead = [disk for disk in on_disk if disk.attempt not in greetings]
        left = await trio.to_thread.run_sync(self._find_leftovers, dead) if dead else {}
        found = []
        for disk in on_disk:
            if disk.attempt in greetings:
                found.append(await self._adopt(disk, greetings[disk.attempt]))
            else:
                found.append(await self._adopt_dead(disk, left.get(disk.attempt, [])))
        keep = {str(attempt) for attempt in self._attempts}
        self.limit_groups.remove_leftovers(keep)
        if self._services.host.cgroup_base is not None:
            self._services.host.cgroup_base.remove_leftovers(keep)
            self._services.host.cgroup_base.remove_if_empty()
        self.images.is_in_use = lambda name: any(each.owns_container(name) for each in self._attempts.values())
        if any(disk.content.get("image") for disk in on_disk):
            self.images.remove_strays_soon()
        return tuple(found)

    def _read_sandboxes(self, replicas: Iterable[ReplicaId] | None) -> list[OnDisk]:
        sandboxes = self._services.host.sandboxes
        this_boot = self._services.node.boot_id
        holders = lock_holders(sandboxes.root)
        certain = {holder.attempt: holder.shim for holder in holders if holder.is_in_place}
        base = self._services.host.cgroup_base
        runs = orphans.runs_below(sandboxes.root, () if base is None else (base, *self.limit_groups.bases))
        active = {attempt.replica for attempt in (*certain, *runs)}
        attempts = sandboxes.attempts() if replicas is None else sandboxes.unfinished({*replicas, *active})
        found = {
            attempt: OnDisk(
                attempt=attempt,
                content=sandboxes.read_attempt(attempt) or {},
                shim=certain.get(attempt) or living_shim(sandboxes.read_shim(attempt), this_boot),
                is_certain=attempt in certain,
                records=sandboxes.runs(attempt),
            )
            for attempt in attempts
        }
        sandboxes.restore_reuse()
        for attempt, shim in certain.items():
            if living_shim(sandboxes.read_shim(attempt), this_boot) != shim:
                ask_to_listen(shim)  # also rewrites shim.json
        # If a sandbox was deleted by hand, its shim is unreachable and nothing on disk records the run. Kill the shim
        # and report the run, so that a service is not started twice and a batch job is not repeated.
        for holder in holders:
            if not holder.is_in_place:
                log.warning("sandbox.removed", attempt=str(holder.attempt), shim=holder.shim.pid)
                kill_shim_and_tree(holder.shim)
                runs.setdefault(holder.attempt, 1)
        # The same applies to the shims of a data directory that a restore has replaced.
        for holder in abandoned_shims(sandboxes, self._services.node.id):
            log.warning("shim.abandoned", attempt=str(holder.attempt), shim=holder.shim.pid, sandboxes=str(holder.root))
            kill_shim_and_tree(holder.shim)
            runs.setdefault(holder.attempt, 1)
        for attempt, run in runs.items():
            disk = found.get(attempt)
            if disk is None or (disk.shim is None and not disk.records):
                marker = {"boot_id": this_boot}
                record = notes.RunRecord(run=run, marker=marker, exit=None)
                found[attempt] = OnDisk(attempt=attempt, content={}, shim=None, is_certain=False, records=[record])
        return [found[attempt] for attempt in sorted(found)]

    async def _greet(
        self, disk: OnDisk, greetings: dict[AttemptId, Json | None], limiter: trio.CapacityLimiter
    ) -> None:
        """Store the shim's hello in `greetings`: None if it is alive but silent, and no entry if it is not a shim."""
        assert disk.shim is not None
        async with limiter:
            attempt = self._attempt(disk.attempt)
            try:
                greetings[disk.attempt] = await attempt.connect(disk.shim, is_certain=disk.is_certain)
            except ShimSilent as error:
                log.warning("shim.silent", attempt=str(disk.attempt), error=str(error))
                greetings[disk.attempt] = None
            except ShimGone as error:
                log.warning("shim.not_there", attempt=str(disk.attempt), error=str(error))

    def _find_leftovers(self, dead: Iterable[OnDisk]) -> dict[AttemptId, list[tree.ProcessStat]]:
        """Find the orphans of all dead attempts with one scan of /proc."""
        this_boot = [disk for disk in dead if disk.records and disk.is_of_boot(self._services.node.boot_id)]
        if not this_boot:
            return {}
        by_run_id = orphans.run_ids()
        return {disk.attempt: orphans.find(disk.leftovers(), by_run_id) for disk in this_boot}

    async def _adopt(self, disk: OnDisk, hello: Json | None) -> FoundAttempt:
        found = found_run(disk, hello)
        if found is not None and found.alive:
            found = replace(
                found,
                check_stage=self._services.host.sandboxes.read_check_stage(disk.attempt, found.run),
                draining_seconds=self._services.host.sandboxes.draining_seconds(disk.attempt, found.run),
            )
        self._remember_ports(disk, found)
        await self._attempt(disk.attempt).adopt(disk, found, disk.shim)
        return FoundAttempt(
            attempt=disk.attempt,
            shim_alive=True,
            first_started_seconds_ago=disk.first_started_seconds_ago(self._services.node.boot_id),
            last=found,
        )

    async def _adopt_dead(self, disk: OnDisk, left: list[tree.ProcessStat]) -> FoundAttempt:
        found = found_dead_run(disk, self._services.node.boot_id, gone=not left)
        self._remember_ports(disk, found)
        if found is not None and left:
            log.warning("shim.left_processes", attempt=str(disk.attempt), pids=[stat.pid for stat in left])
            await self._attempt(disk.attempt).adopt(disk, found, None)
        return FoundAttempt(
            attempt=disk.attempt,
            shim_alive=False,
            first_started_seconds_ago=disk.first_started_seconds_ago(self._services.node.boot_id),
            last=found,
            has_host_rebooted=found is not None and not disk.is_of_boot(self._services.node.boot_id),
        )

    def _remember_ports(self, disk: OnDisk, found: FoundRun | None) -> None:
        for record in disk.records:
            if isinstance(port := record.marker.get("port"), int):
                self._services.host.ports.remember(disk.attempt.replica, port)
        if found is not None and found.port is not None and not found.gone:
            self._services.host.ports.hold(disk.attempt, found.port, disk.port_count)

    # --- internals ---

    def _attempt(self, attempt: AttemptId) -> AttemptShell:
        assert self._nursery is not None, "run() first"
        known = self._attempts.get(attempt)
        if known is None:
            known = self._attempts[attempt] = AttemptShell(attempt, self._services, self._forget)
            self._nursery.start_soon(known.run)
            self.attempts_changed += 1
        return known

    def _forget(self, attempt: AttemptShell) -> None:
        if self._attempts.get(attempt.id) is attempt:
            del self._attempts[attempt.id]
            self._forgotten.unpark_all()
            self.attempts_changed += 1

    async def wait_for_nothing(self) -> None:
        """Wait until every attempt has been discarded and its shim has exited. The caller sets the timeout."""
        while self._attempts:
            await self._forgotten.park()

    async def _live_attempts(self) -> Container[AttemptId]:
        """Return the attempts that may still use their sandbox, after waiting for those that are being discarded."""
        released = self._attempts.keys() - self._wanted().keys()
        with trio.move_on_after(RELEASED_SECONDS_MAX):
            while not released.isdisjoint(self._attempts):
                await self._forgotten.park()
        return self.live

    def _share_locks_again(self, attempt: AttemptId) -> None:
        if attempt in self._attempts:
            self._attempts[attempt].share_locks_again()

    def shim_pid(self, attempt: AttemptId) -> int | None:
        return self._attempts[attempt].shim_pid if attempt in self._attempts else None

    def _find_gpu_misuse(self, on_gpus: Sequence[GpuProcess]) -> list[str]:
        by_shim: dict[int | None, list[GpuProcess]] = {}
        for process in on_gpus:
            by_shim.setdefault(process.shim_pid, []).append(process)
        warnings = [attempt.check_gpu_use(by_shim) for attempt in self._attempts.values()]
        return [warning.text for warning in warnings if warning is not None]

    def _publish(self, event: AttemptEvent) -> None:
        if self._held is None:
            self._emit(event)
            return
        assert len(self._held) < EVENTS_HELD_MAX, "start_events() was not called"
        self._held.append(event)

    def _prepare_cgroups(self) -> None:
        prepared = cgroups.prepare(f"gpulayer-{self._place}", mode=self._cgroup_mode)
        if isinstance(prepared, cgroups.CgroupBase):
            self._services.host.cgroup_base = prepared
        else:
            self._cgroups_unavailable = prepared.reason
            log.info("cgroups.unavailable", reason=prepared.reason)


class _LiveAttempts:
    """Always current, also in a thread that has been removing sandboxes for a while."""

    def __init__(self, wanted: Callable[[], Container[AttemptId]], supervised: Container[AttemptId]) -> None:
        self._wanted = wanted
        self._supervised = supervised

    def __contains__(self, attempt: object) -> bool:
        return attempt in self._wanted() or attempt in self._supervised
