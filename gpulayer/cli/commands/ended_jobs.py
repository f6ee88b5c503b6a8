"""gpulayer job rerun and prune.

A *rerun* submits an ended job again as a new job. A *variant* is a rerun with another command or of a single task, and
gets a name of its own (api/jobs/reruns.py).

*Pruning* makes the cluster forget ended jobs, and with --free the nodes also delete their sandboxes
(api/jobs/pruning.py). A *snapshot* is the copy of a project in which a job from `run --snapshot` has worked. This
command deletes snapshots itself (client/run/pruned_runs.py), and a `Removal` is the result for one of them.
"""

import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from gpulayer.cli.access.classes import existing_owners
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.handles import job_handle
from gpulayer.cli.jobs.job_options import add_job_options, given_keys, python_arguments
from gpulayer.cli.jobs.submission import print_notes
from gpulayer.cli.options import JobOrReplica, Json, job_and_replica, wait_seconds_of, whole_job
from gpulayer.cli.render import note, note_hint, print_json, print_line, reason_sentence, utc
from gpulayer.cli.run.rerun import rerun_from_here
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.internal import send
from gpulayer.client.methods import cluster_calls, job_calls
from gpulayer.client.run.pruned_runs import Removal, Report, prune_call, snapshots_of
from gpulayer.client.sync import Client, Job
from gpulayer.files.people_list import is_class
from gpulayer.model.errors import InvalidRequest, WaitTimeout, escaped
from gpulayer.model.jobs.declarations import RERUN_OPTIONS
from gpulayer.model.jobs.names.name_patterns import is_pattern
from gpulayer.model.jobs.run.code import changed_text
from gpulayer.model.jobs.run.snapshot_paths import run_directory
from gpulayer.model.units import counted, format_bytes, parse_duration
lazy from gpulayer.cli.jobs.follow import until_ended, until_ready
lazy from gpulayer.cli.jobs.terminal_job import TerminalJob
lazy from gpulayer.cli.run.follow import follow
lazy from gpulayer.wire.api.responses.job_actions import PrunedJobJson, RerunJobJson, StayingJobJson
lazy from gpulayer.wire.api.responses.specification import Specification

STAYING_SHOWN_MAX = 10
STOPPING_SECONDS_MAX = 60.0


@Help(
    examples={
        "Run the failed tasks again, with corrected code.": "gpulayer job rerun sweep --failed --bundle .",
        "Continue from the checkpoint.": "gpulayer job rerun train --resume",
        "Repeat one task with another command.": "gpulayer job rerun sweep.2 -- python train.py --seed 7",
    },
    arguments="[-- CMD ARG…]",
    common_options="--failed --resume --bundle --gpus --gpu-memory --memory --timeout --detach",
)
def job_rerun(
    job: JobOrReplica,
    /,
    *command: str,
    failed: bool = False,
    resume: bool = False,
    bundle: Annotated[str | None, Parameter(metavar="DIR")] = None,
    recorded_variables: bool = False,
    current_code: bool = False,
    wait: str | None = None,
    detach: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> int:
    """Submit an ended job again, as a new job with the same name and options, and follow it as submit does.

    A job from gpulayer run stays in its directory, gets the variables of this shell, and says how they differ. One
    from run --snapshot has its recorded code and variables again.

    With JOB.N or a command, the new job has a name and a directory of its own, and the earlier job keeps its name.
    But --failed and --resume continue a job from gpulayer run without a snapshot in its place, whatever the command.

    Parameters
    ----------
    command
        Run this command instead, with the same code and variables.
    failed
        Run only the tasks of an array that did not succeed. They keep their indices.
    resume
        Continue from the checkpoint of a job that timed out, failed or was cancelled, or start a stateful service
        with its files. Implies --failed.
    bundle
        Run the code in this local directory instead of the job's bundle.
    recorded_variables
        Give a job from gpulayer run the variables of the earlier job. Credentials still come from this shell.
    current_code
        Give a job from run --snapshot a new snapshot of the project as it is now. Without a snapshot, let no
        edit hold the new job.
    wait
        Wait up to this long, such as 5m. On a timeout, exit with 124 and leave the job running.
    detach
        Print the new job's id and return.
    json
        Print JSON. Implies --detach.
    """
    job, new_command = _job_and_command([job, *command])
    job, task = job_and_replica(job, connection)
    if json and wait is not None:
        raise InvalidRequest("--wait and --json cannot be combined", hint="remove one of them; --json implies --detach")
    wait_seconds = wait_seconds_of(wait, detach=detach)
    client = connection.client()
    client.on_upload = UploadPrinter()
    resources = python_arguments(given_keys(options))
    earlier = job_handle(client, job)
    call = job_calls.rerun_document(
        earlier, failed, bundle=bundle, resume=resume, command=new_command, task=task, **resources
    )
    response, run = rerun_from_here(
        client,
        earlier,
        call,
        is_attached=not (detach or json),
        recorded_variables=recorded_variables,
        current_code=current_code,
    )
    is_variant = task is not None or new_command is not None
    if is_variant:
        note(f"rerunning {job if task is None else f'{job}.{task}'} as {response['name']}")
    else:
        _note_rerun(response, resume=resume)
    print_notes(response)
    _note_models(response)
    if detach or json:
        print_json(response) if json else print_line(response["id"])
        if response["warning"]:
            note(f"warning: {reason_sentence(response['warning'])}")
            note_hint(response["warning"]["hint"])
        return 0
    again = Job(client, response["id"], response["name"])
    if run is not None:
        return follow(client, again, run, wait_seconds, tasks=response["tasks"])
    spec = again.spec()
    if spec.get("checkpoint") and not resume and not is_variant:
        note("note: it starts without a checkpoint; --resume continues from that of the earlier job")
    return _follow_submitted(client, again, spec, wait_seconds, tasks=response["tasks"])


def _note_rerun(response: RerunJobJson, *, resume: bool) -> None:
    tasks = "" if response["tasks"] is None else f"{counted(response['tasks'], 'task')} of "
    if resume:
        note(f"resuming {tasks}{response['name']} from {response['rerun_of']}")
    else:
        note(f"rerunning {tasks}{response['name']}; the earlier job remains available as {response['rerun_of']}")


def _note_models(response: RerunJobJson) -> None:
    """Say which of the models that were served from the earlier run get the new weights."""
    for model in response["awaited_by"]:
        note(f"{model} gets the weights of this run")
    for model in response.get("not_updated", ()):
        note(f"note: {model} keeps the weights of an earlier run; for these, repeat your gpulayer serve command")


def _follow_submitted(
    client: Client, job: Job, spec: Specification, wait_seconds: float | None, *, tasks: int | None
) -> int:
    """Follow the new job as `submit` would have, and return the command's exit code."""
    if spec.get("interactive"):
        return TerminalJob(client, job, is_new=True).follow(wait_seconds)
    if spec["kind"] == "batch":
        return until_ended(job, wait_seconds, replicas=spec["replicas"], tasks=tasks)
    until_ready(job, wait_seconds, restarts_forever=False, json=False)
    return 0


def _job_and_command(words: list[str]) -> tuple[str, list[str] | None]:
    """The words still have their `--` (cli/argv.py). Without it, `job rerun a b` would run b as the command of a."""
    if words[0] == "--" and len(words) > 1:
        words = words[1:]
    job, *rest = words
    if rest and rest[0] != "--":
        message = f"rerun takes one job, but {rest[0]!r:.80} follows {job}"
        raise InvalidRequest(message, hint=f"put a new command after --, as in: gpulayer job rerun {job} -- CMD")
    return job, rest[1:] or None


add_job_options(job_rerun, is_update=True, only={each.cli.replace("-", "_") for each in RERUN_OPTIONS})


@Help(
    examples={
        "List the jobs that would be removed.": "gpulayer job prune --dry-run",
        "Remove those that ended over a week ago.": "gpulayer job prune --older-than 7d",
        "Remove your failed jobs, and delete their files.": "gpulayer job prune --state failed --free",
    },
    arguments="[JOB…]",
)
def job_prune(
    *job: str,
    state: Literal["succeeded", "failed", "cancelled", "lost"] | None = None,
    older_than: str | None = None,
    owner: str | None = None,
    free: bool = False,
    node: str | None = None,
    dry_run: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> int:
    """Remove ended jobs from the cluster, and print their ids and names. Live and kept jobs are never removed.

    Neither is a job whose files a live job needs. The logs of a removed job can no longer be requested.
    Without --free, its files stay on the disk until a later --free, and job cp finds them by the job's id.

    --free deletes a snapshot with the outputs in it. A --workdir and files that a live job needs stay. For 30 days
    after its end, a stateful service is deleted only by its id, or with --owner if its owner was removed. A snapshot's
    edited source files, what was written there after the job's end, and the code of a live model are deleted only by
    the id.

    Parameters
    ----------
    job
        Only these jobs. A name stands for every ended job of that name. Default: all ended jobs.
    state
        Only the jobs that ended this way.
    older_than
        Only the jobs that ended at least this long ago, such as 2d.
    owner
        Only the jobs of this owner, or of several as alice,bob, team:NAME or @FILE. With --free, such a list takes
        only people who were removed.
    free
        Also delete their files and snapshots, and those of jobs that are no longer listed. Takes only your own jobs,
        unless you give ids or --owner.
    node
        Only the files on this node; jobs and snapshots stay. Also takes a live service's id, for its unneeded
        directories. Needs --free or --dry-run.
    dry_run
        List the jobs without removing them. With --free, also list each snapshot with its size.
    """
    _check_pruned_names(job)
    seconds = 0.0 if older_than is None else parse_duration(older_than, "older-than")
    client = connection.client()
    owners = _pruned_owners(client, owner, job)
    active = _not_removed(client, owners) if free and owner is not None and is_class([owner]) else []
    owners = [each for each in owners if each not in active]
    frees_everything = free and not (job or state or seconds or node)
    deadline = time.monotonic() + STOPPING_SECONDS_MAX
    removed: list[PrunedJobJson] = []
    has_left_files = bool(active)
    for each in owners:
        if each is not None and frees_everything and not dry_run:
            has_left_files |= not _await_cancelled(client, each, deadline)
        body = cluster_calls.prune_body(
            job or None, state=state, older_than=seconds, owner=each, dry_run=dry_run, free=free, node=node
        )
        report = send(client, prune_call(body, lambda report: report))
        _print_report(report, free=free, dry_run=dry_run, json=json, node=node)
        if each is not None and frees_everything:
            _note_unselected(client, each, report)
        removed += report.removed
        has_left_files |= any(removal.obstacle for removal in report.removals.values())
    if json:
        print_json(removed)
    has_left_files |= any(map(_may_have_files, removed))
    return 1 if free and not dry_run and has_left_files else 0


def _check_pruned_names(names: Sequence[str]) -> None:
    for name in names:
        if is_pattern(name):
            hint = "name the jobs, or select them with --state or --older-than; their results leave job list --sort too"
            raise InvalidRequest("prune takes no patterns, because it cannot be undone", hint=hint)
        if not whole_job(name, "prune"):
            raise InvalidRequest("a job name is empty", hint="give its name or id; see gpulayer job list --all")


def _pruned_owners(client: Client, owner: str | None, names: Sequence[str]) -> Sequence[str | None]:
    """Return the owner of each request. None leaves the choice to the leader."""
    if owner is None or not is_class([owner]):
        return [owner]
    if names:
        raise InvalidRequest("names of jobs cannot be combined with several owners", hint="use the jobs' ids")
    return existing_owners(client, owner)


def _not_removed(client: Client, owners: Sequence[str | None]) -> list[str]:
    """Return and name the people of a list who can still sign in. A class list easily has one who has stayed on."""
    removed = {each["name"] for each in client.everyone() if each["removed"]}
    found = [each for each in owners if each is not None and each not in removed]
    if found:
        note(f"skipping the people who have not been removed: {', '.join(found)}")
        note_hint(f"to delete the files of one of them, repeat the command with only that name: --owner {found[0]}")
    return found


def _await_cancelled(client: Client, owner: str, deadline: float) -> bool:
    """Return whether the owner's stopping jobs have ended. `remove-person --cancel-jobs` does not wait for them."""
    try:
        for each in client.jobs(owner=owner):
            if each["state"] == "stopping":
                note(f"waiting for {each['name']} to stop")
                Job(client, each["id"], each["name"]).wait(max(0.0, deadline - time.monotonic()))
    except WaitTimeout:
        note_hint(f"a job of {owner} is still stopping; repeat the command once it has ended")
        return False
    return True


def _note_unselected(client: Client, owner: str, report: Report) -> None:
    """Explain the files of an owner that no pruning deletes."""
    jobs = client.jobs("all", owner=owner)
    if live := [each["name"] for each in jobs if each["ended_at_utc"] is None]:
        note(f"live jobs of {owner} keep their files until you cancel them: {changed_text(live)}")
    if kept := [f"{each['name']} ({each['id']})" for each in jobs if each["results"]["kept"]]:
        note(f"kept results of {owner} stay until gpulayer job keep ID --release: {changed_text(kept)}")
    if not (jobs or report.removed):
        note(f"{owner} has no ended job, and no node has reported files of an earlier one")


def _print_report(report: Report, *, free: bool, dry_run: bool, json: bool, node: str | None) -> None:
    removed = report.removed
    removals = report.removals
    _note_staying(report.staying, dry_run=dry_run)
    if not json:
        for each in removed:
            print_line(f"{each['id']} {each['name']}")
        done = "would remove" if dry_run else "removed"
        what = "" if node is None else f"from {node} the files of "
        noun = "ended job" if node is None else "job"
        note(f"{done} {what}{counted(len(removed), noun)}{_owners_of(removed)}")
        _note_files(removed, free=free, dry_run=dry_run)
        if node is not None and dry_run and removed:
            note_hint(f"to fetch a job's files first: gpulayer job cp {removed[0]['id']}:. {removed[0]['id']}")
    if free:
        partial = {*report.spared, *(job.get("snapshot") for job in report.staying)}
        whole = {snapshot: each for snapshot, each in removals.items() if each.obstacle or snapshot not in partial}
        _note_removals(whole, dry_run=dry_run)
        _note_spared(report, dry_run=dry_run)
    elif snapshots := snapshots_of(removed):
        note(f"without --free, this keeps {_counted_snapshots(snapshots)}")


def _note_staying(jobs: list[StayingJobJson], *, dry_run: bool) -> None:
    for job in jobs[:STAYING_SHOWN_MAX]:
        if "kept_until_utc" in job:
            note(
                f"{job['name']} was stateful, and stays until {utc(job['kept_until_utc'])}; "
                f"to delete its files: gpulayer job prune --free {job['id']}"
            )
        elif "kept_tasks" in job:
            tasks = changed_text([f"{job['name']}.{task}" for task in job["kept_tasks"]])
            note(f"{job['name']} stays listed for {tasks}; its other tasks {'would ' * dry_run}lose their own files")
        else:
            is_namesake = job["needed_by"] == job["name"]
            user = "another job of that name" if is_namesake else job["needed_by"]
            note(f"{job['name']} stays listed, because {user} needs its files")
    if len(jobs) > STAYING_SHOWN_MAX:
        note(f"{counted(len(jobs) - STAYING_SHOWN_MAX, 'more job stays', 'more jobs stay')} for the same reason")


def _note_spared(report: Report, *, dry_run: bool) -> None:
    for job in report.listed:
        snapshot = job["snapshot"] or ""
        spared = report.spared[snapshot]
        note(f"{job['name']} stays listed, for its code and other files in {escaped(snapshot)}")
        if spared.edited:
            note(f"  edited there: {changed_text(spared.edited)}")
        if spared.late:
            note(f"  written after its end: {changed_text(spared.late)}")
        if spared.model:
            note(f"  its code has trained the live model {spared.model}")
        if not spared.is_interactive:
            size = _size_of([report.removals[snapshot]])
            note(f"  {'would delete' if dry_run else 'deleted'} its outputs, with {size}")
        ids = " ".join(each["id"] for each in report.listed if each["snapshot"] == snapshot)
        note(f"  to delete the rest: gpulayer job prune --free {ids}")


def _note_removals(removals: Mapping[str, Removal], *, dry_run: bool) -> None:
    deleted = {snapshot: each for snapshot, each in sorted(removals.items()) if each.obstacle is None}
    if deleted:
        verb = "would delete" if dry_run else "deleted"
        note(f"{verb} {_counted_snapshots(deleted)}, with {_size_of(deleted.values())}")
    for snapshot, removal in deleted.items() if dry_run else ():
        note(f"  {_size_of([removal]):>10}  {escaped(run_directory(snapshot))}")
    for snapshot, removal in removals.items():
        if removal.obstacle is not None:
            note(f"the snapshot {escaped(run_directory(snapshot))} stays: {removal.obstacle}")


def _counted_snapshots(snapshots: Collection[str]) -> str:
    places = sorted({escaped(run_directory(snapshot).rpartition("/")[0]) for snapshot in snapshots})
    return f"{counted(len(snapshots), 'snapshot')} in {', '.join(places)}"


def _size_of(removals: Collection[Removal]) -> str:
    size = format_bytes(sum(each.bytes for each in removals))
    return size if all(each.is_fully_measured for each in removals) else f"over {size}"


def _may_have_files(job: PrunedJobJson) -> bool:
    return bool(job["unanswered"]) or any(files["bytes"] for files in job["files"])


def _owners_of(jobs: list[PrunedJobJson]) -> str:
    counts = Counter(job["owner"] for job in jobs if job["owner"])
    if not counts:
        return ""
    return ": " + ", ".join(f"{count} of {owner}" for owner, count in counts.most_common())


def _note_files(jobs: list[PrunedJobJson], *, free: bool, dry_run: bool) -> None:
    left = Counter[str]()
    freed = Counter[str]()
    for job in jobs:
        for files in job["files"]:
            place = f"{files['directory']} on {files['node']}"
            left[place] += files["bytes"]
            freed[place] += files["freed_bytes"]
    for place in sorted(left):
        if freed[place]:
            note(f"freed {format_bytes(freed[place])} in {place}")
        if free and dry_run:
            note(f"would free {format_bytes(left[place])} in {place}")
        elif left[place]:
            note(f"their files still take {format_bytes(left[place])} in {place}")
    if silent := sorted({node for job in jobs for node in job["unanswered"]}):
        note(f"no answer from {', '.join(silent)} (down or busy); files may remain there")
    if not left.total() or dry_run:
        return
    if free:
        note_hint("they are in use, or the daemon may not delete them; repeat the command later")
    else:
        note_hint("repeat the command with --free to delete your own now; add --owner NAME for somebody else's")
