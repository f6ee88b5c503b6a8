"""The checks of `gpulayer doctor`. Each returns findings, with the fix for every problem.

A *finding* has the check's name, a status, a sentence and a hint. For example, if a firewall drops UDP, `check_network`
returns an error that names the peers and the port to open. The checks do not depend on each other.
"""

import ctypes
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from gpulayer.core.diagnosis.network import LOCKED_BYTES_MIN
from gpulayer.model.nodes.finding import NAMES_MAX, Finding, some_names
from gpulayer.model.reasons.nodes import address_lost
from gpulayer.model.units import counted, format_duration, format_size
from gpulayer.runtime.accelerators import device_files, nvml
from gpulayer.runtime.accelerators.survey import Survey
from gpulayer.runtime.host.detect import Host
from gpulayer.runtime.host.environments import should_have_cgroups
from gpulayer.runtime.process import account_lookup, cgroups

# Three descriptors per replica, and a few for each peer and client.
OPEN_FILES_MIN = 4096
# A PyTorch job with data loaders has hundreds of threads per GPU.
TASKS_MIN = 8192
DISK_FREE_MIB_ADVISED = 1024
CLOCK_OFFSET_SECONDS_MAX = 2.0
NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "lustre", "gpfs", "beegfs", "ceph", "wekafs", "9p"})
_TIME_ERROR = 5  # adjtimex(2): the clock is not synchronized
_USE_THE_UNIT = "run the daemon with `gpulayer systemd --now`, whose unit sets"
_SYNCHRONIZE = "synchronize the clocks, for example with `timedatectl set-ntp true`"


def check_driver(found: Survey, root: str | None = None) -> Iterator[Finding]:
    for text in found.undetected:
        if found.gpu_detect == "error":
            yield Finding("driver", "error", text, "repair the driver; `gpulayer resources detect` shows the details")
        elif any(each.device.source != "declared" for each in found.devices):
            yield Finding("driver", "warning", text, "see `gpulayer resources detect`")
    for each in found.devices:
        if each.state == "unhealthy":
            hint = "see `dmesg`; reset the GPU, or list it in devices.exclude"
            yield Finding("driver", "error", f"{each.device.uuid} is unhealthy: {each.why_not}", hint)
    usable = [each for each in found.devices if each.state in ("usable", "in_use")]
    if usable:
        versions = "".join(f", {name} {version}" for name, version in found.drivers)
        yield Finding("driver", "ok", f"{counted(len(usable), 'GPU')}{versions}")
    elif found.gpu_detect == "error":
        return
    elif not found.devices and not _has_signs_of_a_gpu(root):
        yield Finding("driver", "skipped", "this host has no NVIDIA or AMD GPU, so only CPU jobs can run")
    else:
        reasons = sorted({each.why_not for each in found.devices}) or found.undetected
        hint = "see `gpulayer resources detect`" if found.devices else "if it has GPUs, install their driver"
        yield Finding("driver", "warning", "; ".join(("no usable GPU, so only CPU jobs can run", *reasons)), hint)


def _has_signs_of_a_gpu(root: str | None) -> bool:
    return nvml.driver_is_likely(root=root) or any(gpu.vendor != "intel" for gpu in nvml.pci_gpus(root=root))


def check_fabric_manager(proc: Path = Path("/proc")) -> Iterator[Finding]:
    """Check an NVSwitch host. Before the H100, the driver reports healthy GPUs although CUDA cannot start."""
    # The kernel cuts a process name to 15 characters.
    if any(proc.glob("driver/nvidia-nvswitch/devices/*")) and not any(
        _read(f"{proc}/{pid}/comm").startswith("nv-fabricmanage") for pid in os.listdir(proc) if pid.isdigit()
    ):
        text = "this host has NVSwitches, but no fabric manager is visible; CUDA cannot start without one"
        yield Finding("driver", "warning", text, "run on the host: systemctl enable --now nvidia-fabricmanager")


def check_uvm(root: Path) -> Iterator[Finding]:
    if device_files.lacks_uvm(root):
        text = "/dev/nvidia-uvm is missing, so CUDA fails in a job that has an account or a container"
        yield Finding(
            "driver", "warning", text, "a root daemon creates it; otherwise run: sudo nvidia-modprobe -u -c 0"
        )


def check_isolation(mode: cgroups.CgroupMode) -> Iterator[Finding]:
    if error := device_files.isolation_error(mode):
        yield Finding("cgroups", "error", f"gpu_isolation is on, but {error}", device_files.ISOLATION_HINT)
    else:
        yield Finding("cgroups", "ok", "each replica can open only its own GPUs")


def check_cgroups(pid: int, mode: cgroups.CgroupMode) -> Iterator[Finding]:
    """Check the cgroup of the process `pid`."""
    base = cgroups.prepare(f"gpulayer-doctor-{os.getpid()}", mode=mode, own=_read(f"/proc/{pid}/cgroup"))
    if isinstance(base, cgroups.CgroupBase):
        yield Finding("cgroups", "ok", "each replica gets a cgroup")
    elif mode == "off":
        yield Finding("cgroups", "skipped", base.reason)
    elif not should_have_cgroups(pid):
        text = "jobs are tracked by process ancestry, and their memory and CPUs cannot be limited"
        yield Finding("cgroups", "skipped", text, "if you need limits, run: gpulayer systemd --user --now")
    else:
        text = f"replicas get no cgroup, so a process that detaches itself may survive its job ({base.reason})"
        yield Finding("cgroups", "warning", text, f"mount cgroup v2, and {_USE_THE_UNIT} Delegate=yes")


def check_accounts(settings: account_lookup.AccountSettings, dev: Path = Path("/dev")) -> Iterator[Finding]:
    """Check the accounts that jobs run as, with the rights of this process."""
    if error := account_lookup.switch_error():
        hint = "run the daemon as root, with `sudo gpulayer systemd --now`"
        if settings.run_as:
            yield Finding("accounts", "error", f"jobs cannot start as {settings.run_as}: {error}", hint)
        else:
            yield Finding("accounts", "skipped", f"this node takes no jobs of the role user: {error}")
        return
    for key, jobs in (("run_as", "the roles admin and submit"), ("fallback_account", "users without an account")):
        try:
            if key == "run_as":
                account = account_lookup.account_of(None, settings)
            elif settings.fallback_account:
                account = account_lookup.fallback_account(settings)
            else:
                continue
        except account_lookup.NoAccount as problem:
            yield Finding("accounts", "error", f"supervision.{key}: {problem}", "create it, or name another account")
            continue
        if account is None:
            hint = "to change that: sudo gpulayer systemd --now --run-as gpulayer-jobs"
            yield Finding("accounts", "ok", "jobs of admins run as root, and the role submit cannot run any", hint)
        elif closed := [path for path in _gpu_files(dev) if not _may_use(path, account.groups)]:
            hint = f"add it to the group of that file, video or render: usermod -aG GROUP {account.name}"
            yield Finding("accounts", "warning", f"{account.name} cannot open {closed[0]}", hint)
        else:
            yield Finding("accounts", "ok", f"jobs of {jobs} run as {account.name}")


def _gpu_files(dev: Path) -> list[Path]:
    return [*dev.glob("nvidiactl"), *dev.glob("nvidia[0-9]*"), *dev.glob("kfd")]


def _may_use(device: Path, groups: tuple[int, ...]) -> bool:
    found = device.stat()
    return found.st_mode >> (3 if found.st_gid in groups else 0) & 0o6 == 0o6


def check_limits(pid: int, root: Path = Path("/")) -> Iterator[Finding]:
    """Check the limits of the process `pid`, which replicas inherit."""
    files = _limit(pid, "open files")[1]  # the daemon raises its soft limit
    locked = _limit(pid, "locked memory")[0]
    tasks = _tasks_max(pid)
    problems = []
    if files < OPEN_FILES_MIN:
        problems.append((f"only {files:.0f} files can be open", "LimitNOFILE"))
    if locked < LOCKED_BYTES_MIN and device_files.rdma_files(root):
        text = f"only {locked / 2**20:.3g}MiB of memory can be locked, too little for NCCL over InfiniBand"
        problems.append((text, "LimitMEMLOCK"))
    if tasks < TASKS_MIN:
        problems.append((f"all jobs together can have only {tasks:.0f} processes and threads", "TasksMax"))
    is_unit = "/gpulayer.service" in _read(f"/proc/{pid}/cgroup")
    for text, setting in problems:
        outer = f"the unit's {setting} is capped by the container, or for a user by user@.service; raise it there"
        yield Finding("limits", "warning", text, outer if is_unit else f"{_USE_THE_UNIT} {setting}")
    if not problems:
        yield Finding("limits", "ok", "open files, locked memory and tasks are sufficient")


def _limit(pid: int, name: str) -> list[float]:
    """Return the soft and the hard limit; infinite if there is none or it cannot be read."""
    values = _read(f"/proc/{pid}/limits").partition(f"Max {name}")[2].split()[:2] or ["", ""]
    return [float(value if value.isdigit() else "inf") for value in values]


def _tasks_max(pid: int) -> float:
    """Return the lowest `pids.max` of the process's cgroup and its ancestors, in cgroup v1 or v2."""
    lowest = float("inf")
    for line in _read(f"/proc/{pid}/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers in ("", "pids"):
            for directory in (Path(path), *Path(path).parents):
                with suppress(ValueError):  # "max", or no such file
                    lowest = min(lowest, int(_read(f"/sys/fs/cgroup/{controllers}{directory}/pids.max")))
    return lowest


def check_disk(host: Host, free_min_mib: int) -> Iterator[Finding]:
    path = host.disk_path
    elsewhere = "choose a directory on a local disk with --data-dir"
    kind = file_system_of(os.path.realpath(path), _read("/proc/self/mountinfo"))
    text = f"{format_size(host.disk_free_mib)} free at {path} ({kind})"
    if not os.path.isdir(path) or not os.access(path, os.W_OK):
        hint = f"run this command as the daemon's user, or {elsewhere}"
        yield Finding("disk", "error", f"{path} is not a directory that this user can write", hint)
    elif host.disk_free_mib < max(free_min_mib, DISK_FREE_MIB_ADVISED):
        is_full = host.disk_free_mib < free_min_mib
        hint = f"free some space; below {format_size(free_min_mib)}, the node gets no new replicas"
        yield Finding("disk", "error" if is_full else "warning", text, hint)
    elif kind in NETWORK_FILE_SYSTEMS or kind.startswith("fuse."):
        yield Finding("disk", "warning", f"{text}: the daemon needs reliable locks and a fast fsync", elsewhere)
    elif kind in ("tmpfs", "ramfs"):
        yield Finding("disk", "warning", f"{text}: a reboot erases the node and its jobs", elsewhere)
    else:
        yield Finding("disk", "ok", text)


def file_system_of(path: str, mountinfo: str) -> str:
    """Return the type of the file system that holds `path`."""
    kind = "unknown"
    longest = 0
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        point = cgroups.unescaped(before.split()[4])
        if len(point) >= longest and Path(path).is_relative_to(point):  # a later mount hides an earlier one
            kind = after.split()[0]
            longest = len(point)
    return kind


def check_clock(peers: list[Mapping[str, Any]]) -> Iterator[Finding]:
    """Compare the clock with those of `peers`. Without any, ask the kernel whether it is synchronized."""
    offsets = {peer["node"]: peer["clock_offset_seconds"] for peer in peers if peer["clock_offset_seconds"] is not None}
    if offsets:
        node, offset = max(offsets.items(), key=lambda item: abs(item[1]))
        if abs(offset) <= CLOCK_OFFSET_SECONDS_MAX:
            yield Finding("clock", "ok", f"agrees with {counted(len(offsets), 'other node')}")
        else:
            text = f"{format_duration(round(abs(offset)))} {'behind' if offset > 0 else 'ahead of'} the clock of {node}"
            yield Finding("clock", "warning", text, _SYNCHRONIZE)
        return
    # A zeroed `struct timex` only reads the state.
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))
    if state < 0:
        yield Finding("clock", "skipped", "the kernel does not report whether the clock is synchronized")
    elif state == _TIME_ERROR:
        yield Finding("clock", "warning", "not synchronized; a host that is a day behind cannot join", _SYNCHRONIZE)
    else:
        yield Finding("clock", "ok", "synchronized")


def is_alone_on_loopback(report: Mapping[str, Any]) -> bool:
    """Return whether the node that has answered POST /v1/connectivity has no peer, and no other host can join it."""
    address: str = report["address"] or ""
    return not report["peers"] and address.startswith(("127.", "[::1]"))


def check_network(report: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]] = ()) -> Iterator[Finding]:
    """Interpret the response of POST /v1/connectivity, beside that of GET /v1/nodes."""
    address = report["address"] or ""
    peers = report["peers"]
    # Every test with a node that has lost its address fails, whatever the firewalls allow.
    lost = {each["name"]: each for each in nodes if "address_lost" in each["conditions"]}
    if lost and report["node"] in lost:
        why = address_lost(report["node"], lost[report["node"]]["address"])
        yield Finding("network", "error", why.text, why.hint)
        return
    for name, node in list(lost.items())[:NAMES_MAX]:
        why = address_lost(name, node["address"])
        yield Finding("network", "warning", why.text, why.hint)
    if not peers:
        hint = "start it with --bind to let other hosts join" if is_alone_on_loopback(report) else None
        yield Finding("network", "skipped", "the cluster has no other node", hint)
    switched_off = {each["name"] for each in nodes if "shut_down" in each["conditions"]}
    peers = [peer for peer in peers if peer["node"] not in {*lost, *switched_off}]
    port = address.rpartition(":")[2]
    yield from _reachability(peers, address, port, report["service_ports"])
    yield from _untested(peers, port)


def _reachability(peers: Sequence[Mapping[str, Any]], address: str, port: str, service_ports: str) -> Iterator[Finding]:
    """Report for each of this host's ports whether the peers that have tested it can reach it."""
    targets = {
        "peer_tcp": (f"the peer port {address} over TCP", f"TCP port {port}"),
        "peer_udp": (f"the peer port {address} over UDP", f"UDP port {port}"),
        "service_ports": ("the service ports", f"TCP ports {service_ports}"),
    }
    for key, (target, rule) in targets.items():
        tested = [peer for peer in peers if peer[key] is not None]
        if failed := [peer["node"] for peer in tested if not peer[key]]:
            hint = f"allow {rule} from the other hosts, in this host's firewall and in any security group"
            yield Finding("network", "error", f"{some_names(failed)} cannot reach {target}", hint)
        elif tested:
            yield Finding("network", "ok", f"{counted(len(tested), 'node')} can reach {target}")


def _untested(peers: Sequence[Mapping[str, Any]], port: str) -> Iterator[Finding]:
    """Report the peers that could not run the test. That does not show whose fault it is, so it is only a warning."""
    untested = [peer for peer in peers if peer["error"]]
    for peer in untested[:NAMES_MAX]:
        hint = f"see `gpulayer node status {peer['node']}`; TCP and UDP port {port} must be open on both hosts"
        yield Finding("network", "warning", f"{peer['node']} could not run the test: {peer['error']}", hint)
    if others := [peer["node"] for peer in untested[NAMES_MAX:]]:
        yield Finding("network", "warning", f"{some_names(others)} could not run it either")


def _read(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""
