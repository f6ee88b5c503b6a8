"""gpulayer job hold and release."""

import time
from collections.abc import Callable, Sequence

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import JobOrReplica, Json, job_and_replica
from gpulayer.cli.render import note, print_json, reason_code
from gpulayer.client.internal import transport_of
from gpulayer.client.sync import Job
from gpulayer.model.errors import InvalidRequest, NotFound, PermissionDenied, Refused, WaitTimeout
from gpulayer.model.jobs.names.name_patterns import is_pattern
from gpulayer.model.reasons.commands import HELD
from gpulayer.model.units import format_duration, parse_duration
lazy from gpulayer.client.run.release_as_submitted import release_as_submitted
lazy from gpulayer.wire.api.responses.job_actions import HeldJson

POLL_SECONDS = 0.1


@Help(
    examples={
        "Keep a queued job from starting.": "gpulayer job hold train",
        "Stop a crashing replica, to inspect its sandbox.": "gpulayer job hold web.1",
    },
    arguments="[JOB…]",
)
def job_hold(
    job: JobOrReplica, /, *more: str, wait: str = "2m", json: Json = False, connection: Connection = LOCAL
) -> None:
    """Keep a queued batch job from starting, or stop a service's replica for debugging, until job release.

    A replica's command and checks stop, but it keeps its sandbox and GPUs for job shell, exec and cp. For a service,
    JOB means the first replica. --json prints one object, or an array for several jobs.

    Parameters
    ----------
    more
        Further jobs or replicas.
    wait
        Wait up to this long for the command to stop. Exits with 124 on a timeout.
    """
    seconds = parse_duration(wait, "wait")
    _for_each([job, *more], lambda each: _hold(each, seconds, connection, json=json), json=json, is_list=bool(more))


def _for_each(jobs: Sequence[str], act: Callable[[str], HeldJson], *, json: bool, is_list: bool) -> None:
    """As in `job cancel`, a job that fails does not keep the others from their turn."""
    responses = []
    failed = []
    for job in jobs:
        try:
            responses.append(act(job))
        except (InvalidRequest, NotFound, PermissionDenied, Refused, WaitTimeout) as error:
            failed.append(error)
    if json and (is_list or responses):
        print_json(responses if is_list else responses[0])
    for other in failed[1:]:
        note(f"gpulayer: {other.message}")
    if failed:
        raise failed[0]


def _hold(job: str, seconds: float, connection: Connection, *, json: bool) -> HeldJson:
    name, index = job_and_replica(job, connection)
    handle = connection.client().job(name)
    response = handle.hold(index)
    if response["whole_job"]:
        if not json:
            note(f"{response['name']} is held, and does not start until: gpulayer job release {response['name']}")
        return response
    replica = f"{response['name']}.{response['replicas'][0]}"
    deadline = time.monotonic() + seconds
    while not _is_held(handle, response["replicas"][0]):
        if time.monotonic() >= deadline:
            message = f"the command of {replica} has not stopped after {format_duration(seconds)}"
            raise WaitTimeout(message, hint=f"the hold still applies; see gpulayer job status {response['name']}")
        time.sleep(POLL_SECONDS)
    if not json:
        note(f"{replica} is held; debug it with: gpulayer job shell {replica}")
        note(f"start it again with: gpulayer job release {replica}")
    return response


def _is_held(job: Job, index: int) -> bool:
    replicas = (each for each in job.status()["replicas"] if each["index"] == index)
    return any(each["state"] == "unready" and reason_code(each["reason"]) == HELD.code for each in replicas)


@Help(
    examples={
        "Start it again.": "gpulayer job release web.1",
        "After an edit, run each held job with its own code.": "gpulayer job release --as-submitted '*'",
    },
    arguments="[JOB…]",
)
def job_release(
    job: JobOrReplica, /, *more: str, as_submitted: bool = False, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Return a held batch job to the queue, or start the command of a held replica again.

    A job that is held because its code has changed runs today's code from now on. A pattern such as 'lr-*' takes your
    jobs that gpulayer has held, and none that a person has. A replica's shells are ended first. For a service, JOB
    means every held replica. --json prints one object, or an array for several jobs or a pattern.

    Parameters
    ----------
    more
        Further jobs, replicas or patterns.
    as_submitted
        Run the code of the submit instead, in a snapshot. The jobs that run after it get snapshots too.
    """
    given = [job, *more]
    jobs: list[str] = [each for each in given if not is_pattern(each)]
    if patterns := list(filter(is_pattern, given)):
        matching = [each for each in reversed(connection.client().jobs(names=patterns)) if each.get("held_for")]
        if not matching:
            note(f"gpulayer holds no job of yours that matches {' '.join(patterns)}")
        jobs += [each["id"] for each in matching]
    released: set[str] = set()

    def release(each: str) -> HeldJson:
        name, index = job_and_replica(each, connection)
        handle = connection.client().job(name)
        if handle.id in released:  # as a follower of an earlier one
            return {"id": handle.id, "name": handle.name, "replicas": [0], "whole_job": True}
        if not as_submitted:
            return _released(handle.release(index), json=json)
        response = release_as_submitted(transport_of(connection.client()), handle.id, note)
        released.update(response.get("followers", ()))
        return _released(response, json=json)

    _for_each(jobs, release, json=json, is_list=len(given) > 1 or bool(patterns))


def _released(response: HeldJson, *, json: bool) -> HeldJson:
    if not json:
        which = ", ".join(f"{response['name']}.{each}" for each in response["replicas"])
        which = response["name"] if response.get("whole_job") else which
        note(f"released {which}; see: gpulayer job status {response['name']}")
    return response
