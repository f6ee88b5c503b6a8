"""When a driver error counts against a GPU by comparison."""

import pytest
from msgspec.structs import replace

from gpulayer.core.diagnosis import comparison
from gpulayer.core.diagnosis.gpu import GpuFacts
from gpulayer.model.nodes.inventory import DeviceProcess, DeviceReading

ERROR = GpuFacts(step="context", call="cuDevicePrimaryCtxRetain", code=46, code_name="CUDA_ERROR_DEVICE_UNAVAILABLE")
GPU = DeviceReading(index=0, memory_mib=24576, memory_used_mib=300, processes=())
BUSY = {"processes": (DeviceProcess(pid=7),)}


@pytest.mark.parametrize(
    ("error", "gpu", "counts"),
    [
        ({}, {}, True),
        ({"code": 12345, "code_name": ""}, {}, True),
        ({"step": "kernel"}, {"is_exclusive": True}, True),
        ({}, {"is_exclusive": True}, False),
        ({}, {"memory_used_mib": 24000}, False),
        ({}, {"memory_used_mib": 23400}, False),  # the driver has reserved a part of the rest
        ({"code": 0}, {}, False),
        ({"code_name": "CUDA_ERROR_OUT_OF_MEMORY"}, {}, False),
        ({"code_name": "CUDA_ERROR_MPS_SERVER_NOT_READY"}, {}, False),
        ({"code_name": "CUDA_ERROR_INVALID_PTX"}, {}, False),
        ({"code_name": "CUDA_ERROR_JIT_COMPILER_NOT_FOUND"}, {}, False),
        ({"code_name": "CUDA_ERROR_STUB_LIBRARY"}, {}, False),
        ({"code_name": "hipErrorNoBinaryForGpu"}, {}, False),
        ({"closed_files": {"/dev/nvidiactl": "EACCES"}}, {}, False),
    ],
)
def test_an_error_with_an_excuse_does_not_count(error, gpu, counts):
    assert comparison.is_unexcused_error(replace(ERROR, **error), replace(GPU, **gpu)) == counts


@pytest.mark.parametrize(("second", "repeats"), [({}, True), ({"code": 0}, False), ({"call": "cuInit"}, False)])
def test_the_same_error_must_repeat(second, repeats):
    assert comparison.is_same_error(ERROR, replace(ERROR, **second)) == repeats


@pytest.mark.parametrize(
    ("gpu", "other", "compares"),
    [
        ({}, {"compute_capability": "8.6"}, True),
        ({"parent": "GPU-a"}, {"parent": "GPU-b"}, True),
        ({"parent": "GPU-a"}, {}, False),
        ({}, {"kind": "rocm"}, False),
        ({"kind": "rocm"}, {"kind": "rocm", "compute_capability": "gfx942"}, False),
    ],
)
def test_only_a_similar_gpu_is_a_sibling(gpu, other, compares):
    assert comparison.is_comparable(replace(GPU, **gpu), replace(GPU, **other)) == compares


@pytest.mark.parametrize(
    ("sibling", "is_tested"),
    [
        ({}, True),
        ({"processes": None}, True),
        ({"processes": None, "memory_used_mib": 9000}, False),
        ({"processes": None, "memory_used_mib": None}, False),
        (BUSY, False),
        ({"is_exclusive": True}, False),
        ({"problems": ("lost",)}, False),
    ],
)
def test_no_job_is_disturbed_for_a_comparison(sibling, is_tested):
    assert comparison.may_test_sibling(replace(GPU, **sibling)) == is_tested


@pytest.mark.parametrize(
    ("step", "sibling", "passes"),
    [("context", BUSY, True), ("context", {}, False), ("init", BUSY, False), ("kernel", BUSY, False)],
)
def test_a_process_shows_only_that_a_context_can_be_created(step, sibling, passes):
    assert comparison.has_passed_by_use(replace(ERROR, step=step), replace(GPU, **sibling)) == passes
