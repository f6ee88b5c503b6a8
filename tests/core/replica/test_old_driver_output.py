"""Recognise in a job's output that PyTorch is too new for the driver."""

from gpulayer.core.replica.old_driver import old_driver_warning
from tests.core.case_texts import check_cases


def test_the_warning_names_the_cuda_version_of_the_driver(snapshot):
    line = "UserWarning: CUDA initialization: The NVIDIA driver on your system is too old (found version {})."
    cases = {version: old_driver_warning(["epoch 1", line.format(version)]) for version in (12040, 11080)}
    check_cases(snapshot, cases | {"other output": old_driver_warning(["epoch 1"])})
