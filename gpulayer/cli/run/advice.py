"""Tell the user of `gpulayer run` what works instead, and where GPUs are that the job cannot use."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
lazy import shlex
lazy from getpass import getuser

from gpulayer.cli.render import note, note_hint
from gpulayer.client.requests import JobRequest
from gpulayer.client.run.origin import NOT_SHARED, OTHER_ACCOUNT
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.locations import CONFIG_PATH, USER_SOCKET
lazy from gpulayer.wire.api.origins import SurveyedNode

_SHIP_IT = "gpulayer submit --bundle . ships this directory to any node"


def advise(error: GpulayerError, typed: Mapping[str, Any], *, has_gpus_key: bool) -> None:
    """Replace the hint of a refusal by the set-up or the command that works."""
    if error.code == NOT_SHARED:
        error.hint = f"ship the directory instead: {_submit_line(typed, has_gpus_key)}"
    elif error.code == OTHER_ACCOUNT:
        error.hint = f"{account_setup()}. Or ship the directory: {_submit_line(typed, has_gpus_key)}"


def account_setup() -> str:
    user = "USER"
    with suppress(KeyError, OSError):
        user = os.environ.get("SUDO_USER") or getuser()
    if user == "root":
        return "call gpulayer run from an ordinary account in the daemon's user_group"
    if os.access(USER_SOCKET, os.W_OK):
        return f"use gpulayer run --url unix://{USER_SOCKET}, without sudo"
    if os.path.exists(USER_SOCKET):
        return f"run `sudo usermod -aG {os.stat(USER_SOCKET).st_gid} {user}`, and log in again"
    return (
        f'to run jobs as yourself on a root daemon, put user_group = "gpu-users" at the top of {CONFIG_PATH}, run '
        f"`sudo groupadd -f gpu-users && sudo usermod -aG gpu-users {user} && sudo systemctl restart gpulayer`, "
        "and log in again"
    )


def _submit_line(typed: Mapping[str, Any], has_gpus_key: bool) -> str:
    options = dict(typed)
    command = options.pop("command", [])
    words = ["gpulayer", "submit", "--bundle", options.pop("workdir", ".")]
    if not has_gpus_key and options.get("accelerator") != "cpu":
        words += ["--gpus", "1"]
    for key, given in options.items():
        for value in given if isinstance(given, list) else [given]:
            words.append(f"--{key.replace('_', '-')}")
            if value is not True:
                words.append(str(value))
    return shlex.join([*words, "--", *command] if command else words)


def gpu_notes(spec: JobSpec, nodes: Sequence[SurveyedNode], *, wants_any_gpu: bool) -> Iterator[str]:
    """Point out that the job does not get the GPUs that its user may expect."""
    chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
    # Inside a job, gpulayer has set the variable.
    is_overridden = "GPULAYER_JOB_ID" not in os.environ and "CUDA_VISIBLE_DEVICES" not in dict(spec.env)
    if wants_any_gpu and not spec.requirements.gpus_milli:
        if other := next((node for node in nodes if node["has_gpus"]), None):
            yield f"the job gets no GPU: {other['node']} has some, but {other['reason']}; {_SHIP_IT}"
    elif chosen is not None and is_overridden and spec.requirements.gpus_milli:
        instead = "one free GPU, and --gpus N changes that" if wants_any_gpu else "free GPUs, as many as --gpus says"
        yield f"this shell's CUDA_VISIBLE_DEVICES={chosen:.80} does not apply; the job gets {instead}"


class OtherNodes:
    """The nodes that have GPUs, but cannot run the job."""

    def __init__(self, client: Client, request: JobRequest, nodes: Sequence[SurveyedNode]) -> None:
        self._client = client
        self._request = request
        self._usable = [node["node"] for node in nodes if node["lacks"] is None]
        self._reasons = {node["node"]: node["reason"] for node in nodes if node["lacks"] and node["has_gpus"]}

    def report_free_gpus(self) -> None:
        """Report, once, that the job waits although it would fit on one of them."""
        if not self._reasons or not self._request.spec.requirements.gpus_milli:
            return
        try:
            with_room = {room["node"] for room in self._client.fits(self._request)["nodes"] if room["replicas"]}
        except GpulayerError:
            return  # it is only advice
        elsewhere = sorted(with_room & self._reasons.keys())
        if elsewhere and with_room.isdisjoint(self._usable):
            awaited = self._usable[0] if len(self._usable) == 1 else f"one of {len(self._usable)} nodes"
            note(f"note: the job waits for {awaited}; {elsewhere[0]} has a free GPU, but {self._reasons[elsewhere[0]]}")
            note_hint(_SHIP_IT)
            self._reasons = {}
