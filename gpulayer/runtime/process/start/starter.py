"""Start a run: lock its devices, prepare the sandbox and the shim, choose a port (ports.py) and send the command."""

from __future__ import annotations

import errno
import os
from collections.abc import Container
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from gpulayer.core.agent.shared_memory import sharing_notes, sharing_variables
from gpulayer.core.cluster.checkpoints.checkpoints import REFUSALS
from gpulayer.core.orders.lease import lease_until
from gpulayer.core.replica.engine_output import start_failure
from gpulayer.core.replica.gpu_ids import GpuNames, gpu_names, gpu_names_in_container, gpu_names_when_isolated
from gpulayer.core.replica.messages import Order, StartRefused, StartRun
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs import save_time
from gpulayer.model.jobs.image import IMAGE_FAILURES
from gpulayer.model.jobs.replica import LOOPBACK, Reason
from gpulayer.model.nodes.accounts import reuse_key
from gpulayer.model.nodes.inventory import DeviceReading
from gpulayer.model.trees.weights import key_of, parse_reference
from gpulayer.runtime.checkpoints.work_path import MOUNTED
from gpulayer.runtime.net.interfaces import gang_interface
from gpulayer.runtime.process.adoption import START_HINTS, boottime, run_id_of
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.job_socket import JobSocket, socket_directories, socket_variables
from gpulayer.runtime.process.ports import NoPort, choose_port
from gpulayer.runtime.process.run_account import NO_ACCOUNT
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.run_tracker import Run, RunTracker
from gpulayer.runtime.process.sandbox.inherited_directories import is_handed_on
from gpulayer.runtime.process.sandbox.placed_files import note_used
from gpulayer.runtime.process.sandbox.result_file import make_result_directory, result_directory
from gpulayer.runtime.process.sandbox.reused_directories import link_in
from gpulayer.runtime.process.sandbox.sandbox_account import hand_over
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, Json, ShimGone, ShimLink, ShimSilent, SpawnFailed
from gpulayer.runtime.process.start.arrival import await_files
from gpulayer.runtime.process.start.bundle import RunBundle
from gpulayer.runtime.process.start.cache import cache_of, claim_cache, with_cache_variables
from gpulayer.runtime.process.start.code import prepare_code, with_snapshot_variables
from gpulayer.runtime.process.start.confinement import confinement
from gpulayer.runtime.process.start.container import RunContainer, check_volumes, open_to_any_user, write_group_file
from gpulayer.runtime.process.start.directory import await_directory, holder_for, place_copied_directory
from gpulayer.runtime.process.start.environment import run_environment
from gpulayer.runtime.process.start.gate import pass_gate
from gpulayer.runtime.process.start.image import RunImage
from gpulayer.runtime.process.start.inputs import place_inputs
from gpulayer.runtime.process.start.models import model_variables
from gpulayer.runtime.process.start.origin import RunOrigin, checkpoint_in_place
from gpulayer.runtime.process.start.requeue import earlier_files, place_requeued_files
from gpulayer.runtime.process.start.setup import prepare_setup, setup_directories, setup_line, with_setup
from gpulayer.runtime.process.start.work_path import PATH_IN_USE, choose_work_path, make_temporary_directory
from gpulayer.shim.saves import SaveRules

# The shim syncs the run marker before exec, and the disk may be slow. A slower start is aborted, not retried.
START_SECONDS_MAX = 60.0
ENGINE_POLL_SECONDS = 2.0


class RunStarter:
    """Carries out StartRun effects, and hands each run to the tracker."""

    def __init__(self, context: AttemptContext, tracker: RunTracker, notes: RunNotes) -> None:
        self._context = context
        self._services = context.services
        self._log = context.log
        self._tracker = tracker
        self._connection = tracker.connection
        self._notes = notes
        self.bundle = RunBundle(context)
        self.image = RunImage(context, notes)
        self.job_socket = JobSocket(context)
        self._origin = RunOrigin(context)
        self._verified: tuple[int, int] | None = None  # inode and mtime of shim.json when it last named this shim
        self._first_start_at: float | None = None
        self._volume_problems: dict[str, str] = {}

    async def start(self, effect: StartRun, order: Order | None) -> None:
        """Return once the start has been sent to the shim or has failed, so that a stop cannot overtake it."""
        previous = self._tracker.run
        if order is None:
            failure: Reason | StartRefused | None = Reason(code="spawn_failed", text="the assignment no longer exists")
        elif previous is not None and not previous.is_gone:
            failure = Reason(code="spawn_failed", text=f"processes of run {previous.number} are still alive")
        else:
            failure = await self._start(effect, order)
        if isinstance(failure, StartRefused):
            self._context.emit(failure)
        elif failure is not None:
            self._tracker.fail_start(effect.run, failure)

    async def _start(self, effect: StartRun, order: Order) -> Reason | StartRefused | None:
        """Each step returns None to go on, a Reason if the run fails, or a refusal if it cannot run here or yet."""
        node = self._services.node_name
        if failure := await self._gather(effect.run, order):
            return failure
        if failure := await self._lock_devices(effect.run, order):
            return failure
        try:
            link = await self._ensure_shim(order)
            if (gpus := self._gpu_names(order)).error is not None:
                return gpus.error
            if failure := await self._fill_sandbox(effect, order, link):
                return failure
            await self.job_socket.open()
            await self._connection.locks.share(link)
            await self._give_first_lease(effect, order, link)
            port = None if effect.is_setup else choose_port(self._services.ports, self._context.id, order)
            if port is not None:
                await self._services.port_filter.update()  # before anything listens there
        except NoPort as error:
            return Reason(code=error.reason.code, text=f"{error.reason.text} (on {node})", hint=error.reason.hint)
        except (SpawnFailed, ShimGone, ShimSilent) as error:
            code = "disk_full" if isinstance(error, SpawnFailed) and error.code == "disk_full" else "spawn_failed"
            text = f"cannot start a shim on {node}: {error}"
            return Reason(code=code, text=text, hint=START_HINTS[code].format(node=node))
        except OSError as error:
            code = "disk_full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "spawn_failed"
            text = f"cannot prepare the sandbox {self._context.directory} on {node}: {error.strerror or error}"
            return Reason(code=code, text=text, hint=START_HINTS[code].format(node=node))
        run_id = run_id_of(self._context.id, effect.run, self._services.boot_id)
        run = Run(number=effect.run, run_id=run_id, port=port, gpus=gpus)
        try:
            command = self._command(run, order, link.shim.pid, is_setup=effect.is_setup)
        except GpulayerError as error:
            self._tracker.release_port(run)
            return Reason(code="bad_command", text=f"{error.message} (on {node})", hint=error.hint)
        self._tracker.run = run
        assert self._context.nursery is not None
        await self._context.nursery.start(self._launch, link, run, effect, order, command)
        return None

    async def _gather(self, run: int, order: Order) -> Reason | StartRefused | None:
        """Get what the run needs of this node. That may take long, so the devices are not locked yet."""
        if failure := await self._choose_account(run, order):
            return StartRefused(run=run, reason=failure) if failure.code == NO_ACCOUNT else failure
        if order.spec.needs_account and self._context.runs_as.account is None:
            node = self._services.node_name
            text = f"{node} would run it as its daemon, but the job that submitted it has a less privileged account"
            return Reason(code=NO_ACCOUNT, text=text, hint="set supervision.run_as on every node")
        if failure := self._services.limit_groups.obstacle(order.spec.requirements, self._services.node_name):
            return StartRefused(run=run, reason=failure)
        if failure := await self._check_weights(order):
            return StartRefused(run=run, reason=failure)
        if failure := self._services.secret_keys.open(order.spec.secrets, order.secrets).failure:
            return failure
        if failure := self._origin.obstacle(order):
            return failure
        if failure := await self.bundle.fetch(order.spec.bundle, run):
            return failure
        if failure := await await_directory(self._context, order, run):
            return failure
        if order.spec.image is not None and (failure := await self._prepare_image(run, order)):
            return StartRefused(run=run, reason=failure) if failure.code in IMAGE_FAILURES else failure
        return await await_files(self._context, order, run) or await self._wait_for_key(run, order)

    async def _wait_for_key(self, run: int, order: Order) -> Reason | None:
        gateway = self._services.gateway
        if gateway is None or not order.spec.used_models:
            return None
        wait = partial(gateway.wait_for_key, self._context.id.replica.job)
        return await self._context.until_stopped(run, wait, "the gateway was getting its key")

    async def _lock_devices(self, run: int, order: Order) -> Reason | StartRefused | None:
        context = self._context
        devices = self._services.devices
        context.shares = order.assignment.devices
        fds_before = devices.shared_fds(context.id)
        refused = await devices.take(context.id, context.shares, order.spec.requirements.may_join_notebook)
        if devices.shared_fds(context.id) != fds_before:
            self._connection.locks.holder = None
        if refused is not None:
            self._log.warning("run.refused", run=run, text=refused.reason.text)
            return StartRefused(run=run, reason=refused.reason, observed=refused.observed)
        if self._services.is_withdrawn(context.id):  # while the devices were being locked
            return Reason(code="cancelled", text="the assignment was withdrawn before the start")
        return None

    async def _fill_sandbox(self, effect: StartRun, order: Order, link: ShimLink) -> Reason | StartRefused | None:
        """Provide the bundle, the inputs, the setup, the checkpoint and the cache. Raises OSError."""
        context = self._context
        image = self.image.local
        lines = earlier_files(order) if effect.run == 1 else []
        if not effect.is_setup and (failure := await place_copied_directory(context, order, effect.run, lines)):
            return failure
        if failure := await self.bundle.unpack(order.spec.bundle, effect.run):
            return failure
        if failure := await prepare_code(context, effect, order, self._origin.shell(order), lines):
            return failure
        lines += sharing_notes(self._gpu_readings())
        if failure := await place_requeued_files(context, order.assignment, effect.run, lines):
            return failure
        if failure := await place_inputs(context, order.spec, effect.run, lines):
            return failure
        for text in lines:
            await self._notes.write(link, text)
        if context.content.get("work_path") == MOUNTED:
            await trio.to_thread.run_sync(make_temporary_directory, context)
        image_id = image.id if image else ""
        if failure := await prepare_setup(context, effect, order, image_id):
            return failure
        if not effect.is_setup and (failure := await self._pass_gate(effect.run, order)):
            return StartRefused(run=effect.run, reason=failure) if failure.code in REFUSALS else failure
        if not effect.is_setup and holder_for(order) is not None:
            await trio.to_thread.run_sync(note_used, context.directory)
        for text in await claim_cache(context, effect, order, image_id):
            await self._notes.write(link, text)
        has_image_user = image is not None and not image.runs_as_root
        if has_image_user and not os.geteuid() and context.runs_as.account is None:
            await trio.to_thread.run_sync(open_to_any_user, self._services.sandboxes.work(context.id))
        return None

    async def _give_first_lease(self, effect: StartRun, order: Order, link: ShimLink) -> None:
        if order.spec.stop_after_seconds is None:
            return
        if effect.run == 1 or order.spec.setup is None:  # the command inherits the first lease of its setup
            self._first_start_at = boottime() if effect.run == 1 else None
        await self.set_lease(link, order.spec.stop_after_seconds, self._first_start_at)

    async def _pass_gate(self, run: int, order: Order) -> Reason | None:
        lines: list[str] = []
        failure = await pass_gate(self._context, order, run, lines)
        for text in lines:
            await self._notes.write(self._connection.link, text)
        return failure

    async def _check_weights(self, order: Order) -> Reason | None:
        """Return why the replica must wait for its weights again."""
        weights = self._services.weights
        node = self._services.node_name
        for reference in order.spec.requirements.weights:
            problem = "they were removed or changed"
            try:
                if weights is not None and await weights.in_thread(weights.store.use, key_of(reference)):
                    continue
            except GpulayerError as error:
                problem = error.message
            text = f"{node} no longer has the weights of {parse_reference(reference).name}: {problem}"
            return Reason(code="weights_unavailable", text=text)
        if weights is not None:
            weights.warmer.want(order.spec.requirements.weights)
        return None

    async def _choose_account(self, run: int, order: Order) -> Reason | None:
        """Return why the attempt has no account, or None. An attempt with a sandbox keeps the account that it had."""
        context = self._context
        services = self._services
        user = order.spec.requirements.user
        mounted = () if order.spec.image is None else order.spec.requirements.volume_names
        context.runs_as.restore(context.content or services.sandboxes.read_attempt(context.id))

        async def choose() -> Reason | None:
            if failure := await context.runs_as.decide(user, services.node_name):
                return failure
            if context.runs_as.account is not None and mounted:
                found = await trio.to_thread.run_sync(check_volumes, services.volumes, mounted, abandon_on_cancel=True)
                error = await services.images.volume_error()
                self._volume_problems = {name: problem or error for name, problem in found.items()}
            return None

        if context.runs_as.is_decided(user) and (context.runs_as.account is None or not mounted):
            return None
        return await context.until_stopped(run, choose, "its account was being looked up")

    async def _prepare_image(self, run: int, order: Order) -> Reason | None:
        """Return why the replica must leave this node, which includes an engine that failed to start the last run."""
        previous = self._tracker.run
        error = "" if previous is None else previous.engine_error
        if error and (failure := start_failure(error)).code in IMAGE_FAILURES:
            return replace(failure, text=f"{failure.text} (on {self._services.node_name})")
        return await self._context.until_stopped(run, partial(self.image.provide, order), "its image was being pulled")

    def _command(self, run: Run, order: Order, shim_pid: int, *, is_setup: bool) -> Json:
        argv = ["/bin/sh", "-c", setup_line(self._context, order)] if is_setup else list(order.spec.argv)
        if (container := self.container(run, order, shim_pid)) is not None:
            assert self.image.local is not None
            return container.start_request(argv, self.image.local)
        command = {"argv": argv, "env": self.environment(run, order), "cwd": self.workdir(order)}
        return command | self.switch() | self._origin.start_fields(order, is_setup=is_setup)

    def switch(self) -> Json:
        """Return the fields that make the shim or a keeper switch to the attempt's account."""
        context = self._context
        if (account := context.runs_as.account) is None:
            return {}
        order = self._services.order(context.id)
        paths = [*context.content.get("weights", ()), *setup_directories(context, order), *cache_of(context, order)]
        paths += socket_directories(context)
        paths.append(result_directory(context.directory))
        return {"account": account._asdict(), "sandbox": str(context.directory), "shared": paths}

    def container(self, run: Run, order: Order, shim_pid: int) -> RunContainer | None:
        if (image := order.spec.image) is None:
            return None
        known = self.image.local or order.spec.image_pin
        env = self.environment(run, order)
        return RunContainer(
            self._context,
            order,
            image=known.id if known else image,
            run_id=run.run_id,
            shim_pid=shim_pid,
            env=env,
            volume_problems=self._volume_problems,
        )

    async def hold(self, number: int, order: Order) -> None:
        """Lock the devices and prepare the sandbox without a run, unless that is done. A reboot undoes it."""
        context = self._context
        if self._tracker.run is None:
            run_id = run_id_of(context.id, number, self._services.boot_id)
            self._tracker.run = Run(number=number, run_id=run_id, is_gone=True)
        if failure := await self._choose_account(number + 1, order):  # run `number` has been stopped
            await self._notes.write(self._connection.link, f"warning: the hold cannot be entered: {failure.text}")
            return
        if await self._connection.living_link() is not None:
            return
        context.shares = order.assignment.devices
        if (refused := await self._services.devices.take(context.id, context.shares)) is not None:
            await self._notes.write(None, f"warning: the hold could not lock its GPUs: {refused.reason.text}")
        try:
            await self._connection.locks.share(await self._ensure_shim(order))
            await trio.to_thread.run_sync(note_used, context.directory)
            if failure := await self.bundle.unpack(order.spec.bundle, number + 1):
                await self._notes.write(self._connection.link, f"warning: the hold has no bundle: {failure.text}")
        except (SpawnFailed, ShimGone, ShimSilent, OSError) as error:
            self._log.warning("hold.no_shim", error=str(error))

    async def set_lease(self, link: ShimLink, length: float, first_start_at: float | None = None) -> None:
        """Send the lease deadline to the shim, which enforces it even without the daemon."""
        until = lease_until(length, leased_since=self._services.leased_since, first_start_at=first_start_at)
        await link.request("lease", timeout_seconds=REPLY_SECONDS_MAX, until_boottime=until)

    async def _ensure_shim(self, order: Order) -> ShimLink:
        link = await self._connection.living_link()
        if link is not None and not self._is_sandbox_intact(link):
            self._log.warning("sandbox.removed", directory=str(self._context.directory), shim=link.shim.pid)
            await self._connection.quit(link)
            link = await self._connection.living_link()
        if link is None:
            takes_over = order.spec.reuse is not None or order.spec.checkpoint is not None
            live = await self._services.live_attempts() if takes_over else ()
            await trio.to_thread.run_sync(self._make_sandbox, order, live)
            if order.spec.checkpoint is not None and "work_path" not in self._context.content:
                await self._notes.write(None, PATH_IN_USE)
            link = await self._connection.spawn()
        pending = self._notes.pending
        self._notes.pending = []
        for text in pending:
            await self._notes.write(self._connection.link, text)
        return link

    def _make_sandbox(self, order: Order, live: Container[AttemptId]) -> None:
        context = self._context
        services = self._services
        spec = order.spec
        limits = services.limit_groups.of(str(context.id), spec.requirements)
        # A process can be in only one v2 cgroup.
        context.cgroup = next((group.path for group in limits if group.enable), None)
        if context.cgroup is None and services.cgroup_base is not None:
            try:
                context.cgroup = services.cgroup_base.make(str(context.id))
            except OSError as error:
                self._log.warning("cgroup.not_made", error=str(error))
        context.content = {
            "job_id": context.id.replica.job,
            "job_name": order.job_name,
            "replica": context.id.replica.index,
            "attempt": context.id.attempt,
            "revision": order.assignment.revision,
            "node_id": services.node_id,
            "log": services.log,
            "timeout_seconds": spec.timeout_seconds,
            "stop_signal": spec.stop_signal,
            "stop_grace_seconds": spec.stop_grace_seconds,
            **({"stop_target": "top"} if spec.stops_top_first else {}),
            **({"save": _save_rules(order, str(context.directory))._asdict()} if order.save_seconds_max else {}),
            "stop_after_seconds": spec.stop_after_seconds,
            "cgroup": context.cgroup,
            **({"limits": limits} if limits else {}),
            "ports": spec.ports,
            **({"batch_ports": True} if spec.has_batch_ports else {}),
            **({"host": LOOPBACK} if order.assignment.is_on_loopback else {}),
            **({"may_use_loopback": True} if order.assignment.may_use_loopback else {}),
            **({"slurm": True} if spec.slurm else {}),
            **({} if spec.image is None else {"image": spec.image}),
            "nofile": list(services.nofile) if services.nofile is not None else None,
            # Lets the next daemon relock the devices if both this daemon and the shim die.
            "devices": [{"uuid": share.uuid, "milli": share.milli} for share in context.shares],
            **({"weights": context.weight_directories(order)} if spec.requirements.weights else {}),
            **context.runs_as.recorded,
            **confinement(context, order),
            **choose_work_path(context, order, live),
        }
        key = reuse_key(spec.reuse, spec.requirements.user)
        bytes_max = order.assignment.sandbox_mib_max * 2**20
        if (holder := holder_for(order)) is not None:
            # Programs store the paths that they are given, such as $HOME, and this sandbox may go before the directory.
            context.content["work_path"] = os.path.realpath(services.sandboxes.work(holder))
        services.sandboxes.make(context.id, context.content, reuse=key, live=live, bytes_max=bytes_max, holder=holder)
        if spec.kind == "batch":
            make_result_directory(context.directory)
        if context.runs_as.account is not None and spec.image is not None:
            write_group_file(context.directory, context.runs_as.account)

    def _is_sandbox_intact(self, link: ShimLink) -> bool:
        """Return whether shim.sock and shim.json still lead to this shim. Recreates a deleted `work` directory.

        Runs without a thread: the kernel has these names cached, and threads would dominate the cost of mass restarts.
        """
        try:
            os.stat(self._context.directory / "shim.sock")
            stat = os.stat(self._context.directory / "shim.json")
        except OSError:
            return False
        if (stat.st_ino, stat.st_mtime_ns) != self._verified and self._connection.published_shim() != link.shim:
            return False
        self._verified = stat.st_ino, stat.st_mtime_ns
        with suppress(FileExistsError):
            work = self._context.directory / "work"
            os.makedirs(work.resolve() if link_in(work.parent) or is_handed_on(work.parent) else work, 0o700)
        if (account := self._context.runs_as.account) is not None:
            hand_over(self._context.directory, account)
        return True

    async def _launch(
        self,
        link: ShimLink,
        run: Run,
        effect: StartRun,
        order: Order,
        command: Json,
        task_status: trio.TaskStatus[None],
    ) -> None:
        is_sent = False

        def sent() -> None:
            nonlocal is_sent
            if not is_sent:
                is_sent = True
                task_status.started()
                if order.spec.image is not None:
                    self._context.start_soon(self._abort_if_withdrawn, link, run)

        try:
            await link.request(
                "start_as" if "account" in command else "start",
                timeout_seconds=float("inf"),
                on_sent=sent,
                on_reply=partial(self._tracker.on_start_reply, run),
                slow_seconds=START_SECONDS_MAX if order.spec.image is None else self._services.images.start_seconds,
                on_slow=partial(self._abort, link, run),
                run=run.number,
                **command,
                pre_stop=None if effect.is_setup else order.spec.pre_stop,
                pre_stop_timeout_seconds=order.spec.pre_stop_timeout_seconds,
                terminal=order.spec.interactive and not effect.is_setup,
                cause=effect.cause,
                is_last=order.spec.kind == "batch" and not effect.is_setup,
                port=run.port,
                restart_serial=effect.restart_serial,
                note={
                    "restarts": effect.restarts,
                    "failures": effect.failures,
                    "run_id": run.run_id,
                    "setup": effect.is_setup,
                },
            )
        except ShimGone:
            sent()
            # The link's reader usually reports the outcome, but it may have finished before this run existed.
            new_link = await self._connection.living_link()
            if run.is_started or run.is_gone or run.is_orphaned:
                return
            if new_link is None:
                await self._connection.handle_death(link.shim)
            else:
                text = "the connection to the shim was lost before the start was sent"
                self._tracker.on_start_reply(run, {"error": {"code": "spawn_failed", "message": text}})

    async def _abort_if_withdrawn(self, link: ShimLink, run: Run) -> None:
        """Keep a slow engine from delaying a cancellation, which the life cycle defers until the run has started."""
        await trio.sleep(ENGINE_POLL_SECONDS)
        while not (run.is_started or run.is_gone or run.is_orphaned):
            if self._services.is_withdrawn(self._context.id):
                await self._abort(link, run)
                return
            await trio.sleep(ENGINE_POLL_SECONDS)

    async def _abort(self, link: ShimLink, run: Run) -> None:
        """Abort a start that hangs in exec (a dead file system), in writing the marker, or in the engine."""
        self._log.warning("start.hangs", run=run.number)
        try:
            await link.stop_run("KILL", 0, "start_hangs")
        except (ShimGone, ShimSilent):
            await self._connection.kill(link.shim)

    def workdir(self, order: Order) -> str:
        """Return the working directory on the host. A container's --workdir is not one."""
        own = order.spec.workdir if order.spec.image is None else None
        return own or str(self._services.sandboxes.work(self._context.id))

    def secrets(self, order: Order) -> dict[str, str]:
        return self._services.secret_keys.open(order.spec.secrets, order.secrets).variables

    def host(self, run: Run, order: Order) -> str:
        """Return the address on which a run listens, or else the one on which it should."""
        listener = self._services.checks.listener_of(self._context.id, run.number)
        is_undecided = order.assignment.may_use_loopback and listener is None
        if is_undecided and self._services.port_filter.fails_to_close(self._context.id):
            return LOOPBACK
        return order.assignment.host(self._services.advertise, listener)

    def environment(self, run: Run, order: Order) -> dict[str, str]:
        engine = self._services.images.engine
        env = run_environment(
            order,
            base=self._services.base_env,
            has_own_user=order.spec.image is not None and not (engine and engine.uid and engine.kind == "docker"),
            account=self._context.runs_as.account,
            node_env=self._services.node_env,
            node_name=self._services.node_name,
            host=self._services.advertise,
            port=run.port,
            listen_host=self.host(run, order),
            run_id=run.run_id,
            sandbox=str(self._context.directory),
            work_path=self._context.content.get("work_path"),
            of_shell=self._origin.variables(order),
            secrets=self.secrets(order),
            volumes=self._services.volumes,
            weights=self._context.weight_directories(order),
            gpus=run.gpus or self._gpu_names(order),
            interface=None if order.assignment.gang is None else gang_interface(self._services.advertise),
        )
        env = with_snapshot_variables(order.spec.code, env)
        env |= sharing_variables(self._gpu_readings())
        env |= socket_variables(self._context)
        gateway = self._services.gateway if order.spec.used_models else None
        if gateway is not None and (access := gateway.port_and_key(self._context.id.replica.job)):
            env |= model_variables(env, *access)
        return with_cache_variables(self._context, order, with_setup(self._context, order, env))

    def _gpu_readings(self) -> list[DeviceReading]:
        return self._services.devices.inventory.readings_with_notebooks(share.uuid for share in self._context.shares)

    def _gpu_names(self, order: Order) -> GpuNames:
        services = self._services
        shares = self._context.shares
        inventory = services.devices.inventory
        kinds = services.devices.kinds(shares)
        held = [device for share in shares if (device := inventory.device(share.uuid)) is not None]
        if order.spec.image is not None:
            return gpu_names_in_container(order.spec, held, services.gpu_ids)
        if "denied_devices" in self._context.content:
            return gpu_names_when_isolated(order.spec, held, default=services.gpu_ids, node_name=services.node_name)
        if "rocm" in kinds:
            return GpuNames(rocm_ids=tuple(inventory.rocm_id(share.uuid) for share in shares))
        found = [inventory.cuda_index(share.uuid) for share in shares]
        return gpu_names(order.spec, found, kinds=kinds, default=services.gpu_ids, node_name=services.node_name)


def _save_rules(order: Order, sandbox: str) -> SaveRules:
    spec = order.spec
    is_gang = (spec.nodes or 1) > 1
    return SaveRules(
        directory=checkpoint_in_place(order) or f"{sandbox}/work/{spec.checkpoint}",
        seconds_max=order.save_seconds_max,
        overtime_seconds=spec.stop_seconds + save_time.extra_seconds(spec, order.assignment.planned_save_seconds),
        pause_seconds=save_time.GANG_PAUSE_SECONDS if is_gang else save_time.PAUSE_SECONDS,
        follows_first_rank=is_gang and order.assignment.replica.index > 0,
    )
