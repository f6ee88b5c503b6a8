"""Build the command lines of podman and Docker. Decision 0038 explains the design.

A job's variables never appear in an argument, and do not reach the engine's own environment where that can be avoided.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.image import has_program
from gpulayer.runtime.containers import cdi
from gpulayer.shim.account import Account
from gpulayer.shim.containers import WRAPPER_NAME, Mark
from gpulayer.shim.launch import ENV_FILE

OWNER_LABEL = "gpulayer.node"
# /dev is a new tmpfs in every container, so an image cannot redirect this path.
SECRETS_PATH = "/dev/.gpulayer-secrets"
# Goes before a command, which then has the variables that the script at SECRETS_PATH exports.
WITH_SECRETS = ("/bin/sh", "-c", f'. {SECRETS_PATH} && exec "$@"', WRAPPER_NAME)
# The kernel's highest limit. Older podman passes -1 on as 0, which runc 1.4 takes for a limit of 1.
_PIDS_MAX = 2**22
# Both engines read the file with a line buffer of 64 KiB.
_LINE_BYTES_MAX = 60 * 1024
# Variables that would change what the engine's client does.
_OF_THE_ENGINE = r"(?i)(?:LD_|GO|DOCKER_|_?CONTAINERS?_|PODMAN_|REGISTRY_|STORAGE_|XDG_|SSL_CERT_).*|.*_PROXY|TMPDIR"

# In `run_args`, these would give a job more than its account has. IPC_LOCK, which RDMA needs, is harmless.
_PRIVILEGES = r"(?i)--(?:privileged|userns|uidmap|gidmap|group-add|cap-add(?![= ](?:CAP_)?IPC_LOCK(?: |$)))"


class Mount(NamedTuple):
    source: str
    target: str
    is_read_only: bool = False


class ContainerSpec(Struct, frozen=True, kw_only=True):
    mark: Mark
    image: str
    job: str
    env: Mapping[str, str]
    mounts: tuple[Mount, ...]
    workdir: str | None
    """None: the image's."""
    nvidia_uuids: tuple[str, ...] = ()
    uses_cdi: bool = True
    """Otherwise Docker passes the NVIDIA GPUs through the toolkit's hook."""
    device_files: tuple[str, ...] = ()
    open_device_files: tuple[str, ...] = ()
    """Further device files, which any account may open."""
    memlock_bytes: int | None = None
    """-1: unlimited. None: the engine's default."""
    device_groups: tuple[int, ...] = ()
    shm_mib: int
    stop_signal: str
    stop_grace_seconds: float
    memory_limit_mib: int | None = None
    cpu_limit_milli: int | None = None
    pids_limit: int | None = None


class Invocation(NamedTuple):
    """A command of the engine's client, with its environment and the content of ENV_FILE."""

    argv: list[str]
    env: dict[str, str]
    env_file: str


class Engine(Struct, frozen=True, kw_only=True):
    """An installed engine, and the account that uses it."""

    kind: str
    path: str
    owner: str
    """The value of OWNER_LABEL on this node's containers."""
    env: Mapping[str, str]
    run_args: tuple[str, ...] = ()
    init_path: str = ""
    """The init program for podman, if one is installed. Docker has its own."""
    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    account: Account | None = None
    """The job's account, if it is not the daemon's. The client still runs as root."""
    limits_pids: bool = True
    """False if rootless podman has no pids controller. It then has no default limit, and may fail with any other."""
    version: str = ""
    cdi_directories: tuple[str, ...] = ()
    """Where Docker finds CDI specifications; empty if it does not support them."""

    def has_cdi_for(self, uuids: Sequence[str]) -> bool:
        """Return whether Docker can pass these GPUs by CDI. Reads the specifications."""
        texts = cdi.specifications(self.cdi_directories)
        return not cdi.unnamed(texts, uuids) and not cdi.unreadable(texts, uuids, self.kind, self.version)

    @property
    def has_init(self) -> bool:
        return self.kind == "docker" or bool(self.init_path)

    @property
    def confinement_error(self) -> str:
        """Why its containers cannot be confined to a job's account; empty if they can."""
        found = re.search(_PRIVILEGES, " ".join(self.run_args))
        return f"containers.run_args has {found[0]}, which gives a job more rights than its account" if found else ""

    def run(self, spec: ContainerSpec, argv: Sequence[str], *, streams: Sequence[str] = ()) -> Invocation:
        """Return the command that runs a container in the foreground. Raises InvalidRequest."""
        # Without `void`, a node whose default runtime is NVIDIA's would honour an image's `all`.
        visible = "" if spec.uses_cdi else ",".join(spec.nvidia_uuids)
        variables, given = self._variables({**spec.env, "NVIDIA_VISIBLE_DEVICES": visible or "void"})
        options = [
            *("--rm", f"--name={spec.mark.name}", f"--label={OWNER_LABEL}={self.owner}"),
            *(f"--label=gpulayer.job={spec.job}", f"--tmpfs={spec.mark}:size=4k"),
            *("--pull=never", "--network=host", "--log-driver=none", "--no-healthcheck", "--sig-proxy=false"),
            *("--security-opt=label=disable", *self._limits(spec), f"--shm-size={spec.shm_mib}m"),
            *(f"--stop-signal=SIG{spec.stop_signal}", f"--stop-timeout={spec.stop_grace_seconds:.0f}"),
            *(["--init"] if self.has_init else []),
            *([f"--init-path={self.init_path}"] if self.init_path else []),
            *(["--http-proxy=false"] if self.kind == "podman" else []),
            *(self._account(spec) if self.account is None else ()),
            *self._devices(spec),
            *map(_mount, spec.mounts),
            *([] if spec.workdir is None else [f"--workdir={spec.workdir}"]),
            *variables,
            *streams,
            *self.run_args,
            *(() if self.account is None else self._confinement(self.account)),
        ]
        if has_program(tuple(argv)):
            options = [*options, f"--entrypoint={argv[0]}"]
            argv = argv[1:]
        return given._replace(argv=[self.path, "run", *options, "--", spec.image, *argv])

    def exec(
        self, name: str, argv: Sequence[str], env: Mapping[str, str], *, streams: Sequence[str] = ()
    ) -> Invocation:
        """Return the command that runs `argv` in a container, with the container's variables and `env`."""
        variables, given = self._variables(env) if env else ([], Invocation([], dict(self.env), ""))
        return given._replace(argv=[self.path, "exec", *variables, *streams, "--", name, *argv])

    def _variables(self, env: Mapping[str, str]) -> tuple[list[str], Invocation]:
        """Pass variables in a file, and through the client's environment only if the file cannot hold them."""
        lines = {name: f"{name}={value}\n" for name, value in env.items()}
        named = [name for name, line in lines.items() if re.search("[\r\n]", env[name]) or _is_long(line)]
        for name in named:
            if self.account is not None:  # no list of names could be complete enough for a process of root
                raise InvalidRequest(
                    f"env: in a container that runs under an account, the value of {name} must be one line of at most "
                    f"{_LINE_BYTES_MAX // 1024} KiB",
                    hint="encode the value with base64, or put it into a file",
                )
            if name in self.env or re.fullmatch(_OF_THE_ENGINE, name):
                raise InvalidRequest(
                    f"env: {name} also configures the container engine, so its value must be one line of at most "
                    f"{_LINE_BYTES_MAX // 1024} KiB",
                    hint="use another name, or put the value into a file",
                )
        text = "".join(line for name, line in lines.items() if name not in named)
        own = {**self.env, **{name: env[name] for name in named}}
        return [f"--env-file={ENV_FILE}", *(f"--env={name}" for name in named)], Invocation([], own, text)

    def _account(self, spec: ContainerSpec) -> Iterator[str]:
        """Run as the daemon's user unless that is root, so that the daemon can inspect the processes and the files."""
        if self.uid and self.kind == "podman":
            yield "--user=0:0"  # rootless podman maps it to the daemon's user
            yield from ["--group-add=keep-groups"] if spec.device_files else []
            return
        yield from [f"--user={self.uid}:{self.gid}"] if self.uid else []
        groups = {*spec.device_groups, *(self.groups if self.uid else ())} - {0}
        yield from (f"--group-add={group}" for group in sorted(groups))

    def _confinement(self, account: Account) -> Iterator[str]:
        """These options follow `run_args`, so that they prevail."""
        if self.confinement_error:
            raise InvalidRequest(self.confinement_error, hint="run the job without --image, or remove that argument")
        yield from (f"--user={account.uid}:{account.gid}", "--cap-drop=all", "--security-opt=no-new-privileges")
        # Docker resolves each group in the image's /etc/group, where a number can be the name of any other group.
        yield from (f"--group-add={group}" for group in account.groups if self.kind == "podman")

    def _limits(self, spec: ContainerSpec) -> Iterator[str]:
        if spec.pids_limit or self.limits_pids:
            yield f"--pids-limit={spec.pids_limit or (_PIDS_MAX if self.kind == 'podman' else -1)}"
        if spec.memlock_bytes is not None:
            yield f"--ulimit=memlock={spec.memlock_bytes}:{spec.memlock_bytes}"
        if spec.memory_limit_mib is not None:
            yield from (f"--{option}={spec.memory_limit_mib}m" for option in ("memory", "memory-swap"))
        if spec.cpu_limit_milli is not None:  # Docker refuses --cpus above the host's count
            yield from ("--cpu-period=100000", f"--cpu-quota={spec.cpu_limit_milli * 100}")

    def _devices(self, spec: ContainerSpec) -> Iterator[str]:
        yield from (f"--device={path}" for path in (*spec.device_files, *spec.open_device_files))
        if spec.uses_cdi:
            yield from (f"--device=nvidia.com/gpu={uuid}" for uuid in spec.nvidia_uuids)
        elif spec.nvidia_uuids:
            yield f'--gpus="device={",".join(spec.nvidia_uuids)}"'


def needs_group(device: str) -> bool:
    return os.path.exists(device) and os.stat(device).st_mode & 0o006 != 0o006


def streams_of_session(*, has_terminal: bool) -> list[str]:
    # The default, Ctrl-P Ctrl-Q, would hold back a shell's history key. Docker cannot turn detaching off.
    return ["--interactive", *(["--tty", "--detach-keys=ctrl-^,ctrl-^,ctrl-^,ctrl-@"] if has_terminal else [])]


def _is_long(line: str) -> bool:
    return len(line.encode("utf-8", "surrogateescape")) > _LINE_BYTES_MAX


def _mount(mount: Mount) -> str:
    """Return a --mount option, whose value is a CSV record."""
    fields = ["type=bind", f"src={mount.source}", f"dst={mount.target}", *(["readonly"] if mount.is_read_only else [])]
    return "--mount=" + ",".join(
        '"{}"'.format(each.replace('"', '""')) if re.search('[,"\n]', each) else each for each in fields
    )
