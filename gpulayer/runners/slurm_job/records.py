"""Load the cluster's batch jobs as Slurm's records, for squeue, sacct, scancel and scontrol.

Those commands take the function that sends a request, so they also work outside a job (cli/slurm_commands.py).
"""

from __future__ import annotations

import argparse
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn, Protocol

from gpulayer.runners.slurm_job.errors import CommandError, Unsupported

NUMBERS_PER_REQUEST = 500
# The compact form of each state.
STATES = {"PENDING": "PD", "RUNNING": "R", "COMPLETING": "CG", "COMPLETED": "CD", "FAILED": "F", "CANCELLED": "CA"}
STATES.update(TIMEOUT="TO", OUT_OF_MEMORY="OOM", NODE_FAIL="NF")
_BY_STATE = {"waiting": "PENDING", "running": "RUNNING", "stopping": "COMPLETING", "succeeded": "COMPLETED"}
_BY_STATE.update(failed="FAILED", cancelled="CANCELLED", lost="NODE_FAIL")
_BY_FAILURE = {"timeout": "TIMEOUT", "out_of_memory": "OUT_OF_MEMORY", "dependency_failed": "CANCELLED"}
_REASONS = {
    "queued": "Resources",
    "dependency": "Dependency",
    "deferred": "BeginTime",
    "gpu_hours_spent": "AssocGrpGRESMinutes",
    "requeued": "BeginTime",
}
_REASONS.update(retrying="BeginTime", timeout="TimeLimit", exit_nonzero="NonZeroExitCode", exit_zero="None")
_REASONS.update(cancelled="None", dependency_failed="DependencyNeverSatisfied", bad_workdir="WorkDirMissing")
_REASONS.update(held="JobHeldUser")
_ID = r"([0-9]{1,10})(?:_([0-9]{1,6})|_\[([0-9]{1,6}(?:[-,][0-9]{1,6})*)(?:%[0-9]+)?\])?"


class Request(Protocol):
    def __call__(self, method: str, path: str, body: object = None) -> Any: ...


class Options(argparse.ArgumentParser):
    """Slurm's commands give -h other meanings, and exit with 1 after a usage error."""

    def __init__(self, name: str) -> None:
        super().__init__(name, add_help=False, description=f"gpulayer's {name}; see docs/reference/slurm-commands.md")
        self.add_argument("--help", action="help")
        self.add_lists("-M --clusters")  # sbatch takes any name for this cluster

    def add_flags(self, *spellings: str) -> None:
        for each in spellings:
            self.add_argument(*each.split(), action="store_true")

    def add_lists(self, *spellings: str) -> None:
        """Add options that take values separated by commas, and may be repeated."""
        for each in spellings:
            self.add_argument(*each.split(), action="extend", type=lambda text: text.split(","), default=[])

    def error(self, message: str) -> NoReturn:
        raise Unsupported(f"{message}; {self.prog} --help lists what gpulayer supports")


class Record:
    """A job, one task of an array, or the tasks of an array that are pending together."""

    def __init__(self, job: Any, part: Any, tasks: list[int]) -> None:
        self.job = job
        self.part = part
        self.tasks = tasks
        is_failed = part["state"] == "failed"
        self.state: str = (is_failed and _BY_FAILURE.get(part["reason"])) or _BY_STATE[part["state"]]
        self.is_live = part["state"] in ("waiting", "running", "stopping")
        self.is_pending = part["state"] == "waiting"
        self.reason: str = _REASONS.get(part["reason"], part["reason"] or "None")
        self.number: int = job["number"] + (tasks[0] if len(tasks) == 1 else 0)
        self.nodes = ",".join(part["addresses"])
        self.exit = f"{part['exit_code'] or int(is_failed and not part['signal'])}:{part['signal'] or 0}"
        self.limit = job["timeout_seconds"]
        self.start = part["started_at_utc"]
        self.end = part["ended_at_utc"]
        self.elapsed = max(0, int((self.end or time.time()) - self.start)) if self.start else 0
        self.expected_end = self.end or (self.start and self.limit and self.start + self.limit)

    @property
    def indices(self) -> str:
        chosen = set(self.tasks)
        firsts, lasts = ([each for each in self.tasks if each + step not in chosen] for step in (-1, 1))
        return ",".join(f"{first}-{last}" if last > first else str(first) for first, last in zip(firsts, lasts))  # noqa: B905

    @property
    def path(self) -> str:
        """The API's path of a job or of a single task."""
        return f"/v1/jobs/{self.job['id']}" + (f".{self.tasks[0]}" if self.tasks else "")

    @property
    def id(self) -> str:
        if not self.tasks:
            return str(self.number)
        return f"{self.job['number']}_{self.indices if len(self.tasks) == 1 else f'[{self.indices}]'}"


def load(
    request: Request, ids: Sequence[str] = (), *, is_live: bool = False, users: Sequence[str] = (), expand: bool = False
) -> list[Record]:
    """Return the records with these ids, or all. `expand` gives each pending task its own. Raises CommandError."""
    wanted = [_parsed(_numbered(request, each)) for each in ids]
    numbers = sorted({number for number, _ in wanted})
    # Scripts write `-u $USER`, but the cluster may know this person under another name.
    is_mine = list(users) == [own_user()]
    query = f"state={'live' if is_live else 'all'}&mine={str(is_mine).lower()}"
    starts = range(0, len(numbers), NUMBERS_PER_REQUEST)
    filters = [f"&numbers={','.join(map(str, numbers[at : at + NUMBERS_PER_REQUEST]))}" for at in starts]
    jobs = {job["id"]: job for each in filters or [""] for job in _pages(request, query + each)}
    chosen = [job for job in jobs.values() if is_mine or not users or job["owner"] in users]
    found = [record for job in chosen for record in _records(job, wanted, expand)]
    return [each for each in found if each.is_live or not is_live]


def own_user() -> str:
    return os.environ.get("USER", "")


def _pages(request: Request, query: str) -> Iterator[Any]:
    cursor = "0"
    while cursor is not None:
        try:
            page = request("GET", f"/v1/batches?{query}&cursor={cursor}")
        except Unsupported as error:  # a script that only looks at the queue goes on
            raise CommandError(error) from None
        yield from page["jobs"]
        cursor = page["next"]


def _numbered(request: Request, text: str) -> str:
    """Replace the id that `gpulayer sbatch` prints by the job's number. No job has the number 0."""
    id, separator, tasks = text.partition("_")
    if not re.fullmatch(r"j-[a-z0-9]{1,32}", id):
        return text
    number = next((job["number"] for job in _pages(request, f"state=all&id={id}")), 0)
    return f"{number}{separator}{tasks}"


def _parsed(text: str) -> tuple[int, list[int] | None]:
    """Parse NUMBER, NUMBER_I or NUMBER_[RANGES]."""
    found = re.fullmatch(_ID, text)
    if found is None or re.search(r"-[0-9]+-", text):
        raise CommandError(f"Invalid job id {text[:80]}")
    return int(found[1]), _members(found[2] or found[3]) if found[2] or found[3] else None


def _members(text: str) -> list[int]:
    runs = (run.split("-") for run in text.split(","))
    return [index for run in runs for index in range(int(run[0]), int(run[-1]) + 1)]


def _records(job: Any, wanted: list[tuple[int, list[int] | None]], expand: bool) -> Iterator[Record]:
    is_whole = not wanted or (job["number"], None) in wanted
    named = {index for number, indices in wanted if number == job["number"] for index in indices or ()}
    named |= {number - job["number"] for number, indices in wanted if indices is None}
    for part in job["parts"]:
        if part["tasks"] is None:
            yield from [Record(job, part, [])] if is_whole else []
            continue
        tasks = [index for index in _members(part["tasks"]) if is_whole or index in named]
        is_one_line = tasks and part["state"] == "waiting" and not expand
        yield from (Record(job, part, each) for each in ([tasks] if is_one_line else ([index] for index in tasks)))


def matching(records: list[Record], names: Sequence[str], states: Sequence[str]) -> list[Record]:
    wanted = {each.upper() for each in states} or {"ALL"}
    return [
        each
        for each in records
        if not names or each.job["title"] in names or each.job["name"] in names
        if wanted & {"ALL", each.state, STATES[each.state]}
    ]


def duration(seconds: float | None, *, is_short: bool = False) -> str:
    """Format a time as [DAYS-]HH:MM:SS, or with `is_short` as squeue does."""
    if seconds is None:
        return "UNLIMITED"
    minutes, second = divmod(max(0, int(seconds)), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days}-{hour:02}:{minute:02}:{second:02}"
    if is_short:
        return f"{hour}:{minute:02}:{second:02}" if hour else f"{minute}:{second:02}"
    return f"{hour:02}:{minute:02}:{second:02}"


def moment(at_utc: float | None, unknown: str = "Unknown") -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(at_utc)) if at_utc else unknown


def printable(text: object) -> str:
    """Another person's job name must not add a line or control the terminal."""
    return "".join(char if char.isprintable() else "?" for char in str(text))


def formatted(template: str, value_of: Callable[[str], object]) -> str:
    """Fill in the fields of a --format, such as `%.9P`. `value_of` takes a field's letter."""

    def field(found: re.Match[str]) -> str:
        is_right = found[1]
        width = int(found[2] or 0)
        text = printable(value_of(found[3]))[: width or None]
        return text.rjust(width) if is_right else text.ljust(width)

    return re.sub(r"%(\.?)([0-9]{0,4})([A-Za-z])", field, template)


def for_reading(options: Options, arguments: list[str]) -> argparse.Namespace:
    """Parse the options of a command that changes nothing, and whose failure therefore does not fail the job."""
    try:
        return options.parse_args(arguments)
    except Unsupported as error:
        raise CommandError(error) from None
