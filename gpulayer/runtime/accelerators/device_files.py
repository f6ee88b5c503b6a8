"""Find the GPUs' device files for isolation and for containers, and create NVIDIA's /dev/nvidia-uvm. Blocks briefly."""

import errno
import os
import re
import stat
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from gpulayer.model.nodes.inventory import DeviceReading
from gpulayer.runtime.process import cgroups
from gpulayer.shim import device_filter, tree
from gpulayer.shim.device_filter import DeviceRange

NVIDIA_MAJOR = 195
DRM_MAJOR = 226
# The minors above it are nvidia-modeset and nvidiactl, which every CUDA program needs.
NVIDIA_MINOR_MAX = 253
MINOR_MAX = 2**20 - 1
MODPROBE_SECONDS_MAX = 10.0
ISOLATION_HINT = "run the daemon as root on a host with cgroup v2, with `sudo gpulayer systemd --now`, or turn it off"
_UVM_FILES = ("dev/nvidia-uvm", "dev/nvidia-uvm-tools")  # by minor number


def denied_ranges(root: Path, held: Sequence[DeviceReading]) -> list[DeviceRange]:
    """Return all GPU device files except those of `held`. This covers GPUs that appear later. Raises OSError."""
    guarded = [DeviceRange(NVIDIA_MAJOR, 0, NVIDIA_MINOR_MAX), DeviceRange(DRM_MAJOR, 0, MINOR_MAX)]
    if (major := _major_of(root, "nvidia-caps")) is not None:
        guarded.append(DeviceRange(major, 0, MINOR_MAX))
    allowed = {number for device in held for number in _numbers_of(root, device)}
    return [part for each in guarded for part in _without(each, allowed)]


def nvidia_files(root: Path, device: DeviceReading) -> list[str]:
    """Return the existing device files that a CUDA program needs for a GPU or a MIG instance."""
    names = ["dev/nvidiactl", *_UVM_FILES, f"dev/nvidia{device.minor}"]
    with suppress(OSError):  # it is no MIG instance
        names += (f"dev/nvidia-caps/nvidia-cap{minor}" for _, minor in _capabilities_of(root, device))
    return [str(root / name) for name in names if os.path.exists(root / name)]


def rdma_files(root: Path) -> list[str]:
    """Return the device files for RDMA traffic. The others in that directory manage the fabric."""
    return sorted(str(path) for name in ("uverbs*", "rdma_cm") for path in (root / "dev/infiniband").glob(name))


def isolation_error(mode: cgroups.CgroupMode) -> str:
    """Return why this process cannot isolate GPUs, or "" if it can."""
    if os.geteuid():
        return "the daemon does not run as root"
    base = cgroups.prepare(f"gpulayer-isolation-{os.getpid()}", mode=mode)
    if isinstance(base, cgroups.Unavailable):
        return f"replicas get no cgroup ({base.reason})"
    try:
        device_filter.attach(base.make("trial"), [DeviceRange(NVIDIA_MAJOR, 0, 0)])
    except OSError as error:
        return str(error.strerror)
    finally:
        tree.remove_cgroup(base.path)
    return ""


def lacks_uvm(root: Path) -> bool:
    """Return whether NVIDIA's kernel module is loaded, but the device file that CUDA needs is missing."""
    return os.path.exists(root / "proc/driver/nvidia/version") and not os.path.exists(root / _UVM_FILES[0])


def create_uvm(root: Path) -> None:
    """Load the module nvidia-uvm and create its files, as root. Raises OSError or SubprocessError.

    CUDA would leave that to the setuid program nvidia-modprobe, which a job with no_new_privs cannot use.
    """
    if _major_of(root, "nvidia-uvm") is None:
        path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
        subprocess.run(
            ["modprobe", "nvidia-uvm"],
            env={"PATH": path},
            capture_output=True,
            timeout=MODPROBE_SECONDS_MAX,
            check=True,
        )
    if (major := _major_of(root, "nvidia-uvm")) is None:
        raise OSError(errno.ENODEV, "/proc/devices does not list nvidia-uvm")
    for minor, name in enumerate(_UVM_FILES):
        with suppress(FileExistsError):  # udev was faster
            os.mknod(root / name, stat.S_IFCHR, os.makedev(major, minor))
            os.chmod(root / name, 0o666)


def _numbers_of(root: Path, device: DeviceReading) -> Iterator[tuple[int, int]]:
    if device.minor is None:
        raise OSError(errno.ENODEV, f"the driver does not report the device file of {device.uuid}")
    if device.kind == "rocm":
        yield DRM_MAJOR, device.minor
        return
    yield NVIDIA_MAJOR, device.minor
    if device.parent:
        yield from _capabilities_of(root, device)
        return
    for path in (root / "sys/bus/pci/devices" / device.pci_bus_id).glob("drm/*/dev"):  # for EGL and Vulkan
        if found := re.fullmatch(rb"(\d+):(\d+)\n", tree.read(str(path))):
            yield int(found[1]), int(found[2])


def _capabilities_of(root: Path, device: DeviceReading) -> Iterator[tuple[int, int]]:
    """Yield the two files in /dev/nvidia-caps that give access to a MIG instance."""
    major = _major_of(root, "nvidia-caps")
    table = (root / "proc/driver/nvidia-caps/mig-minors").read_text()
    gpu_instance, compute_instance = device.mig_ids or (None, None)
    for name in (f"gi{gpu_instance}", f"gi{gpu_instance}/ci{compute_instance}"):
        if major is None or not (found := re.search(rf"^gpu{device.minor}/{name}/access (\d+)$", table, re.MULTILINE)):
            raise OSError(errno.ENODEV, f"the driver does not report the capability files of {device.uuid}")
        yield major, int(found[1])


def _major_of(root: Path, driver: str) -> int | None:
    listed = os.fsdecode(tree.read(str(root / "proc/devices"))).partition("Block devices:")[0]
    return int(found[1]) if (found := re.search(rf"^ *(\d+) {driver}$", listed, re.MULTILINE)) else None


def _without(whole: DeviceRange, numbers: Iterable[tuple[int, int]]) -> Iterator[DeviceRange]:
    first = whole.first
    for gap in (*sorted(minor for major, minor in numbers if major == whole.major), whole.last + 1):
        if first < gap:
            yield DeviceRange(whole.major, first, gap - 1)
        first = gap + 1
