"""Check that each run listens on its port, using the kernel's table of listening TCP sockets.

A replica is listed only while a socket of its own process tree accepts on its port (P5 in
docs/contributing/architecture.md). A new socket is traced to its owner once and probed with one connection to the
run's address. After that, its inode in the table is sufficient proof, so one dump of the table checks any number of
runs. Events are emitted only on changes.

For example, a server starts on port 20001. `_check` finds a new socket there, and starts `_verify` in the
background. That finds the socket's owner in the run's tree, connects once, and reports `ListenerFound`. A *round*
checks all runs. Between rounds, only the runs that are still waiting for their listener are checked.

A *run* is one execution of a replica's command, and a *listed* replica gets requests. A run is *awaited* if requests
may be waiting for it, so its port is searched for more often. process/run_tracker.py calls `watch` and `forget`.
"""

import ipaddress
import math
import os
import socket
import struct
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, islice

import structlog
import trio
from msgspec import Struct

from gpulayer.core.replica import command_lint
from gpulayer.core.replica.messages import AttemptEvent, ListenerFound, ListenerMissing
from gpulayer.core.replica.polling import poll_seconds
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import LOOPBACK, Endpoint, Listener
from gpulayer.model.reasons.health import (
    NOT_LISTENING,
    ONLY_SHELL_LEFT,
    TOO_BUSY,
    listens_on_former_address,
    listens_on_other_address,
    listens_on_other_port,
    listens_without_key,
)
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import port_held_by
from gpulayer.runtime.checks import sock_diag
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.process.orphans import variable
from gpulayer.runtime.ticks import next_tick_at
from gpulayer.shim import tree
from gpulayer.shim.tree import ProcessStat

log = structlog.get_logger()

# P5: a listed replica was verified at most one second ago.
CHECK_INTERVAL_SECONDS = 1.0
# Extra checks after a start, so that a service that listens after 40 ms is detected after 50 ms.
FIRST_CHECKS_SECONDS = (0.02, 0.05, 0.1, 0.2, 0.4, 0.7)
# Until it listens, a run that requests may be waiting for is checked up to this often (core/replica/polling.py).
AWAITED_SECONDS_MIN = 1 / 128
# A full listen queue delays a connect until the retransmission, one second later.
CONNECT_SECONDS_MAX = 1.0
# Look a new socket up this many times before treating it as foreign, because the tree may fork during a lookup.
LOOKUPS_MAX = 3
# Report a lone shell only after this long, because a script is briefly alone between two programs.
ONLY_SHELL_SECONDS = 1.0

_INET_DIAG_SKV6ONLY = 11
_SOCKET_TAIL = struct.Struct("=IIIII")  # expires, rqueue, wqueue, uid, inode
# Limits how much of another process's command line is read.
PROCESSES_READ_MAX = 32
ARGUMENTS_BYTES_MAX = 16 * 1024


class ListeningSocket(Struct, frozen=True):
    address: str
    """The bound address; 0.0.0.0 and :: are wildcards."""
    port: int
    inode: int
    uid: int
    v6only: bool | None = None
    """Whether :: excludes IPv4; None if unknown or not IPv6."""
    queued: int = 0
    """The number of connections waiting to be accepted."""

    def __str__(self) -> str:
        return str(Endpoint(address=self.address, port=self.port))


# --- the socket table ---


def listening() -> list[ListeningSocket]:
    """Return the listening TCP sockets of this network namespace. Raises OSError, for example without a free fd.

    Falls back to /proc where sock_diag is unavailable (an old kernel, a seccomp filter).
    """
    try:
        return _listening_by_sock_diag()
    except OSError:
        return _listening_by_proc()


def _listening_by_sock_diag() -> list[ListeningSocket]:
    return [_parse_socket(message) for message in sock_diag.dump((sock_diag.LISTEN,))]


def _parse_socket(message: bytes) -> ListeningSocket:
    family = message[0]
    address = socket.inet_ntop(family, message[8:12] if family == socket.AF_INET else message[8:24])
    _, queued, _, uid, inode = _SOCKET_TAIL.unpack_from(message, 52)
    v6only = sock_diag.attribute(message, _INET_DIAG_SKV6ONLY)
    return ListeningSocket(
        address, sock_diag.local_port(message), inode, uid, bool(v6only[0]) if v6only else None, queued
    )


def _listening_by_proc() -> list[ListeningSocket]:
    found = []
    for family, columns in sock_diag.proc_rows((sock_diag.LISTEN,)):
        address, port = columns[1].split(":")
        # 32-bit words in the host's byte order, each printed as a number.
        raw = b"".join(struct.pack("=I", int(address[at : at + 8], 16)) for at in range(0, len(address), 8))
        inode = int(columns[9])
        uid = int(columns[7])
        queued = int(columns[4].partition(":")[2], 16)
        found.append(ListeningSocket(socket.inet_ntop(family, raw), int(port, 16), inode, uid, queued=queued))
    return found


# --- socket owners ---


def inodes_of(pids: Iterable[int]) -> dict[int, int]:
    """Map socket inodes to the pids that hold them, skipping processes that cannot be inspected."""
    owners: dict[int, int] = {}
    for pid in pids:
        directory = f"/proc/{pid}/fd"
        try:
            names = os.listdir(directory)
        except OSError:
            continue
        for name in names:
            try:
                target = os.readlink(f"{directory}/{name}")
            except OSError:
                continue
            if target.startswith("socket:["):
                owners.setdefault(int(target[8:-1]), pid)
    return owners


def owner_of(inode: int) -> list[int]:
    """Return the pids that hold a socket. Scans all of /proc, so use it only to explain a failure."""
    wanted = f"socket:[{inode}]"
    pids = []
    for stat in tree.all_processes():
        directory = f"/proc/{stat.pid}/fd"
        try:
            if any(_link(f"{directory}/{name}") == wanted for name in os.listdir(directory)):
                pids.append(stat.pid)
        except OSError:
            continue
    return pids


def _link(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""


# --- reachability ---


@lru_cache(maxsize=64)
def _version(address: str) -> int:
    return ipaddress.ip_address(address).version


def accepting(sockets: Iterable[ListeningSocket], address: str) -> list[ListeningSocket]:
    """Return the sockets of one port that receive connections to `address`. The most specific bind wins."""
    sockets = list(sockets)
    exact = [each for each in sockets if each.address in (address, f"::ffff:{address}")]
    if exact:
        return exact
    wildcard = "0.0.0.0" if _version(address) == 4 else "::"
    same_family = [each for each in sockets if each.address == wildcard]
    if same_family or wildcard == "::":
        return same_family
    return [each for each in sockets if each.address == "::" and not each.v6only]


@lru_cache(maxsize=64)
def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.removeprefix("::ffff:") if "." in address else address).is_loopback


def _listener(host: str, sockets: Iterable[ListeningSocket]) -> Listener:
    """Describe a port by all of its sockets, because a program may bind several addresses."""
    return Listener(address=host, is_on_network=not all(_is_loopback(each.address) for each in sockets))


async def refusal(address: str, port: int) -> str:
    """Try to connect. Return the error text, or "" on success."""
    family = socket.AF_INET if _version(address) == 4 else socket.AF_INET6
    try:
        with trio.socket.socket(family, socket.SOCK_STREAM) as connection, trio.fail_after(CONNECT_SECONDS_MAX):
            await connection.connect((address, port))
    except trio.TooSlowError:
        return f"timed out after {CONNECT_SECONDS_MAX:g} s"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    return ""


# --- process diagnostics ---


def _only_shell(watched: _Watched) -> command_lint.OnlyShell | None:
    """Describe the run's processes if, for some time, they have been only a shell and what it waits for."""
    found = command_lint.only_shell(_commands(watched)) if watched.may_be_shell else None
    if found is None:
        watched.only_shell_since = None
        return None
    now = trio.current_time()
    if watched.only_shell_since is None:
        watched.only_shell_since = now
    return found if now - watched.only_shell_since >= ONLY_SHELL_SECONDS else None


def _commands(watched: _Watched) -> list[list[str]]:
    """Return the live processes' command lines, starting with the first process; [] if that is not a shell."""
    commands: list[list[str]] = []
    for pid in dict.fromkeys(watched.tree()):
        stat = tree.process_stat(pid)
        if stat is None or stat.is_zombie:
            continue
        commands.append(_arguments(pid))
        if len(commands) == 1 and not command_lint.is_shell(commands[0]):
            # Shortly after the start it may still be a wrapper such as `env`.
            watched.may_be_shell = bool(watched.first_checks)
            return []
    return commands


def _arguments(pid: int) -> list[str]:
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            raw = file.read(ARGUMENTS_BYTES_MAX)
    except OSError:
        return []
    return [each.decode("utf-8", "replace") for each in raw.split(b"\0")[:-1]]


def _ended(listener: ProcessStat | None) -> str:
    """Return a suffix for the "nothing listens" message if the previous listener has exited, otherwise ""."""
    if listener is None:
        return ""
    now = tree.process_stat(listener.pid)
    if now is not None and now.start_time == listener.start_time and not now.is_zombie:
        return ""
    return f": the listener, pid {listener.pid} ({listener.comm}), has exited"


# --- checks ---


@dataclass(slots=True, kw_only=True)
class _Watched:
    attempt: AttemptId
    run: int
    host: str
    port: int
    tree: Callable[[], Iterable[int]]
    first_checks: list[float]
    """The trio times of the extra checks after a start, soonest last."""
    may_use_loopback: bool = False
    """`host` follows the run to loopback, or to the node's address."""
    needs_loopback: Callable[[], bool]
    found: Listener | None = None
    since: float = 0.0
    next_search_at: float = math.inf
    """When the table is next searched for its port, without explaining why nothing listens there."""
    found_inode: int = 0
    reported: object = None
    """The last reported outcome: a Listener if listening, a Reason if not, or None before the first report."""
    is_verifying: bool = False
    lookups: dict[int, int] = field(default_factory=dict)
    """Lookup counts by inode, for sockets that were not this tree's."""
    listener: ProcessStat | None = None
    """The owner of the last verified socket."""
    may_be_shell: bool = True
    """False once the first process is known not to be a shell."""
    only_shell_since: float | None = None


class ListenerChecks:
    """Checks all watched runs once per second, and more often after a start. Sleeps while there are none."""

    def __init__(self, *, advertise: str, emit: Callable[[AttemptEvent], None]) -> None:
        self._advertise = advertise
        self._emit = emit
        self._watched: dict[AttemptId, _Watched] = {}
        self._changed = trio.Event()
        self._next_round = 0.0
        self._last_round = 0.0

    @property
    def checked_seconds_ago(self) -> float:
        """The age of the last complete check, or 0 if no run is watched."""
        return trio.current_time() - self._last_round if self._watched else 0.0

    def watch(
        self,
        attempt: AttemptId,
        *,
        run: int,
        port: int,
        pids: Callable[[], Iterable[int]],
        fresh: bool = True,
        is_awaited: bool = False,
        host: str | None = None,
        may_use_loopback: bool = False,
        needs_loopback: Callable[[], bool] = lambda: False,
    ) -> None:
        """Check the run until `forget`. `pids` lists its processes, and is called only when a new socket appears."""
        now = trio.current_time()
        if not self._watched:
            self._last_round = now
        checks = [now + seconds for seconds in reversed(FIRST_CHECKS_SECONDS)] if fresh else [now]
        self._watched[attempt] = _Watched(
            attempt=attempt,
            run=run,
            host=host or self._advertise,
            may_use_loopback=may_use_loopback,
            needs_loopback=needs_loopback,
            port=port,
            tree=pids,
            first_checks=checks,
            since=now,
            next_search_at=next_tick_at(AWAITED_SECONDS_MIN) if is_awaited else math.inf,
        )
        self._changed.set()

    def listener_of(self, attempt: AttemptId, run: int) -> Listener | None:
        """Return where a run was last seen listening."""
        watched = self._watched.get(attempt)
        return watched.found if watched is not None and watched.run == run else None

    def forget(self, attempt: AttemptId, run: int | None = None) -> None:
        """Stop checking the attempt; with `run`, only if that run is the watched one."""
        watched = self._watched.get(attempt)
        if watched is not None and run in (None, watched.run):
            del self._watched[attempt]

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                self._changed = trio.Event()
                with trio.move_on_at(self._next_check_at()):
                    await self._changed.wait()
                now = trio.current_time()
                if now < self._next_check_at():
                    continue
                is_round = now >= self._next_round
                if is_round:
                    self._next_round = now + CHECK_INTERVAL_SECONDS
                succeeded = self._check(nursery, is_round=is_round)
                if is_round and succeeded:
                    self._last_round = now

    def _next_check_at(self) -> float:
        if not self._watched:
            return float("inf")
        first_checks = [watched.first_checks[-1] for watched in self._watched.values() if watched.first_checks]
        return min([self._next_round, *first_checks, *(watched.next_search_at for watched in self._watched.values())])

    def _check(self, nursery: trio.Nursery, *, is_round: bool) -> bool:
        """Check the due runs against one table dump, with slow work in the background. False if it fails."""
        due, awaited = self._take_due(is_round=is_round)
        try:
            failpoint("listeners.before_look")
            table = listening()
        except OSError as error:
            # Report nothing; `checked_seconds_ago` shows that the result is stale.
            log.warning("listeners.not_read", error=str(error))
            return False
        by_port: dict[int, list[ListeningSocket]] = {}
        for each in table:
            by_port.setdefault(each.port, []).append(each)
        # A socket that is known to be another program's waits for the round, because naming its owner is costly.
        due += (each for each in awaited if any(s.inode not in each.lookups for s in by_port.get(each.port, ())))
        for watched in due:
            if not watched.is_verifying:
                self._check_one(nursery, watched, by_port.get(watched.port, []), table)
        return True

    def _take_due(self, *, is_round: bool) -> tuple[list[_Watched], list[_Watched]]:
        """Return the runs to check now, and those to check only if their port has a new socket. Plan the next times."""
        now = trio.current_time()
        due = []
        awaited = []
        for watched in self._watched.values():
            if is_round or (watched.first_checks and watched.first_checks[-1] <= now):
                due.append(watched)
            elif watched.next_search_at <= now:
                awaited.append(watched)
            while watched.first_checks and watched.first_checks[-1] <= now:
                watched.first_checks.pop()
            if watched.next_search_at <= now:
                watched.next_search_at = next_tick_at(poll_seconds(now - watched.since, least=AWAITED_SECONDS_MIN))
        return due, awaited

    def _check_one(
        self, nursery: trio.Nursery, watched: _Watched, sockets: list[ListeningSocket], table: list[ListeningSocket]
    ) -> None:
        """Start to verify a run, unless its verified socket is still among those of its port, and unchanged."""
        if watched.may_use_loopback:
            hosts = (host for host in (self._advertise, LOOPBACK) if accepting(sockets, host))
            watched.host = next(hosts, watched.host)
        candidates = accepting(sockets, watched.host)
        # The same inode is the same socket, and any holder inherited it from the tree.
        is_known = watched.found_inode and any(each.inode == watched.found_inode for each in candidates)
        if not is_known or watched.found != _listener(watched.host, sockets):
            watched.is_verifying = True
            nursery.start_soon(self._verify, watched, candidates, table)

    async def _verify(self, watched: _Watched, candidates: list[ListeningSocket], table: list[ListeningSocket]) -> None:
        try:
            self._report(watched, await self._outcome(watched, candidates, table))
        finally:
            watched.is_verifying = False

    async def _outcome(
        self, watched: _Watched, candidates: list[ListeningSocket], table: list[ListeningSocket]
    ) -> Reason | None:
        """Return None if the run's own socket accepts connections, otherwise the reason why not."""
        watched.found_inode = 0
        fresh = {each.inode for each in table if watched.lookups.get(each.inode, 0) < LOOKUPS_MAX}
        fresh |= {each.inode for each in candidates}
        owned = inodes_of(watched.tree()) if fresh else {}
        watched.lookups = {
            each.inode: watched.lookups.get(each.inode, 0) + 1 for each in table if each.inode not in owned
        }
        on_port = [each for each in table if each.port == watched.port and each.inode in owned]
        on_port += (each for each in candidates if each.uid == 0)  # Docker's daemon holds the port of `docker run -p`
        if (beyond := [each for each in on_port if not _is_loopback(each.address)]) and watched.needs_loopback():
            return listens_without_key(str(beyond[0]))
        ours = [each for each in candidates if each.inode in owned]
        if ours:
            refused = await refusal(watched.host, watched.port)
            if not refused:
                watched.found_inode = ours[0].inode
                watched.found = _listener(watched.host, (each for each in table if each.port == watched.port))
                watched.listener = tree.process_stat(owned[ours[0].inode])
                return None
            is_busy = any(each.queued for each in ours)
            return Reason(
                code=TOO_BUSY.code if is_busy else NOT_LISTENING.code,
                text=f"pid {owned[ours[0].inode]} listens on {ours[0]}, but a connection to "
                f"{self._endpoint(watched)} failed: {refused}",
                hint="its listen queue is full: wait, or restart the replica if it hangs"
                if is_busy
                else "check the host's firewall, and whether the service is too busy to accept connections",
            )
        if candidates:
            return await self._reason_of_taken_port(watched, candidates[0])
        return self._reason_of_wrong_endpoint(watched, table, owned)

    async def _reason_of_taken_port(self, watched: _Watched, holder: ListeningSocket) -> Reason:
        # Scanning /proc takes tens of milliseconds on a busy host.
        pids = await trio.to_thread.run_sync(owner_of, holder.inode, abandon_on_cancel=True)
        if pids:
            stat = tree.process_stat(pids[0])
            who = f"pid {pids[0]} ({stat.comm if stat else 'gone'})"
        else:
            who = f"a process of uid {holder.uid} that the daemon cannot inspect"
        return port_held_by(who, watched.port)

    def _reason_of_wrong_endpoint(
        self, watched: _Watched, table: list[ListeningSocket], owned: dict[int, int]
    ) -> Reason:
        """Explain why nothing accepts on the run's endpoint, checking whether the run listens elsewhere."""
        others = [each for each in table if each.inode in owned]
        on_port = [each for each in others if each.port == watched.port]
        if on_port:
            where = ", ".join(sorted({each.address for each in on_port}))
            host = variable(owned[on_port[0].inode], b"HOST=")
            if host == where != watched.host:
                return listens_on_former_address(where, self._endpoint(watched))
            return listens_on_other_address(where, self._endpoint(watched))
        if others:
            where = ", ".join(sorted({str(each) for each in others})[:4])
            if command_lint.mentions_port(
                chain(*map(_arguments, islice(watched.tree(), PROCESSES_READ_MAX))), watched.port
            ):
                # A model server opens internal ports while it loads, and the one that it was given last.
                return self._reason_of_no_listener(watched)
            trap = command_lint.fixed_port(_arguments(owned[others[0].inode]), others[0].port)
            return listens_on_other_port(where, watched.port, hint=str(trap or ""))
        return self._reason_of_no_listener(watched)

    def _reason_of_no_listener(self, watched: _Watched) -> Reason:
        endpoint = self._endpoint(watched)
        left = _only_shell(watched)
        ended = _ended(watched.listener)
        if left is not None and (ended or left.has_background):
            return ONLY_SHELL_LEFT.reason(
                f"nothing listens on {endpoint}{ended}; remaining processes: {left.names}",
                hint=(
                    "the program exited but its shell is waiting for something else: start the program last, with "
                    "exec and without &"
                ),
            )
        if ended:
            return NOT_LISTENING.reason(f"nothing listens on {endpoint} any more{ended}")
        return NOT_LISTENING.reason(
            f"nothing listens on {endpoint} yet" + (f"; running processes: {left.names}" if left else ""),
        )

    def _endpoint(self, watched: _Watched) -> Endpoint:
        return Endpoint(address=watched.host, port=watched.port)

    def _report(self, watched: _Watched, reason: Reason | None) -> None:
        outcome: object = watched.found if reason is None else reason
        if self._watched.get(watched.attempt) is not watched or watched.reported == outcome:
            return  # no longer watched, or unchanged
        watched.reported = outcome
        if reason is None:
            watched.first_checks.clear()
            watched.next_search_at = math.inf
            event: ListenerFound | ListenerMissing = ListenerFound(
                run=watched.run, at_utc=time.time(), listener=watched.found
            )
        else:
            event = ListenerMissing(run=watched.run, reason=reason)
        self._emit(AttemptEvent(attempt=watched.attempt, event=event))
