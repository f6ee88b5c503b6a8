"""Keep other machines and other accounts away from the ports of closed services, with nftables.

The daemon owns one table, and replaces it in one transaction. The table has no rule that accepts, so it opens nothing
that the host's own firewall has closed. It stays while the daemon is down, as the replicas do.

A reload of the host's firewall may delete the table. The daemon then restores it, and its rules reset the connections
that were made meanwhile. With `flags owner`, the table would end with the daemon, and make that reload fail.

The table also *stamps* each SYN to a port for `--uses` with the sender's account (gateway/jobs/peer_account.py). A
stamp only states a fact, so neither a missing table nor an outdated one lets another account in.
"""

import os
import shutil
import socket
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import suppress
from functools import cache
from hashlib import blake2b
from itertools import count
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import LOOPBACK, Filtered
from gpulayer.runtime.ticks import Pace, next_tick
from gpulayer.system.gateway_account import gateway_uid

log = structlog.get_logger()

FILE_NAME = "ports.nft"
COMMAND_SECONDS_MAX = 10.0
# A reload of the host's firewall may flush every table, or bring back a saved copy of ours.
VERIFY_SECONDS = 5.0
IDLE_TICKS_PER_CHECK = 12
# A reload may flush again right after our restoration. That must not count as a failed filter, which stops replicas.
TRIES_MAX = 10
_SYSTEM_PATH = "/usr/sbin:/sbin:/usr/bin:/bin"
_NEW = "tcp flags & (syn | ack) == syn"
# A reset must pass, so that both ends of a cut connection forget it.
_NEW_OR_OPEN = "tcp flags & rst == 0"
_NETLINK_NETFILTER = 12
_NFTABLES_EVENTS = 1 << 6  # the group NFNLGRP_NFTABLES
_EVENT_BYTES_MAX = 64 * 1024
# Connection tracking has the priority -200, and destination NAT -100.
_PRIORITIES = {"prerouting": -300, "input": 0, "output": -150}


class ClosedPorts(NamedTuple):
    ports: tuple[int, ...]
    uid: int
    """The account of the replica, which may still connect."""
    is_account_shared: bool


class UsedPorts(NamedTuple):
    """The gateway's ports for this node's jobs with `--uses`, and the accounts of those jobs."""

    ports: frozenset[int] = frozenset()
    uids: frozenset[int] = frozenset()


def ruleset(
    table: str,
    closed: Mapping[AttemptId, ClosedPorts],
    were_open: Set[AttemptId],
    used: UsedPorts,
    own_uids: frozenset[int],
) -> str:
    """Return the script that replaces the table, or removes it if it would have no rule."""
    lines = [f"add table inet {table}", f"delete table inet {table}"]
    if closed or used.uids:
        lines.append(f"add table inet {table}")
        lines += [
            f"add chain inet {table} {hook} {{ type filter hook {hook} priority {priority}; }}"
            for hook, priority in _PRIORITIES.items()
        ]
    comment = f'comment "{_digest(closed)}"'
    for attempt, (ports, uid, _) in sorted(closed.items(), key=lambda item: item[1]):
        packets = _NEW if attempt in were_open else _NEW_OR_OPEN
        numbers = ", ".join(map(str, ports))
        match = f"{packets} tcp dport {{ {numbers} }}"
        uids = ", ".join(map(str, sorted({uid, *own_uids})))
        # NAT skips an untracked packet, so a port that a container engine has published reaches the next rule too.
        lines.append(f"add rule inet {table} prerouting iif != lo {match} fib daddr type local notrack")
        lines.append(f"add rule inet {table} input iif != lo {match} reject with tcp reset {comment}")
        lines.append(f"add rule inet {table} output oif lo {match} meta skuid != {{ {uids} }} reject with tcp reset")
        # A stream would go on to a client that only listens.
        lines.append(
            f"add rule inet {table} output oif != lo {packets} tcp sport {{ {numbers} }} reject with tcp reset"
        )
    for uid in sorted(used.uids):
        match = f"ip daddr {LOOPBACK} {_NEW} tcp dport {{ {', '.join(map(str, sorted(used.ports)))} }}"
        lines.append(f"add rule inet {table} output oif lo {match} meta skuid {uid} tcp ackseq set {uid + 1}")
    return "".join(f"{line}\n" for line in lines)


def _digest(closed: Mapping[AttemptId, ClosedPorts]) -> str:
    """Return a text by which a listing of these rules can be told from that of earlier ones."""
    return blake2b(repr(sorted(closed.values())).encode(), digest_size=8).hexdigest()


class PortFilter:
    def __init__(
        self,
        data_dir: Path,
        name: str,
        attempts: Callable[[], Iterable[AttemptId]],
        closed: Callable[[], Mapping[AttemptId, ClosedPorts]],
        used: Callable[[], UsedPorts],
        changed: Callable[[], None],
    ) -> None:
        """`name` differs for each daemon of a host. `attempts` returns all that have ports, closed or not.

        `changed` is called when `state_of` may have changed.
        """
        self._path = data_dir / FILE_NAME
        self._table = "gpulayer_" + name.replace("-", "_")
        self._attempts = attempts
        self._were_open: set[AttemptId] = set()
        """When a running service is closed, its open connections may finish, such as those of other gateways."""
        self._closed = closed
        self._used = used
        self._changed = changed
        self._lock = trio.Lock()
        self._applied: Mapping[AttemptId, ClosedPorts] = {}
        self._stamped = UsedPorts()
        # The file stays, because a saved firewall can bring the table back at any later time.
        self._has_had_table = self._path.exists()
        self._is_stale = self._has_had_table
        self._listing = ""
        """How nft has printed the applied rules. Its wording differs from the script's, and between versions."""
        self._error = ""

    @property
    def can_filter(self) -> bool:
        return os.geteuid() == 0 and not self._error

    def state_of(self, attempt: AttemptId) -> Filtered:
        if (applied := self._applied.get(attempt)) is None:
            return "nothing"
        return "machines" if applied.is_account_shared else "machines and accounts"

    def fails_to_close(self, attempt: AttemptId) -> bool:
        return attempt not in self._applied and attempt in self._closed()

    def allows(self, uid: int, port: int) -> bool:
        """Return whether the daemon may connect to a local port on behalf of an account. This needs no table."""
        return all(uid in (0, closed.uid) for closed in self._closed().values() if port in closed.ports)

    async def update(self) -> None:
        """Bring the table up to date. A failure leaves the ports open, which `state_of` shows."""
        if os.geteuid() != 0:
            return
        async with self._lock:
            closed = self._closed()
            self._were_open = {each for each in self._attempts() if each not in closed or each in self._were_open}
            used = UsedPorts() if self._error else self._used()
            if (closed, used) == (self._applied, self._stamped) and not self._is_stale:
                return
            self._has_had_table = True
            self._is_stale = True  # in case this call is cancelled
            error = await self._apply(closed, used)
            if error and error != self._error:
                log.warning("ports.not_filtered", reason=error)
            self._error = error
            self._is_stale = False
            self._applied = {} if error else closed
            self._stamped = UsedPorts() if error else used
            self._changed()

    async def _apply(self, closed: Mapping[AttemptId, ClosedPorts], used: UsedPorts) -> str:
        """Replace the table and record its listing. Return the error if that fails."""
        for _ in range(TRIES_MAX):
            error = await self._replace(closed, used)
            if error and used.uids:  # in a user namespace, the kernel may refuse rules that change a packet
                error = await self._replace(closed, UsedPorts())
            self._listing = await self._list() if (closed or used.uids) and not error else ""
            if error or not closed or _digest(closed) in self._listing:
                return error
            self._were_open.clear()  # as after any gap
        return "nft does not list the rules that it has just accepted"

    async def _replace(self, closed: Mapping[AttemptId, ClosedPorts], used: UsedPorts) -> str:
        """Replace the table, and return nft's error if that fails."""
        script = ruleset(self._table, closed, self._were_open, used, await trio.to_thread.run_sync(_own_uids))
        with suppress(OSError):  # a full disk must not leave a port open
            self._path.write_text(script)
        return (await _nft(script)).error

    async def run(self) -> None:
        """Restore a table that was deleted or changed, and drop the ports of ended runs, until cancelled."""
        try:
            await self._probe()
            for tick in count():
                await next_tick(VERIFY_SECONDS)
                if self._error and tick % IDLE_TICKS_PER_CHECK == 0:
                    await self._probe()
                # While nothing is closed, an old table that has come back leaves no port open.
                if self._applied or self._stamped.uids or tick % IDLE_TICKS_PER_CHECK == 0:
                    await self._verify()
                await self.update()
        finally:
            with trio.CancelScope(shield=True):
                if not self._closed():
                    await self.update()

    async def follow_kernel(self) -> None:
        """Restore the table as soon as the kernel reports a change, until cancelled. Without NET_ADMIN, return."""
        pace = Pace(burst=10, seconds_min=0.0, seconds_max=1.0)  # another program may undo every restoration
        with suppress(OSError):
            while os.geteuid() == 0:
                # A new socket skips the rest of a burst. It is bound before the check, so it misses no later change.
                with trio.socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as events:
                    await events.bind((0, _NFTABLES_EVENTS))
                    await self._verify()
                    await self.update()
                    with suppress(OSError):  # the kernel has dropped events, which may concern the table
                        while self._table.encode() not in await events.recv(_EVENT_BYTES_MAX):
                            pass
                await trio.sleep(pace.pause_after(trio.current_time()))

    async def _probe(self) -> None:
        """Find out whether nft works before a port needs it. Root in a container usually lacks NET_ADMIN."""
        async with self._lock:
            if os.geteuid() != 0 or self._closed():
                return
            error = (await _nft("list tables\n")).error
            if error != self._error:
                self._error = error
                self._changed()

    async def _verify(self) -> None:
        async with self._lock:
            if self._has_had_table and await self._list() != self._listing:
                if not self._error:
                    log.warning("ports.filter_changed", reason="another program has changed the rules; restoring them")
                self._were_open.clear()  # their earlier connections cannot be told from those of the gap
                self._is_stale = True

    async def _list(self) -> str:
        """Return the table as the kernel has it, or an empty string if there is none."""
        return (await _nft(f"list table inet {self._table}\n")).output


@cache
def _own_uids() -> frozenset[int]:
    """Return the accounts of the daemon and of its gateway."""
    return frozenset([0, gateway_uid() or 0])


class _Result(NamedTuple):
    output: str = ""
    error: str = ""


async def _nft(script: str) -> _Result:
    if (program := shutil.which("nft") or shutil.which("nft", path=_SYSTEM_PATH)) is None:
        return _Result(error="nft is not installed")
    try:
        with trio.fail_after(COMMAND_SECONDS_MAX):
            done = await trio.run_process(
                [program, "-f", "-"], stdin=script.encode(), capture_stdout=True, capture_stderr=True, check=False
            )
    except (OSError, trio.TooSlowError) as error:
        return _Result(error=f"cannot run nft: {error or 'it does not finish'}")
    if done.returncode != 0:
        return _Result(error=f"nft has failed: {done.stderr.decode(errors='replace'):.300}")
    return _Result(output=done.stdout.decode(errors="replace"))
