"""Make submitit's TorchDistributedEnvironment.export() work in a task.

It relies on two things that only Slurm provides: MASTER_ADDR is not set, and a job's GPUs are numbered from 0.
"""

from __future__ import annotations

from collections.abc import Sequence

_MODULE = "submitit.core._submit"
# This runs in the job's own Python.
_START = f"""
import os, runpy, submitit.helpers

def adapt(environment):
    original = environment.export

    def export(self, *arguments, **options):
        os.environ.pop("MASTER_ADDR", None)
        os.environ.pop("MASTER_PORT", None)
        held = os.environ.get("CUDA_VISIBLE_DEVICES")
        result = original(self, *arguments, **options)
        if held is not None and os.environ["CUDA_VISIBLE_DEVICES"] != held:
            gpus = held.split(",")
            os.environ["CUDA_VISIBLE_DEVICES"] = gpus[self.local_rank % len(gpus)]
        return result

    environment.export = export

if hasattr(submitit.helpers, "TorchDistributedEnvironment"):
    adapt(submitit.helpers.TorchDistributedEnvironment)
runpy.run_module("{_MODULE}", run_name="__main__", alter_sys=True)
"""


def adapted(command: Sequence[str]) -> list[str]:
    """Return any other command as it is."""
    words = list(command)
    if words[-3:-1] == ["-m", _MODULE]:
        words[-3:-1] = ["-c", _START]
    return words
