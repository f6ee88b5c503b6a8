"""Read NVIDIA devices through a child process (nvml_child.py), which isolates driver hangs, crashes and corruption.

`read_once` blocks and serves the CLI; `NvmlChild` keeps the child between the daemon's readings. Both return a Reading
or a ReadingFailed, which core/agent/gpu_health.py interprets. `driver_is_likely` and `pci_gpus` only inspect files, so
a host without a driver starts no child.
"""

import json
import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple, assert_never

lazy import trio

from gpulayer.model.nodes.inventory import DeviceProcess, DeviceReading, Reading, ReadingFailed
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.process.child_env import without_users_modules

type Json = dict[str, Any]

LIBRARY = "libnvidia-ml.so.1"
CHILD = Path(__file__).with_name("nvml_child.py")
NO_DRIVER = ReadingFailed(code="no_driver", text=f"{LIBRARY} was not found", hint="install the NVIDIA driver")
# A healthy driver responds within milliseconds for eight GPUs.
READ_SECONDS_MAX = 3.0
# Without the persistence daemon, the driver initializes each GPU for a second or two. A child with no reading after
# this long is replaced, which reloads the library.
FIRST_READING_SECONDS_MAX = 30.0
# A process that survives SIGKILL for this long is in uninterruptible sleep (state D).
KILL_SECONDS_MAX = 0.25
EXIT_POLLS = 50  # polls within that time; an exit takes a few milliseconds
# Each unkillable child holds 12 MiB, and possibly a kernel lock, until a reboot.
UNKILLABLE_MAX = 3
# Starting a child costs 60 ms of CPU, which is 0.2% of a core at this interval.
RESTART_SECONDS_MAX = 30.0
# The same limit as in nvml_child.py.
ANSWER_BYTES_MAX = 4 * 1024 * 1024
_READ_BYTES = 64 * 1024
_TEXT_CHARACTERS_MAX = 500
_QUOTED_CHARACTERS_MAX = 200
_NUMBER_MAX = 2**48
UUID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/-]{0,127}")

# The child must not inherit the daemon's settings or its systemd notification channel.
_NOT_INHERITED = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS", "LISTEN_PID", "LISTEN_FDNAMES")
_NOT_INHERITED_PREFIX = "GPULAYER_"

# Library locations of distributions, WSL, NixOS and NVIDIA containers; searched after LD_LIBRARY_PATH.
LIBRARY_DIRECTORIES = (
    "usr/lib/x86_64-linux-gnu",
    "usr/lib/aarch64-linux-gnu",
    "usr/lib64",
    "usr/lib",
    "usr/lib/wsl/lib",
    "usr/local/nvidia/lib64",
    "run/opengl-driver/lib",
)
DRIVER_SIGNS = ("proc/driver/nvidia", "dev/nvidiactl")

PCI_VENDORS: dict[str, Literal["nvidia", "amd", "intel"]] = {"0x10de": "nvidia", "0x1002": "amd", "0x8086": "intel"}
# Display controllers and processing accelerators (such as the AMD MI300).
PCI_CLASSES = ("0x03", "0x12")


class PciGpu(NamedTuple):
    """A GPU on the PCI bus, with or without a driver."""

    vendor: Literal["nvidia", "amd", "intel"]
    bus_id: str
    """In the kernel's format: `0000:3b:00.0`."""


# --- detection without a child ---


def driver_is_likely(*, environment: Mapping[str, str] | None = None, root: str | None = None) -> bool:
    """Return whether the NVIDIA library or kernel module appears to be present. True is no guarantee."""
    path = (os.environ if environment is None else environment).get("LD_LIBRARY_PATH", "")
    given = [directory for directory in re.split("[:;]", path) if directory]
    usual = [os.path.join(host_root(root), directory) for directory in LIBRARY_DIRECTORIES]
    libraries = (os.path.join(directory, LIBRARY) for directory in (*given, *usual))
    signs = (os.path.join(host_root(root), sign) for sign in DRIVER_SIGNS)
    return any(os.path.exists(file) for file in (*libraries, *signs))


def pci_gpus(*, root: str | None = None) -> list[PciGpu]:
    """Return the GPUs on the PCI bus in sorted order, or [] if /sys is unreadable."""
    devices = host_root(root) / "sys/bus/pci/devices"
    try:
        names = sorted(os.listdir(devices))
    except OSError:
        return []
    found = []
    for name in names:
        vendor = PCI_VENDORS.get(_first_line(devices / name / "vendor"))
        if vendor is not None and _first_line(devices / name / "class").startswith(PCI_CLASSES):
            found.append(PciGpu(vendor, name))
    return found


def _first_line(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


# --- readers ---


def read_once(
    timeout_seconds: float = READ_SECONDS_MAX, *, environment: Mapping[str, str] | None = None, root: str | None = None
) -> Reading | ReadingFailed:
    """Start a child, take one reading and kill the child. Blocks for up to `timeout_seconds` + KILL_SECONDS_MAX.

    `environment` defaults to this process's, and `root` is the directory that contains /sys and /proc.
    """
    deadline = time.monotonic() + timeout_seconds
    try:
        child = _Child(environment, root)
    except OSError as error:
        return _cannot_start(error)
    try:
        child.ask()
        result = _wait_for_answer(child, deadline)
        if result is None:
            return child.silence(timeout_seconds)
        if isinstance(result, _Ended):
            child.wait(KILL_SECONDS_MAX)
            return child.why_it_ended()
        return result
    finally:
        child.kill()
        child.wait(KILL_SECONDS_MAX)
        child.close()


def _wait_for_answer(child: _Child, deadline: float) -> Reading | ReadingFailed | _Ended | None:
    poll = select.poll()
    poll.register(child.answers, select.POLLIN)
    result = None
    while result is None and (left_seconds := deadline - time.monotonic()) > 0:
        if poll.poll(left_seconds * 1000):
            result = child.take()
    return result


class NvmlChild:
    """The daemon's long-lived child. Supports one trio reader at a time.

    A child that hangs, crashes or sends invalid data is killed. A later read starts another, with a backoff of 1 to 30
    s during which the failure is repeated. No child is started while three unkillable ones remain.
    """

    def __init__(self, *, environment: Mapping[str, str] | None = None, root: str | None = None) -> None:
        self._environment = environment
        self._root = root
        self._child: _Child | None = None
        self._unkillable: list[_Child] = []
        self._failure: ReadingFailed | None = None
        """The latest failure since the last reading; repeated until `_not_before`."""
        self._failures = 0
        self._not_before = 0.0
        self._is_reading = False

    @property
    def pid(self) -> int | None:
        """The child's pid, if there is one."""
        return self._child.pid if self._child is not None else None

    async def read(self) -> Reading | ReadingFailed:
        """Return a new reading, within READ_SECONDS_MAX + KILL_SECONDS_MAX. Safe to cancel."""
        assert not self._is_reading, "one reader at a time"
        self._is_reading = True
        try:
            return await self._read()
        finally:
            self._is_reading = False

    async def aclose(self) -> None:
        """Kill the child; the next read starts a new one. Must not be called during a read."""
        assert not self._is_reading, "a read is in progress"
        await self._end()

    async def _read(self) -> Reading | ReadingFailed:
        if self._child is None:
            if self._failure is not None and time.monotonic() < self._not_before:
                return self._failure
            refusal = self._start()
            if refusal is not None:
                return self._back_off(refusal)
        child = self._child
        assert child is not None
        child.ask()
        result = await _answer(child)
        match result:
            case Reading():
                self._failure = None
                self._failures = 0
                return result
            case ReadingFailed(code="failed"):
                # The driver may still come up, and retrying is cheap. A process never reloads the library, though, so
                # replace the child periodically.
                if child.seconds_without_reading() > FIRST_READING_SECONDS_MAX:
                    await self._end()
                return result
            case ReadingFailed():
                failure = result
            case _Ended():
                await _wait_for_end(child)
                failure = child.why_it_ended()
            case None:
                failure = child.silence(READ_SECONDS_MAX)
                if child.is_initializing_driver():
                    return failure
            case _:
                assert_never(result)
        await self._end()
        return self._back_off(failure)

    def _start(self) -> ReadingFailed | None:
        self._unkillable = [child for child in self._unkillable if not child.has_ended()]
        if len(self._unkillable) >= UNKILLABLE_MAX:
            return _cannot_be_killed([child.pid for child in self._unkillable])
        try:
            self._child = _Child(self._environment, self._root)
        except OSError as error:
            return _cannot_start(error)
        return None

    def _back_off(self, failure: ReadingFailed) -> ReadingFailed:
        self._failure = failure
        self._not_before = time.monotonic() + min(2.0**self._failures, RESTART_SECONDS_MAX)
        self._failures = min(self._failures + 1, 10)
        return failure

    async def _end(self) -> None:
        child = self._child
        self._child = None
        if child is None:
            return
        child.kill()
        child.close()
        await _wait_for_end(child)
        if not child.has_ended():
            self._unkillable.append(child)


# trio is imported lazily, because the CLI imports this module and trio takes 90 ms to load.


async def _answer(child: _Child) -> Reading | ReadingFailed | _Ended | None:
    """Return the child's response, or None after READ_SECONDS_MAX."""
    result = None
    with trio.move_on_after(READ_SECONDS_MAX):
        while result is None:
            await trio.lowlevel.wait_readable(child.answers)
            result = child.take()
    return result


async def _wait_for_end(child: _Child) -> None:
    """Wait up to KILL_SECONDS_MAX for the child to exit."""
    with trio.CancelScope(shield=True):
        for _ in range(EXIT_POLLS):
            if child.has_ended():
                break
            await trio.sleep(KILL_SECONDS_MAX / EXIT_POLLS)


# --- the child process ---


class _Ended:
    """The child has closed its stdout."""


class _Child:
    """The child process and its pipes. Only `wait` blocks. Raises OSError if the process cannot start.

    The kernel kills the child when the thread that started it exits.
    """

    def __init__(self, environment: Mapping[str, str] | None, root: str | None) -> None:
        # stderr is read only after the child exits. A non-blocking pipe can neither fill a disk nor stall the child.
        self._errors, errors_in = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-P", str(CHILD), str(os.getpid()), str(host_root(root))],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors_in,
                bufsize=0,
                env=_environment(os.environ if environment is None else environment),
                # Keeps the terminal's Ctrl-C away from the child.
                start_new_session=True,
            )
        except BaseException:
            os.close(self._errors)
            raise
        finally:
            os.close(errors_in)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._requests = self._process.stdin.fileno()
        self.answers = self._process.stdout.fileno()
        os.set_blocking(self._requests, False)
        os.set_blocking(self.answers, False)
        self.pid = self._process.pid
        self._received = bytearray()
        self._number = 0
        self._has_read = False
        self._last_reading_at = time.monotonic()

    def ask(self) -> None:
        try:
            os.write(self._requests, b"%d\n" % (self._number + 1))
        except BrokenPipeError, BlockingIOError:
            return  # it has exited, which `take` detects, or its pending response will do
        self._number += 1

    def take(self) -> Reading | ReadingFailed | _Ended | None:
        """Return the response to the latest request, or None if it has not arrived."""
        try:
            part = os.read(self.answers, _READ_BYTES)
        except BlockingIOError:
            return None
        if not part:
            return _Ended()
        self._received += part
        if len(self._received) > ANSWER_BYTES_MAX:
            return _garbage(self._received, f"longer than {ANSWER_BYTES_MAX} bytes")
        if b"\n" not in part:
            return None
        *lines, self._received = self._received.split(b"\n")
        results = [result for line in lines if (result := self._parse_line(bytes(line))) is not None]
        # One invalid line discredits the valid ones.
        return next(
            (result for result in results if isinstance(result, ReadingFailed)), results[0] if results else None
        )

    def _parse_line(self, line: bytes) -> Reading | ReadingFailed | None:
        number, _, answer = line.partition(b" ")
        if not number.isdigit() or len(number) > 18 or int(number) > self._number:
            return _garbage(line, "no request number")
        if int(number) < self._number:
            return None  # the response to a cancelled request
        result = parse_answer(answer)
        if isinstance(result, Reading):
            self._has_read, self._last_reading_at = True, time.monotonic()
        return result

    def seconds_without_reading(self) -> float:
        """Return the time since the last reading, or since the start."""
        return time.monotonic() - self._last_reading_at

    def is_initializing_driver(self) -> bool:
        return not self._has_read and self.seconds_without_reading() < FIRST_READING_SECONDS_MAX

    def silence(self, seconds: float) -> ReadingFailed:
        hang = "check dmesg for NVRM and Xid errors; the host may need a reboot"
        slow = "without nvidia-persistenced, the first response takes a second or two per GPU; if the driver hangs, "
        return ReadingFailed(
            code="hangs",
            text=f"the NVIDIA driver has not responded for {seconds:g} s",
            hint=hang if self._has_read else slow + hang,
        )

    def why_it_ended(self) -> ReadingFailed:
        status = self._process.poll()
        if status is None:
            how = "closed its output but did not exit"
        elif status < 0:
            how = f"was killed by {_signal_name(-status)}"
        else:
            how = f"exited with status {status}"
        detail = self._last_error_line()
        return ReadingFailed(
            code="crashed",
            text=f"the NVML helper process {how}" + (f": {detail}" if detail else ""),
            hint="check nvidia-smi and dmesg; if the library crashes, reinstall the driver",
        )

    def _last_error_line(self) -> str:
        try:
            lines = os.read(self._errors, _READ_BYTES).splitlines()
        except BlockingIOError:
            return ""
        return next((_quoted(line) for line in reversed(lines) if line.strip()), "")

    def kill(self) -> None:
        self._process.kill()

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def wait(self, seconds: float) -> None:
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            pass  # in uninterruptible sleep; it dies when the kernel releases it

    def close(self) -> None:
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        os.close(self._errors)


def _environment(base: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value
        for name, value in without_users_modules(base).items()
        if name not in _NOT_INHERITED and not name.startswith(_NOT_INHERITED_PREFIX)
    }


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


# --- failures ---


def _cannot_start(error: OSError) -> ReadingFailed:
    return ReadingFailed(
        code="failed",
        text=f"cannot start the NVML helper process: {error.strerror or error}",
        hint="check whether the host has run out of processes, memory or file descriptors",
    )


def _cannot_be_killed(pids: Collection[int]) -> ReadingFailed:
    named = ", ".join(str(pid) for pid in pids)
    return ReadingFailed(
        code="hangs",
        text=f"the NVIDIA driver hangs: {len(pids)} NVML helper processes cannot be killed (pids {named})",
        hint="check dmesg, or reboot the host; polling resumes when one of the processes exits",
    )


def _garbage(line: bytes | bytearray, why: str) -> ReadingFailed:
    return ReadingFailed(
        code="garbage",
        text=f"the NVML helper process sent an invalid response ({why}): {_quoted(line) or 'an empty line'}",
        hint="if this recurs, reinstall the driver; its library may be corrupting the output",
    )


def _quoted(line: bytes | bytearray) -> str:
    text = bytes(line[: 4 * _QUOTED_CHARACTERS_MAX]).decode(errors="replace").strip()
    return "".join(letter if letter.isprintable() else "?" for letter in text)[:_QUOTED_CHARACTERS_MAX]


# --- response parsing ---


def parse_answer(line: bytes) -> Reading | ReadingFailed:
    """Parse the child's JSON response. Any invalid field yields a ReadingFailed with code `garbage`."""
    try:
        answer = _fields(json.loads(line), _ANSWER_KEYS)
        return _failure(answer["failed"]) if "failed" in answer else _reading(answer)
    except KeyError as error:
        return _garbage(line, f"missing {error}")
    except (ValueError, RecursionError) as error:
        return _garbage(line, _quoted(str(error).encode(errors="replace")))


_ANSWER_KEYS = frozenset({"failed", "driver_version", "cuda_version", "devices", "notes"})
_FAILURE_KEYS = frozenset({"code", "text", "hint"})
_DEVICE_KEYS = frozenset(DeviceReading.__struct_fields__)


def _failure(value: object) -> ReadingFailed:
    entry = _fields(value, _FAILURE_KEYS)
    code = _text(entry["code"])
    if code not in ("no_driver", "failed"):
        raise ValueError(f"unknown code {code!r}")
    return ReadingFailed(code=code, text=_text(entry["text"]), hint=_text(entry["hint"]))


def _reading(entry: Json) -> Reading:
    devices = tuple(_device(each) for each in _list(entry["devices"]))
    uuids = [device.uuid for device in devices if device.uuid]
    if len(uuids) != len(set(uuids)):
        raise ValueError("duplicate device UUID")
    return Reading(
        driver_version=_text(entry["driver_version"]),
        cuda_version=_text(entry["cuda_version"]),
        devices=devices,
        notes=tuple(_text(note) for note in _list(entry["notes"])),
    )


def _device(value: object) -> DeviceReading:
    entry = _fields(value, _DEVICE_KEYS)
    processes = entry["processes"]
    numa_node = entry["numa_node"]
    return DeviceReading(
        index=_number(entry["index"]),
        uuid=_uuid(entry["uuid"]),
        model=_text(entry["model"]),
        memory_mib=_number(entry["memory_mib"]),
        visible_mib=_number(entry.get("visible_mib", 0)),
        desktop_mib=_number(entry.get("desktop_mib", 0)),
        shares_host_memory=_boolean(entry.get("shares_host_memory", False)),
        compute_capability=_text(entry["compute_capability"]),
        pci_bus_id=_text(entry["pci_bus_id"]),
        numa_node=None if numa_node is None else _number(numa_node),
        nvlink_peers=tuple(_uuid(peer) for peer in _list(entry.get("nvlink_peers", []))),
        minor=None if (minor := entry.get("minor")) is None else _number(minor),
        mig_ids=None if (ids := entry.get("mig_ids")) is None else _pair(ids),
        parent=_uuid(entry.get("parent", "")),
        is_exclusive=_boolean(entry.get("is_exclusive", False)),
        is_split=_boolean(entry.get("is_split", False)),
        processes=None if processes is None else tuple(_process(each) for each in _list(processes)),
        process_count=_number(entry["process_count"]),
        busy_percent=None if (busy := entry.get("busy_percent")) is None else _number(busy),
        memory_used_mib=None if (used := entry.get("memory_used_mib")) is None else _number(used),
        problems=tuple(_text(problem) for problem in _list(entry["problems"])),
        is_lost=_boolean(entry.get("is_lost", False)),
    )


def _pair(value: object) -> tuple[int, int]:
    first, second = map(_number, _list(value))
    return first, second


def _process(value: object) -> DeviceProcess:
    match value:
        case [pid, None]:
            return DeviceProcess(pid=_number(pid))
        case [pid, memory_mib]:
            return DeviceProcess(pid=_number(pid), memory_mib=_number(memory_mib))
    raise ValueError(f"{_short(value)} is not a process")


def _fields(value: object, known: frozenset[str]) -> Json:
    if not isinstance(value, dict):
        raise ValueError(f"{_short(value)} is not an object")
    unknown = value.keys() - known
    if unknown:
        raise ValueError(f"unknown field {_short(min(unknown))}")
    return value


def _list(value: object) -> list[Any]:
    if not isinstance(value, list):
        raise ValueError(f"{_short(value)} is not a list")
    return value


def _text(value: object) -> str:
    if not isinstance(value, str) or len(value) > _TEXT_CHARACTERS_MAX or not value.isprintable():
        raise ValueError(f"{_short(value)} is not a valid string")
    return value


def _uuid(value: object) -> str:
    if value == "" or (isinstance(value, str) and UUID.fullmatch(value)):
        return str(value)
    raise ValueError(f"{_short(value)} is not a UUID")


def _number(value: object) -> int:
    if type(value) is not int or not 0 <= value <= _NUMBER_MAX:
        raise ValueError(f"{_short(value)} is not a valid number")
    return value


def _boolean(value: object) -> bool:
    if type(value) is not bool:
        raise ValueError(f"{_short(value)} is not a boolean")
    return value


def _short(value: object) -> str:
    return f"{value!r:.80}"
