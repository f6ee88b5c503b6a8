"""gpulayer job list, status, explain, events, endpoints and url.

These commands only read. cli/jobs/job_table.py and job_report.py format the list and the status.

*Results* has two meanings here. `--sort` and `--csv` use a job's *reported result*, the JSON that it writes to
$GPULAYER_RESULT. `--kept` and the key `results` are about its files, which `job keep` protects from deletion. An
endpoint is *verified* if its node is alive and has checked it within the last seconds.
"""

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Any, Literal
lazy import shutil

from cyclopts import Parameter

from gpulayer.cli.commands.status import print_events
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.gateway.urls import url_lines
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.canary import canary_lines
from gpulayer.cli.jobs.handles import job_handle, run_with_task
from gpulayer.cli.jobs.job_report import (
    is_same_reason,
    print_outlook,
    print_reason,
    print_status,
)
from gpulayer.cli.jobs.job_table import print_jobs
from gpulayer.cli.jobs.waiting_news import WaitingNews
from gpulayer.cli.options import Follow, JobName, JobOrReplica, Json, JsonLines, job_and_replica, parse_time, whole_job
from gpulayer.cli.render import (
    note,
    pairs,
    print_json,
    print_line,
    print_now,
    print_wrapped,
    refusal_lines,
)
from gpulayer.client.methods.waits import ENDED_STATES, is_paused
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused
from gpulayer.model.units import format_duration, parse_duration
lazy from gpulayer.cli.commands.routes import print_routes
lazy from gpulayer.cli.jobs.ranking import note_mixed_projects, print_csv, print_ranking, require_complete
lazy from gpulayer.client.methods.ranking import ranked
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReasonJson, ResultsJson
lazy from gpulayer.wire.api.responses.endpoints import ReadyEndpoint
lazy from gpulayer.wire.api.responses.explain import ExplainedReplica

# An endpoint that has disappeared again meanwhile would never be listed.
GOSSIP_SECONDS_MAX = 3.0
# A list on a terminal is worth scrolling for in a small pane, and is one page of the API at most.
_SCREEN_JOBS_MIN, _SCREEN_JOBS_MAX = 20, 1000


@Help(
    examples={
        "List the live jobs.": "gpulayer job list",
        "List yours, including those that have ended.": "gpulayer job list --mine --all",
        "Rank the trials of last night.": "gpulayer job list --all --since 12h --sort val_loss 'lr-*'",
    },
    arguments="[PATTERN…]",
    common_options="--state --all --mine --owner --since --sort --descending --json",
)
def job_list(
    *pattern: str,
    state: Literal["live", "ended", "all"] = "live",
    all: bool = False,
    mine: bool = False,
    owner: str | None = None,
    since: str | None = None,
    directory: Annotated[str | None, Parameter(metavar="DIR")] = None,
    sort: str | None = None,
    descending: bool = False,
    csv: bool = False,
    kept: bool = False,
    stale: bool = False,
    wide: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """List jobs, newest first, or rank batch jobs by the results that they have reported.

    A terminal gets one screenful. In a narrow one, reasons are cut and some columns may be hidden. Piped output and
    --json have every job and whole reasons.

    Parameters
    ----------
    pattern
        Only your jobs with such a name, as in 'lr-*'. With --owner, those of that owner.
    state
        Which jobs to list. Default: live.
    all
        The same as --state all.
    mine
        Only your own jobs.
    owner
        Only the jobs of this owner, or of the members of team:NAME.
    since
        Only the jobs that were submitted since this time, such as 12h or 2027-01-31T18:00:00Z.
    directory
        Only the jobs that were started in this directory or below it, such as . for the current project.
    sort
        Rank batch jobs and tasks by this key of their $GPULAYER_RESULT, lowest first. Exits with 4 if none has it.
    descending
        With --sort: highest first.
    csv
        Export batch jobs and tasks as CSV, with all keys of their results.
    kept
        Only the jobs whose results are kept, whether or not they have ended.
    stale
        Read the node's own log replica, which also works without a leader.
    wide
        Add the columns QUEUE, DURATION and DIRECTORY to piped output. A terminal has those that apply.
    """
    if descending and sort is None:
        raise InvalidRequest("--descending requires --sort", hint="add --sort KEY")
    if csv and json:
        raise InvalidRequest("--csv and --json cannot be combined", hint="remove one of them")
    which: dict[str, Any] = {
        "state": "all" if all or kept else state,
        "stale": stale,
        "mine": mine,
        "owner": owner,
        "names": pattern or None,
        "since": None if since is None else max(0.0, parse_time("since", since)),
        "directory": directory,
    }
    client = connection.client()
    if sort is not None or csv:
        _list_results(client, which, sort, descending=descending, kept=kept, csv=csv, json=json)
        return
    # The daemon cannot select kept jobs, so a first page might have none of them.
    if sys.stdout.isatty() and not json and not kept:
        _print_newest(client, which, wide=wide)
        return
    found = client.jobs(**which)
    if kept:
        found = [job for job in found if _is_kept(job["results"])]
    if json:
        print_json(found)
    else:
        print_jobs(found, wide=wide)


def _print_newest(client: Client, which: dict[str, Any], *, wide: bool) -> None:
    """Print as many of the newest jobs as fit on the screen."""
    page = client.newest_jobs(_jobs_per_screen(), **which)
    print_jobs(page["jobs"], wide=wide)
    if page["next"] is not None:
        shown = len(page["jobs"])
        total = f" of {shown + page['remaining']:,}"
        note(f"these are the newest {shown}{total} jobs; to see all, add: | less")


def _is_kept(results: ResultsJson) -> bool:
    return results["kept"] or results["kept_until_utc"] is not None


def _list_results(
    client: Client, which: dict[str, Any], key: str | None, *, descending: bool, kept: bool, csv: bool, json: bool
) -> None:
    if which["state"] == "live":
        note("note: this has only the live jobs; --all adds those that have ended")
    rows = client.results(**which)
    if kept:
        ids = {job["id"] for job in client.jobs(**which) if _is_kept(job["results"])}
        rows = [row for row in rows if row["id"] in ids]
    rows = ranked(rows, key, descending=descending)
    if json:
        print_json(rows)
    elif csv or key is None:
        print_csv(rows, key)
    else:
        print_ranking(rows, key, rows_max=_jobs_per_screen() if sys.stdout.isatty() else None)
    if key is not None and which["directory"] is None:
        note_mixed_projects(rows, key)
    require_complete(rows)


def _jobs_per_screen() -> int:
    around = 4  # the command, the heading, the note and the next prompt
    return min(_SCREEN_JOBS_MAX, max(_SCREEN_JOBS_MIN, shutil.get_terminal_size().lines - around))


@Help(
    examples={
        "Show a job.": "gpulayer job status web",
        "Show one of its replicas.": "gpulayer job status web.1",
    }
)
def job_status(job: JobOrReplica, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show a job's state, and each replica's endpoint, reason and last exit.

    For an array, it shows the indices in each state, and the first tasks that run or have failed.
    """
    name, index = job_and_replica(job, connection)
    client = connection.client()
    handle = job_handle(client, name)
    found = handle.status()
    count = replica_count(found)
    if index is not None:
        check_replica(found, index)
        if found["tasks"]:
            handle = run_with_task(client, Job(client, found["id"], found["name"]), index)
            found = handle.status(index)
        found["replicas"] = [replica for replica in found["replicas"] if replica["index"] == index]
    if json:
        print_json({**found, "canary": handle.canary()} if is_paused(found) else found)
        return
    is_served = found["gateway"] and found["state"] not in (*ENDED_STATES, "stopping")
    lines = url_lines(handle, wait=False) if is_served else []
    if is_paused(found):
        lines += canary_lines(handle, found)
    print_status(found, count, lines, index)
    if is_served and (gateway := found["gateway"]) and gateway["models"]:
        with suppress(GpulayerError):  # the status is worth showing without them
            if routes := connection.client().routes(found["id"]):
                print_line()
                print_routes(routes)


@Help(
    examples={
        "Show a job's events.": "gpulayer job events web",
        "Follow new ones.": "gpulayer job events web -f",
        "Follow them in a script.": "gpulayer job events web -f --json",
    }
)
def job_events(
    job: JobName,
    /,
    *,
    follow: Follow = False,
    since: str | None = None,
    offsets: bool = False,
    json: JsonLines = False,
    connection: Connection = LOCAL,
) -> None:
    """Show a job's events.

    Parameters
    ----------
    follow
        Keep printing new events until Ctrl-C.
    since
        Resume after this offset, as shown by --offsets and --json.
    offsets
        Start each line with its offset.
    """
    found = job_handle(connection.client(), whole_job(job, "events")).events(after=since, follow=follow)
    print_events(found, json=json, follow=follow, offsets=offsets)


@Help(
    examples={
        "Show why a job waits, and when it starts.": "gpulayer job explain train",
        "Show why a replica was placed where it runs.": "gpulayer job explain web.1 --then",
    }
)
def job_explain(
    job: JobOrReplica, /, *, then: bool = False, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Explain when a waiting job starts, each replica's placement and history, and why other nodes refuse it.

    Parameters
    ----------
    then
        Also show each node's verdict at the time of placement, if the log still has it.
    """
    name, index = job_and_replica(job, connection)
    found = job_handle(connection.client(), name).explain(then)
    if index is not None and all(replica["index"] != index for replica in found["replicas"]):
        # An array or a large job explains only some of its replicas unless one is named.
        found = job_handle(connection.client(), job).explain(then)
    if json:
        print_json(found)
        return
    print_wrapped(pairs(job=found["name"], id=found["id"], state=found["state"]), indent="  ", first="")
    print_outlook(found["outlook"], found["state"])
    job_reason = None
    if len(found["replicas"]) != 1 or not is_same_reason(found["reason"], found["replicas"][0]["reason"]):
        job_reason = found["reason"]
        print_reason(job_reason, "")
    for replica in found["replicas"]:
        if index is None or replica["index"] == index:
            _print_explanation(replica, job_reason, is_about_then=then)
    if index is None and (omitted := found.get("omitted_replicas")):
        note(f"{omitted:,} more replicas are not shown; name one, as in gpulayer job explain {found['name']}.INDEX")


def _print_explanation(replica: ExplainedReplica, job_reason: ReasonJson | None, *, is_about_then: bool) -> None:
    devices = ",".join(device["uuid"] for device in replica["devices"] or ())
    print_line(pairs(replica=replica["index"], state=replica["state"], node=replica["node"], devices=devices or None))
    print_reason(replica["reason"], "  ", job_reason)
    for why in replica["why"]:
        print_line(f"  {why}")
    if choice := replica["choice"]:
        others = ", ".join(f"{other['node']} (score {other['price']:g})" for other in choice["next_best"])
        among = f" among {choice['among']}" if "among" in choice else ""
        beside = f"next best{among}: {others}" if others else f"no other node fitted{among}"
        print_line(f"  chosen with {choice['text']}; {beside}")
    if is_about_then and replica["then"] is None:
        print_line("  the log no longer has the verdicts from the time of placement")
    for line in refusal_lines(replica["then"] or ()):
        print_line(f"  then {line}")
    for line in refusal_lines(replica["refusals"]):
        print_line(f"  {line}")
    for entry in replica["history"]:
        print_line(f"  {format_duration(round(entry['ago_seconds'], 1))} ago: {entry['text']}")


@Help(
    examples={
        "List the ready replicas.": "gpulayer job endpoints web",
        "Wait until all are ready.": "gpulayer job endpoints web --wait 2m",
        "Print the list after every change.": "gpulayer job endpoints web --watch",
    }
)
def job_endpoints(
    job: JobName, /, *, watch: bool = False, wait: str | None = None, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Print host:port of each ready replica. For a service that needs a key, use `job url`.

    Parameters
    ----------
    watch
        Print the list again after every change, until the job ends or Ctrl-C. With --json, one array per line.
    wait
        Wait up to this long, such as 2m, for every replica to be ready. Exits with 124 on a timeout.
    """
    whole_job(job, "endpoints")
    ready: list[str] = []
    if wait is not None:
        handle = connection.client().job(job)
        WaitingNews().report(handle.status())
        ready = handle.endpoints(wait=parse_duration(wait, "wait"))
    else:
        handle = job_handle(connection.client(), job)
    if watch:
        for place, listed in enumerate(handle.watch_endpoints()):
            if json:
                print_json(listed, indent=None)
            else:
                separator = [""] if place or not listed else []
                print_now(*separator, *_usable_endpoints(connection.client(), job, listed))
                _note_unverified(listed)
        return
    listed = _once_gossiped(handle, ready)
    if json:
        print_json(listed)
        return
    usable = _usable_endpoints(connection.client(), job, listed)
    if listed and not usable:  # a script would take an empty list for a service that is down
        raise Refused(f"{job} has no open port on this host")
    for endpoint in usable:
        print_line(endpoint)
    _note_unverified(listed)


def _usable_endpoints(client: Client, job: str, listed: Sequence[ReadyEndpoint]) -> list[str]:
    """Leave out the closed endpoints of other hosts, with a note. Here, another program may have such a port."""
    own_nodes = []
    if any(item.get("closed") for item in listed):
        ways = f"with --uses {job}, or at its URL if it is exposed (gpulayer job url {job})"
        note(f"note: other machines reach it only through the gateway: {ways}")
        own_nodes = [node["name"] for node in client.nodes() if node["is_self"] and client.is_local]
    return [item["endpoint"] for item in listed if not item.get("closed") or item["node"] in own_nodes]


@Help(examples={"Print the URL.": "gpulayer job url web"})
def job_url(job: JobOrReplica, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Print the gateway URL of an exposed service, which stays the same while its replicas change.

    --json adds the URL on every node, the base URL for OpenAI clients, and the address of --expose-port.
    """
    name, index = job_and_replica(job, connection)
    found = job_handle(connection.client(), name).url_document(index)
    if json:
        print_json(found)
    else:
        print_line(found["url"])


def _once_gossiped(handle: Job, ready: Sequence[str]) -> list[ReadyEndpoint]:
    """List the endpoints, waiting briefly until gossip has caught up with those that the leader reported as ready."""
    deadline = time.monotonic() + GOSSIP_SECONDS_MAX
    while True:
        listed = handle.endpoint_documents()
        if {item["endpoint"] for item in listed}.issuperset(ready) or time.monotonic() > deadline:
            return listed
        time.sleep(0.05)


def _note_unverified(listed: Sequence[ReadyEndpoint]) -> None:
    for item in listed:
        if not item["verified"]:
            age = format_duration(max(1, round(item["age_seconds"])))
            note(f"{item['endpoint']} is unverified: its node {item['node']} was last seen {age} ago")


def replica_count(status: JobStatusJson) -> int:
    """Count the replicas that a job should have. A group counts once."""
    is_service = status["kind"] == "service"
    return sum(not (each["surplus"] or (is_service and each.get("rank"))) for each in status["replicas"])


def check_replica(status: JobStatusJson, index: int) -> None:
    """Raise NotFound if the job has no such replica. An array's status omits tasks, so the daemon checks those."""
    if not status["tasks"] and all(replica["index"] != index for replica in status["replicas"]):
        raise NotFound(f"job {status['name']} has no replica {index}", hint=f"see gpulayer job status {status['name']}")
