"""The program that tells llama.cpp which of Vulkan's devices a job has, against a stand-in for the loader."""

import ctypes
import struct

import pytest

from gpulayer.runtime.weights import vulkan_devices

NVIDIA, AMD = 0x10DE, 0x1002


class Loader:
    """Uses the structures as the Vulkan specification lays them out on a 64-bit host."""

    def __init__(self, vendors, create=0, enumerate_=0):
        self._vendors = vendors
        self._create = create
        self._enumerate = enumerate_
        self.vkCreateInstance = self._create_instance
        self.vkEnumeratePhysicalDevices = self._list
        self.vkGetPhysicalDeviceProperties2 = self._describe

    def _create_instance(self, request, _allocator, _instance):
        *fields, application = struct.unpack_from("IPIP", request.raw)
        assert fields == [1, 0, 0]
        assert struct.unpack("IPPIPII", ctypes.string_at(application, 48)) == (0, 0, 0, 0, 0, 0, 0x401000)
        return self._create

    def _list(self, _instance, count, handles):
        ctypes.cast(count, ctypes.POINTER(ctypes.c_uint32))[0] = len(self._vendors)
        for index in range(len(self._vendors)):
            handles[index] = index + 1
        return self._enumerate

    def _describe(self, handle, properties):
        _, ids = struct.unpack_from("IP", properties.raw)
        assert struct.unpack("IP", ctypes.string_at(ids, 16)) == (1000071004, 0)
        struct.pack_into("I", properties, 24, self._vendors[handle.value - 1])
        ctypes.memmove(ids + 16, bytes([0xA0 + handle.value]) * 16, 16)


def run(monkeypatch, loader, uuids, rocr=""):
    monkeypatch.setenv("GPULAYER_GPU_UUIDS", uuids)
    monkeypatch.setenv("ROCR_VISIBLE_DEVICES", rocr)
    with monkeypatch.context() as patch:
        patch.setattr(ctypes, "CDLL", lambda _: loader)
        vulkan_devices.main()


def test_nvidia_gpus_are_found_by_their_uuids(monkeypatch, capsys):
    run(monkeypatch, Loader([NVIDIA] * 3), f"GPU-{'A3' * 16},GPU-a1a1-{'a1' * 14}")
    assert capsys.readouterr().out == "0,2"


def test_a_job_with_all_amd_gpus_gets_them(monkeypatch, capsys):
    run(monkeypatch, Loader([NVIDIA, AMD]), "GPU-1", rocr="0")
    assert capsys.readouterr().out == "1"


@pytest.mark.parametrize(
    ("loader", "count"), [(Loader([AMD], create=-9), 0), (Loader([AMD], enumerate_=-3), 0), (Loader([AMD, AMD]), 2)]
)
def test_a_job_never_guesses_its_gpus(monkeypatch, loader, count):
    with pytest.raises(SystemExit, match=f"cannot identify this job's GPUs among Vulkan's {count} devices"):
        run(monkeypatch, loader, "GPU-1", rocr="0")
