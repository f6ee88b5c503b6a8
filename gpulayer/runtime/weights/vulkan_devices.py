"""Print the indices that Vulkan gives to this job's GPUs. It runs inside the job, with only the standard library."""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from typing import NamedTuple

DEVICES_MAX = 64
_AMD = 0x1002
_VERSION_1_1 = 1 << 22 | 1 << 12
# Values of VkStructureType.
_APPLICATION_INFO = 0
_INSTANCE_CREATE_INFO = 1
_PROPERTIES_2 = 1000059001
_ID_PROPERTIES = 1000071004


class Device(NamedTuple):
    vendor: int
    uuid: str


def _structure(layout: str, *values: int) -> ctypes.Array[ctypes.c_char]:
    """Return a structure that begins with these fields, and has room for all others."""
    return ctypes.create_string_buffer(struct.pack(layout, *values), 2048)


def list_devices() -> list[Device]:
    vulkan = ctypes.CDLL("libvulkan.so.1")
    application = _structure("IPPIPII", _APPLICATION_INFO, 0, 0, 0, 0, 0, _VERSION_1_1)
    request = _structure("IPIP", _INSTANCE_CREATE_INFO, 0, 0, ctypes.addressof(application))
    instance = ctypes.c_void_p()
    if vulkan.vkCreateInstance(request, None, ctypes.byref(instance)) < 0:
        return []
    count = ctypes.c_uint32(DEVICES_MAX)
    handles = (ctypes.c_void_p * DEVICES_MAX)()
    if vulkan.vkEnumeratePhysicalDevices(instance, ctypes.byref(count), handles) < 0:
        return []
    devices = []
    for handle in handles[: count.value]:
        ids = _structure("IP", _ID_PROPERTIES, 0)
        properties = _structure("IP", _PROPERTIES_2, ctypes.addressof(ids))
        vulkan.vkGetPhysicalDeviceProperties2(ctypes.c_void_p(handle), properties)
        *_, vendor = struct.unpack_from("IPIII", properties.raw)
        *_, uuid = struct.unpack_from("IP16s", ids.raw)
        devices.append(Device(vendor, uuid.hex()))
    return devices


def indices_of(assigned: list[str], devices: list[Device], *, is_amd: bool) -> list[int]:
    """Return nothing unless every assigned GPU is identified. A GPU with two drivers is listed twice."""
    listed = [device.uuid for device in devices]
    if is_amd:
        # AMD's UUIDs differ between Vulkan and ROCm, so only a job that has all the cards can know its own.
        wanted = {device.uuid for device in devices if device.vendor == _AMD}
    else:
        wanted = {uuid.removeprefix("GPU-").replace("-", "").lower() for uuid in assigned}
    indices = sorted(listed.index(uuid) for uuid in wanted if uuid in listed)
    return indices if len(indices) == len(assigned) else []


def main() -> None:
    assigned = os.environ["GPULAYER_GPU_UUIDS"].split(",")
    devices = list_devices()
    indices = indices_of(assigned, devices, is_amd=bool(os.environ.get("ROCR_VISIBLE_DEVICES")))
    if not indices:
        sys.exit(
            f"error: cannot identify this job's GPUs among Vulkan's {len(devices)} devices; "
            "check the driver with vulkaninfo --summary, or serve with --engine llama.cpp:image or --gpus 0"
        )
    sys.stdout.write(",".join(map(str, indices)))


if __name__ == "__main__":
    main()
