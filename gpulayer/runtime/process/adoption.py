"""Convert a sandbox's files and a shim's hello into the core's description of an attempt.

Pure, except for the clocks and `output_tail`. The input may come from another shim version, so missing or invalid
values fall back to safe defaults.

Replicas keep running while the daemon is down, and a new daemon *adopts* them. An *attempt* is one placement of a
replica, its *sandbox* is its directory, and its *shim* is the parent process of its runs. The shim writes a *marker*
before each run, and an *exit note* after it (shim/notes.py). Its *hello* is its first reply on a connection. The *core*
is the state machine in core/replica, which takes a `FoundRun`. A run is *gone* once none of its processes is left.

For example, a sandbox has a marker without an exit note, and its shim is dead. `found_dead_run` reports the run as
`interrupted` if the host has rebooted since, and otherwise as `supervisor_killed`.
"""

import math
import os
import signal
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeAlias, TypeGuard

from msgspec import Struct

from gpulayer.core.replica.messages import FoundRun, Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.limits import PORTS_MAX
from gpulayer.model.jobs.replicas.replica import DeviceShare, Exit
from gpulayer.model.reasons.exits import TIMEOUT
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.model.reasons.nodes import NO_CURRENT_ORDERS
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import BAD_COMMAND, BAD_WORKDIR, SPAWN_FAILED
from gpulayer.model.units import MILLI
from gpulayer.runtime.process.orphans import Leftovers
from gpulayer.runtime.process.sandbox.replica_logs import newest_end
from gpulayer.runtime.process.shim_link import ShimProcess
from gpulayer.shim import linux, log_format, notes

Json: TypeAlias = dict[str, Any]

# Enough for the tracebacks of a multi-worker server. The data was just written, so it is in the page cache.
TAIL_BYTES = 256 * 1024

# The hint for each start failure code; a template for `str.format`.
START_HINTS = {
    BAD_COMMAND.code: (
        "check the command after -- and that the program exists on {node}; a name without / is looked up in the "
        "daemon's PATH unless you set --env PATH, and a relative path starts in the job's directory: "
        "--workdir, or the files of --bundle, which excludes virtual environments (use --setup)"
    ),
    BAD_WORKDIR.code: "check that the --workdir directory exists on {node}, or omit it to run in the sandbox",
    DISK_FULL.code: "free up space on the disk that holds the data directory",
    TIMEOUT.code: "raise --timeout if the job needs more time",
    NO_CURRENT_ORDERS.code: "the replica starts when its node reaches the leader again; run `gpulayer node list`",
    SPAWN_FAILED.code: "check the disk and the resource limits (processes, memory, open files) on {node}",
}


class OnDisk(Struct, frozen=True, kw_only=True):
    """The contents of one sandbox at daemon startup."""

    attempt: AttemptId
    content: Json
    """The content of attempt.json."""
    shim: ShimProcess | None
    """A live process that appears to be the shim; connecting verifies it."""
    is_certain: bool
    """Whether `shim` holds the sandbox's lock, which proves its identity."""
    records: list[notes.RunRecord]

    def is_of_boot(self, this_boot: str) -> bool:
        return bool(self.records) and self.records[-1].marker.get("boot_id") == this_boot

    def leftovers(self) -> Leftovers:
        last = self.records[-1]
        return Leftovers(
            run_id=run_id_from(self.attempt, last.run, last.marker),
            pid=_integer(last.marker.get("pid")),
            start_time=_integer(last.marker.get("start_time")),
            cgroup=self.cgroup,
        )

    @property
    def devices(self) -> tuple[DeviceShare, ...]:
        """The valid device shares in attempt.json."""
        listed = self.content.get("devices")
        return tuple(
            DeviceShare(uuid=each["uuid"], milli=each["milli"])
            for each in (listed if isinstance(listed, list) else ())
            if isinstance(each, dict)
            and isinstance(each.get("uuid"), str)
            and each["uuid"]
            and isinstance(each.get("milli"), int)
            and 0 < each["milli"] <= MILLI
        )

    @property
    def port_count(self) -> int:
        """The number of consecutive ports that each run reserves. An old record lacks it."""
        return min(max(_integer(self.content.get("ports")) or 1, 1), PORTS_MAX)

    @property
    def cgroup(self) -> str | None:
        return cgroup_of(self.attempt, self.content)

    def first_started_seconds_ago(self, this_boot: str) -> float | None:
        """Return the time since the attempt's first start in this boot, from which its timeout counts."""
        began = self.records[-1].marker.get("attempt_started_boottime") if self.is_of_boot(this_boot) else None
        return max(boottime() - began, 0.0) if _is_number(began) else None


def cgroup_of(attempt: AttemptId, content: Json | None) -> str | None:
    """Return the cgroup in attempt.json, if it is named after this attempt. All processes in it may be killed."""
    path = content.get("cgroup") if content is not None else None
    return path if isinstance(path, str) and path.endswith(f"/{attempt}") else None


def run_id_of(attempt: AttemptId, run: int, boot: str) -> str:
    """Return an id that is unique per run and boot, and that can be rebuilt from the run's marker."""
    return f"{attempt}.{run}-{boot[:8]}"


def wants_port(order: Order) -> bool:
    """Return whether the job needs a port."""
    return order.spec.port if order.spec.kind == "service" else order.spec.has_batch_ports


def exit_of(run: int, note: Mapping[str, Any]) -> Exit:
    """Parse an exit note, from a file or an event of any shim version."""
    names = note.get("left_names")
    return Exit(
        run=run,
        code=_integer(note.get("code")),
        signal=_integer(note.get("signal")),
        ended_by=str(note.get("ended_by", "itself")),
        ended_at_utc=number(note.get("ended_at_utc"), 0.0),
        uptime_seconds=number(note.get("uptime_seconds"), 0.0),
        left_background=int(number(note.get("left_background"), 0)),
        left_names=tuple(str(name) for name in names) if isinstance(names, list) else (),
        engine_error=str(note.get("engine_error", "")),
        oom_peak_mib=None if (peak := _integer(note.get("oom_peak_bytes"))) is None else round(peak / 2**20),
        is_host_short=note.get("is_host_short") is True,
        policy_limit_mib=_integer(note.get("policy_limit_mib")),
    )


def not_executed(note: Mapping[str, Any]) -> Reason | None:
    """Return why the run's command was not executed, according to its exit note, or None if it was."""
    if note.get("ended_by") != "spawn_failed":
        return None
    code = str(note.get("error"))
    code = code if code in START_HINTS else SPAWN_FAILED.code
    text = str(note.get("message") or "the command could not be executed")
    return Reason(code=code, text=text, hint=START_HINTS[code].format(node="the node"))


def found_run(disk: OnDisk, hello: Json | None) -> FoundRun | None:
    """Return the newest run of an attempt whose shim is alive."""
    if hello is None:  # the shim is silent, so only its files are available
        return _found_from_marker(disk)
    current = hello.get("run")
    number = hello.get("last_run")
    record = next((each for each in disk.records if each.run == number), None)
    if not isinstance(number, int) or number < 1:
        return None
    marker = {**(record.marker if record is not None else {}), **(current if isinstance(current, dict) else {})}
    last_exit = hello.get("last_exit")
    alive = isinstance(current, dict)
    return _found(
        number,
        marker,
        alive=alive,
        exit=exit_of(number, last_exit) if not alive and isinstance(last_exit, dict) else None,
        start_failure=not_executed(last_exit) if not alive and isinstance(last_exit, dict) else None,
        gone=hello.get("gone") is True and not alive,
        stopping=str(marker.get("stopping") or "") if alive else "",
    )


def found_dead_run(disk: OnDisk, this_boot: str, *, gone: bool) -> FoundRun | None:
    """Return the newest run of an attempt whose shim is dead, inferring the exit if none was recorded."""
    if not disk.records:
        return None
    run, marker, note = disk.records[-1]
    if note is not None:
        exit = exit_of(run, note)
    elif marker.get("boot_id") != this_boot:
        exit = Exit(run=run, ended_by="interrupted", ended_at_utc=time.time())
    else:
        ago = _seconds_ago(marker)
        exit = Exit(run=run, ended_by="supervisor_killed", ended_at_utc=time.time(), uptime_seconds=ago)
    failure = not_executed(note) if note is not None else None
    return _found(run, marker, alive=False, exit=exit, start_failure=failure, gone=gone, stopping="")


def _found_from_marker(disk: OnDisk) -> FoundRun | None:
    """Return the newest recorded run, which counts as alive unless it has an exit note."""
    if not disk.records:
        return None
    run, marker, note = disk.records[-1]
    exit = exit_of(run, note) if note is not None else None
    failure = not_executed(note) if note is not None else None
    return _found(run, marker, alive=exit is None, exit=exit, start_failure=failure, gone=False, stopping="")


def _found(
    run: int,
    marker: Mapping[str, Any],
    *,
    alive: bool,
    exit: Exit | None,
    start_failure: Reason | None,
    gone: bool,
    stopping: str,
) -> FoundRun:
    note = marker.get("note")
    counts = note if isinstance(note, dict) else {}
    # Without stored counters, assume that every run but the first was a restart.
    restarts = int(number(counts.get("restarts"), run - 1))
    port = _integer(marker.get("port"))
    return FoundRun(
        run=run,
        pid=_integer(marker.get("pid")),
        port=port if port is not None and 0 < port < 65536 else None,
        started_at_utc=number(marker.get("started_at_utc"), 0.0),
        started_seconds_ago=_seconds_ago(marker),
        restarts=max(0, min(restarts, run - 1)),
        failures=max(0, int(number(counts.get("failures"), 0))),
        restart_serial=int(number(marker.get("restart_serial"), 0)),
        alive=alive,
        exit=exit,
        start_failure=start_failure,
        gone=gone,
        stopping=stopping,
        kill_in_seconds=number(marker["kill_in_seconds"], 0.0) if "kill_in_seconds" in marker else None,
        is_setup=is_setup(marker),
    )


def is_setup(marker: Mapping[str, Any]) -> bool:
    note = marker.get("note")
    return isinstance(note, dict) and note.get("setup") is True


def output_tail(logs: Path) -> bytes:
    """Return the raw end of an attempt's log, record headers included, or b"" if it cannot be read."""
    segment, size = newest_end(logs)
    try:
        with open(logs / log_format.segment_name(segment), "rb") as file:
            return os.pread(file.fileno(), TAIL_BYTES, max(size - TAIL_BYTES, 0))
    except OSError:
        return b""


def run_id_from(attempt: AttemptId, run: int, marker: Mapping[str, Any]) -> str:
    return run_id_of(attempt, run, str(marker.get("boot_id", "")))


def _seconds_ago(marker: Mapping[str, Any]) -> float:
    """Return the run's age: by CLOCK_BOOTTIME if it started in this boot, otherwise by the wall clock."""
    started = marker.get("started_boottime")
    if _is_number(started) and marker.get("boot_id", linux.boot_id()) == linux.boot_id():
        return max(boottime() - float(started), 0.0)
    return max(time.time() - number(marker.get("started_at_utc"), time.time()), 0.0)


def boottime() -> float:
    return linux.boot_time()


def number(value: object, default: float) -> float:
    return float(value) if _is_number(value) else float(default)


def _integer(value: object) -> int | None:
    return value if type(value) is int and abs(value) < 2**63 else None


def _is_number(value: object) -> TypeGuard[int | float]:
    """Return whether `value` is a usable number. Python's JSON parser also yields NaN, Infinity and huge integers."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e18 and math.isfinite(value)


def signal_number(name: object) -> int:
    known = getattr(signal, f"SIG{name}", None) if isinstance(name, str) else None
    return int(known) if isinstance(known, signal.Signals) else int(signal.SIGTERM)
