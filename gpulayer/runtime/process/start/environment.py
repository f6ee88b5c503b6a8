"""Build a run's environment from a few of the daemon's variables, gpulayer's own and the job's.

Pure, except that `with_user` reads the user database. docs/reference/environment.md lists the variables.
"""

import math
import os
import pwd
import sys
import zlib
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from types import MappingProxyType

from gpulayer.core.replica.gpu_ids import GpuNames, cuda_uuid
from gpulayer.core.replica.messages import Order
from gpulayer.model.access.headers import AGENT_PREFIX
from gpulayer.model.jobs.batch import MASTER_PORTS
from gpulayer.model.jobs.files.git import git_variables
from gpulayer.model.jobs.files.inputs import INPUTS_DIRECTORY
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, Gang
from gpulayer.model.trees.weights import variables_of
from gpulayer.model.units import MILLI
from gpulayer.runtime.checkpoints.work_path import MOUNTED, TEMPORARY
from gpulayer.runtime.net.interfaces import GangInterface
from gpulayer.runtime.process.sandbox.result_file import result_path
from gpulayer.shim.account import Account, temporary_directory

# What a login shell would provide. The daemon's other variables (sockets, tokens, watchdog) must not leak into runs.
INHERITED = ("PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "TZ", "TMPDIR", "LD_LIBRARY_PATH")
INHERITED_PREFIX = "LC_"
PATH_DEFAULT = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_OF_THE_IMAGE = ("PATH", "LD_LIBRARY_PATH", "HOME")
_UUIDS_ONLY = GpuNames()
TORCHRUN_GRACE_SECONDS = 30
# A job's account can often run the interpreter although it cannot enter the daemon's virtual environment.
_PYTHON = os.path.realpath(sys.executable)


def with_user(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the daemon's environment with missing or empty HOME, USER and LOGNAME taken from the user database.

    systemd sets none of them for a system unit without `User=`.
    """
    filled = dict(environment)
    if missing := [name for name in ("HOME", "USER", "LOGNAME") if not filled.get(name)]:
        try:
            user = pwd.getpwuid(os.geteuid())
        except KeyError:
            return filled  # an arbitrary uid in a container; `run_environment` still provides a HOME
        filled |= {name: user.pw_dir if name == "HOME" else user.pw_name for name in missing}
    return filled


def run_environment(
    order: Order,
    *,
    base: Mapping[str, str],
    node_name: str,
    host: str,
    port: int | None,
    run_id: str,
    sandbox: str,
    node_env: Mapping[str, str] = MappingProxyType({}),
    of_shell: Mapping[str, str] = MappingProxyType({}),
    secrets: Mapping[str, str] = MappingProxyType({}),
    volumes: Mapping[str, str] = MappingProxyType({}),
    weights: Sequence[str] = (),
    gpus: GpuNames = _UUIDS_ONLY,
    interface: GangInterface | None = None,
    has_own_user: bool = False,
    account: Account | None = None,
    work_path: str | None = None,
    listen_host: str | None = None,
) -> dict[str, str]:
    """Return the run's environment. The job's variables override inherited ones and defaults, but not the run's
    identity.

    `node_env` is the configuration's [env] table, which ranks just below the job's variables.
    `of_shell` has the variables of the shell that has called `gpulayer run`. They take the place of the daemon's.
    `volumes` maps the node's volume names to directories; only the requested volumes are exported.
    `interface` is the network interface that has the address `host`. Only a gang needs it.
    `has_own_user` means that a container runs as an account that its image knows.
    `account` is the job's Unix account, whose variables replace the daemon's and the node's.
    `work_path` is where a job with a checkpoint sees its sandbox's work/.
    `listen_host` is the value of $HOST, if the node has chosen it.
    """
    spec = order.spec
    listen_host = listen_host or order.assignment.host(host)
    work = work_path or f"{sandbox}/work"
    inherited = _inherited_variables(base if spec.origin is None else {}, work, account)
    selecting_gpus, naming_gpus = _gpu_variables(order, gpus)

    # The node and the job may override these.
    convenient = selecting_gpus | _launcher_variables(order, host, interface)
    convenient |= _program_defaults(order, work, listen_host, port)

    # Nothing overrides these.
    fixed = naming_gpus | _identity_variables(order, node_name, run_id, sandbox)
    fixed |= _job_variables(order, work)
    fixed |= _data_variables(order, work, volumes, weights)
    if port is not None:
        fixed |= _port_variables(listen_host, port, spec.ports)
    if order.assignment.is_on_loopback or order.assignment.may_use_loopback:
        fixed["GPULAYER_ADDRESS"] = host  # for the other ranks of its group

    of_node = dict(node_env)
    if account is not None:
        of_node |= _login_variables(account)
    if spec.image is None:
        defaults = {"PATH": PATH_DEFAULT, **inherited}
        fixed |= _python_variables(order)
        if account is not None:
            of_node["HOME"] = account.home or work
            of_node["SHELL"] = account.shell
            of_node["TMPDIR"] = convenient.get("TMPDIR") or temporary_directory(sandbox)
    else:  # the host's paths mean nothing in a container
        is_user_of_image = has_own_user and account is None
        defaults = {} if is_user_of_image else _container_defaults(inherited, work)
        of_node = {name: value for name, value in of_node.items() if name not in _OF_THE_IMAGE}
    return {**defaults, **convenient, **of_node, **of_shell, **dict(spec.env), **secrets, **fixed}


def _inherited_variables(base: Mapping[str, str], work: str, account: Account | None) -> dict[str, str]:
    found = {key: value for key, value in base.items() if key in INHERITED or key.startswith(INHERITED_PREFIX)}
    found["HOME"] = found.get("HOME") or work
    if account is not None:
        found |= _login_variables(account)
    return found


def _login_variables(account: Account) -> dict[str, str]:
    return {"USER": account.name, "LOGNAME": account.name}


def _container_defaults(inherited: Mapping[str, str], work: str) -> dict[str, str]:
    """Return a name and a home for a user that the image does not know."""
    logins = {name: value for name, value in inherited.items() if name in ("USER", "LOGNAME")}
    return {**logins, "HOME": work}


def _program_defaults(order: Order, work: str, host: str, port: int | None) -> dict[str, str]:
    """Return the settings that common programs need to work well as a job."""
    # Python buffers piped output in 8 KiB blocks, which would delay logs by minutes and lose the last output after a
    # kill. Unbuffered output costs 14 µs per line instead of 1; an empty PYTHONUNBUFFERED restores buffering.
    found = {"PYTHONUNBUFFERED": "1"}
    if work == MOUNTED:
        found["TMPDIR"] = f"{MOUNTED}/{TEMPORARY}"
    if order.spec.kind == "service" and order.spec.expose:
        found["GRADIO_ROOT_PATH"] = _url_prefix(order)  # Gradio ignores X-Forwarded-Prefix
    if order.is_of_agent:
        # No daemon accepts this. Without it, a command in the job would reach the unix socket with the person's rights.
        found["GPULAYER_TOKEN"] = f"{AGENT_PREFIX}none"
    if port is not None:
        found["HOST"] = host
    return found


def _identity_variables(order: Order, node_name: str, run_id: str, sandbox: str) -> dict[str, str]:
    replica = order.assignment.replica
    found = {
        "GPULAYER_JOB_ID": replica.job,
        "GPULAYER_JOB_NAME": order.job_name,
        "GPULAYER_REPLICA": str(replica.index),
        "GPULAYER_REPLICAS": str(order.spec.replicas * order.spec.ranks),
        "GPULAYER_RUN_ID": run_id,
        "GPULAYER_NODE": node_name,
        "GPULAYER_SANDBOX": sandbox,
    }
    if order.spec.kind == "batch":
        found["GPULAYER_RESULT"] = result_path(sandbox)
    if order.job_number:
        found["GPULAYER_JOB_NUMBER"] = str(order.job_number)
    return found


def _job_variables(order: Order, work: str) -> dict[str, str]:
    """Return the variables that only some kinds of jobs have."""
    assignment = order.assignment
    spec = order.spec
    found = {}
    if spec.kind == "batch":
        found["GPULAYER_ATTEMPT"] = str(assignment.attempt)
    if spec.completions is not None:
        found["GPULAYER_INDEX"] = str(assignment.replica.index)
        found["GPULAYER_COMPLETIONS"] = str(spec.completions)
    if spec.checkpoint is not None:
        found["GPULAYER_CHECKPOINT"] = os.path.normpath(f"{work}/{spec.checkpoint}")
    if assignment.gang is not None:
        found["GPULAYER_PEERS"] = ",".join(assignment.gang.peers)
    if spec.kind == "service":
        # Also set while the service is not exposed, because exposing it restarts nothing.
        found["GPULAYER_URL_PREFIX"] = _url_prefix(order)
    return found


def _url_prefix(order: Order) -> str:
    return f"/s/{order.job_name}"


def _data_variables(order: Order, work: str, volumes: Mapping[str, str], weights: Sequence[str]) -> dict[str, str]:
    """Return the variables for the job's volumes, weights, Git commit and inputs."""
    spec = order.spec
    found = {}
    for name in spec.requirements.volume_names:
        if name in volumes:
            found[f"GPULAYER_VOLUME_{name.upper().replace('-', '_')}"] = volumes[name]
    found |= variables_of(weights)
    found |= git_variables(spec.git)
    if spec.inputs:
        found["GPULAYER_INPUTS"] = f"{work}/{INPUTS_DIRECTORY}"
    return found


def _port_variables(host: str, port: int, count: int) -> dict[str, str]:
    return {
        "PORT": str(port),
        # Activation scripts overwrite generic names: conda's compiler packages set HOST to a target triplet.
        "GPULAYER_HOST": host,
        "GPULAYER_PORT": str(port),
        "GPULAYER_PORTS": ",".join(map(str, range(port, port + count))),
    }


def _python_variables(order: Order) -> dict[str, str]:
    found = {"GPULAYER_PYTHON": _PYTHON}
    if order.spec.slurm:  # for the sbatch inside the job, which runs this node's gpulayer
        found["GPULAYER_PYTHON_PATH"] = os.pathsep.join(filter(os.path.isabs, sys.path))
    return found


def _gpu_variables(order: Order, gpus: GpuNames) -> tuple[dict[str, str], dict[str, str]]:
    """Return the variables that select the run's GPUs, and those that only name them."""
    assignment = order.assignment
    held = list(zip_longest(gpus.indices, (share.uuid for share in assignment.devices)))
    if gpus.uses_indices:
        held.sort()  # a launcher that sorts the indices must not renumber the devices
    uuids = ",".join(uuid for _, uuid in held)
    indices = ",".join(str(index) for index, _ in held if index is not None)
    # Indices are only valid in PCI order. An empty device list means no GPUs, whereas an unset one would mean all.
    selecting = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    if gpus.rocm_ids:
        # Leave CUDA_VISIBLE_DEVICES unset: AMD's libraries read it too, and an empty value would hide the device.
        selecting["ROCR_VISIBLE_DEVICES"] = ",".join(gpus.rocm_ids)
    else:
        names = indices if gpus.uses_indices else ",".join(cuda_uuid(uuid) for _, uuid in held)
        selecting |= {"CUDA_VISIBLE_DEVICES": names, "ROCR_VISIBLE_DEVICES": ""}
    # On an AMD host, Ray rejects ROCR_VISIBLE_DEVICES without this variable. HIP numbers the GPUs that ROCr leaves.
    selects_own_gpus = any(name in ("ROCR_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES") for name, _ in order.spec.env)
    if (gpus.rocm_ids or not held) and not selects_own_gpus:
        selecting["HIP_VISIBLE_DEVICES"] = ",".join(map(str, range(len(held))))
    return selecting, {
        "GPULAYER_GPU_UUIDS": uuids,
        "GPULAYER_GPU_INDICES": indices,
        "GPULAYER_GPU_SHARE": f"{min((share.milli for share in assignment.devices), default=0) / MILLI:g}",
    }


def _launcher_variables(order: Order, host: str, interface: GangInterface | None) -> dict[str, str]:
    """Return the variables for torchrun and the collective libraries."""
    assignment = order.assignment
    spec = order.spec
    gpus = len(order.assignment.devices)
    found = {}
    # torchrun would kill its workers 30 s after the stop signal, whatever the grace period.
    grace_seconds = spec.stop_grace_seconds
    # It also waits that long for the peers of a crashed worker, so it keeps its default where the signal bypasses it.
    is_bypassed = spec.stops_top_first and os.path.basename("".join(spec.argv[:1])) == "torchrun"
    if not is_bypassed:
        grace_seconds = max(grace_seconds, order.save_seconds_max)
    if grace_seconds > TORCHRUN_GRACE_SECONDS:
        found["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = str(math.ceil(grace_seconds))
    if assignment.gang is None and spec.kind == "batch" and gpus:
        alone = Gang(peers=(host,), master_port=_own_master_port(assignment))
        found |= _rendezvous(spec, alone, 0, processes=gpus)
    if assignment.gang is not None:
        found |= _rendezvous(
            spec, assignment.gang, assignment.replica.index % len(assignment.gang.peers), processes=gpus or 1
        )
        if interface is not None:
            # Gloo would listen on the hostname's address, which is 127.0.1.1 on many hosts.
            found["GLOO_SOCKET_IFNAME"] = interface.name
            if interface.suits_nccl:
                found["NCCL_SOCKET_IFNAME"] = f"={interface.name}"  # without `=`, eth1 also matches eth10
    return found


def _own_master_port(assignment: Assignment) -> int:
    return assignment.master_port or MASTER_PORTS[zlib.crc32(str(assignment.id).encode()) % len(MASTER_PORTS)]


def _rendezvous(spec: JobSpec, gang: Gang, rank: int, *, processes: int) -> dict[str, str]:
    """Return a gang's variables. torchrun takes the default of each of its options from PET_<OPTION>."""
    plain = {
        "MASTER_ADDR": gang.peers[0],
        "MASTER_PORT": str(gang.master_port),
        "NODE_RANK": str(rank),
        "NNODES": str(len(gang.peers)),
    }
    for_torchrun = {f"PET_{name}": value for name, value in plain.items()} | {"PET_NPROC_PER_NODE": str(processes)}
    # The ranks of several nodes must find each other, whatever starts them.
    if spec.torchrun_variables == "pet" and len(gang.peers) == 1:
        return for_torchrun
    return plain | for_torchrun
