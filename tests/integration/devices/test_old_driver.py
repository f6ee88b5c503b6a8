"""A job whose PyTorch is too new for the driver runs on the CPU, and gets a warning."""

import os
import shlex

import pytest

from gpulayer.core.replica.old_driver import old_driver_warning
from tests.fakes.nvml import FakeNvml

# What torch.cuda.is_available() prints, from device_count() in PyTorch's c10/cuda/CUDAFunctions.cpp.
TOO_OLD = "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU driver"
WARNING = f"/venv/torch/cuda/__init__.py:182: UserWarning: CUDA initialization: {TOO_OLD}"
WARN = f"echo {shlex.quote(WARNING)} >&2"


def test_a_job_that_falls_back_to_the_cpu_is_warned_and_keeps_running(make_daemon, tmp_path):
    node = make_daemon(env=FakeNvml(tmp_path, gpus=3).env()).start()
    os.mkfifo(tmp_path / "go")
    training = node.batch(["sh", "-c", f"{WARN}; seq 3000; cat {tmp_path}/go"], gpus=1)
    brief = node.batch(["sh", "-c", WARN], gpus=1)
    without_gpu = node.batch(["sh", "-c", WARN], gpus=0)
    service = node.submit(["sh", "-c", f"{WARN}; exec sleep 600"], gpus=1)

    for job, codes in ((brief, ["driver_too_old"]), (without_gpu, [])):
        status = node.wait_ended(job)
        assert (status["state"], status["warning_codes"]) == ("succeeded", codes)

    assert node.wait_job(training, lambda status: status["warnings"])["state"] == "running"
    assert "CUDA 12.4" in node.cli("job", "status", training).stdout
    (tmp_path / "go").write_text("")
    status = node.wait_ended(training)
    assert (status["state"], len(status["warnings"])) == ("succeeded", 1)

    # An update may repair a service, so its warning ends with the run.
    status = node.wait_job(service, lambda status: status["warning"])
    assert (status["warning"]["code"], status["warnings"]) == ("driver_too_old", [])


@pytest.mark.parametrize(
    ("line", "is_warned"),
    [
        (f"[W103 16:00:00.1 CUDAFunctions.cpp:119] Warning: CUDA initialization: {TOO_OLD}", True),
        (f"[rank1]: {WARNING}", True),
        (f"RuntimeError: {TOO_OLD}", False),  # the run fails, and its error is explained
        ("UserWarning: CUDA initialization: CUDA unknown error", False),
    ],
)
def test_only_the_warning_of_pytorch_counts(line, is_warned):
    assert (old_driver_warning(["epoch 1", line]) is not None) == is_warned


@pytest.mark.parametrize(("version", "may_be_blackwell"), [("12040", False), ("12080", True), ("12090", True)])
def test_the_recommended_pytorch_has_kernels_for_every_card_that_the_driver_runs(version, may_be_blackwell):
    """PYTORCH_RELEASES_CODE_CC in torch/cuda/__init__.py lists the cards of each index."""
    hint = old_driver_warning([WARNING.replace("12040", version)]).hint
    assert ("cu126" in hint, "cu129" in hint) == (True, may_be_blackwell)


def test_a_driver_for_cuda_11_is_not_sent_to_wheels_for_cuda_12():
    warning = old_driver_warning([WARNING.replace("12040", "11080")])
    assert ("CUDA 11.8" in warning.text, "cu126" in warning.hint) == (True, False)
