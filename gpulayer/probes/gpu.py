"""Test the one GPU that this process was given. Run as `gpu.py cuda|rocm SECONDS`.

`gpu.py peers SECONDS` instead tests the copies between all of its NVIDIA GPUs. `gpu.py cuda|rocm SECONDS init` only
initializes the driver, which creates no context.

Each output line is a JSON object of facts, which core/diagnosis/gpu.py interprets. `step` is printed before each step,
so that a crash or a hang can be attributed. A failure is a fact too, and the exit code is then still 0.
"""

from __future__ import annotations

import ctypes
import errno
import json
import os
import socket
import sys
import threading
import time
from contextlib import suppress
from ctypes import byref, c_int, c_size_t, c_uint, c_void_p
from itertools import permutations

BYTES = 64 * 2**20
PEER_BYTES = 4 * 2**20
THREADS = 256
BLOCKS = 4
WORDS = THREADS * BLOCKS
COPIES = 3
TURN_SECONDS_MAX = 5.0
# Adds 1 to each word. The driver compiles it for any GPU since Maxwell.
PTX = b"""
.version 6.0
.target sm_50
.address_size 64
.visible .entry increment(.param .u64 words)
{
    .reg .u32 %block, %size, %thread, %index, %value;
    .reg .u64 %base, %offset, %address;
    ld.param.u64 %base, [words];
    cvta.to.global.u64 %base, %base;
    mov.u32 %block, %ctaid.x;
    mov.u32 %size, %ntid.x;
    mov.u32 %thread, %tid.x;
    mad.lo.u32 %index, %block, %size, %thread;
    mul.wide.u32 %offset, %index, 4;
    add.u64 %address, %base, %offset;
    ld.global.u32 %value, [%address];
    add.u32 %value, %value, 1;
    st.global.u32 [%address], %value;
    ret;
}
"""
_HIP_NAMES = ("libamdhip64.so", "libamdhip64.so.7", "libamdhip64.so.6", "libamdhip64.so.5")


class Failed(Exception):
    """The failure has been reported."""


def report(**facts: object) -> None:
    os.write(1, json.dumps(facts).encode() + b"\n")


class Cuda:
    """CUDA's driver API, whose library is part of the driver."""

    libraries: tuple[str, ...] = ("libcuda.so.1",)
    shared_files: tuple[str, ...] = ("/dev/nvidiactl", "/dev/nvidia-uvm")
    prefix = "cu"
    suffix = "_v2"

    def __init__(self) -> None:
        errors = []
        for name in self.libraries:
            try:
                self.library = ctypes.CDLL(name)
                return
            except OSError as error:
                errors.append(str(error))
        report(load_error=errors[0])
        raise Failed

    def call(self, name: str, *arguments: object) -> None:
        name = self.prefix + name
        if not hasattr(self.library, name):
            report(load_error=f"{self.libraries[0]} has no function {name}")
            raise Failed
        if code := getattr(self.library, name)(*arguments):
            report(call=name, code=code, code_name=self.name_of(code))
            raise Failed

    def name_of(self, code: int) -> str:
        name = ctypes.c_char_p()
        self.library.cuGetErrorName(code, byref(name))
        return (name.value or b"").decode(errors="replace")

    def uuid(self, device: c_int) -> str:
        # Only the second version tells a MIG instance from its GPU.
        uuid = ctypes.create_string_buffer(16)
        has_second = hasattr(self.library, "cuDeviceGetUuid_v2")
        self.call("DeviceGetUuid_v2" if has_second else "DeviceGetUuid", uuid, device)
        return uuid.raw.hex()

    def create_context(self, device: c_int) -> None:
        context = c_void_p()
        self.call("DevicePrimaryCtxRetain", byref(context), device)
        self.call("CtxSetCurrent", context)

    def allocate(self, on_host: c_void_p, on_device: c_void_p) -> None:
        self.call("MemAllocHost_v2", byref(on_host), c_size_t(BYTES))
        self.call("MemAlloc_v2", byref(on_device), c_size_t(BYTES))

    def run_kernel(self, words: c_void_p, before: list[int]) -> list[int]:
        """Change the first WORDS words on the device, and return what they should be now."""
        module = c_void_p()
        function = c_void_p()
        self.call("ModuleLoadData", byref(module), PTX)
        self.call("ModuleGetFunction", byref(function), module, b"increment")
        parameters = (c_void_p * 1)(ctypes.addressof(words))
        self.call("LaunchKernel", function, BLOCKS, 1, 1, THREADS, 1, 1, 0, None, parameters, None)
        self.call("CtxSynchronize")
        return [(word + 1) % 2**32 for word in before]


class Hip(Cuda):
    """AMD's runtime, which is part of ROCm."""

    libraries = (*_HIP_NAMES, *(f"/opt/rocm/lib/{name}" for name in _HIP_NAMES))
    shared_files = ("/dev/kfd",)
    prefix = "hip"
    suffix = ""

    def name_of(self, code: int) -> str:
        self.library.hipGetErrorName.restype = ctypes.c_char_p
        return str((self.library.hipGetErrorName(code) or b"").decode(errors="replace"))

    def uuid(self, device: c_int) -> str:
        uuid = ctypes.create_string_buffer(16)
        self.call("DeviceGetUuid", uuid, device)
        return uuid.value.decode(errors="replace")  # the 16 hex digits of ROCm's UUID, as text

    def create_context(self, device: c_int) -> None:
        self.call("SetDevice", device)

    def allocate(self, on_host: c_void_p, on_device: c_void_p) -> None:
        self.call("HostMalloc", byref(on_host), c_size_t(BYTES), 0)
        self.call("Malloc", byref(on_device), c_size_t(BYTES))

    def run_kernel(self, words: c_void_p, before: list[int]) -> list[int]:
        """Run the runtime's own fill kernel, because AMD has no portable format like PTX."""
        self.call("MemsetD32", words, 0x5A5A1234, c_size_t(WORDS))
        self.call("DeviceSynchronize")
        return [0x5A5A1234] * WORDS


def test(kind: type[Cuda], only_init: bool) -> None:
    report(assigned=os.environ.get("GPULAYER_GPU_UUIDS", ""))
    report(step="load", closed_files={path: why for path in kind.shared_files if (why := _why_closed(path))})
    api = kind()
    version = c_int()
    count = c_int()
    device = c_int()
    report(step="init")
    api.call("Init", 0)
    api.call("DriverGetVersion", byref(version))
    api.call("DeviceGetCount" if kind is Cuda else "GetDeviceCount", byref(count))
    report(version=version.value, visible=count.value)
    if only_init:
        report(step="done")
        return
    api.call("DeviceGet", byref(device), 0)
    report(step="context", uuid=api.uuid(device))
    api.create_context(device)

    report(step="memory")
    on_host = c_void_p()
    on_device = c_void_p()
    pattern = os.urandom(2**20 + 1) * (BYTES // 2**20)
    api.allocate(on_host, on_device)
    ctypes.memmove(on_host, pattern, BYTES)
    api.call(f"MemcpyHtoD{api.suffix}", on_device, on_host, c_size_t(BYTES))
    ctypes.memset(on_host, 0, BYTES)
    api.call(f"MemcpyDtoH{api.suffix}", on_host, on_device, c_size_t(BYTES))
    _expect(pattern.startswith(ctypes.string_at(on_host, BYTES)))

    report(step="kernel")
    words = (c_uint * WORDS).from_address(on_host.value or 0)
    wanted = api.run_kernel(on_device, list(words))
    api.call(f"MemcpyDtoH{api.suffix}", on_host, on_device, c_size_t(4 * WORDS))
    _expect(list(words) == wanted)

    report(step="copy")
    with _turn():
        seconds = []
        for _ in range(COPIES):
            began = time.perf_counter()
            api.call(f"MemcpyHtoD{api.suffix}", on_device, on_host, c_size_t(BYTES))
            seconds.append(time.perf_counter() - began)
    report(step="done", copy_bytes_per_second=BYTES / min(seconds))


class Peer:
    """A GPU with a context and a buffer."""

    def __init__(self, api: Cuda, ordinal: int) -> None:
        self.api = api
        self.ordinal = ordinal
        self.device = c_int()
        self.context = c_void_p()
        self.buffer = c_void_p()
        api.call("DeviceGet", byref(self.device), ordinal)
        api.call("DevicePrimaryCtxRetain", byref(self.context), self.device)
        self.call("MemAlloc_v2", byref(self.buffer), c_size_t(PEER_BYTES))

    def call(self, name: str, *arguments: object) -> None:
        """Call a function in this GPU's context, and wait for its work."""
        self.api.call("CtxSetCurrent", self.context)
        self.api.call(name, *arguments)
        self.api.call("CtxSynchronize")

    def copy_to(self, target: Peer) -> bool:
        """Check a copy of new data. Return whether it was direct, as NCCL's would be, and not through the host."""
        is_direct = c_int()
        self.api.call("DeviceCanAccessPeer", byref(is_direct), self.device, target.device)
        if is_direct:
            self.call("CtxEnablePeerAccess", target.context, 0)
        size = c_size_t(PEER_BYTES)
        sent = os.urandom(PEER_BYTES)
        received = ctypes.create_string_buffer(PEER_BYTES)
        self.call("MemcpyHtoD_v2", self.buffer, sent, size)
        self.call("MemcpyPeer", target.buffer, target.context, self.buffer, self.context, size)
        target.call("MemcpyDtoH_v2", received, target.buffer, size)
        _expect(received.raw == sent)
        if is_direct:  # a GPU on PCIe has at most eight peers at a time
            self.call("CtxDisablePeerAccess", target.context)
        return bool(is_direct)


def test_peers() -> None:
    report(step="init", assigned=os.environ.get("GPULAYER_GPU_UUIDS", ""))
    api = Cuda()
    count = c_int()
    api.call("Init", 0)
    api.call("DeviceGetCount", byref(count))
    report(step="context", visible=count.value)
    peers = [Peer(api, ordinal) for ordinal in range(count.value)]
    direct_copies = 0
    for source, target in permutations(peers, 2):
        report(step="peers", pair=[source.ordinal, target.ordinal])
        direct_copies += source.copy_to(target)
    report(step="done", direct_copies=direct_copies)


def _expect(is_right: bool) -> None:
    if not is_right:
        report(is_corrupt=True)
        raise Failed


def _why_closed(path: str) -> str:
    try:
        os.close(os.open(path, os.O_RDWR))
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, "?")
    return ""


def _turn() -> socket.socket:
    """Wait until no other test on this host is timing a copy, since GPUs share the bus. Containers see the name too."""
    turn = socket.socket(socket.AF_UNIX)
    until = time.monotonic() + TURN_SECONDS_MAX
    while time.monotonic() < until:
        with suppress(OSError):
            turn.bind("\0gpulayer-self-test")
            break
        time.sleep(0.005)
    return turn


def _give_up(seconds: float) -> None:
    report(hung_seconds=seconds)
    os._exit(0)


def main(kind: str, seconds: float, only_init: bool) -> None:
    watchdog = threading.Timer(seconds, _give_up, [seconds])
    watchdog.daemon = True
    watchdog.start()
    with suppress(Failed):
        if kind == "peers":
            test_peers()
        else:
            test(Cuda if kind == "cuda" else Hip, only_init)
    os._exit(0)  # a broken driver may hang in its exit handlers


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), sys.argv[3:] == ["init"])
