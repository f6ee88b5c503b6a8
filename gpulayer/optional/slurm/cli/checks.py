"""Find the lines of a script that cannot work under gpulayer. Pure.

Such a line is refused if every successful run depends on it. Otherwise the script may well work, and it gets a note.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from gpulayer.model.errors import InvalidRequest
from gpulayer.optional.slurm.cli.calls import Call, Reading, Step, step_of
from gpulayer.optional.slurm.cli.launchers import MPI_LAUNCHERS, deepspeed_transport
from gpulayer.optional.slurm.cli.shell_values import UNKNOWN
from gpulayer.runners.slurm_job import version
from gpulayer.runners.slurm_job.errors import Unsupported

_NOTES_MAX = 10
_OURS = frozenset(("srun", "sbatch", "scontrol", "scancel", "squeue", "sacct", "sinfo"))
# These only print, so a script can do without them.
_REPORTING = frozenset(("sstat", "sacctmgr", "sprio", "sshare", "sreport", "sdiag"))
# Command -> what to do instead.
_MISSING = {
    "salloc": "request the resources with #SBATCH, and start steps with srun",
    "sbcast": "copy the file in a step: srun --ntasks-per-node=1 cp FROM TO",
    "sgather": "write the files to the working directory",
    "sattach": "use gpulayer job logs",
    "strigger": "use gpulayer's notifications",
}
_WITHOUT_MPI = "start the processes with srun or torchrun"


class Job(NamedTuple):
    """What the checks need to know of the job's options."""

    script: str
    nodes: int
    tasks: int
    has_image: bool
    is_shared: bool


class _Problem(NamedTuple):
    text: str
    hint: str
    words: int = 1
    """How many of the command's words it rests on."""
    is_harmless: bool = False
    """The command only informs, so its failure matters only if that ends the script."""
    is_always_refused: bool = False


def check(reading: Reading, job: Job) -> list[str]:
    """Return notes on the lines that will fail if they run. Raises InvalidRequest."""
    notes = [f"{where}: gpulayer cannot follow the script here, so it is not fully checked" for where in reading.unread]
    for call in reading.calls:
        for problem in _problems(call, job):
            if problem.is_always_refused or _is_fatal(problem, call):
                raise InvalidRequest(f"{call.where}: {problem.text}", hint=problem.hint)
            notes.append(f"{call.where} fails if it runs: {problem.text}; {problem.hint}")
    notes += _implied_mpi(reading.calls, job)
    return list(dict.fromkeys(notes))[:_NOTES_MAX]


def _implied_mpi(calls: Sequence[Call], job: Job) -> Iterator[str]:
    """Many sites make MPI the default of srun. Without it, each task is rank 0 of its own world, and may succeed."""
    loads = (call for call in calls if call.program in ("module", "ml") and "unload" not in call.words)
    if not any(re.search("(?i)mpi(?!le)", word) for call in loads for word in call.words):
        return
    for call in calls:
        with suppress(Unsupported):
            if call.program == "srun" and _tasks(step_of(call.words), job) > 1:
                yield f"{call.where}: if this program uses the MPI module, its tasks will not find each other"
                return


def _is_fatal(problem: _Problem, call: Call) -> bool:
    setting = call.setting
    if not setting.is_certain or setting.is_guarded or call.settled < problem.words:
        return False
    ends_script = call.stops_on_error and not setting.is_captured and not setting.is_background
    return ends_script or not problem.is_harmless


def _problems(call: Call, job: Job) -> Iterator[_Problem]:
    program = call.program
    if program in _OURS and call.words[0].startswith("/") and UNKNOWN not in call.words[0]:
        is_report = program not in ("srun", "sbatch") and not call.setting.is_captured
        text = f"{call.words[0]} is Slurm's own {program}, which has no cluster here"
        yield _Problem(text, f"call {program} without its directory", is_harmless=is_report)
    elif program == "srun":
        yield from _of_step(call, job)
    elif program == "scontrol":
        yield from _of_scontrol(call)
    elif program in _MISSING:
        yield _Problem(f"gpulayer has no {program}", _MISSING[program])
    elif program in _REPORTING:
        yield _Problem(f"gpulayer has no {program}", "remove it, or add || true", is_harmless=True)
    elif program == "sbatch" and job.has_image:
        yield _Problem("a job with --image has no sbatch", "submit both jobs now, the second with --dependency")
    elif job.nodes > 1 and not call.setting.is_in_step:
        yield from _of_launcher(call, job)


def _of_step(call: Call, job: Job) -> Iterator[_Problem]:
    try:
        step = step_of(call.words)
    except Unsupported as error:
        if list(call.words[1:]) in version.ARGUMENTS:
            return
        if {"--help", "--usage", "--version", "-V", "-h"} & set(call.words[1:2]):
            yield _Problem(f"gpulayer's srun has no {call.words[1]}", "remove it", is_harmless=True)
            return
        has_container = any(word.startswith(("--container", "--environment")) for word in call.words)
        hint = "remove the container's options, and submit with --image" if has_container else "remove or change it"
        yield _Problem(f"srun: {error}".replace(UNKNOWN, "…"), hint, words=_words_refused(call, str(error)))
        return
    words = len(call.words) - len(step.command)
    if step.options.get("mpi", "none") != "none" and UNKNOWN not in step.options["mpi"] and _tasks(step, job) > 1:
        text = f"srun --mpi={step.options['mpi']} starts several tasks, and gpulayer has no MPI launcher"
        yield _Problem(text, "remove --mpi if the program does not use MPI", words)
    if ":" in step.command[:1] or re.search(r" : -(n|N|-ntasks|-nodes)", " ".join(step.command)):
        yield _Problem("srun: heterogeneous steps are not supported", "start each part with its own srun … &", words)
    wanted = step.options.get("nodes", "").partition("-")[0]
    if wanted.isdecimal() and int(wanted) > job.nodes:
        text = f"srun needs {wanted} nodes, and the job has {job.nodes}"
        yield _Problem(text, f"add --nodes={wanted} to the job's options", words)


def _words_refused(call: Call, refusal: str) -> int:
    """Return how many words a refusal of srun rests on: the settled ones if they alone cause it, otherwise all."""
    try:
        step_of([*call.words[: call.settled], UNKNOWN])
    except Unsupported as error:
        if str(error) == refusal:
            return max(call.settled, 1)
    return len(call.words)


def _tasks(step: Step, job: Job) -> int:
    """Return the least number of tasks that a step can have."""
    if any(UNKNOWN in word for word in step.command[:1]) and any(word.startswith("-") for word in step.command[1:2]):
        return 1  # more options follow
    counts = {name: int(value) if value.isdecimal() else 1 for name, value in step.options.items()}
    per_node = counts.get("ntasks-per-node", job.tasks // job.nodes)
    return counts.get("ntasks", counts.get("nodes", job.nodes) * per_node)


def _of_scontrol(call: Call) -> Iterator[_Problem]:
    words = [word for word in call.words[1:] if not word.startswith("-")]
    verb, subject, *_ = (*(word.lower() for word in words), "", "")
    is_shown = verb == "show" and (UNKNOWN in subject or re.fullmatch(r"(jobs?|jobid|hostnames?)(=.*)?", subject))
    if is_shown or verb == "requeue" or UNKNOWN in verb:
        return
    only_labels = verb == "update" and all(re.match(r"(?i)(job(id|name)?|name|comment)\b", each) for each in words[1:])
    name = f"scontrol show {subject}" if verb == "show" else f"scontrol {verb}".strip()
    yield _Problem(
        f"gpulayer has no {name}",
        "it has scontrol show job, show hostnames and requeue",
        words=min(3, len(call.words)),
        is_harmless=verb in ("show", "ping", "version", "write", "listpids", "") or only_labels,
    )


def _of_launcher(call: Call, job: Job) -> Iterator[_Problem]:
    transport = deepspeed_transport(call)
    if call.program in MPI_LAUNCHERS and not {"--version", "-V"} & set(call.words[1:2]):
        # Each node would start all ranks by itself, and might well succeed.
        is_in_script = call.setting.file == job.script and call.setting.is_used
        text = f"{call.program} is used on several nodes, and gpulayer has no MPI launcher"
        yield _Problem(text, _WITHOUT_MPI, is_always_refused=is_in_script)
    elif transport == "mpi":
        yield _Problem("deepspeed is told to use MPI, and gpulayer has no MPI launcher", "use --launcher slurm")
