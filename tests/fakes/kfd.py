"""Provide a fake AMD driver: the sysfs files and device nodes of amdgpu's compute interface (KFD), under a directory.

kfd = FakeKfd(tmp_path)
gpu = kfd.add()                       # an Instinct MI210
daemon = Daemon(home, env=kfd.env())  # processes with this environment see it
"""

import atexit
import os
import secrets
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

MIB = 2**20


@dataclass(kw_only=True)
class FakeAmdGpu:
    uuid: str
    """The id that gpulayer should give it, unless its unique id is shared."""
    gpu_id: int
    bus_id: str
    node: Path
    card: Path
    render: Path


class FakeKfd:
    """A host with one CPU node. Ids and the PCI domain are random, so concurrent tests never lock the same device."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "fake-kfd"
        self.gpus: list[FakeAmdGpu] = []
        self._kfd = self.root / "sys/class/kfd/kfd"
        self._domain = secrets.randbelow(0xFFFF) + 1
        _write(self._kfd / "topology/nodes/0", gpu_id=0, properties=_properties(cpu_cores_count=64, simd_count=0))
        (self._kfd / "proc").mkdir()
        _write(self.root / "dev", kfd="")
        atexit.register(self.remove_locks)

    def env(self) -> dict[str, str]:
        return {"GPULAYER_TEST_HOST_ROOT": str(self.root)}

    def add(
        self,
        *,
        name: str = "AMD Instinct MI210",
        memory_mib: int = 65520,
        version: int = 90010,
        device_id: int = 0x740F,
        unique_id: int | None = None,
        partition_of: FakeAmdGpu | None = None,
    ) -> FakeAmdGpu:
        """Append a GPU. A consumer card has an empty `name`, and often a `unique_id` of 0."""
        number = len(self.gpus) + 1
        unique_id = secrets.randbits(56) + 1 if unique_id is None else unique_id
        bus = int(partition_of.bus_id.split(":")[1], 16) if partition_of else 0xC0 - number
        function = sum(gpu.card == partition_of.card for gpu in self.gpus) if partition_of else 0
        bus_id = f"{self._domain:04x}:{bus:02x}:00.0"
        gpu = FakeAmdGpu(
            uuid=f"GPU-{unique_id:016x}" if unique_id else f"AMD-{bus_id}",
            gpu_id=40000 + number,
            bus_id=bus_id,
            node=self._kfd / f"topology/nodes/{number}",
            card=self.root / "sys/bus/pci/devices" / bus_id,
            render=self.root / f"dev/dri/renderD{127 + number}",
        )
        properties = _properties(
            cpu_cores_count=0,
            simd_count=416,
            gfx_target_version=version,
            vendor_id=0x1002,
            device_id=device_id,
            location_id=bus << 8 | function,
            domain=self._domain,
            drm_render_minor=127 + number,
            local_mem_size=0,
            unique_id=unique_id,
        )
        _write(gpu.render.parent, **{gpu.render.name: ""})
        _write(gpu.card, vendor="0x1002", revision="0xc8", numa_node=1, product_name=name, **{"class": "0x038000"})
        _write(gpu.card, gpu_busy_percent=0, mem_info_vram_used=10 * MIB)
        (gpu.card / "drm" / gpu.render.name).mkdir(parents=True)
        _write(gpu.node / "mem_banks/0", properties=_properties(heap_type=1, size_in_bytes=memory_mib * MIB))
        _write(gpu.node, gpu_id=gpu.gpu_id, name="ip discovery", properties=properties)
        self.gpus.append(gpu)
        return gpu

    def adopt(self, topology: Path) -> None:
        """Take a recorded topology, move it to this fake's PCI domain, and add its device files."""
        shutil.copytree(topology, self._kfd / "topology", dirs_exist_ok=True)
        for node in (self._kfd / "topology/nodes").iterdir():
            if not (gpu_id := int((node / "gpu_id").read_text())):
                continue
            lines = (node / "properties").read_text().splitlines()
            values = {name: int(value) for name, value in map(str.split, lines)}
            values["domain"] += self._domain
            _write(node, properties=_properties(**values))
            slot = f"{values['domain']:04x}:{values['location_id'] >> 8:02x}:00"
            render = self.root / f"dev/dri/renderD{values['drm_render_minor']}"
            _write(render.parent, **{render.name: ""})
            card = self.root / f"sys/bus/pci/devices/{slot}.0"
            uuid = f"AMD-{slot}.{values['location_id'] & 7}"
            self.gpus.append(
                FakeAmdGpu(uuid=uuid, gpu_id=gpu_id, bus_id=card.name, node=node, card=card, render=render)
            )

    def start_process(self, pid: int, used_mib: Mapping[int, int], *, queue_on: int | None = None) -> None:
        """List a process, with its memory by GPU index. As in the kernel, it has a counter for every GPU."""
        counters = {f"vram_{gpu.gpu_id}": used_mib.get(index, 0) * MIB for index, gpu in enumerate(self.gpus)}
        _write(self._kfd / f"proc/{pid}", **counters)
        if queue_on is not None:
            _write(self._kfd / f"proc/{pid}/queues/0", gpuid=self.gpus[queue_on].gpu_id)

    def end_process(self, pid: int) -> None:
        shutil.rmtree(self._kfd / f"proc/{pid}")

    def remove_locks(self) -> None:
        for gpu in self.gpus:
            for place in ("/run/lock", "/dev/shm"):
                Path(place, f"gpulayer-{quote(gpu.uuid, safe='')}.lock").unlink(missing_ok=True)


@contextmanager
def hanging(file: Path) -> Iterator[None]:
    """Make reads of a file block until the context ends, by replacing it with a FIFO."""
    fifo, saved = file.with_suffix(".fifo"), file.with_suffix(".saved")
    os.link(file, saved)
    os.mkfifo(fifo)
    writer = os.open(fifo, os.O_RDWR)
    fifo.replace(file)
    try:
        yield
    finally:
        saved.replace(file)
        os.write(writer, file.read_bytes())
        os.close(writer)


def _properties(**values: int) -> str:
    return "\n".join(f"{name} {value}" for name, value in values.items())


def _write(directory: Path, /, **files: object) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name).write_text(f"{content}\n")
