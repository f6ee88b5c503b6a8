"""Each way in which the test of a GPU can end has its own finding and fix."""

import pytest

from gpulayer.core.diagnosis.gpu import GpuFacts, failure_of, peer_finding, proves_fault

HEX = "0123456789abcdef0123456789abcdef"
UUID = "GPU-01234567-89ab-cdef-0123-456789abcdef"
CLOSED = {"/dev/kfd": "EACCES"}
NO_DEVICE = {"call": "cuInit", "code": 100, "code_name": "CUDA_ERROR_NO_DEVICE"}
NO_FABRIC = {"call": "cuInit", "code": 802, "code_name": "CUDA_ERROR_SYSTEM_NOT_READY"}


@pytest.mark.parametrize(
    ("facts", "text", "fix"),
    [
        ({"step": "done", "visible": 2}, "its job sees 2 GPUs instead of 1", "a wrapper"),
        ({"step": "done", "uuid": "f" * 32}, "its job got another GPU than the assigned one", "the runtime numbers"),
        ({"step": "memory", "is_corrupt": True}, "writing and reading memory gave wrong data", "block the GPU"),
        ({"step": "init", "hung_seconds": 30}, "initializing the driver did not finish within 30s", "without nvidia-p"),
        ({"step": "kernel", "hung_seconds": 30}, "running a kernel did not finish within 30s", "look for an Xid"),
        ({"step": "copy"}, "the test ended while copying from the host: SIGSEGV", "look for an Xid"),
        ({}, "the test ended while starting: SIGSEGV", "look for an Xid"),
        ({"step": "kernel", "call": "launch", "code": 7}, "running a kernel failed: launch returned error (7)", "look"),
    ],
)
def test_a_failure_names_its_step_and_a_fix(facts, text, fix):
    found = failure_of(GpuFacts(**facts), kind="cuda", uuid=UUID, ending="SIGSEGV")
    assert (found.status, found.text, found.hint[: len(fix)]) == ("error", text, fix)


@pytest.mark.parametrize(
    ("reported", "assigned"), [(HEX, UUID), (HEX.upper(), UUID), (HEX[:16], f"GPU-{HEX[:16]}"), ("", UUID), (HEX, "a")]
)
def test_a_gpu_passes_unless_the_driver_names_another(reported, assigned):
    assert failure_of(GpuFacts(step="done", visible=1, uuid=reported), kind="cuda", uuid=assigned) is None


@pytest.mark.parametrize(
    ("facts", "fix"),
    [
        ({"step": "init", "closed_files": CLOSED, **NO_DEVICE}, "the job's account cannot open /dev/kfd"),
        ({"step": "init", "closed_files": {"/dev/nvidia-uvm": "ENOENT"}, **NO_DEVICE}, "the job cannot open the GPU"),
        ({"step": "init", "closed_files": {"/dev/kfd": "ENOENT"}, "code": 999}, "look for an Xid"),
        ({"step": "context", "closed_files": CLOSED, **NO_DEVICE}, "the job cannot open the GPU"),
        ({"step": "init", "closed_files": CLOSED, **NO_FABRIC}, "the NVSwitch fabric is not up"),
    ],
)
def test_a_closed_device_file_is_blamed_only_for_a_vague_error_at_the_start(facts, fix):
    assert failure_of(GpuFacts(**facts), kind="cuda", uuid=UUID).hint.startswith(fix)


@pytest.mark.parametrize(
    ("kind", "in_container", "closed_files", "status", "fix"),
    [
        ("cuda", False, {}, "error", "install the driver's libcuda"),
        ("cuda", True, {}, "error", "set up the NVIDIA Container Toolkit"),
        ("rocm", False, CLOSED, "error", "the job's account cannot open /dev/kfd"),
        ("rocm", False, {}, "skipped", "install ROCm's HIP runtime"),
    ],
)
def test_a_missing_library_is_an_error_unless_jobs_may_bring_their_own(kind, in_container, closed_files, status, fix):
    facts = GpuFacts(load_error="not found", closed_files=closed_files)
    found = failure_of(facts, kind=kind, uuid=UUID, in_container=in_container)
    assert (found.status, found.text, found.hint[: len(fix)]) == (status, "cannot load the library: not found", fix)


COPYING = {"visible": 3, "pair": (2, 0)}
UNTESTED = "copies between GPUs were not tested, because opening 3 GPUs"


@pytest.mark.parametrize(
    ("facts", "status", "text", "fix"),
    [
        ({"step": "done", "direct_copies": 2}, "ok", "copies between 3 GPUs passed; 2 of 6 were direct", ""),
        ({**COPYING, "is_corrupt": True}, "error", "a copy from a GPU to GPU 0 gave wrong data", "jobs on several"),
        ({**COPYING, "hung_seconds": 9}, "error", "a copy from a GPU to GPU 0 did not finish within 9s", "jobs on"),
        (COPYING, "error", "a copy from a GPU to GPU 0 ended the test: SIGSEGV", "jobs on several"),
        (
            {**COPYING, "call": "f", "code": 1},
            "error",
            "a copy from a GPU to GPU 0 failed: f returned error (1)",
            "jobs on",
        ),
        ({"visible": 3, "load_error": "no file"}, "warning", f"{UNTESTED} ended the test: no file", "try again"),
        ({"visible": 2, "pair": (0, 1)}, "warning", f"{UNTESTED} ended the test: SIGSEGV", "try again"),
        (NO_FABRIC, "warning", f"{UNTESTED} failed: cuInit returned CUDA_ERROR_SYSTEM_NOT_READY (802)", "the NVSwitch"),
    ],
)
def test_copies_between_gpus_are_blamed_only_once_they_have_begun(facts, status, text, fix):
    found = peer_finding(GpuFacts(assigned="a,b,c", **facts), {"a": "GPU 0", "b": "GPU 1"}, "SIGSEGV")
    assert (found.status, found.text) == (status, text)
    assert found.hint.startswith(fix) if fix else found.hint is None


@pytest.mark.parametrize(
    ("facts", "is_proven"),
    [
        (NO_DEVICE, True),
        ({"is_corrupt": True}, True),
        ({"hung_seconds": 1}, True),
        ({**NO_DEVICE, "closed_files": CLOSED}, False),
        ({"code_name": "CUDA_ERROR_OUT_OF_MEMORY"}, False),
    ],
)
def test_only_a_failure_that_any_job_would_meet_proves_a_fault(facts, is_proven):
    assert proves_fault(GpuFacts(**facts)) is is_proven
