"""Describe the container of a run or a session, as the fields of a request to the shim or the keeper."""

import os
import resource
import secrets
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from gpulayer.core.replica.entry_point import starts_with_model, with_address
from gpulayer.core.replica.gpu_ids import cuda_uuid
from gpulayer.core.replica.messages import Order
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.image import READ_ONLY, has_program
from gpulayer.model.jobs.secret import variable_of
from gpulayer.runtime.accelerators.device_files import nvidia_files, rdma_files
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.containers.client import LocalImage
from gpulayer.runtime.containers.commands import (
    SECRETS_PATH,
    WITH_SECRETS,
    ContainerSpec,
    Engine,
    Invocation,
    Mount,
    needs_group,
    streams_of_session,
)
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.job_socket import socket_directories, steps_directory
from gpulayer.runtime.process.sandbox.result_file import result_directory
from gpulayer.runtime.process.shim_link import Json
from gpulayer.runtime.process.start.cache import cache_of
from gpulayer.runtime.process.start.setup import setup_directories
from gpulayer.shim import deadline
from gpulayer.shim.account import Account
from gpulayer.shim.containers import EXEC_VARIABLE, Mark, name_of_run
from gpulayer.shim.linux import O_PATH
from gpulayer.shim.tree import SESSION_VARIABLE


class RunContainer:
    """`env` is the environment inside the container. The methods raise GpulayerError.

    `volume_problems` is the result of `check_volumes`, which a job with an account needs.
    """

    def __init__(
        self,
        context: AttemptContext,
        order: Order,
        *,
        image: str,
        run_id: str,
        shim_pid: int,
        env: Mapping[str, str],
        volume_problems: Mapping[str, str],
    ) -> None:
        self._context = context
        self._order = order
        self._image = image
        hidden = {*map(variable_of, order.spec.secrets), *order.spec.env_with_secrets}
        self._env = {name: value for name, value in env.items() if name not in hidden}
        self._secrets = {name: value for name, value in env.items() if name in hidden}
        self._wrapper = WITH_SECRETS if hidden else ()
        self._volume_problems = volume_problems
        self._mark = Mark(shim_pid, name_of_run(run_id))

    @property
    def _engine(self) -> Engine:
        if (engine := self._context.sources.images.engine) is None:
            raise Refused("the node has no container engine any more", hint="see [containers] in its configuration")
        return replace(engine, account=self._context.runs_as.account)

    def start_request(self, argv: Sequence[str], image: LocalImage) -> Json:
        engine = self._engine
        name = self._mark.name
        has_terminal = self._order.spec.interactive and tuple(argv) == self._order.spec.argv  # not the setup command
        is_model = bool(image.entry_point) and starts_with_model(argv) and not self._may_be_file(argv[0])
        if is_arguments := is_model or not has_program(tuple(argv)):
            argv = with_address(argv, self._env)
        env = {"TERM": "xterm"} | self._env if has_terminal else self._env
        spec = self._spec(self._mark, env, () if is_arguments else argv)
        if self._order.spec.timeout_seconds is not None or self._context.content.get("timeout_seconds") is not None:
            with suppress(OSError):  # the shim reports that it cannot write the file
                path = deadline.make_directory(str(self._context.directory))
                spec = replace(spec, mounts=(*spec.mounts, Mount(os.path.realpath(path), path, is_read_only=True)))
        if is_model or (is_arguments and self._wrapper):  # the engine would not run the entry point
            argv = (*image.entry_point, *(argv or image.command))
            if not has_program(argv):
                raise InvalidRequest("the image has no command", hint="name a program that the image has after --")
        request = _fields(self._run(spec, argv, streams_of_session(has_terminal=True) if has_terminal else ()))
        # These two let the daemon find the client if the shim dies.
        request["env"] |= {key: self._env[key] for key in ("GPULAYER_RUN_ID", "GPULAYER_SANDBOX")}
        exec_argv = engine.exec(name, self._wrapper, {}).argv
        return request | {"container": name, "has_init": engine.has_init, "exec_argv": exec_argv}

    def _may_be_file(self, path: str) -> bool:
        work = self._context.host.sandboxes.work(self._context.id)
        # Only the first component is looked up, because the job may have made it a link.
        return self._order.spec.workdir is not None or os.path.lexists(work / path.partition("/")[0])

    def session_request(
        self, is_running: bool, argv: Sequence[str], env: Mapping[str, str], has_terminal: bool
    ) -> Json:
        """Run `argv` in the run's container, or between two runs in a new one."""
        id = secrets.token_hex(8)
        streams = streams_of_session(has_terminal=has_terminal)
        env = {**env, EXEC_VARIABLE: id}
        if not has_program(tuple(argv)):
            raise InvalidRequest(f"{argv[0][:80]!r} is not a program", hint="name a program that the image has")
        if is_running:
            invocation = self._engine.exec(self._mark.name, (*self._wrapper, *argv), env, streams=streams)
        else:
            mark = self._mark._replace(name=f"{self._mark.name}-{id}")
            invocation = self._run(self._spec(mark, {**self._env, **env}, argv), argv, streams)
        request: Json = _fields(invocation) | {"exec_id": id, "has_own_container": not is_running}
        request["env"][SESSION_VARIABLE] = "1"
        return request

    def _run(self, spec: ContainerSpec, argv: Sequence[str], streams: Sequence[str] = ()) -> Invocation:
        if self._wrapper:
            path = self._context.sources.images.secret_files.write(spec.mark.name, self._secrets)
            spec = replace(spec, mounts=(*spec.mounts, Mount(path, SECRETS_PATH, is_read_only=True)))
        return self._engine.run(spec, (*self._wrapper, *argv), streams=streams)

    def _mounts(self, work_as_seen: str) -> tuple[Mount, ...]:
        """Raises Refused."""
        context = self._context
        requirements = self._order.spec.requirements
        account = context.runs_as.account
        # With --reuse, `work` is a link, and programs may have recorded either path.
        work = context.host.sandboxes.work(context.id)
        real = os.path.realpath(work)
        mounts = {target: Mount(real, target) for target in (real, str(work), work_as_seen)}
        for volume, name in zip(requirements.volumes, requirements.volume_names, strict=True):
            if (path := context.node.volumes.get(name)) is not None:
                if account is not None and (problem := self._volume_problems.get(name, "it has not been checked")):
                    hint = (
                        "run the job without --image, or ask an administrator to fix that (docs/reference/accounts.md)"
                    )
                    raise Refused(f"cannot mount the volume {name} for {account.name}: {problem}", hint=hint)
                mounts[path] = Mount(path, path, is_read_only=volume.endswith(READ_ONLY))
        for path in context.weight_directories(self._order):
            mounts[path] = Mount(os.path.realpath(path), path, is_read_only=True)
        for path in (*setup_directories(context, self._order), *cache_of(context, self._order)):
            mounts[path] = Mount(os.path.realpath(path), path)
        if os.path.isdir(path := result_directory(context.directory)):
            mounts[path] = Mount(os.path.realpath(path), path)
        for path in filter(os.path.isdir, socket_directories(context)):
            # The container's root could otherwise replace the paths that the daemon binds and connects to.
            mounts[path] = Mount(os.path.realpath(path), path, is_read_only=True)
            steps = steps_directory(path)
            mounts[steps] = Mount(os.path.realpath(steps), steps)
        if account is not None:
            # The engine would look up a numeric group by name first, in a file that the image controls.
            mounts["/etc/group"] = Mount(str(context.directory / "group"), "/etc/group", is_read_only=True)
        return tuple(mounts.values())

    def _devices(self) -> tuple[list[str], list[str]]:
        """Return the UUIDs of the run's NVIDIA GPUs, and the files of its devices. Raises Refused."""
        inventory = self._context.host.devices.inventory
        account = self._context.runs_as.account
        nvidia = []
        files = dict[str, None]()
        for share in self._context.shares:
            if (device := inventory.device(share.uuid)) is not None and device.kind == "cuda":
                nvidia.append(cuda_uuid(share.uuid))
            elif not inventory.device_files(share.uuid):
                raise Refused(f"no driver reports the device files of {share.uuid}", hint="run the job without --image")
            files |= dict.fromkeys(inventory.device_files(share.uuid))
        if account is not None and self._engine.kind == "docker" and (closed := list(filter(needs_group, files))):
            text = f"Docker cannot safely give {account.name} the group that may open {closed[0]}"
            raise Refused(text, hint="use podman on this node, or run the job without --image")
        return nvidia, list(files)

    def _workdir(self, argv: Sequence[str], work_as_seen: str) -> str | None:
        """Return None for the image's own working directory. Raises Refused."""
        spec = self._order.spec
        if self._context.runs_as.account is not None and spec.requirements.volumes:
            # The runtime enters the directory as root, which could take it past a volume's permissions.
            if spec.workdir:
                text = "a container that runs under an account cannot have both --workdir and --volume"
                raise Refused(text, hint="omit --workdir, and use sh -c 'cd DIR && …'")
            return work_as_seen
        # An image's own program may depend on the image's working directory.
        uses_sandbox = has_program(tuple(argv)) or spec.bundle is not None or spec.reuse is not None or spec.stateful
        return spec.workdir or (work_as_seen if uses_sandbox else None)

    def _spec(self, mark: Mark, env: Mapping[str, str], argv: Sequence[str]) -> ContainerSpec:
        context = self._context
        spec = self._order.spec
        inventory = context.host.devices.inventory
        work_as_seen = context.content.get("work_path", os.path.realpath(context.host.sandboxes.work(context.id)))
        mounts = self._mounts(work_as_seen)
        nvidia, files = self._devices()
        uses_cdi = self._engine.kind == "podman" or not nvidia or self._engine.has_cdi_for(nvidia)
        # systemd does not know the devices that the hook adds, and revokes them at its next daemon-reload.
        readings = () if uses_cdi else filter(None, (inventory.reading(share.uuid) for share in context.shares))
        hooked = dict.fromkeys(path for each in readings for path in nvidia_files(host_root(), each))
        rdma = rdma_files(host_root())
        run_args = " ".join(self._engine.run_args)
        return ContainerSpec(
            mark=mark,
            image=self._image,
            job=f"{self._order.job_name}.{context.id.replica.index}",
            env=env,
            mounts=mounts,
            workdir=self._workdir(argv, work_as_seen),
            nvidia_uuids=tuple(nvidia),
            uses_cdi=uses_cdi,
            device_files=tuple(files),
            open_device_files=(*hooked, *(() if "/dev/infiniband" in run_args else rdma)),
            memlock_bytes=resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
            if rdma and "memlock" not in run_args
            else None,
            device_groups=tuple(os.stat(path).st_gid for path in files if os.path.exists(path)),
            shm_mib=spec.shm_size_mib or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2**21,
            stop_signal=spec.stop_signal,
            stop_grace_seconds=spec.stop_grace_seconds,
            memory_limit_mib=spec.requirements.memory_limit_mib or context.content.get("policy_limit_mib"),
            cpu_limit_milli=spec.requirements.cpu_limit_milli,
            pids_limit=spec.requirements.pids_limit,
        )


def _fields(invocation: Invocation) -> Json:
    return {"argv": invocation.argv, "env": invocation.env, "env_file": invocation.env_file, "cwd": "/"}


def check_volumes(volumes: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return for each volume why an account could redirect its path with a symlink, or "". Blocks."""
    return {name: _replaceable_part(Path(volumes[name])) for name in names if name in volumes}


def _replaceable_part(path: Path, links_left: int = 16) -> str:
    try:
        for part in (*reversed(path.parents[:-1]), path):
            parent, own = part.parent.stat(), part.lstat()
            is_protected = not parent.st_mode & 0o022 or (parent.st_mode & stat.S_ISVTX and not own.st_uid)
            if parent.st_uid or not is_protected or not links_left:
                return f"an account other than root can replace {part}"
            if stat.S_ISLNK(own.st_mode) and (
                found := _replaceable_part(part.parent / part.readlink(), links_left - 1)
            ):
                return found
    except OSError as error:
        return f"{path}: {error.strerror}"
    return ""


def write_group_file(sandbox: Path, account: Account) -> None:
    """Write the /etc/group of the account's containers. Blocks."""
    names = {0: "root", **{gid: f"g{gid}" for gid in account.groups}, account.gid: account.name}
    (sandbox / "group").write_text("".join(f"{name}:x:{gid}:\n" for gid, name in names.items()))
    (sandbox / "group").chmod(0o644)


def open_to_any_user(work: Path) -> None:
    """Let an image's unprivileged user change the daemon's files in a working directory. Blocks.

    The host's other users stay locked out by the sandbox above it.
    """
    for _, _, files, directory_fd in os.fwalk(work.resolve()):
        for name in (".", *files):
            with suppress(OSError):
                fd = os.open(name, O_PATH | os.O_NOFOLLOW, dir_fd=directory_fd)
                try:
                    found = os.fstat(fd)
                    if found.st_uid == os.geteuid() and (name == "." or stat.S_ISREG(found.st_mode)):
                        os.chmod(f"/proc/self/fd/{fd}", 0o777 if found.st_mode & 0o100 else 0o666)
                finally:
                    os.close(fd)
