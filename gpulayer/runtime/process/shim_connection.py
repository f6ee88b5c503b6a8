"""Keep one attempt connected to its shim: spawn it, reconnect to it, detect its death and shut it down.

An *attempt* is one placement of a replica on this node. Its *shim* is the parent process of its command, and outlives
the daemon. run_tracker.py owns the connection, and gets its callbacks.

A *link* is one connection to the shim's socket (shim_link.py). It begins with a *hello*, in which the shim describes
its run. A shim may outlive many links, so a closed link alone says nothing about the run.

    Absent ── spawn, attach ──> Connecting ── hello ──> Connected ── quit ──> Absent
       ^                          │     ^                   │
       └──── the shim has died ───┘     └─ the link closes ─┘

For example, someone stops a shim with SIGSTOP while the daemon restarts. `attach` gets no hello in time, so the state
stays Connecting, and `_reconnect` keeps trying. Once the shim continues, its hello goes to `on_hello`. If the daemon
needs the shim before that, `living_link` waits for a while, and then kills it.
"""

import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import trio

from gpulayer.runtime.process import shim_link
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_link import Json, ShimGone, ShimLink, ShimProcess, ShimSilent, SpawnFailed
from gpulayer.runtime.process.shim_locks import ShimLocks

# An attempt has one run at a time, which reports `exited`, `gone` and a few `unkillable` events.
BUFFERED_EVENTS_MAX = 64
UNREACHABLE_SECONDS_MAX = 20.0
QUIT_SECONDS_MAX = 10.0
# One stopped shim must not delay the daemon's start; it is reconnected later.
FIRST_HELLO_SECONDS_MAX = 2.0
# A shim that closes the connection is usually dying, and its process disappears a moment later.
DEATH_SECONDS_MAX = 1.0
RECONNECT_PAUSE_SECONDS = (0.05, 5.0)


@dataclass(frozen=True, slots=True)
class _Absent:
    """There is no shim: none has been spawned, or it has quit or died."""


@dataclass(frozen=True, slots=True)
class _Connecting:
    """The shim may be alive, but has no link. A task is working towards one of the other states."""

    shim: ShimProcess
    ended: trio.Event = field(default_factory=trio.Event)
    """Set when this state is left."""


@dataclass(frozen=True, slots=True)
class _Connected:
    """The shim has answered a hello. The link may have closed just now, which its reader is about to notice."""

    link: ShimLink


type _State = _Absent | _Connecting | _Connected


class ShimConnection:
    """Calls `on_event` for each shim event, `on_hello` after a reconnection, and `on_death` when the shim has died."""

    def __init__(
        self,
        context: AttemptContext,
        on_event: Callable[[Json], None],
        on_hello: Callable[[Json], None],
        on_death: Callable[[ShimProcess], Awaitable[None]],
    ) -> None:
        self._context = context
        self._log = context.log
        self._on_event = partial(self._deliver, on_event)
        self._on_hello = on_hello
        self._on_death = on_death
        self.locks = ShimLocks(context)
        self._state: _State = _Absent()
        self.first_hello: Json | None = None
        """The hello that `spawn` or `attach` has got. Those of reconnections go to `on_hello`."""
        self.has_spawned = False
        """This daemon has asked for a shim, so one may exist that was never connected."""
        self.spare: socket.socket | None = None
        """Leads to the process that was the shim, if `quit` has kept it."""
        self._dismissed: ShimLink | None = None
        """The link on which `quit` was sent. Its closing is expected, and no reason to reconnect."""
        self._buffered: list[Callable[[], None]] | None = None
        """From `attach` until `flush_events`, the callbacks that wait until the run is adopted."""

    @property
    def link(self) -> ShimLink | None:
        return self._state.link if isinstance(self._state, _Connected) else None

    @property
    def shim(self) -> ShimProcess | None:
        """The shim for as long as it may be alive, connected or not."""
        if isinstance(self._state, _Connected):
            return self._state.link.shim
        return self._state.shim if isinstance(self._state, _Connecting) else None

    def _enter(self, state: _State) -> None:
        if isinstance(self._state, _Connecting):
            self._state.ended.set()
        self._state = state

    async def spawn(self, made: ShimProcess | None = None) -> ShimLink:
        """Spawn a shim, unless one has just been `made`, and connect. Raises SpawnFailed, ShimGone or ShimSilent."""
        self.has_spawned = True
        link, _ = await self._connect(made or await self._spawn(may_retry=True), shim_link.HELLO_SECONDS_MAX)
        return link

    async def _spawn(self, *, may_retry: bool) -> ShimProcess:
        try:
            return await self._context.host.spawner.spawn(self._context.directory)
        except SpawnFailed as error:
            # The spawner, or the previous daemon, may have created the shim just before dying.
            if error.code in ("spawner_died", "already_running") and (shim := self.published_shim()) is not None:
                return shim
            if not may_retry or error.code != "spawner_died":
                raise
        return await self._spawn(may_retry=False)

    def published_shim(self) -> ShimProcess | None:
        """Return the shim that shim.json names, if it is alive."""
        return shim_link.living_shim(
            self._context.host.sandboxes.read_shim(self._context.id), self._context.node.boot_id
        )

    async def attach(self, shim: ShimProcess, *, is_certain: bool) -> Json:
        """Connect to a shim found at startup and return its hello. Events are buffered until `flush_events`.

        Raises ShimGone if it is not this attempt's shim, and ShimSilent if it does not reply yet. With `is_certain`,
        the shim is known to be ours, so its run is left alone even if it is unreachable.
        """
        self._context.host.devices.await_locks(self._context.id)
        self._buffered = []
        deadline = trio.current_time() + FIRST_HELLO_SECONDS_MAX
        while True:
            try:
                _, hello = await self._connect(shim, FIRST_HELLO_SECONDS_MAX)
                return hello
            except ShimGone as error:
                # Without a shim in the state, nothing has accepted the connection. Perhaps the socket was deleted.
                if self.shim is None and is_certain and shim.is_alive():
                    if trio.current_time() < deadline:
                        shim_link.ask_to_listen(shim)
                        await trio.sleep(RECONNECT_PAUSE_SECONDS[0])
                        continue
                    self._enter(_Connecting(shim))
                    self._context.start_soon(self._reconnect, shim)
                elif self.shim is None or await _has_died(shim):
                    self._buffered = None
                    self._context.host.devices.release(self._context.id)
                    raise
                raise ShimSilent(str(error)) from error

    def _deliver(self, callback: Callable[[Json], None], message: Json) -> None:
        if self._buffered is None:
            callback(message)
        else:
            self._buffered.append(partial(callback, message))
            del self._buffered[:-BUFFERED_EVENTS_MAX]

    def flush_events(self) -> None:
        buffered = self._buffered or []
        self._buffered = None
        for deliver in buffered:
            deliver()

    async def _connect(self, shim: ShimProcess, timeout_seconds: float) -> tuple[ShimLink, Json]:
        """Make the first link to a shim, and return it with its hello."""
        link = ShimLink.connect(self._context.directory, shim, self._on_event)
        connecting = _Connecting(shim)
        self._enter(connecting)
        self._context.start_soon(self._read_until_closed, link)
        try:
            hello = await link.hello(timeout_seconds=timeout_seconds)
        except ShimSilent:
            link.close()  # makes the reader reconnect
            raise
        self.first_hello = hello
        # The link may have closed right after the hello, and the reader may have handled that before this task resumed.
        if self._state is connecting:
            self._enter(_Connected(link))
        return link, hello

    async def living_link(self) -> ShimLink | None:
        """Wait for a link; return None if the shim is dead. Kills a shim that stays unreachable, with its run."""
        if self._is_settled():
            return self.link
        with trio.move_on_after(UNREACHABLE_SECONDS_MAX):
            return await self.link_when_settled()
        if self.shim is not None:
            await self.kill(self.shim)
        return await self.link_when_settled()

    async def link_when_settled(self) -> ShimLink | None:
        """Wait for a link for as long as the shim lives; return None if there is no shim."""
        await trio.lowlevel.checkpoint()
        while not self._is_settled():
            if isinstance(self._state, _Connecting):
                await self._state.ended.wait()
            else:
                await trio.sleep(0.01)  # the reader is about to notice that the link has closed
        return self.link

    def _is_settled(self) -> bool:
        """Return whether there is an open link, or certainly no shim."""
        if isinstance(self._state, _Connected):
            return not self._state.link.ended.is_set()
        return isinstance(self._state, _Absent)

    async def _read_until_closed(self, link: ShimLink) -> None:
        await link.run()
        if self._dismissed is link:
            return
        self._enter(_Connecting(link.shim))
        if await _has_died(link.shim):
            await self.handle_death(link.shim)
        else:
            await self._reconnect(link.shim)

    async def _reconnect(self, shim: ShimProcess) -> None:
        """Reconnect to a live shim, which was stopped (SIGSTOP) or has dropped the daemon for reading too slowly."""
        pause = RECONNECT_PAUSE_SECONDS[0]
        while shim.is_alive():
            try:
                link = ShimLink.connect(self._context.directory, shim, self._on_event)
            except ShimGone as error:
                self._log.warning("shim.not_connected", pid=shim.pid, error=str(error))
                shim_link.ask_to_listen(shim)
            else:
                await self._use_until_closed(link, hello_seconds_max=pause + 1)
                if self._dismissed is link:
                    return
                if self.link is link:  # it has worked for a while, so the backoff begins again
                    self._enter(_Connecting(shim))
                    pause = RECONNECT_PAUSE_SECONDS[0]
            await trio.sleep(pause)
            pause = min(pause * 2, RECONNECT_PAUSE_SECONDS[1])
        await self.handle_death(shim)

    async def _use_until_closed(self, link: ShimLink, *, hello_seconds_max: float) -> None:
        """Greet the shim on a new link, and read that link until it closes."""
        on_hello = partial(self._deliver, self._on_hello)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            try:
                hello = await link.hello(timeout_seconds=hello_seconds_max, on_reply=on_hello)
                await self.locks.recover(link, hello)
            except (ShimGone, ShimSilent) as error:
                self._log.warning("shim.silent", pid=link.shim.pid, error=str(error))
                link.close()
            else:
                self._log.info("shim.connected_again", pid=link.shim.pid, run=hello.get("last_run"))
                self._enter(_Connected(link))

    async def handle_death(self, shim: ShimProcess) -> None:
        self._enter(_Absent())
        await self._on_death(shim)

    async def kill(self, shim: ShimProcess) -> None:
        """Kill the shim and its process tree. Survivors are swept, as after any shim's death."""
        self._log.warning("shim.killed", pid=shim.pid)
        await trio.to_thread.run_sync(shim_link.kill_shim_and_tree, shim, limiter=self._context.host.sweeps)

    async def quit(self, link: ShimLink, *, keep_spare: bool = False) -> None:
        """End the shim. With `keep_spare`, its process may stay for another attempt; the caller then owns `spare`."""
        self._dismissed = link
        if keep_spare and self.has_spawned:  # an adopted shim may have another version and other limits
            self.spare = await link.quit_as_spare()
        if self.spare is None:
            await self._end(link)
        self._enter(_Absent())
        link.close()

    async def _end(self, link: ShimLink) -> None:
        """Ask the shim to exit, killing any processes that it still has. Kill the shim if it does not exit."""
        try:
            with trio.move_on_after(QUIT_SECONDS_MAX):
                while (reply := await link.request("quit", timeout_seconds=QUIT_SECONDS_MAX)).get("ok") is not True:
                    self._log.warning("shim.busy", error=reply.get("error"))
                    await link.stop_run("KILL", 0, "discarded")
                    await trio.sleep(0.1)
        except ShimSilent:
            await self.kill(link.shim)
        except ShimGone:
            pass
        if not await _has_died(link.shim):
            await self.kill(link.shim)

    def kill_unconnected(self) -> None:
        """Kill a shim that was spawned but never connected. Blocks while it scans /proc."""
        for holder in shim_link.lock_holders(self._context.host.sandboxes.root):
            if holder.attempt == self._context.id:
                shim_link.kill_shim_and_tree(holder.shim)


async def _has_died(shim: ShimProcess) -> bool:
    deadline = trio.current_time() + DEATH_SECONDS_MAX
    while shim.is_alive():
        if trio.current_time() >= deadline:
            return False
        await trio.sleep(0.01)
    return True
