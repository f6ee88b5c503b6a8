"""Find the host's container engine, and call its command-line client with bounded time and output."""

import fcntl
import hashlib
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import termios
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.replica.engine_output import PullProgress, one_line
from gpulayer.model.units import format_duration
from gpulayer.runtime.containers.commands import OWNER_LABEL, Engine
from gpulayer.runtime.containers.settings import EngineSettings

OUTPUT_BYTES_MAX = 8 * 2**20
LINE_BYTES_MAX = 8192
CALLS_AT_ONCE = 8
KILL_SECONDS_MAX = 2.0
# As multiples of the timeout: for a registry to answer, and for a pull to progress. podman unpacks a layer silently.
CONTACT_FACTOR = 4
STALL_FACTOR = 20
_INIT_PATHS = ("/usr/libexec/podman/catatonit", "/usr/local/libexec/podman/catatonit", "catatonit", "tini-static")
# podman would pull these from this host, with the daemon's rights. `inspect` has already rejected its other transports.
_TRANSPORTS = ("tarball:", "docker-daemon:")
# gpulayer's own settings may be secret. With systemd's, podman would report to systemd in the daemon's name.
_WITHHELD = ("GPULAYER_", "NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_")
# With the time of podman's log records, a lasting failure would look like a new one at every poll.
_LOG_TIME = re.compile(r'^time="[^"]*" ', re.MULTILINE)


class EngineFailed(Exception):
    """A call failed or timed out. The argument is the engine's message."""


class LocalImage(Struct, frozen=True, kw_only=True):
    id: str
    digests: tuple[str, ...]
    """Each is NAME@sha256:…. podman also lists that of the one architecture which it took from an index."""
    content: str = ""
    """As in ImagePin."""
    arch: str = ""
    user: str
    entry_point: tuple[str, ...] = ()
    command: tuple[str, ...] = ()

    @property
    def runs_as_root(self) -> bool:
        return self.user.partition(":")[0] in ("", "0", "root")


def find_engine(settings: EngineSettings, environ: Mapping[str, str], owner: str) -> Engine | None:
    """Return the configured engine, or for `auto` the first that is installed. It may still be unusable."""
    names = {"auto": ("podman", "docker"), "off": ()}.get(settings.engine, (settings.engine,))
    search = environ.get("PATH", os.defpath)
    path = next(filter(None, (shutil.which(name, path=search) for name in names)), None)
    if path is None and settings.engine in ("auto", "off"):
        return None
    path = path or settings.engine
    kind = "docker" if "docker" in os.path.basename(path) else "podman"
    inits = (shutil.which(name, path=search) for name in _INIT_PATHS if kind == "podman")
    return Engine(
        kind=kind,
        path=path,
        owner=owner,
        env={name: value for name, value in environ.items() if not name.startswith(_WITHHELD)},
        run_args=settings.run_args,
        init_path=next(filter(None, inits), ""),
        uid=os.geteuid(),
        gid=os.getegid(),
        groups=tuple(os.getgroups()),
        limits_pids=kind == "docker" or not os.geteuid(),
    )


class EngineClient:
    """Every method raises EngineFailed."""

    def __init__(self, engine: Engine, timeout_seconds: float) -> None:
        self.engine = engine
        self._timeout_seconds = timeout_seconds
        self._calls = trio.CapacityLimiter(CALLS_AT_ONCE)
        self._pulls = 0
        self._knows_features = engine.kind == "podman" and engine.limits_pids

    @property
    def timeout_seconds(self) -> float:
        """The time limit of a call. A pull holds podman's storage lock while it unpacks a layer."""
        return self._timeout_seconds * (STALL_FACTOR if self._pulls else 1)

    async def version(self) -> str:
        if self.engine.kind == "podman":
            return one_line(await self._call("--version")).rpartition(" ")[2][:40]
        version, _, options = (await self._call("info", "--format={{.ServerVersion}} {{.SecurityOptions}}")).partition(
            " "
        )
        if "name=rootless" in options or "name=userns" in options:
            raise EngineFailed(
                "Docker runs rootless or with userns-remap, so its containers cannot use the host's network"
            )
        return one_line(version)[:40]

    async def detect_features(self) -> None:
        """Find out once whether Docker supports CDI, and whether rootless podman has systemd's pids controller."""
        if self._knows_features:
            return
        if self.engine.kind == "docker":
            try:
                info = json.loads(await self._call("info", "--format={{json .}}"))
                version, directories = str(info["ServerVersion"]), tuple(map(str, info.get("CDISpecDirs") or ()))
            except ValueError, LookupError, TypeError, AttributeError:
                raise EngineFailed("`docker info` printed no description of the engine") from None
            if not version:  # with a format, an old client prints its own part although the engine is down
                raise EngineFailed(one_line(" ".join(info.get("ServerErrors") or ["it does not respond"])))
            self.engine = replace(self.engine, version=version, cdi_directories=directories)
        else:
            fields = "{{.Host.CgroupManager}} {{.Host.CgroupsVersion}} {{.Host.CgroupControllers}}"
            words = set(re.findall(r"\w+", await self._call("info", f"--format={fields}")))
            self.engine = replace(self.engine, limits_pids={"systemd", "v2", "pids"} <= words)
        self._knows_features = True

    async def keeps_group_ids(self) -> bool:
        """Return whether the runtime is crun, or runc 1.3 or newer.

        An older runc looks each group id up by name in the container, so an image can exchange it for any other.
        """
        if self.engine.kind == "podman":
            text = await self._call("info", "--format={{.Host.OCIRuntime.Version}}")
        else:
            text = await self._call("version", "--format={{range .Server.Components}}{{.Name}} {{.Version}} {{end}}")
        # Docker names the component after its default runtime. NVIDIA's reports the version of the runc that it wraps.
        found = re.search(r"\b(crun|runc|nvidia) (?:version |v)?(\d+)\.(\d+)", text)
        return found is not None and (found[1] == "crun" or (int(found[2]), int(found[3])) >= (1, 3))

    async def images(self) -> list[list[str]]:
        """Return the id of each image followed by its names, newest first."""
        output = await self._call(
            "images", "--no-trunc", "--digests", "--format={{.ID}} {{.Repository}}:{{.Tag}} {{.Digest}}"
        )
        rows = (line.split() for line in output.splitlines())
        return [[word for word in row if "<none>" not in word] for row in rows if row and row[0].startswith("sha256:")]

    async def inspect(self, name: str) -> LocalImage | None:
        try:
            output = await self._call("image", "inspect", "--", name)
        except EngineFailed as error:
            if re.search("image not known|no such image|failed to find image|invalid reference", str(error), re.I):
                return None
            raise
        try:
            found: Any = json.loads(output)[0]
            digests = sorted(
                found.get("RepoDigests") or (), key=lambda each: each.rpartition("@")[2] != found.get("Digest")
            )
            id = "sha256:" + re.findall("[0-9a-f]{64}$", found["Id"])[0]
            config = found.get("Config") or {}
            return LocalImage(
                id=id,
                digests=tuple(digests),
                content=_content_of(found["RootFS"].get("Layers"), config),
                arch=str(found.get("Architecture") or ""),
                user=str(config.get("User") or ""),
                entry_point=tuple(map(str, config.get("Entrypoint") or ())),
                command=tuple(map(str, config.get("Cmd") or ())),
            )
        except ValueError, LookupError, TypeError, AttributeError:
            raise EngineFailed(f"`{self.engine.kind} image inspect` printed no description of {name}") from None

    async def is_index(self, digest: str) -> bool:
        """Ask the registry whether NAME@sha256:… lists the images of several architectures."""
        try:
            return bool(json.loads(await self._call("manifest", "inspect", "--", digest))["manifests"])
        except EngineFailed, ValueError, LookupError, TypeError:
            return False

    async def own_containers(self) -> list[str]:
        own = f"--filter=label={OWNER_LABEL}={self.engine.owner}"
        return (await self._call("ps", "--all", own, "--format={{.Names}}")).split()

    async def remove(self, name: str) -> None:
        await self._call(
            "rm", "--force", "--volumes", *(["--time=0"] if self.engine.kind == "podman" else []), "--", name
        )

    async def pull(self, reference: str, progress: PullProgress) -> None:
        """Pull an image. The output goes to a terminal, because engines report bytes only there."""
        if self.engine.kind == "podman" and reference.startswith(_TRANSPORTS):
            raise EngineFailed(f"podman would read {reference} from this host; put a registry before the name")
        rest = b""
        limit = self._timeout_seconds * CONTACT_FACTOR
        try:
            master, slave = os.openpty()
        except OSError as error:
            raise EngineFailed(f"cannot open a terminal: {error.strerror}") from None
        self._pulls += 1
        try:
            fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", 500, 200, 0, 0))
            with closing(trio.lowlevel.FdStream(master)) as terminal, open(slave, "wb", buffering=0) as theirs:  # noqa: ASYNC230
                async with self._process(["pull", "--", reference], stdout=theirs, stderr=theirs) as process:
                    theirs.close()
                    with trio.move_on_after(limit) as timeout:
                        with suppress(trio.BrokenResourceError):  # a terminal reports its end as an error
                            async for data in terminal:
                                *lines, rest = re.split(b"[\r\n]", rest[-LINE_BYTES_MAX:] + data)
                                if sum(progress.add(line.decode("utf-8", "replace")) for line in lines):
                                    limit = self._timeout_seconds * STALL_FACTOR
                                    timeout.deadline = trio.current_time() + limit
                        await process.wait()
        finally:
            self._pulls -= 1
        if timeout.cancelled_caught:
            raise EngineFailed(f"no progress for {format_duration(limit)} ({progress})")
        if process.returncode:
            progress.add(rest.decode("utf-8", "replace"))
            raise EngineFailed(progress.last_message or f"exit code {process.returncode}")

    async def _call(self, *arguments: str) -> str:
        out = bytearray()
        err = bytearray()
        limit = self.timeout_seconds
        with trio.move_on_after(limit):
            async with self._calls, self._process(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_collect, process.stdout, out)
                    nursery.start_soon(_collect, process.stderr, err)
                if not await process.wait():
                    return out.decode("utf-8", "replace")
                message = err[-LINE_BYTES_MAX:].decode("utf-8", "replace")
                message = _LOG_TIME.sub("", message)
                raise EngineFailed(one_line(message) or f"{self.engine.kind} exited with code {process.returncode}")
        raise EngineFailed(f"{self.engine.kind} did not respond within {format_duration(limit)}")

    @asynccontextmanager
    async def _process(self, arguments: Sequence[str], *, stdout: Any, stderr: Any) -> AsyncIterator[trio.Process]:
        try:
            process = await trio.lowlevel.open_process(
                [self.engine.path, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                env=dict(self.engine.env),
                cwd="/",
                start_new_session=True,
            )
        except OSError as error:
            raise EngineFailed(f"cannot run {self.engine.path}: {error.strerror}") from None
        try:
            yield process
        finally:
            if process.returncode is None:
                with suppress(OSError):
                    os.killpg(process.pid, signal.SIGKILL)
            with trio.move_on_after(KILL_SECONDS_MAX, shield=True):
                for stream in filter(None, (process.stdout, process.stderr)):
                    await stream.aclose()
                await process.wait()


def _content_of(layers: object, config: Mapping[str, object]) -> str:
    settings = [config.get(key) or None for key in ("Entrypoint", "Cmd", "Env", "User", "WorkingDir")]
    return hashlib.sha256(json.dumps([layers, *settings]).encode()).hexdigest()


async def _collect(stream: trio.abc.ReceiveStream | None, output: bytearray) -> None:
    assert stream is not None
    async for data in stream:
        output += data[: OUTPUT_BYTES_MAX - len(output)]
