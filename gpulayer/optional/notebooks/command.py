"""gpulayer notebook."""

import re
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.commands.job_control import follow_change
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import Interrupted
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Detach, Json, Wait, wait_seconds_of
from gpulayer.cli.render import make_stdout_private, note, note_hint, print_json, print_line, reason_sentence
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import InvalidRequest, JobEnded, NotFound, WaitTimeout
from gpulayer.model.reasons.health import CHECK_PENDING, NOT_LISTENING
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.nodes import NODE_DRAINED
from gpulayer.model.reasons.queue import GPU_HOURS_SPENT, NEVER_FITS, NO_CAPACITY, QUEUED, QUOTA
from gpulayer.model.reasons.services import UPDATING
from gpulayer.model.reasons.starts import STARTING
from gpulayer.optional.notebooks.notes import MoveNotes, note_directory
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReasonJson

# They sound like faults, but only say that JupyterLab is loading.
_LOADING_REASONS = codes_of(QUEUED, STARTING, NOT_LISTENING, CHECK_PENDING, UPDATING)
_WAITS_FOR_NODE = codes_of(NO_CAPACITY, NEVER_FITS, NODE_DRAINED)


@Help(
    examples={
        "Start JupyterLab with a GPU.": "gpulayer notebook --gpus 1",
        "Free its GPUs until you run gpulayer notebook again.": "gpulayer notebook --stop",
        "Change its GPUs, and keep its files.": "gpulayer notebook --gpus 2 --gpu-model A100",
    }
)
def notebook(
    *,
    gpus: Annotated[float | None, Parameter(metavar="N")] = None,
    gpu_model: Annotated[str | None, Parameter(metavar="PATTERN")] = None,
    stop: bool = False,
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Start or resume your private JupyterLab, and print a link that signs you in.

    You have one notebook, the stateful service notebook-USER. Other GPUs restart it, which keeps its files and ends its
    kernels.

    Parameters
    ----------
    gpus
        GPUs, such as 2, or 0.5 for a share of one. Default: as before, and at first 0.
    gpu_model
        GPU model, such as A100, or '' for any. Default: as before.
    stop
        Free its GPUs and end its kernels. Its files stay.
    """
    wait_seconds = wait_seconds_of(wait, detach=detach)
    if stop and (gpus is not None or gpu_model is not None):
        raise InvalidRequest("--stop takes no GPUs", hint="name them when you start the notebook again")
    client = connection.client()
    before = client.notebook()
    if stop:
        _stop(client, before["id"], wait_seconds, detach=detach, json=json)
        return
    make_stdout_private()
    started = client.start_notebook(gpus=gpus, gpu_model=gpu_model)
    for text in started["notes"]:
        note(f"note: {text}")
    if before["id"] is None and gpus is None:
        note("note: this notebook has no GPU; to get one, add --gpus 1")

    moves = MoveNotes(client)
    moves.show(started)

    job = client.job(started["name"])
    # An earlier wish for other GPUs may wait for days, and must not keep her from the notebook that still runs.
    is_usable = gpus is None and gpu_model is None and job.status()["ready"] > 0
    if not detach and not is_usable:
        hint = "it still starts; to call that off and keep its files: gpulayer notebook --stop"
        try:
            _until_ready(job, started["revision"] or 1, wait_seconds, moves)
        except WaitTimeout:
            raise WaitTimeout(f"{job.name} is not ready after {wait}", hint=hint) from None
        except KeyboardInterrupt:
            raise Interrupted(f"{job.name} is not ready yet", hint=hint) from None
    elif detach:
        _note_owners_limit(job)

    # No browser is started, because other users of this machine could read the link in its arguments.
    opened = client.notebook_link()
    for text in opened["notes"]:
        note(f"note: {text}")
    if json:
        print_json({**opened, "notes": started["notes"] + opened["notes"]})
        return
    note_directory(client, job)
    print_line(opened["link"])
    note("open this link, and do not share it; to stop and keep the files: gpulayer notebook --stop")


def _note_owners_limit(job: Job) -> None:
    """A spent budget may keep the notebook waiting for weeks, which its link would not reveal."""
    reason = _reason_of(job.status())
    if reason is not None and reason["code"] in codes_of(GPU_HOURS_SPENT, QUOTA):
        note(f"warning: {job.name} waits: {reason_sentence(reason)}")
        note_hint(reason["hint"])


def _stop(client: Client, id: str | None, wait_seconds: float | None, *, detach: bool, json: bool) -> None:
    if id is None:
        raise NotFound("you have no notebook", hint="start one with gpulayer notebook")
    job = client.job(id)
    before = job.status()
    summary = f"stopping {job.name}; its files stay, and gpulayer notebook starts it again"
    follow_change(job, before, job.scale(0), summary, wait_seconds, detach=detach, json=json)


def _until_ready(job: Job, revision: int, wait_seconds: float | None, moves: MoveNotes) -> None:
    """Print each new reason to wait. Raises JobEnded if waiting would not help."""
    see_logs = f"see gpulayer job logs {job.name}"
    shown = ""
    for status in job.watch(wait_seconds):
        reason = _reason_of(status)
        back = status["rolled_back"]
        if back is not None and back["revision"] >= revision:
            raise JobEnded(f"the change failed and was undone: {reason_sentence(back['reason'])}", hint=see_logs)
        if status["state"] == "running" and status["ready"]:
            return
        if status["crash_looping"] or status["state"] == "parked":
            raise JobEnded(f"{job.name} does not start: {reason_sentence(reason)}", hint=see_logs)
        if reason is None or reason["code"] in _LOADING_REASONS:
            continue
        # An installation's growing size is no news.
        gist = re.sub(r"[\d.]+", "", reason["text"])
        if gist != shown:
            shown = gist
            note(f"{job.name}: {reason_sentence(reason)}")
            note_hint(reason["hint"])
        if reason["code"] in _WAITS_FOR_NODE:
            moves.check()
    raise JobEnded(f"{job.name} has ended", hint=see_logs)


def _reason_of(status: JobStatusJson) -> ReasonJson | None:
    """Prefer the newest instance's reason to the job's, which counts the replicas of a rolling update."""
    for replica in status["replicas"]:
        newest = replica["successor"] or replica
        if newest["reason"] is not None:
            return newest["reason"]
    return status["reason"]
