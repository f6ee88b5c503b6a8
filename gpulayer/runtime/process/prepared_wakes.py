"""Keep the prepared processes of this node's sleeping models. core/agent/sleepers.py has the rules.

For example, a vLLM model yields its GPU. `note_sleep` keeps the description of its run, and `run` later starts that
command again, which imports and waits. Its parent is a future shim (shim/prepared.py). When the model is placed here
again, `take` gives that parent the new attempt's sandbox, and the shim then lets the process become the run.

    sandboxes/prepared-<token>/work    its working directory, which moves into that sandbox and leaves a link

Nothing else is stored. The parent ends the process when its socket closes, so none outlives the daemon.
"""

import json
import os
import secrets
import socket
import subprocess
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import structlog
import trio

from gpulayer.core.agent import sleepers
from gpulayer.core.agent.sleepers import Host, Sleeper
from gpulayer.model.ids import JobId
from gpulayer.runtime.process import shim_link
from gpulayer.runtime.process.sandbox.sandbox_account import hand_over
from gpulayer.runtime.process.shim_link import Json, ShimProcess
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.shim import tree
from gpulayer.shim.account import parse_account

log = structlog.get_logger()

POLL_SECONDS = 1.0
# A parent only creates a few small files before it is a shim.
TAKE_SECONDS_MAX = 5.0
_PREFIX = "prepared-"


@dataclass(slots=True, kw_only=True)
class Sleep:
    """What is needed to make a sleeper's process, and that process."""

    sleeper: Sleeper
    request: Json = field(repr=False)
    """The start request of its last run. It has the job's secrets."""
    conditions: object
    """What the next attempt must have in common with the last one."""
    inodes: Mapping[str, int]
    """Of its weights, its engine and its cache."""
    name: str = field(default_factory=lambda: _PREFIX + secrets.token_hex(16))
    link: socket.socket | None = None
    parent: ShimProcess | None = None


class PreparedWakes:
    def __init__(self, sandboxes: Path) -> None:
        self._root = sandboxes
        self._sleeps: dict[JobId, Sleep] = {}
        self._lock = trio.Lock()
        self._has_work = trio.Event()
        self.is_on = False
        """Set by `run`."""

    @property
    def jobs(self) -> tuple[JobId, ...]:
        """The models whose next wake is prepared."""
        return tuple(sorted(job for job, sleep in self._sleeps.items() if sleep.sleeper.is_prepared))

    async def note_sleep(self, sleep: Sleep) -> None:
        async with self._lock:
            if (earlier := self._sleeps.get(sleep.sleeper.job)) is not None:
                await self._drop(earlier, "another replica has stopped")
            self._sleeps[sleep.sleeper.job] = sleep
            self._has_work.set()

    async def run(self, host: Callable[[], Host], changed: Callable[[], None], is_on: bool) -> None:
        """Make and drop processes until cancelled. `changed` is called when `jobs` has changed."""
        await trio.to_thread.run_sync(self._remove_leftovers)
        self.is_on = is_on
        published = self.jobs
        try:
            while True:
                async with self._lock:
                    await self._turn(host)
                if published != self.jobs:
                    published = self.jobs
                    changed()
                if not self._sleeps:
                    self._has_work = trio.Event()
                    await self._has_work.wait()
                await trio.sleep(POLL_SECONDS)
        finally:
            with trio.CancelScope(shield=True):
                for sleep in list(self._sleeps.values()):
                    await self._drop(sleep, "the daemon stops")

    async def _turn(self, host: Callable[[], Host]) -> None:
        for sleep in list(self._sleeps.values()):
            if why := await trio.to_thread.run_sync(_inspect, sleep):
                await self._drop(sleep, why)
        if not self._sleeps:
            return
        dropped, due = sleepers.plan([each.sleeper for each in self._sleeps.values()], host(), trio.current_time())
        for sleeper, why in dropped:
            await self._drop(self._sleeps[sleeper.job], why)
        if due is not None:
            due.begun_at = trio.current_time()
            try:
                await trio.to_thread.run_sync(self._begin, self._sleeps[due.job])
            except OSError as error:
                await self._drop(self._sleeps[due.job], str(error))

    def _begin(self, sleep: Sleep) -> None:
        self._remove_leftovers()
        directory = self._root / sleep.name
        directory.mkdir(mode=0o700)
        (directory / "work").mkdir(mode=0o700)
        if (account := parse_account(sleep.request.get("account"))) is not None:
            hand_over(directory, account)
        # Variables such as HOME may lead into the last run's sandbox.
        last_sandbox = os.path.basename(sleep.request["env"]["GPULAYER_SANDBOX"])
        request = json.dumps(sleep.request).replace(last_sandbox, sleep.name)
        sleep.link, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with its:
            sleep.link.setblocking(False)
            sleep.link.send(request.encode())
            starter = shim_link.start_program(its.fileno(), "--role", "parent")
        with suppress(subprocess.TimeoutExpired):
            starter.wait(TAKE_SECONDS_MAX)  # it exits once it has forked the parent

    async def take(self, job: JobId, conditions: object, sandbox: Path) -> ShimProcess | None:
        """Return the shim of a new sandbox, if the parent of the job's prepared process has become that shim."""
        if job not in self._sleeps:
            return None
        async with self._lock:
            if (sleep := self._sleeps.get(job)) is None:
                return None
            why = await trio.to_thread.run_sync(_inspect, sleep) or _why_unfit(sleep, conditions)
            if why := why or await self._make_shim(sleep, sandbox):
                await self._drop(sleep, why)
                return None
            del self._sleeps[job]
            return sleep.parent

    async def _make_shim(self, sleep: Sleep, sandbox: Path) -> str:
        """Return why the parent has not become the sandbox's shim, or an empty string."""
        assert sleep.link is not None
        try:
            await trio.to_thread.run_sync(_move_directories, self._root / sleep.name, sandbox)
            with sleep.link, trio.fail_after(TAKE_SECONDS_MAX):
                reply = await shim_link.exchange(sleep.link, {"dir": str(sandbox)})
        except (OSError, ValueError, trio.TooSlowError) as error:
            return str(error) or "its parent does not respond"
        return "" if reply.get("ok") is True else "its parent cannot become a shim"

    async def _drop(self, sleep: Sleep, why: str) -> None:
        del self._sleeps[sleep.sleeper.job]
        log.info("wake.not_prepared", job=sleep.sleeper.job, reason=why)
        await trio.to_thread.run_sync(self._end, sleep)

    def _end(self, sleep: Sleep) -> None:
        if sleep.parent is not None:
            shim_link.kill_shim_and_tree(sleep.parent)
        if sleep.link is not None:
            sleep.link.close()
        remove_tree(self._root / sleep.name)

    def _remove_leftovers(self) -> None:
        """Remove the directories that a killed daemon or shim has left, but not the link of a run that goes on."""
        waiting = {sleep.name for sleep in self._sleeps.values()}
        for directory in self._root.glob(f"{_PREFIX}*"):
            if directory.name not in waiting and not os.path.exists(directory / "work/../shim.json"):
                remove_tree(directory)


def _inspect(sleep: Sleep) -> str:
    """Bring a sleeper up to date, and return why its process must go, or an empty string. Blocks."""
    if inodes_of(sleep.inodes) != sleep.inodes:
        return "its weights, its engine or its cache have been removed"
    if why := _read_messages(sleep):
        return why
    pids = [] if sleep.parent is None else [stat.pid for stat in tree.descendants(sleep.parent.pid)]
    sleep.sleeper.memory_mib = sum(tree.status_number(tree.read(f"/proc/{pid}/status"), b"VmRSS") for pid in pids) >> 10
    if not sleep.sleeper.is_prepared:
        return ""
    if len(pids) != 1:
        return "it is not a single process"
    return next((f"it holds {path} open" for path in shim_link.open_files(pids[0]) if "/dev/nvidia" in path), "")


def _read_messages(sleep: Sleep) -> str:
    """A parent sends its identity, and then either that the imports are done, or a refusal."""
    while sleep.link is not None:
        try:
            message = json.loads(sleep.link.recv(shim_link.READ_BYTES) or b'{"refusal": ""}')
        except BlockingIOError:
            break
        except OSError as error:
            return str(error)
        if "refusal" in message:
            return message["refusal"] or "it has exited"
        if "pid" in message:
            sleep.parent = ShimProcess(**message)
        else:
            sleep.sleeper.is_prepared = True
    return ""


def _why_unfit(sleep: Sleep, conditions: object) -> str:
    if not sleep.sleeper.is_prepared:
        return "the model has woken before its imports were done"
    return "" if conditions == sleep.conditions else "the model has another GPU, driver, account or revision"


def inodes_of(paths: Iterable[str]) -> dict[str, int]:
    found = {}
    for path in paths:
        with suppress(OSError):
            found[path] = os.stat(path).st_ino
    return found


def _move_directories(prepared: Path, sandbox: Path) -> None:
    """Replace the sandbox's directories, which fails unless they are empty. An account's mounts follow the move."""
    for name in os.listdir(prepared):
        os.rename(prepared / name, sandbox / name)
    # The imports have kept paths such as HF_MODULES_CACHE.
    (prepared / "work").symlink_to(f"../{sandbox.name}/work")
