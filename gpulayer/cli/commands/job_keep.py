"""gpulayer job keep, and the lines about a job's results."""

from collections.abc import Iterator

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.handles import job_handle
from gpulayer.cli.options import JobOrReplica, Json, job_and_replica
from gpulayer.cli.render import ago, note, print_json, utc
from gpulayer.model.units import counted
lazy from gpulayer.wire.api.jobs import ResultsJson


@Help(
    examples={
        "Keep the results.": "gpulayer job keep train",
        "Stop keeping them.": "gpulayer job keep train --release",
    }
)
def job_keep(
    job: JobOrReplica, /, *, release: bool = False, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Keep a job, its files and its logs until you release them.

    The job may still be waiting or running. Neither `job prune` nor the cluster's retention period takes a kept job. If
    you keep tasks, as in grid.2, `job prune --free grid` deletes the files of the others.

    Parameters
    ----------
    release
        Stop keeping them.
    """
    name, task = job_and_replica(job, connection)
    response = job_handle(connection.client(), name).keep(not release, task=task)
    if json:
        print_json(response)
        return
    for line in results_lines(response["results"], response["name"], response["id"]):
        note(line)
    if not release and (directory := response.get("unprotected")):
        note(unprotected_line(directory))
    if release:
        note(f"released {response['name']}; job prune and a retention period may now delete its results")


def unprotected_line(directory: str) -> str:
    """A keep stops only gpulayer's own deletions. Any later command can write into the user's directory."""
    return f"its files in {directory} are not protected: a later job can overwrite them, so copy them"


def results_lines(results: ResultsJson, name: str, job_id: str, *, has_ended: bool = False) -> Iterator[str]:
    """The commands have the id, because the name may mean a later job by the time that they are used."""
    subject = "results"
    if count := results["removed_sandboxes"]:
        sandboxes = counted(count, "sandbox", "sandboxes")
        when = ago(results["removed_at_utc"])
        node = results["removed_from"]
        yield f"removed for lack of room: the files of {sandboxes}, most recently on {node}, {when} ago"
        subject = "remaining logs and files"
    if results["on_former_node"]:
        yield "warning: it ran on a host that is no longer in the cluster, so the files there cannot be fetched"
        subject = "results on other hosts, if any"
    if tasks := results.get("kept_tasks"):
        subject += f" of {', '.join(f'{name}.{task}' for task in tasks)}"
    if results["kept"]:
        yield f"{subject}: kept until you run: gpulayer job keep {job_id} --release"
    elif (until_utc := results["kept_until_utc"]) is not None:
        yield f"{subject}: kept until {utc(until_utc)}; to keep them longer: gpulayer job keep {job_id}"
    elif has_ended:
        yield f"{subject}: stay until a prune or a retention period; to keep them: gpulayer job keep {job_id}"
