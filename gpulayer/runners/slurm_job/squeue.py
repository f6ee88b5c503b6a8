"""squeue: list the pending and running jobs."""

from __future__ import annotations

import re
import time
from collections.abc import Callable

from gpulayer.runners.slurm_job import daemon
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.records import (
    STATES,
    Options,
    Record,
    Request,
    duration,
    for_reading,
    formatted,
    load,
    matching,
    moment,
    own_user,
)

_DEFAULT = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R"
_LONG = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R"
_NAMED_WIDTH = 20
# By the letter for --format: the name for --Format, the heading, and the value.
_FIELDS: dict[str, tuple[str, str, Callable[[Record], object]]] = {
    "i": ("jobarrayid", "JOBID", lambda each: each.id),
    "A": ("jobid", "JOBID", lambda each: each.number),
    "F": ("arrayjobid", "ARRAY_JOB_ID", lambda each: each.job["number"]),
    "K": ("arraytaskid", "ARRAY_TASK_ID", lambda each: each.indices or "N/A"),
    "j": ("name", "NAME", lambda each: each.job["title"]),
    "u": ("username", "USER", lambda each: each.job["owner"]),
    "P": ("partition", "PARTITION", lambda each: each.job["partition"] or "gpulayer"),
    "t": ("statecompact", "ST", lambda each: STATES[each.state]),
    "T": ("state", "STATE", lambda each: each.state),
    "r": ("reason", "REASON", lambda each: each.reason),
    "R": ("reasonlist", "NODELIST(REASON)", lambda each: _nodes_or_reason(each)),
    "N": ("nodelist", "NODELIST", lambda each: each.nodes),
    "B": ("batchhost", "EXEC_HOST", lambda each: each.nodes.partition(",")[0] or "n/a"),
    "D": ("numnodes", "NODES", lambda each: each.job["nodes"]),
    "C": ("numcpus", "CPUS", lambda each: each.job["cpus"]),
    "b": ("tres-per-node", "TRES_PER_NODE", lambda each: _gpus_per_node(each)),
    "M": ("timeused", "TIME", lambda each: duration(each.elapsed, is_short=True)),
    "l": ("timelimit", "TIME_LIMIT", lambda each: duration(each.limit, is_short=True)),
    "L": ("timeleft", "TIME_LEFT", lambda each: duration(each.limit and each.limit - each.elapsed, is_short=True)),
    "V": ("submittime", "SUBMIT_TIME", lambda each: moment(each.job["submitted_at_utc"])),
    "S": ("starttime", "START_TIME", lambda each: moment(each.start, "N/A")),
    "e": ("endtime", "END_TIME", lambda each: moment(each.expected_end, "NONE" if each.start else "N/A")),
    "m": ("minmemory", "MIN_MEMORY", lambda each: "N/A"),
    "E": ("dependency", "DEPENDENCY", lambda each: "N/A"),
    "a": ("account", "ACCOUNT", lambda each: "(null)"),
    "q": ("qos", "QOS", lambda each: "(null)"),
    "Z": ("workdir", "WORK_DIR", lambda each: each.job["workdir"] or "(null)"),
}


def squeue(arguments: list[str], request: Request = daemon.request) -> int:
    parser = Options("squeue")
    parser.add_flags("-h --noheader", "-l --long", "-r --array", "-a --all", "--me", "--local")
    parser.add_lists("-j --jobs", "-u --user", "-n --name", "-t --states", "-p --partition", "-O --Format", "-S --sort")
    parser.add_argument("-o", "--format")
    options = for_reading(parser, arguments)
    template = options.format or "".join(map(_as_format, options.Format)) or (_LONG if options.long else _DEFAULT)
    heading = _line(template, None)
    users = [own_user()] if options.me else options.user
    is_live = not (options.states or options.jobs)
    records = load(request, options.jobs, is_live=is_live, users=users, expand=options.array)
    if len(options.jobs) == 1 and not records and not users:
        raise CommandError("Invalid job id specified")
    if not options.noheader:
        print(f"{time.ctime()}\n{heading}" if options.long else heading)
    shown = [each for each in matching(records, options.name, options.states) if each.is_live or options.states]
    for each in sorted(shown, key=lambda each: not each.is_pending):
        if not options.partition or each.job["partition"] in (None, *options.partition):
            print(_line(template, each))
    return 0


def _as_format(named: str) -> str:
    """Translate one field of --Format, such as `name:.30`."""
    name, colon, rest = named.partition(":")
    letter = next((letter for letter, field in _FIELDS.items() if field[0] == name.lower()), None)
    if letter is None:
        raise CommandError(f"gpulayer has no field {name[:80]}")
    width = re.match(r"\.?[0-9]*", rest)[0] if colon else str(_NAMED_WIDTH)  # type: ignore[index]
    return f"%{width}{letter}{rest[len(width) :]}"


def _line(template: str, record: Record | None) -> str:
    """Return a record's line, or the heading."""

    def value_of(letter: str) -> object:
        if letter not in _FIELDS:
            raise CommandError(f"gpulayer has no field %{letter}")
        _, heading, value = _FIELDS[letter]
        return heading if record is None else value(record)

    return formatted(template, value_of)


def _nodes_or_reason(record: Record) -> str:
    return f"({record.reason})" if record.state in ("PENDING", "FAILED", "TIMEOUT") else record.nodes


def _gpus_per_node(record: Record) -> str:
    return f"gres:gpu:{record.job['gpus'] / record.job['nodes']:g}" if record.job["gpus"] else "N/A"
