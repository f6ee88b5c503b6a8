"""gpulayer job keep, and the lines about a job's results."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import JobName, Json, whole_job
from gpulayer.cli.render import ago, note, print_json, utc
from gpulayer.model.units import counted

if TYPE_CHECKING:
    from gpulayer.wire.api.jobs import ResultsJson


def job_keep(job: JobName, /, *, release: bool = False, json: Json = False, connection: Connection = LOCAL) -> None:
    """Keep a job, its files and its logs until you release them, even when a disk runs full.

    The job may still be waiting or running. Other results stay for 7 days after their job's end, while there is room.

    Parameters
    ----------
    release
        Stop keeping them. The 7 days begin again.
    """
    response = connection.client().job(whole_job(job, "keep")).keep(not release)
    if json:
        print_json(response)
        return
    for line in list(results_lines(response["results"], response["name"])) or ["results: no longer kept"]:
        note(line)


def results_lines(results: ResultsJson, name: str) -> Iterator[str]:
    if results["kept"]:
        yield f"results: kept until released with: gpulayer job keep {name} --release"
    elif results["until_utc"] is not None:
        until = utc(results["until_utc"])
        yield f"results: kept until {until} while there is room; for longer: gpulayer job keep {name}"
    if count := results["removed_sandboxes"]:
        last = f"{ago(results['removed_at_utc'])} ago on {results['removed_from']}"
        yield f"removed for lack of room: the files of {counted(count, 'sandbox', 'sandboxes')}, last {last}"
