"""The functions of optional packages that the core's commands call. Each is imported at its first use."""

from importlib import import_module
from typing import TYPE_CHECKING

_MODULES = {
    "local_client": "gpulayer.optional.local.local_run",
    "run_locally": "gpulayer.optional.local.local_run",
    "wait_for_exit": "gpulayer.optional.slurm.cli.submit_in_job",
}

if TYPE_CHECKING:
    from gpulayer.optional.local.local_run import local_client as local_client
    from gpulayer.optional.local.local_run import run_locally as run_locally
    from gpulayer.optional.slurm.cli.submit_in_job import wait_for_exit as wait_for_exit
else:

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_MODULES[name]), name)
