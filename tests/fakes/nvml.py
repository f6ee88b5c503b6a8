"""Provide a fake NVIDIA driver: a libnvidia-ml.so.1 built from fake_nvml.c, with GPUs and faults that tests control.

gpulayer loads it through the linker path, like the real library:

    fake = FakeNvml(tmp_path)              # two GPUs of 80 GiB
    daemon = Daemon(home, env=fake.env())  # processes with this environment see them
    fake.fault(1, "lost")                  # takes effect immediately, also in running processes
    fake.well(1)

Every mutating method rewrites the state file atomically; after changing `gpus` or `rules` directly, call `write()`.
UUIDs are random, so concurrent tests never lock the same device.
"""

import atexit
import functools
import os
import shutil
import stat
import subprocess
import tempfile
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Literal

import pytest

SOURCE = Path(__file__).with_name("fake_nvml.c")
LIBRARY = "libnvidia-ml.so.1"
MIB = 2**20
LISTED_MAX = 64  # PROCESSES_MAX of the C source
LEDGER_BYTES = 4096  # ENTRIES_MAX entries of the C source

ERRORS = {
    "uninitialized": 1,
    "no_permission": 4,
    "driver_not_loaded": 9,
    "lost": 15,
    "reset_required": 16,
    "version_mismatch": 18,
    "unknown": 999,
}
"""NVML's return codes by name. Methods that take an error also accept the number."""

Action = Literal["hang", "crash", "abort", "exit", "error", "delay", "missing", "wrong"]
Variant = Literal["full", "old", "cuda"]


@functools.cache
def built(variant: Variant = "full") -> Path:
    """Return the library, compiled once per test run. Skips the test if there is no C compiler."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        pytest.skip("the fake libnvidia-ml needs a C compiler")
    directory = Path(tempfile.mkdtemp(prefix="fake-nvml-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    library = directory / LIBRARY
    old = ["-DOLD"] if variant == "old" else []
    source = SOURCE.with_name("fake_cuda.c") if variant == "cuda" else SOURCE
    subprocess.run([compiler, *old, "-shared", "-fPIC", "-O1", "-o", str(library), str(source)], check=True, timeout=60)
    return library


@pytest.fixture(autouse=True)
def locks_of_fakes() -> Iterator[None]:
    """Remove the lock files of fake devices after each test of the importing module."""
    yield
    while FakeNvml.made:
        FakeNvml.made.pop().remove_locks()


def new_uuid(prefix: str = "GPU") -> str:
    return f"{prefix}-{uuid.uuid4()}"


@dataclass(kw_only=True)
class Link:
    """One NVLink of a GPU; `to` is the PCI bus id at the far end."""

    to: str
    kind: Literal["gpu", "switch"] = "gpu"
    is_active: bool = True


@dataclass(kw_only=True)
class FakeGpu:
    """A GPU or, with `slices`, a MIG instance. None marks a value that the driver does not support."""

    uuid: str = field(default_factory=new_uuid)
    model: str = "NVIDIA H100 80GB HBM3"
    """May contain any byte except a newline, written as \\xNN."""
    memory_mib: int = 81559
    memory_bytes: int | None = None
    """Overrides `memory_mib`, for implausible sizes."""
    pci: str = ""
    compute_capability: str = "9.0"
    """Empty if the driver does not report it."""
    ecc_errors: int | None = 0
    retired_pending: bool | None = None
    remapped: tuple[int, int, bool, bool] | None = (0, 0, False, False)
    """Remapped rows: (correctable count, uncorrectable count, is pending, has failed)."""
    xids: list[int] = field(default_factory=list)
    """The Xid events so far, at most 16."""
    recovery_action: int = 0
    compute_mode: int = 0
    busy_percent: int = 0
    used_mib: int = 0
    reserved_mib: int = 0
    """What the driver keeps for itself. NVML's older call counts it as used. CUDA leaves it out of the total."""
    fabric: tuple[int, int] = (0, 0)
    """The NVLink fabric's state and status. State 0 means that there is no fabric."""
    fault: int = 0
    handle_error: int = 0
    links: list[Link] = field(default_factory=list)
    compute: dict[int, int | None] = field(default_factory=dict)
    """MiB by pid; None if the driver does not report it."""
    graphics: dict[int, int | None] = field(default_factory=dict)
    mps: dict[int, int | None] = field(default_factory=dict)
    flood: int = 0
    """The number of extra processes, with pids from 5,000,000 and 1 MiB each."""
    mig: bool | None = None
    instances: list[FakeGpu] = field(default_factory=list)
    slices: int = 1
    mig_ids: tuple[int, int] = (0, 0)
    """The GPU instance and the compute instance. By default, each has a GPU instance of its own."""

    def lines(self, parent: int) -> list[str]:
        assert max(len(self.compute), len(self.graphics), len(self.mps)) <= LISTED_MAX, "use flood for more"
        size = self.memory_mib * MIB if self.memory_bytes is None else self.memory_bytes
        optional = {
            "capability": self.compute_capability,
            "ecc": _number(self.ecc_errors),
            "retired": _number(self.retired_pending),
            "remap": " ".join(str(int(value)) for value in self.remapped) if self.remapped else "",
            "mig": _number(self.mig),
            "compute": _processes(self.compute),
            "graphics": _processes(self.graphics),
            "mps": _processes(self.mps),
        }
        return [
            f"device {parent}",
            f"uuid {self.uuid}",
            f"name {self.model}",
            f"memory {size}",
            f"pci {self.pci}",
            f"fault {self.fault}",
            f"handle {self.handle_error}",
            f"flood {self.flood}",
            f"recovery {self.recovery_action}",
            f"busy {self.busy_percent}",
            f"used {self.used_mib * MIB}",
            f"reserved {self.reserved_mib * MIB}",
            f"mode {self.compute_mode}",
            f"fabric {self.fabric[0]} {self.fabric[1]}",
            *(f"xid {xid}" for xid in self.xids),
            f"slices {self.slices}",
            f"ids {self.mig_ids[0]} {self.mig_ids[1]}",
            *(f"{key} {value}" for key, value in optional.items() if value),
            *(f"link {int(link.is_active)} {2 if link.kind == 'switch' else 0} {link.to}" for link in self.links),
        ]


class FakeNvml:
    """One fake driver in its own directory. With `gpus=0`, the driver exists but has no GPU."""

    made: ClassVar[list[FakeNvml]] = []
    """The fakes of the current test, whose locks are removed afterwards."""

    def __init__(self, directory: Path, *, gpus: int = 2, variant: Variant = "full", is_there: bool = True) -> None:
        self.directory = directory / "fake-nvml"
        self.library = self.directory / "lib" / LIBRARY
        self.state = self.directory / "state"
        self.root = self.directory / "root"
        """A substitute for `/`, with its own /sys and /proc; see `pci_device`."""
        self.variant = variant
        self.driver = "550.54.15"
        self.cuda = 12040
        self.init_error = 0
        self.is_frozen = False
        """If set, the library sees only the GPUs that existed at initialization, like the real one."""
        self.has_wide_processes = False
        """If set, process records have 32 bytes, as in early 535 drivers."""
        self.printed = ""
        """Text that the library prints on stdout."""
        self.answered = ""
        """Text that the library writes to every open pipe, to simulate memory corruption."""
        self._ever: set[str] = set()
        self.rules: list[str] = []
        self.gpus: list[FakeGpu] = []
        self.library.parent.mkdir(parents=True)
        self.root.mkdir()
        self.add(gpus)
        FakeNvml.made.append(self)
        atexit.register(self.remove_locks)
        if is_there:
            self.appear()

    def remove_locks(self) -> None:
        """Remove the lock files of every device that this driver has had."""
        for device in self._ever:
            for place in ("/run/lock", "/dev/shm"):
                Path(place, f"gpulayer-{device}.lock").unlink(missing_ok=True)

    def env(self) -> dict[str, str]:
        """Return the environment variables that make a process load this driver."""
        before = os.environ.get("LD_LIBRARY_PATH")
        path = f"{self.library.parent}:{before}" if before else str(self.library.parent)
        return {"LD_LIBRARY_PATH": path, "FAKE_NVML_STATE": str(self.state)}

    def write(self) -> None:
        """Atomically write the current settings to the state file."""
        text = [
            f"driver {self.driver}",
            f"cuda {self.cuda}",
            f"init {self.init_error}",
            f"frozen {int(self.is_frozen)}",
            f"wide {int(self.has_wide_processes)}",
            f"print {self.printed}",
            f"answer {self.answered}",
            *(f"rule {rule}" for rule in self.rules),
        ]
        place = 0
        for gpu in self.gpus:
            parent, place = place, place + 1
            text += gpu.lines(-1)
            for instance in gpu.instances:
                place += 1
                text += instance.lines(parent)
        self._ever |= {each.uuid for gpu in self.gpus for each in (gpu, *gpu.instances)}
        new = self.state.with_suffix(".new")
        new.write_text("\n".join(text) + "\n")
        new.replace(self.state)

    # --- the library --------------------------------------------------------------------------------------------

    def appear(self) -> None:
        """Install the driver."""
        if not self.library.exists():
            shutil.copy(built(self.variant), self.library)

    def add_runtime(self, name: str = "libcuda.so.1") -> FakeNvml:
        """Install the library of fake_cuda.c, which can also be libamdhip64.so. `on` overrides its functions too."""
        shutil.copy(built("cuda"), self.library.with_name(name))
        return self

    def keep_records(self) -> FakeNvml:
        """Let all processes share the GPUs' memory (cuda/ledger.c), and collect their `reports`."""
        for name, size in (("ledger", LEDGER_BYTES), ("reports", 0)):
            (self.directory / name).write_bytes(bytes(size))
            (self.directory / name).chmod(0o666)
        return self

    def reports(self, kind: str) -> list[str]:
        """Return the distinct reports of one kind, such as `unmodelled`, `refused` or `launched`, without that word."""
        lines = (self.directory / "reports").read_text(errors="replace").splitlines()
        return list(dict.fromkeys(line.partition(" ")[2] for line in lines if line.startswith(kind)))

    def remove(self) -> None:
        """Uninstall the driver. Processes that have already loaded it are unaffected."""
        self.library.unlink(missing_ok=True)

    def init_fails(self, error: int | str) -> None:
        """Make nvmlInit return this error; 0 makes it succeed again."""
        self.init_error = _code(error)
        self.write()

    def on(self, function: str, action: Action, value: int = 0, *, gpu: int = -1) -> None:
        """Override an NVML function, by its exported name (`nvmlDeviceGetHandleByIndex_v2`), on one GPU or on all.

        `value` is the milliseconds for `delay`, the return code for `error`, and the exit status for `exit`.
        `wrong` makes some CUDA functions distort their result by `value`.
        """
        self.rules.append(f"{function} {action} {value} {gpu}")
        self.write()

    def hang(self, function: str, *, gpu: int = -1) -> None:
        """Make the function block until `relent`."""
        self.on(function, "hang", gpu=gpu)

    def crash(self, function: str, *, gpu: int = -1) -> None:
        """Make the function raise SIGSEGV."""
        self.on(function, "crash", gpu=gpu)

    def relent(self) -> None:
        """Remove all overrides, which also resumes hung calls."""
        self.rules.clear()
        self.write()

    # --- the devices --------------------------------------------------------------------------------------------

    def add(self, count: int = 1, *, model: str = "NVIDIA H100 80GB HBM3", memory_mib: int = 81559) -> list[FakeGpu]:
        """Append GPUs and return them."""
        new = [
            FakeGpu(model=model, memory_mib=memory_mib, pci=f"{number >> 8:08X}:{number & 255:02X}:00.0")
            for number in range(len(self.gpus) + 1, len(self.gpus) + 1 + count)
        ]
        self.gpus += new
        self.write()
        return new

    @property
    def uuids(self) -> list[str]:
        return [gpu.uuid for gpu in self.gpus]

    def fault(self, index: int, error: int | str) -> None:
        """Fail every query of this GPU with the error: `lost`, `reset_required`, `unknown`, …"""
        self.gpus[index].fault = _code(error)
        self.write()

    def fell_off(self, index: int, error: int | str = "unknown") -> None:
        """Make the driver refuse even a handle for the GPU."""
        self.gpus[index].handle_error = _code(error)
        self.write()

    def ecc_errors(self, index: int, count: int) -> None:
        """Set the number of uncorrected ECC errors."""
        self.gpus[index].ecc_errors = count
        self.write()

    def well(self, index: int) -> None:
        """Clear all faults of the GPU."""
        gpu = self.gpus[index]
        gpu.fault = gpu.handle_error = gpu.ecc_errors = 0
        gpu.retired_pending, gpu.remapped = None, (0, 0, False, False)
        self.write()

    def processes(
        self, index: int, compute: Mapping[int, int | None], *, graphics: Mapping[int, int | None] | None = None
    ) -> None:
        """Set the GPU's processes and their MiB (None if unreported)."""
        gpu = self.gpus[index]
        gpu.compute, gpu.graphics, gpu.flood = dict(compute), dict(graphics or {}), 0
        self.write()

    def use(self, index: int, percent: int, used_mib: int = 0) -> None:
        """Set a GPU's utilization and used memory."""
        self.gpus[index].busy_percent, self.gpus[index].used_mib = percent, used_mib
        self.write()

    def flood(self, index: int, count: int) -> None:
        """Add this many fake processes."""
        self.gpus[index].flood = count
        self.write()

    def split(self, index: int, count: int, *, slices: int = 1, memory_mib: int = 9856) -> list[FakeGpu]:
        """Enable MIG with `count` instances, which may be 0, and return them."""
        gpu = self.gpus[index]
        gpu.mig = True
        gpu.instances = [
            FakeGpu(
                uuid=new_uuid("MIG"),
                model=f"{gpu.model} MIG {slices}g.{round(memory_mib / 1024)}gb",
                memory_mib=memory_mib,
                pci=gpu.pci,
                slices=slices,
                ecc_errors=None,
                remapped=None,
            )
            for _ in range(count)
        ]
        self.write()
        return gpu.instances

    def join(self, index: int) -> None:
        """Disable MIG."""
        self.gpus[index].mig, self.gpus[index].instances = False, []
        self.write()

    def link(self, one: int, other: int) -> None:
        """Connect two GPUs with a direct NVLink."""
        first, second = self.gpus[one], self.gpus[other]
        first.links.append(Link(to=second.pci))
        second.links.append(Link(to=first.pci))
        self.write()

    def link_to_switch(self, *indices: int) -> None:
        """Connect these GPUs to one NVSwitch."""
        for index in indices:
            self.gpus[index].links.append(Link(to="00000000:C0:00.0", kind="switch"))
        self.write()

    # --- the host below `root` ----------------------------------------------------------------------------------

    def pci_device(self, bus_id: str, *, vendor: int = 0x10DE, kind: int = 0x030200, numa_node: int = -1) -> None:
        """Add a card to `root`/sys, with a bus id such as `0000:3b:00.0`."""
        directory = self.root / "sys/bus/pci/devices" / bus_id
        directory.mkdir(parents=True)
        (directory / "vendor").write_text(f"0x{vendor:04x}\n")
        (directory / "class").write_text(f"0x{kind:06x}\n")
        (directory / "numa_node").write_text(f"{numa_node}\n")

    def device_node(self, name: str, major: int, minor: int) -> Path:
        """Create a real device node in `root`/dev. No driver is behind it, so an allowed open fails with ENXIO."""
        (path := self.root / "dev" / name).parent.mkdir(parents=True, exist_ok=True)
        os.mknod(path, stat.S_IFCHR, os.makedev(major, minor))
        path.chmod(0o666)
        return path

    def proc_file(self, name: str, text: str) -> None:
        (path := self.root / "proc" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def driver_lists(self, *bus_ids: str) -> None:
        """Set the GPUs that the kernel module lists in `root`/proc."""
        directory = self.root / "proc/driver/nvidia/gpus"
        shutil.rmtree(directory, ignore_errors=True)
        for bus_id in bus_ids:
            (directory / bus_id).mkdir(parents=True)


def _code(error: int | str) -> int:
    return error if isinstance(error, int) else ERRORS[error]


def _number(value: int | None) -> str:
    return "" if value is None else str(int(value))


def _processes(mib: Mapping[int, int | None]) -> str:
    return " ".join(f"{pid}:{'?' if amount is None else amount * MIB}" for pid, amount in mib.items())
