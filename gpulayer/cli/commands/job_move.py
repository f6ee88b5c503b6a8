"""gpulayer job move."""

import time

from gpulayer.cli.commands.job_control import follow_change
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.kept_files import has_lost_files
from gpulayer.cli.options import Detach, JobOrReplica, Json, Wait, job_and_replica, wait_seconds_of
from gpulayer.cli.render import note, note_hint, print_json, reason_sentence
from gpulayer.client.sync import Job
from gpulayer.model.errors import InvalidRequest, JobEnded, WaitTimeout
from gpulayer.model.reasons.service_files import MOVE_FAILED
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.job_actions import MovedJson


@Help(
    examples={
        "Move a notebook with its files.": "gpulayer job move notebook gpu2",
        "Start it elsewhere, because its host is gone.": "gpulayer job move notebook --empty",
        "Move one of several replicas, and do not wait.": "gpulayer job move db.1 gpu3 --detach",
    },
    arguments="[NODE]",
)
def job_move(
    job: JobOrReplica,
    node: str | None = None,
    /,
    *,
    empty: bool = False,
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Move a replica of a stateful service to another node, with its working directory.

    The replica keeps running until that node has room for it. It then stops, and starts again when its files have been
    copied. Virtual environments are not copied, and neither are $HOME and a --workdir. If the copy fails, the replica
    starts again where it was.

    Parameters
    ----------
    node
        The node to move to. Naming the present node cancels a move that still waits.
    empty
        Start again in an empty directory, and leave the files where they are. Without NODE, any node is used.
    """
    if node is None and not empty:
        raise InvalidRequest("the move names no node", hint=f"use gpulayer job move {job} NODE, or --empty")
    name, index = job_and_replica(job, connection)
    wait_seconds = wait_seconds_of(wait, detach=detach)
    handle = connection.client().job(name)
    before = handle.status()
    moved = handle.move(node, replica=index, empty=empty)
    replica = f"{moved['name']}.{moved['replica']}"

    if empty:
        summary = f"starting {replica} in an empty directory"
        if not has_lost_files(before, moved["replica"]):
            _note_files_left(moved, replica)
    elif moved["node"] == moved["previous_node"]:
        summary = f"{replica} stays on {moved['node']}"
    else:
        summary = f"moving {replica} to {moved['node']}"
        if previous := moved["previous_node"]:
            note(f"note: only its working directory moves; files outside it, as in a --workdir, stay on {previous}")

    is_scaled_away = all(each["index"] != moved["replica"] for each in before["replicas"])
    if is_scaled_away:
        note(f"{replica} is scaled away, so this takes effect when it starts again")
        if json:
            print_json(moved)
        return
    if not detach and not empty:
        wait_seconds = _wait_until_placed(handle, moved, wait_seconds)
    follow_change(handle, before, moved, summary, wait_seconds, detach=detach, json=json)
    if not detach:
        _raise_if_called_off(handle.status(), moved)


def _raise_if_called_off(status: JobStatusJson, moved: MovedJson) -> None:
    """Raise JobEnded if the replica has gone back to its old node, because its files could not be copied."""
    for replica in status["replicas"]:
        warning = replica["warning"]
        if replica["index"] == moved["replica"] and warning is not None and warning["code"] == MOVE_FAILED.code:
            message = f"{moved['name']}.{moved['replica']}: {warning['text']}"
            raise JobEnded(message, hint=warning["hint"], state=status["state"])


def _note_files_left(moved: MovedJson, replica: str) -> None:
    if moved["previous_node"] is not None:
        command = f"gpulayer job files {replica} --restore {moved['previous_attempt']}"
        note(f"note: its files stay on {moved['previous_node']}; while that is up, this puts them back: {command}")


def _wait_until_placed(job: Job, moved: MovedJson, wait_seconds: float | None) -> float | None:
    """Wait while the replica still runs on its old node, and return the time that is left."""
    began = time.monotonic()
    has_explained = False
    try:
        for status in job.watch(wait_seconds):
            _raise_if_called_off(status, moved)
            if not _is_on_old_node(status, moved):
                break
            warning = next(each["warning"] for each in status["replicas"] if each["index"] == moved["replica"])
            # A move that fits at once also passes through this state.
            if warning is not None and not has_explained and time.monotonic() - began > 1.0:
                note(f"{job.name}.{moved['replica']} {reason_sentence(warning)}")
                note_hint(warning["hint"])
                has_explained = True
    except WaitTimeout:
        message = f"{moved['node']} has had no room for {job.name} within {format_duration(wait_seconds or 0)}"
        raise WaitTimeout(message, hint=f"the move still applies; see gpulayer job status {job.name}") from None
    return None if wait_seconds is None else max(0.0, wait_seconds - (time.monotonic() - began))


def _is_on_old_node(status: JobStatusJson, moved: MovedJson) -> bool:
    replicas = (each for each in status["replicas"] if each["index"] == moved["replica"])
    return any(each["state"] != "ended" and each["node"] not in (None, "", moved["node"]) for each in replicas)
