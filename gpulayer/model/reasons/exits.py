"""Declare how a run has ended, and what is left of its processes."""

from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_size

TITLE = "The end of a command"

_PIDS_SHOWN = 5

EXIT_ZERO = ReasonKind(
    code="exit_zero",
    headline="Exited without an error",
    meaning="The program exited without an error.",
    states=("backing_off", "stopping", "ended", "job"),
    hint="a service must keep running: start it in the foreground, or submit it as a batch job",
    slurm_reason="None",
)

EXIT_NONZERO = ReasonKind(
    code="exit_nonzero",
    headline="Exited with an error",
    meaning="The program exited with an error.",
    states=("backing_off", "stopping", "ended"),
    hint="see `gpulayer job logs TASK`",
    slurm_reason="NonZeroExitCode",
)

SIGNAL = ReasonKind(
    code="signal",
    headline="Killed by a signal",
    meaning="A signal ended the program.",
    states=("backing_off", "stopping", "ended"),
    hint="see `gpulayer job logs TASK`; signal 9 often comes from the kernel's OOM killer (check `dmesg`)",
)

OUT_OF_MEMORY = ReasonKind(
    code="out_of_memory",
    headline="Out of memory",
    meaning="The kernel killed one of the replica's processes, normally at its [limit](reference/jobs.md#limits).",
    states=("backing_off", "stopping", "ended", "warning"),
    hint="raise --memory-limit, or make the job use less memory",
    slurm_state="OUT_OF_MEMORY",
)


def memory_advice(policy_limit_mib: int | None, *, is_host_short: bool = False) -> str:
    """Say what to do about a kill at the policy's limit or, without that, at the job's own."""
    if is_host_short:
        return "the host was short of memory, so a higher limit would not help; see what else ran there"
    option = "--memory-limit" if policy_limit_mib is None else "the limit with --memory SIZE"
    return f"files in /dev/shm count too; raise {option}, or use less memory"


def process_killed(own_limit_mib: int | None, policy_limit_mib: int | None, *, is_host_short: bool = False) -> str:
    """Describe a kill that the run has survived. The text includes the advice, because a log shows no hint."""
    fact = "the kernel killed a process for lack of memory"
    if (limit_mib := own_limit_mib or policy_limit_mib) is None:
        return fact
    return f"{fact} (limit {format_size(limit_mib)}); {memory_advice(policy_limit_mib, is_host_short=is_host_short)}"


TIMEOUT = ReasonKind(
    code="timeout",
    headline="Its time limit has expired",
    meaning="The job's `--timeout` expired.",
    states=("stopping", "ended"),
    hint="raise --timeout, or shorten the work",
    slurm_reason="TimeLimit",
    slurm_state="TIMEOUT",
)

INTERRUPTED = ReasonKind(
    code="interrupted",
    headline="Interrupted",
    meaning="The host shut down, or the replica's *shim*, the process that supervises its command, was told to exit.",
    states=("assigned", "backing_off", "stopping", "ended"),
    hint="if the job does not start again by itself and is still needed, run `RERUN`",
)

SUPERVISOR_KILLED = ReasonKind(
    code="supervisor_killed",
    headline="Ended for an unknown reason",
    meaning="The replica's shim was killed, so the exit status is unknown.",
    states=("backing_off", "stopping", "ended"),
    hint="check `dmesg` for the OOM killer; the run's exit status is unknown",
    needs_admin=True,
)

BACKGROUND_WORK = ReasonKind(
    code="background_work",
    headline="Still working in the background",
    meaning=(
        "The command of `run` has exited, but [its background processes are still "
        "computing](reference/run.md#background-processes)."
    ),
    states=("ready",),
    hint=NO_ACTION,
    next_steps={"ready": "ends when those processes have exited, or have been idle for a minute"},
)


def background_work(names: str) -> Reason:
    text = f"its command has exited with 0, but processes in the background are still computing: {names}"
    return BACKGROUND_WORK.reason(text)


LEFT_BACKGROUND_PROCESSES = ReasonKind(
    code="left_background_processes",
    headline="It left processes behind",
    meaning="Other processes were still running when the run's main process ended, and were killed.",
    states=("stopping", "ended", "warning"),
    hint="start the last program with exec, or end the script with wait",
)

UNKILLABLE = ReasonKind(
    code="unkillable",
    headline="A process cannot be killed",
    meaning="A process survived SIGKILL (state D) and keeps the replica's devices.",
    states=("starting", "stopping"),
    hint="check `dmesg`: a process is stuck in the kernel (state D), and often only a reboot ends it",
    needs_admin=True,
    next_steps={"starting": "starts when that process has exited", "stopping": "ends when that process has exited"},
)


def unkillable(pids: tuple[int, ...]) -> Reason:
    shown = ", ".join(str(pid) for pid in pids[:_PIDS_SHOWN])
    return UNKILLABLE.reason(
        f"pid {shown} survived SIGKILL",
        hint=(
            "check for a hung device or file system (state D in ps); the replica holds its GPUs until the process exits"
        ),
    )
