"""Recognise a PyTorch that is too new for the node's driver, and therefore leaves the job's GPUs unused. Pure.

PyPI's torch is built for CUDA 13, which needs driver 580. With an older one, `torch.cuda.is_available()` prints a
warning and returns False, so the usual script trains on the CPU and succeeds.
"""

import re
from collections.abc import Iterable

from gpulayer.model.reasons.gpus import DRIVER_TOO_OLD
from gpulayer.model.reasons.reason import Reason

_WARNING = re.compile(r"CUDA initialization: The NVIDIA driver on your system is too old \(found version (\d{4,5})\)")
_WHEELS_FOR_CUDA_12 = "https://download.pytorch.org/whl/cu126"
# Those wheels have no kernels for Blackwell cards, which need a driver for at least this version.
_BLACKWELL_CUDA = 12080


def old_driver_warning(output: Iterable[str]) -> Reason | None:
    found = next(filter(None, map(_WARNING.search, output)), None)
    if found is None:
        return None
    # The driver reports CUDA 12.4 as 12040.
    major, rest = divmod(int(found[1]), 1000)
    text = f"PyTorch cannot use the GPU, because the node's NVIDIA driver serves only CUDA {major}.{rest // 10}"
    hint = f"upgrade the driver, or install a PyTorch that is built for CUDA {major}"
    if major == 12:
        hint += f", such as from the index {_WHEELS_FOR_CUDA_12}"
    if major == 12 and int(found[1]) >= _BLACKWELL_CUDA:
        hint += " (for an RTX 50 or a B200: cu129)"
    return DRIVER_TOO_OLD.reason(f"{text}; the job may be running on the CPU", hint=hint)


def kept_text(warning: Reason) -> str:
    """Return the text that stays with a batch job, whose warnings have no hints."""
    return f"{warning.text}. To use the GPU, {warning.hint}"
