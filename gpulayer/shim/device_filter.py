"""Deny the processes of a cgroup (v2) some character devices, with an eBPF program (decision 0050).

Opening or creating a denied device fails with EPERM, by whatever path. The program lasts as long as the cgroup, and
attaching another one replaces it.
"""

import ctypes
import errno
import os
import struct
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from gpulayer.shim import linux

_SYS_BPF = {"x86_64": 321, "aarch64": 280, "riscv64": 280, "ppc64le": 361}.get(os.uname().machine)
_PROG_LOAD = 5
_PROG_ATTACH = 8
_PROG_TYPE_CGROUP_DEVICE = 15
_ATTACH_TYPE_CGROUP_DEVICE = 6
_CHARACTER_DEVICE = 2
# Opcodes. All but the load take an immediate operand.
_LOAD_WORD, _AND, _MOVE, _EXIT = 0x61, 0x57, 0xB7, 0x95
_SKIP_IF_EQUAL = 0x15
_SKIP_IF_UNEQUAL = 0x55
_SKIP_IF_LESS = 0xA5
_SKIP_IF_GREATER = 0x25
# Registers. The program gets a `bpf_cgroup_dev_ctx`, and returns 1 to allow the access.
_RESULT, _CONTEXT, _TYPE, _MAJOR, _MINOR = range(5)


class DeviceRange(NamedTuple):
    """The devices with one major number, and a minor number from `first` to `last`."""

    major: int
    first: int
    last: int


def parse(ranges: Iterable[Any]) -> tuple[DeviceRange, ...]:
    return tuple(DeviceRange(*map(int, each)) for each in ranges)


def attach(cgroup: str | None, denied: Sequence[DeviceRange]) -> None:
    """Raises OSError."""
    if cgroup is None:
        raise OSError(errno.ENOTSUP, "GPU isolation needs a cgroup, and the replica has none")
    code = ctypes.create_string_buffer(_program(denied))
    licence = ctypes.create_string_buffer(b"")
    addresses = ctypes.addressof(code), ctypes.addressof(licence)
    opened = []
    try:
        opened.append(os.open(cgroup, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        opened.append(_bpf(_PROG_LOAD, struct.pack("=IIQQ", _PROG_TYPE_CGROUP_DEVICE, len(code) // 8, *addresses)))
        _bpf(_PROG_ATTACH, struct.pack("=IIII", *opened, _ATTACH_TYPE_CGROUP_DEVICE, 0))
    except OSError as error:
        raise OSError(error.errno, f"cannot attach the device filter for GPU isolation: {error.strerror}") from None
    finally:
        for fd in opened:
            os.close(fd)


def _program(denied: Sequence[DeviceRange]) -> bytes:
    code = [
        *(_instruction(_LOAD_WORD, _TYPE + field, source=_CONTEXT, offset=4 * field) for field in range(3)),
        _instruction(_AND, _TYPE, value=0xFFFF),  # the upper half has the kind of access
        _instruction(_MOVE, _RESULT, value=1),
        _instruction(_SKIP_IF_EQUAL, _TYPE, offset=1, value=_CHARACTER_DEVICE),
        _instruction(_EXIT),
    ]
    for each in denied:
        code += [
            _instruction(_SKIP_IF_UNEQUAL, _MAJOR, offset=4, value=each.major),
            _instruction(_SKIP_IF_LESS, _MINOR, offset=3, value=each.first),
            _instruction(_SKIP_IF_GREATER, _MINOR, offset=2, value=each.last),
            _instruction(_MOVE, _RESULT, value=0),
            _instruction(_EXIT),
        ]
    return b"".join((*code, _instruction(_EXIT)))


def _instruction(opcode: int, target: int = 0, *, source: int = 0, offset: int = 0, value: int = 0) -> bytes:
    return struct.pack("<BBhi", opcode, source << 4 | target, offset, value)


def _bpf(command: int, attributes: bytes) -> int:
    if _SYS_BPF is None:
        raise OSError(errno.ENOSYS, "this architecture is not supported")
    buffer = ctypes.create_string_buffer(attributes)
    return linux.syscall(_SYS_BPF, command, ctypes.addressof(buffer), len(attributes))
