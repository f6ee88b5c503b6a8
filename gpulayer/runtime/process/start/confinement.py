"""Decide what a new shim confines its runs to: the device files of their GPUs, and a private /dev/shm.

attempt.json keeps both decisions, so they hold for the shim's lifetime, whatever a later daemon's configuration says.
A container needs neither, because its engine provides both. An account whose job needs the host's /dev/shm
is made to linger instead.
"""

import errno
import os
from pathlib import Path

from gpulayer.core.replica.messages import Order
from gpulayer.runtime.accelerators.device_files import denied_ranges
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.host import logind
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_link import Json
from gpulayer.shim import shared_memory
from gpulayer.shim.account import Account

# CUDA's Multi-Process Service shares memory with its clients through the host's /dev/shm.
_MPS_VARIABLE, _MPS_DIRECTORY = "CUDA_MPS_PIPE_DIRECTORY", "/tmp/nvidia-mps"


def confinement(context: AttemptContext, order: Order) -> Json:
    """Return the keys for attempt.json. Blocks, and raises OSError."""
    keys: Json = {}
    if order.spec.image is None and context.node.isolates_gpus:
        held = []
        for share in context.shares:
            if (reading := context.host.devices.inventory.reading(share.uuid)) is not None:
                held.append(reading)
            elif context.host.devices.kinds([share]) & {"cuda", "rocm"}:
                raise OSError(errno.ENODEV, f"gpu_isolation is on, but no driver reports {share.uuid}")
        keys["denied_devices"] = denied_ranges(host_root(), held)
    if order.spec.image is None and (account := context.runs_as.account) is not None:
        if _needs_host_shm(context, order):
            _protect_host_shm(context, account)
        else:
            keys["private_shm"] = True
    return keys


def _protect_host_shm(context: AttemptContext, account: Account) -> None:
    """Keep logind from deleting the account's files there at its last logout, which may be on any node."""
    if logind.threat_of_logout(account.uid, daemon_cgroup="") is None:
        return
    if logind.enable_lingering(account.uid):
        context.log.info("account.lingering_enabled", account=account.name)
    else:
        context.log.warning("account.lingering_failed", account=account.name)


def confinement_in(content: Json) -> Json:
    """Return the keys of an attempt.json that `job exec` inherits. The keeper of its session applies them."""
    return {key: content[key] for key in ("denied_devices", "private_shm", "work_mount") if key in content}


def _needs_host_shm(context: AttemptContext, order: Order) -> bool:
    spec = order.spec
    if spec.origin is not None:  # the command of `gpulayer run` sees the files that its shell sees
        return True
    if _MPS_VARIABLE in context.node.env or _MPS_VARIABLE in dict(spec.env) or os.path.exists(_MPS_DIRECTORY):
        return True
    paths = (context.directory, spec.workdir, *map(context.node.volumes.get, spec.requirements.volume_names))
    # The paths are not resolved, because a dead file system would hang the start.
    inside = any(Path(os.path.normpath(path)).is_relative_to(shared_memory.PATH) for path in paths if path)
    return inside or not os.path.isdir(shared_memory.PATH)
