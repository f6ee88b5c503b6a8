"""scancel: cancel jobs or tasks, or send them a signal."""

from __future__ import annotations

import os
import re
import signal
import sys
from argparse import Namespace
from collections import defaultdict

from gpulayer.runners.slurm_job import daemon
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.records import Options, Record, Request, load, matching, own_user


def scancel(arguments: list[str], request: Request = daemon.request) -> int:
    options = _options(arguments)
    if not set(options.clusters) <= {"all", "gpulayer"}:  # the number of another cluster's job may exist here too
        raise CommandError("--clusters must be all or gpulayer; nothing was cancelled")
    ids = [each for text in options.ids for each in re.findall(r"(?:\[[^\[\]]*\]|[^,])+", text)]
    records = _candidates(request, options, ids)
    chosen = [each for each in matching(records, options.name, options.state) if each.is_live]
    name = "KILL" if options.signal is None else _signal_name(options.signal)
    if name != "KILL":
        target = _signal_target(is_full=options.full, is_batch=options.batch)
        _send_signal(request, chosen, ids, name, target)
        return 0
    if ids and not records and not options.quiet:  # as in Slurm, this is no failure
        print(f"scancel: no batch job has the id {', '.join(ids)}", file=sys.stderr)
    for of_job in _by_job(chosen):
        # A state, or an id such as 12_3, selects only some tasks of an array.
        is_named_whole = not ids or str(of_job[0].job["number"]) in ids
        _cancel(request, of_job, is_whole=is_named_whole and not options.state)
    return 0


def _options(arguments: list[str]) -> Namespace:
    parser = Options("scancel")
    parser.add_flags("-b --batch", "-f --full", "-Q --quiet", "-v --verbose", "--me")
    parser.add_lists("-u --user", "-n --name --jobname", "-t --state")
    parser.add_argument("-s", "--signal")
    parser.add_argument("ids", nargs="*")
    return parser.parse_intermixed_args(arguments)


def _candidates(request: Request, options: Namespace, ids: list[str]) -> list[Record]:
    """Load the jobs that the ids and users select. --name and --state are not applied yet."""
    if not (ids or options.user or options.name or options.state or options.me):
        raise CommandError("No job identification provided")
    # Without an id or a user, only the caller's own jobs are meant, although the role may allow more.
    users = options.user or ([own_user()] if options.me or not ids else [])
    return load(request, ids, is_live=not ids, users=users, expand=True)


def _send_signal(request: Request, chosen: list[Record], ids: list[str], name: str, target: str) -> None:
    running = [each for each in chosen if each.state == "RUNNING"]
    if ids and not running:
        raise CommandError(f"Kill job error on job id {ids[0]}: Job is not running")
    for each in running:
        request("POST", f"{each.path}/signal", {"signal": name, "target": target})


def _signal_target(*, is_full: bool, is_batch: bool) -> str:
    if is_full:
        return "all"
    return "script" if is_batch else "steps"


def _by_job(records: list[Record]) -> list[list[Record]]:
    """Group the records by job. The caller's own job is last, because it can send no request once it is cancelled."""
    by_job = defaultdict(list)
    for each in records:
        by_job[each.job["id"]].append(each)
    own = os.environ.get("GPULAYER_JOB_ID")
    return [by_job[job] for job in sorted(by_job, key=lambda job: job == own)]


def _cancel(request: Request, records: list[Record], is_whole: bool) -> None:
    path = f"/v1/jobs/{records[0].job['id']}"
    own = os.environ.get("SLURM_JOB_ID")
    tasks = [each.tasks[0] for each in sorted(records, key=lambda each: str(each.number) == own) if each.tasks]
    calls = [("cancel", {})] if is_whole or not tasks else [("stop", {"replica": index}) for index in tasks]
    for action, body in calls:
        try:
            request("POST", f"{path}/{action}", body)
        except daemon.Refusal as refusal:
            if refusal.code != "refused":  # it has ended meanwhile
                raise


def _signal_name(text: str) -> str:
    try:
        found = (
            signal.Signals(int(text)) if text.isdecimal() else signal.Signals[re.sub("^(SIG)?", "SIG", text.upper())]
        )
    except (KeyError, ValueError):
        raise CommandError(f"Unknown job signal: {text[:80]}") from None
    return found.name[len("SIG") :]
