"""Recognize the programs that start processes on several nodes without srun. Pure."""

import re
from typing import Literal

from gpulayer.optional.slurm.cli.calls import Call

MPI_LAUNCHERS = frozenset(("mpirun", "mpiexec", "mpiexec.hydra", "mpirun_rsh", "orterun"))
_TORCH = re.compile(r"torchrun|torch\.distributed\.(run|launch)")


def option(call: Call, *names: str) -> str | None:
    """Return the value of the first of these options. `_` and `-` are the same in a name."""
    for word, following in zip(call.words, (*call.words[1:], ""), strict=False):
        name, equals, value = word.partition("=")
        if name.replace("_", "-") in names:
            return value if equals else following
    return None


def joins_other_nodes(call: Call) -> bool:
    """Return whether a command starts one node's processes, and waits for the same command on the other nodes."""
    is_torch = _TORCH.fullmatch(call.program) or _TORCH.fullmatch(option(call, "-m") or "")
    if is_torch:  # without --nnodes, it reads the job's size from PET_NNODES
        return option(call, "--standalone") is None and option(call, "--nnodes") != "1"
    if call.program == "accelerate":
        return option(call, "--num-machines") not in (None, "1")
    return call.program == "deepspeed" and option(call, "--no-ssh") is not None


def deepspeed_transport(call: Call) -> Literal["srun", "mpi", "ssh"] | None:
    """Return how a deepspeed command starts its workers on other nodes, or None if it does not."""
    if call.program != "deepspeed" or option(call, "--no-ssh") is not None or option(call, "--num-nodes") == "1":
        return None
    launcher = (option(call, "--launcher") or "pdsh").lower()
    if launcher == "slurm":
        return "srun"
    if launcher in ("openmpi", "mpich", "impi", "mvapich"):
        return "mpi"
    has_hosts = option(call, "--hostfile", "-H") not in (None, "", "None", "/dev/null")
    return "ssh" if launcher == "pdsh" and has_hosts else None
