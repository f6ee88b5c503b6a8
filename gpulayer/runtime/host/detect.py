"""Detect the host's CPUs, memory, disk and NUMA nodes, and the share of them that this process may allocate.

The data comes from /proc, /sys and cgroups. Detection never fails: an unreadable or implausible value is reported in
`undetected` and imposes no limit.
"""

import os
import re

from msgspec import Struct

from gpulayer.model.nodes.node import NumaNode
from gpulayer.model.units import MIB_MAX, MILLI
from gpulayer.runtime.process.cgroups import find_mount, own_path

# In the spelling of container images and Kubernetes.
ARCH = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine)
_MIB = 2**20
# Enough for the mountinfo of a host with thousands of containers, at about 300 bytes per mount.
READ_BYTES_MAX = 4 * _MIB
# The first CPU's entry names the model. The whole file can be a megabyte, and reading it queries every CPU.
CPUINFO_BYTES = 4096
# CONFIG_NODES_SHIFT is at most 10.
NUMA_NODES_MAX = 1024
_CPU_LIST_CHARS_MAX = 4096
_PATH_CHARS_MAX = 4096  # PATH_MAX
_NOTE_CHARS_MAX = 400
# Modules that report a version. In-tree drivers have none.
_MODULES = ("amdgpu", "nvidia")
# Written by AMD's packages, such as `6.2.0-66`.
_ROCM_VERSION = "/opt/rocm/.info/version"


class Host(Struct, frozen=True, kw_only=True):
    """The host's resources. `cpus_milli` and `memory_mib` are this process's share; other amounts are totals."""

    hostname: str
    kernel: str
    """Such as `Linux 6.1.0-18-amd64`."""
    cpu_model: str
    """Falls back to the architecture if the kernel names no model (ARM)."""
    cpus: int
    cpus_milli: int
    memory_all_mib: int
    memory_mib: int
    memory_available_mib: int | None
    """Memory available without swapping, or None if unknown."""
    disk_path: str
    """The data directory, or its nearest existing ancestor."""
    disk_mib: int
    """The file system's size, or 0 if unknown."""
    disk_free_mib: int
    """The space available to this user."""
    numa: tuple[NumaNode, ...]
    drivers: tuple[tuple[str, str], ...]
    """The versions of the loaded GPU drivers and of ROCm, sorted by name."""
    undetected: tuple[str, ...]

    def memory_beside(self, unified_mib: int) -> int:
        """Return what jobs may reserve if GPUs are listed with this much of the host's memory."""
        return max(1, min(self.memory_mib, self.memory_all_mib - unified_mib))


def detect_host(
    data_dir: str | os.PathLike[str],
    *,
    proc: str = "/proc",
    sys: str = "/sys",
    rocm: str = _ROCM_VERSION,
    arch: str = ARCH,
) -> Host:
    """Inspect the host once. Tests override the paths."""
    reader = _HostReader(proc, sys)
    system = os.uname()
    memory_all_mib, memory_available_mib = reader.memory()
    numa = reader.numa()
    drivers = reader.drivers(rocm)
    # On GH200 and GB200, the GPUs' memory is part of MemTotal, as NUMA nodes without CPUs. On x86, those are CXL.
    is_coherent = arch != "amd64" and "nvidia" in dict(drivers)
    of_gpus_mib = sum(node.memory_mib for node in numa if is_coherent and not node.cpus)
    cpus_milli, memory_mib = reader.limits(len(os.sched_getaffinity(0)) * MILLI, max(1, memory_all_mib - of_gpus_mib))
    disk_path, disk_mib, disk_free_mib = reader.disk(os.path.abspath(data_dir))
    return Host(
        hostname=system.nodename,
        kernel=f"{system.sysname} {system.release}",
        cpu_model=reader.cpu_model() or system.machine,
        cpus=os.cpu_count() or len(os.sched_getaffinity(0)),
        cpus_milli=cpus_milli,
        memory_all_mib=memory_all_mib,
        memory_mib=memory_mib,
        memory_available_mib=memory_available_mib,
        disk_path=disk_path,
        disk_mib=disk_mib,
        disk_free_mib=disk_free_mib,
        numa=numa,
        drivers=drivers,
        undetected=tuple(reader.undetected),
    )


class _HostReader:
    """Reads kernel files, and records what it could not read."""

    def __init__(self, proc: str, sys: str) -> None:
        self._proc = proc
        self._sys = sys
        self.undetected: list[str] = []

    def memory(self) -> tuple[int, int | None]:
        """Return the total and available memory in MiB."""
        path = f"{self._proc}/meminfo"
        text = self._read(path, "memory")
        all_mib, available_mib = (_mib_of(text, key) for key in ("MemTotal", "MemAvailable"))
        if not all_mib:
            if text:
                self._note(f"memory: {path} has no valid MemTotal")
            all_mib = min(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // _MIB, MIB_MAX)
        return all_mib, available_mib

    def limits(self, cpus_milli: int, memory_mib: int) -> tuple[int, int]:
        """Reduce the CPU and memory amounts to this process's cgroup limits."""
        mountinfo = self._read(f"{self._proc}/self/mountinfo", "cgroup limits")
        cgroup = self._read(f"{self._proc}/self/cgroup", "cgroup limits")
        for directory in _cgroup_v2_directories(mountinfo, cgroup):
            cpus_milli = min(cpus_milli, self._cpu_quota_milli(f"{directory}/cpu.max") or cpus_milli)
            memory_mib = min(memory_mib, self._memory_limit_mib(f"{directory}/memory.max") or memory_mib)
        for directory in _memory_v1_directories(mountinfo, cgroup):
            memory_mib = min(memory_mib, self._memory_limit_mib(f"{directory}/memory.limit_in_bytes") or memory_mib)
        return cpus_milli, memory_mib

    def _cpu_quota_milli(self, path: str) -> int | None:
        """Parse cpu.max: `200000 100000` is two CPUs, and `max 100000` is unlimited."""
        text = self._read(path, "CPU quota", is_needed=False)
        quota, period = [*map(_number, text.split()), None, None][:2]
        if quota is not None and period:
            return max(quota * MILLI // period, 1)
        if text and not text.startswith("max"):
            self._note(f"CPU quota: invalid value {_shown(text)} in {path}")
        return None

    def _memory_limit_mib(self, path: str) -> int | None:
        text = self._read(path, "memory limit", is_needed=False).strip()
        number = _number(text)
        if number is None and text not in ("", "max"):
            self._note(f"memory limit: invalid value {_shown(text)} in {path}")
        # cgroup v1 writes "unlimited" as a number near 2**63.
        return None if number is None or number >= 2**60 else max(number // _MIB, 1)

    def cpu_model(self) -> str:
        for line in self._read(f"{self._proc}/cpuinfo", "CPU model", bytes_max=CPUINFO_BYTES).splitlines():
            key, _, value = line.partition(":")
            if key.strip().lower() in ("model name", "cpu model", "cpu") and value.strip():
                return " ".join(value.split())[:100]
        return ""

    def disk(self, path: str) -> tuple[str, int, int]:
        """Return the nearest existing path, with the total and free MiB of its file system."""
        while True:
            try:
                found = os.statvfs(path)
            except FileNotFoundError, NotADirectoryError:
                path = os.path.dirname(path)
            except (OSError, ValueError) as error:
                self._note(f"disk: cannot query the file system of {path} ({_why(error)})")
                return path, 0, 0
            else:
                mib = found.f_blocks * found.f_frsize // _MIB, found.f_bavail * found.f_frsize // _MIB
                return path, *mib

    def numa(self) -> tuple[NumaNode, ...]:
        root = f"{self._sys}/devices/system/node"
        try:
            names = os.listdir(root)
        except FileNotFoundError:
            self._note(f"NUMA nodes: {root} does not exist; the kernel has no NUMA support")
            return ()
        except OSError as error:
            self._note(f"NUMA nodes: cannot read {root} ({_why(error)})")
            return ()
        numbers = sorted(int(name[4:]) for name in names if re.fullmatch(r"node[0-9]{1,4}", name))
        if not numbers:
            self._note(f"NUMA nodes: {root} lists none")
        found = [self._numa_node(root, number) for number in numbers[:NUMA_NODES_MAX]]
        # A GPU's memory can appear as a node without CPUs, which is empty while the driver owns it.
        return tuple(node for node in found if node is not None and (node.cpus or node.memory_mib))

    def _numa_node(self, root: str, number: int) -> NumaNode | None:
        what = f"NUMA node {number}"
        directory = f"{root}/node{number}"
        cpus = self._read(f"{directory}/cpulist", what).strip()
        meminfo = self._read(f"{directory}/meminfo", what)
        memory_mib = _mib_of(meminfo, "MemTotal")
        if len(cpus) > _CPU_LIST_CHARS_MAX or not re.fullmatch(r"[0-9,-]*", cpus):
            self._note(f"{what}: invalid value {_shown(cpus)} in {directory}/cpulist")
            return None
        if memory_mib is None and meminfo:
            self._note(f"{what}: {directory}/meminfo has no valid MemTotal")
        return NumaNode(id=number, cpus=cpus, memory_mib=memory_mib or 0)

    def drivers(self, rocm: str) -> tuple[tuple[str, str], ...]:
        found = []
        paths = {name: f"{self._sys}/module/{name}/version" for name in _MODULES}
        for name, path in {**paths, "rocm": rocm}.items():
            version = self._read(path, f"version of the {name} driver", is_needed=False).strip()
            if re.fullmatch(r"[\w.+-]{1,64}", version):
                found.append((name, version))
            elif version:
                self._note(f"version of the {name} driver: invalid value {_shown(version)} in {path}")
        return tuple(found)

    def _read(self, path: str, what: str, *, bytes_max: int | None = None, is_needed: bool = True) -> str:
        """Return the file's text, or its first `bytes_max` bytes. On failure, record a note and return ""."""
        try:
            with open(path, "rb") as file:
                content = file.read(bytes_max or READ_BYTES_MAX)
        except FileNotFoundError:
            if is_needed:
                self._note(f"{what}: {path} does not exist")
            return ""
        except (OSError, ValueError) as error:  # ValueError: a path with a NUL byte
            self._note(f"{what}: cannot read {path} ({_why(error)})")
            return ""
        if is_needed and not content.strip():
            self._note(f"{what}: {path} is empty")
        if len(content) == READ_BYTES_MAX:
            self._note(f"{what}: only the first {READ_BYTES_MAX // _MIB} MiB of {path} were read")
        return content.decode("utf-8", "replace")

    def _note(self, text: str) -> None:
        printable = "".join(char if char.isprintable() else "?" for char in text[:_NOTE_CHARS_MAX])
        if printable not in self.undetected:
            self.undetected.append(printable)


def _mib_of(meminfo: str, key: str) -> int | None:
    """Parse a line such as `[Node 0] MemTotal: 16384 kB` into MiB. Return None if it is missing or implausible."""
    match = re.search(rf"^(?:Node +[0-9]+ +)?{key}: +([0-9]{{1,18}}) kB$", meminfo, re.MULTILINE)
    mib = int(match[1]) // 1024 if match else MIB_MAX + 1
    return mib if mib <= MIB_MAX else None


def _number(text: str) -> int | None:
    """Parse an ASCII integer of at most 64 bits."""
    return int(text) if re.fullmatch(r"[0-9]{1,19}", text) else None


def _why(error: Exception) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or str(error)


def _shown(text: str) -> str:
    return repr(text.strip()[:60])


def _cgroup_v2_directories(mountinfo: str, cgroup: str) -> list[str]:
    mount = find_mount(mountinfo)
    path = own_path(cgroup)
    return _from_mount_down(*mount, path) if mount is not None and path is not None else []


def _memory_v1_directories(mountinfo: str, cgroup: str) -> list[str]:
    path = next((line.split(":", 2)[2] for line in cgroup.splitlines() if "memory" in _controllers(line)), None)
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split()
        kinds = after.split()
        if path and len(fields) >= 5 and len(kinds) >= 3 and kinds[0] == "cgroup" and "memory" in kinds[2].split(","):
            return _from_mount_down(fields[4], fields[3], path)
    return []


def _controllers(line: str) -> list[str]:
    words = line.split(":", 2)
    return words[1].split(",") if len(words) == 3 else []


def _from_mount_down(mount_point: str, root: str, path: str) -> list[str]:
    """Return the cgroup directories from the mount point down to this process's. A limit in any of them applies."""
    if len(path) > _PATH_CHARS_MAX or (root != "/" and path != root and not path.startswith(root + "/")):
        return [mount_point]  # a container that sees only its own cgroup
    below = path[len(root) :] if root != "/" else path
    directories = [mount_point]
    for name in below.split("/"):
        if name in ("", ".", ".."):
            continue
        directories.append(f"{directories[-1]}/{name}")
    return directories
