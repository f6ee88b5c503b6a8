"""Run an attached `gpulayer run` inside its enclosing job, if that job holds the GPUs that it would wait for forever.

The command becomes a child of this process. So the enclosing job accounts for it, limits it and stops it.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from gpulayer.cli.jobs.team_hosts import other_teams_hosts
from gpulayer.cli.render import note, note_hint
from gpulayer.cli.run.pipelines import explain_pipe
from gpulayer.cli.run.relay import handling
from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.client.run.origin import usable_names
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.units import MILLI
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.origins import SurveyedNode

# Any other option, such as --timeout, needs a job of its own.
_BORROWER_OPTIONS = ("command", "gpus", "name", "env", "env_file", "workdir", "priority", "cpus", "memory")
# A borrower lends its GPU in turn, and its own borrowers must not wait for it.
_LENDER_VARIABLE = "GPULAYER_LENDER"
_GPU_LISTS = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
_POLL_SECONDS = 0.1


class Lender(NamedTuple):
    name: str
    replica: str
    """As JOB.INDEX."""


def find_lender(
    client: Client, spec: JobSpec, nodes: Sequence[SurveyedNode], options: Collection[str]
) -> Lender | None:
    """Return the enclosing job if the new one could never start beside it. Warns if it cannot borrow either."""
    index = os.environ.get("GPULAYER_REPLICA", "")
    if not spec.requirements.gpus_milli or not index.isdecimal():
        return None
    try:
        parent = client.job(os.environ.get("GPULAYER_JOB_ID", "")).status(int(index))
        if parent["state"] in ENDED_STATES or not _is_in_the_way(client, parent, spec, nodes):
            return None
    except GpulayerError:
        return None  # such as a job of another cluster
    own = [device for each in parent["replicas"] if each["index"] == int(index) for device in each["devices"]]
    if obstacles := [f"--{key.replace('_', '-')}" for key in options if key not in _BORROWER_OPTIONS]:
        why = f"because of {', '.join(obstacles)}"
    elif len(own) < _gpu_count(spec):
        why = f"because it needs {_gpu_count(spec)} GPUs"
    else:
        return Lender(parent["name"], f"{parent['id']}.{index}")
    note(f"warning: this command cannot start before the job {parent['name']} ends, and cannot borrow its GPU {why}")
    note_hint("start the outer command with --gpus 0")
    return None


def _gpu_count(spec: JobSpec) -> int:
    return max(1, spec.requirements.gpus_milli // MILLI)


def _is_in_the_way(client: Client, parent: JobStatusJson, spec: JobSpec, nodes: Sequence[SurveyedNode]) -> bool:
    """Return whether no node has enough GPUs beside those of `parent`, although one has enough in all."""
    held_milli = Counter[tuple[str | None, str]]()
    for replica in parent["replicas"]:
        for device in replica["devices"]:
            held_milli[replica["node"], device["uuid"]] += round(device["share"] * MILLI)
    share_milli = min(MILLI, spec.requirements.gpus_milli)
    usable = usable_names(nodes)
    barred = set() if spec.preemptible else other_teams_hosts(client)
    parents_hosts = {host for host, _ in held_milli}
    fits_without_parent = False
    for node in client.nodes():
        uuids = [each["uuid"] for each in node["devices"] if each["kind"] != "cpu"]
        if node["name"] not in usable or len(uuids) < _gpu_count(spec):
            continue
        if node["name"] in barred:
            fits_without_parent |= node["name"] in parents_hosts  # a guest can still lend its own GPU
            continue
        if sum(held_milli[node["name"], uuid] + share_milli <= MILLI for uuid in uuids) >= _gpu_count(spec):
            return False
        fits_without_parent = True
    return fits_without_parent


def run_borrowing(lender: Lender, spec: JobSpec) -> int:
    """Wait for this command's turn, run it, and return its exit code."""
    if sys.platform != "linux":
        raise AssertionError("run has refused every other system")
    note(f"note: this command borrows the GPU of the job {lender.name} and runs as a part of it, because no other fits")
    env = {**os.environ, _LENDER_VARIABLE: str(os.getpid())}
    for name in _GPU_LISTS:
        if name in env:
            env[name] = ",".join(env[name].split(",")[: _gpu_count(spec)])
    env.update(spec.env)
    # The kernel frees an abstract address when its process ends, however that happens.
    with socket.socket(socket.AF_UNIX) as turn:
        _wait_for_turn(turn, f"\0gpulayer-borrow-{lender.replica}-{os.environ.get(_LENDER_VARIABLE, ''):.20}")
        try:
            child = subprocess.Popen(spec.argv, cwd=spec.workdir, env=env)
        except OSError as error:
            note(f"gpulayer: cannot run {spec.argv[0]}: {error.strerror}")
            return 127 if isinstance(error, FileNotFoundError) else 126
        # Ctrl-C reaches the child by itself. After either signal, it may need time to save.
        with handling({signal.SIGINT: lambda *_: None, signal.SIGTERM: lambda *_: child.terminate()}):
            code = child.wait()
    if code == -signal.SIGINT:  # a shell leaves its loop only then
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    return code if code >= 0 else 128 - code


def _wait_for_turn(turn: socket.socket, address: str) -> None:
    is_reported = False
    while True:
        with suppress(OSError):
            return turn.bind(address)
        if not is_reported:
            note("note: waiting for another command that has borrowed the GPU")
            explain_pipe()
        is_reported = True
        time.sleep(_POLL_SECONDS)
