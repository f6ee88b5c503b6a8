"""Build the user-facing reasons and hints for ended runs.

A *run* is one execution of a replica's command. The *shim*, the process that supervises it, records its end in an *exit
note* (`Exit`). `ended_by` is "itself", "stop:CAUSE" if gpulayer has stopped the run, or another cause such as
"timeout". transitions/endings.py calls `reason_for_exit` to get a `Reason`, which has a code, a text and a hint. For
example, a batch job's exit code 1 gives the text "exit code 1 after 3 s", with a hint that names `gpulayer job logs`.
JOB and RERUN in a hint are placeholders, which are filled in before a user sees it.
"""

from msgspec.structs import replace

from gpulayer.core.replica import command_lint
from gpulayer.core.replica.engine_output import start_failure
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Exit
from gpulayer.model.reasons.catalog import kind_of
from gpulayer.model.reasons.commands import RESTART_BY_USER, STOPPED_FOR_HOLD
from gpulayer.model.reasons.exits import (
    EXIT_NONZERO,
    EXIT_ZERO,
    INTERRUPTED,
    LEFT_BACKGROUND_PROCESSES,
    OUT_OF_MEMORY,
    SIGNAL,
    SUPERVISOR_KILLED,
    TIMEOUT,
    memory_advice,
)
from gpulayer.model.reasons.files import NOT_SYNCED
from gpulayer.model.reasons.gpus import GPU_BROKEN, GPU_UUID_REJECTED
from gpulayer.model.reasons.health import NEVER_READY, UNHEALTHY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SETUP_FAILED, SPAWN_FAILED
from gpulayer.model.units import format_duration, format_size

_NAMES_SHOWN = 5
_SIGKILL = 9
SHUT_DOWN = "stopped by a shutdown of its host"
STOPPED_BEFORE = INTERRUPTED.reason("already stopped on this node while its assignment was unknown")


def reason_for_exit(exit: Exit, spec: JobSpec, log_name: str, warning: Reason | None = None) -> Reason:
    """Explain an exit from the exit note alone, ignoring any stop that the daemon requested. `warning` is the run's
    latest warning, which may name the cause of a failure. `log_name` is the job's name, or a task's."""
    see_log = f"see `gpulayer job logs {log_name}{'' if spec.kind == 'batch' else ' --previous'}`"
    after = f"after {seconds(exit.uptime_seconds)}"
    if GPU_BROKEN.matches(warning):
        return Reason(code=warning.code, text=f"failed {after}, on {warning.text}")
    if exit.engine_error and exit.ended_by in ("itself", "stop:start_hangs"):
        return start_failure(exit.engine_error, program="".join(spec.argv[:1]), has_secrets=bool(spec.secrets))
    if exit.ended_by.startswith("stop:"):
        return _reason_for_stop(exit.ended_by, spec, after)
    match exit.ended_by:
        case "timeout":
            limit = format_duration(spec.timeout_seconds) if spec.timeout_seconds is not None else "its limit"
            resume = ", or continue with `gpulayer job rerun JOB --resume`" if spec.can_resume else ""
            return TIMEOUT.reason(f"timed out after {limit}", hint=f"raise --timeout{resume}; {see_log}")
        case "supervisor_killed":
            return _unknown(after)
        case "interrupted":
            return INTERRUPTED.reason(
                "the host went down during the run; exit status unknown",
                hint="resubmit the job if it is still needed" if spec.kind == "batch" else "",
            )
        case "shim_terminated":
            return INTERRUPTED.reason(
                f"the shim was terminated {after}, possibly by a host shutdown",
                hint="use `gpulayer job cancel JOB` to stop a job",
            )
        case "not_synced":
            return NOT_SYNCED.reason(f"exit code 0 {after}, but its results could not be written to disk")
        case "spawn_failed":
            return SPAWN_FAILED.reason("the command could not be executed", hint=see_log)
        case _:
            return _reason_for_status(exit, spec, warning, after, see_log)


def _reason_for_stop(ended_by: str, spec: JobSpec, after: str) -> Reason:
    """Explain a run that was stopped, from the cause in its exit note."""
    match ended_by:
        case "stop:lease_expired":
            return _lease_expired(spec, after)
        case "stop:shutdown":
            hint = "run it again with `RERUN`; with --checkpoint, a job resumes by itself"
            return INTERRUPTED.reason(SHUT_DOWN, hint=hint if spec.kind == "batch" else "")
        case "stop:never_ready":
            return never_ready(spec, None)
        case "stop:unhealthy":
            return UNHEALTHY.reason(f"the health check kept failing {after}")
        case "stop:restart_requested":
            return RESTART_BY_USER
        case "stop:unattended":
            return TIMEOUT.reason(
                f"stopped {after}: it was idle, and no client was attached to its terminal for 15m",
                hint="return sooner with `gpulayer job attach`",
            )
        case "stop:held":
            return STOPPED_FOR_HOLD
        case _:
            # A previous daemon requested this stop, and the current assignment does not.
            return INTERRUPTED.reason(f"stopped {after} ({ended_by.removeprefix('stop:')})")


def _lease_expired(spec: JobSpec, after: str) -> Reason:
    limit = format_duration(spec.stop_after_seconds) if spec.stop_after_seconds is not None else "too long"
    text = f"stopped {after}: no contact with the leader for {limit} (--stop-after)"
    if spec.kind == "service" and spec.restart != "never":
        hint = "the replica restarts when the leader is reachable again"
    else:
        hint = "resubmit the job if it is still needed"
    return INTERRUPTED.reason(text, hint=hint)


def _reason_for_status(exit: Exit, spec: JobSpec, warning: Reason | None, after: str, see_log: str) -> Reason:
    """Explain a run that ended by itself, from its exit code or signal."""
    limit_mib = spec.requirements.memory_limit_mib or exit.policy_limit_mib
    if exit.oom_peak_mib is not None and not exit.succeeded:
        return _out_of_memory(exit, limit_mib, after, see_log)
    hint = see_log
    is_killed_container = spec.image is not None and exit.code == 128 + _SIGKILL
    if is_killed_container and limit_mib:
        limit = f"its memory limit of {format_size(limit_mib)}"
        hint = f"the container was killed, probably at {limit}; {memory_advice(exit.policy_limit_mib)}; {hint}"
    if exit.signal == _SIGKILL:
        hint = f"the host may have run out of memory: check `dmesg` for oom-kill; {hint}"
    if exit.signal is not None:
        return SIGNAL.reason(f"signal {exit.signal_text} {after}", hint=hint)
    if exit.code is None:
        return _unknown(after)
    cause = str(command_lint.after_exit(spec, exit) or "")
    if exit.code == 0:
        return EXIT_ZERO.reason(f"exit code 0 {after}", hint=cause)
    if GPU_UUID_REJECTED.matches(warning):
        cause = warning.hint
    if cause:
        hint = f"{cause}; {hint}"
    return EXIT_NONZERO.reason(f"exit code {exit.code} {after}", hint=hint)


def _out_of_memory(exit: Exit, limit_mib: int | None, after: str, see_log: str) -> Reason:
    sizes = {"peak": exit.oom_peak_mib, "limit": limit_mib}
    use = ", ".join(f"{name} {format_size(mib)}" for name, mib in sizes.items() if mib)
    text = f"out of memory {after}"
    if use:
        text += f" ({use})"
    advice = memory_advice(exit.policy_limit_mib, is_host_short=exit.is_host_short)
    hint = advice if limit_mib else "the host is short of memory"
    return OUT_OF_MEMORY.reason(text, hint=f"{hint}; {see_log}")


def describe_exit(exit: Exit, reason: Reason) -> str:
    """Describe an exit for the replica's log, such as `exited with code 1 after 0.3 s`."""
    match reason.code:
        case EXIT_ZERO.code | EXIT_NONZERO.code:
            ending = f"exited with code {exit.code} after {seconds(exit.uptime_seconds)}"
            return f"{ending} and left {_left(exit)}" if exit.code == 0 and _has_left(exit) else ending
        case SIGNAL.code if exit.signal is not None:
            return f"killed by signal {exit.signal_text} after {seconds(exit.uptime_seconds)}"
        case _:
            return reason.text


def setup_failed(exit: Exit, cause: Reason) -> Reason:
    """Return the reason for a setup command that ended by itself without success."""
    if cause.code == OUT_OF_MEMORY.code:
        return SETUP_FAILED.reason(f"the setup command ran {cause.text}", hint=cause.hint)
    how = f"exited with code {exit.code}" if exit.signal is None else f"was killed by signal {exit.signal_text}"
    return SETUP_FAILED.reason(f"the setup command {how} after {seconds(exit.uptime_seconds)}")


def with_advice_on_setup(failure: Reason, spec: JobSpec) -> Reason:
    """Advise a service that fails after its setup was skipped. Only its owner can tell that a second run is safe."""
    keeps_directory = spec.stateful or spec.workdir is not None
    advice = (
        "if a reboot has removed files that its --setup had put in /tmp or /dev/shm, "
        f"`gpulayer job update JOB --renew` runs the setup again{'' if keeps_directory else ' in a new directory'}"
    )
    usual = failure.hint or kind_of(failure.code).hint
    return replace(failure, hint=f"{usual}; {advice}" if usual else advice)


def timed_out(spec: JobSpec) -> Reason:
    """Return the reason for a timeout that expired between two runs."""
    limit = f" of {format_duration(spec.timeout_seconds)}" if spec.timeout_seconds is not None else ""
    return TIMEOUT.reason(
        f"the timeout{limit} expired while waiting for a restart",
        hint="raise --timeout; see `gpulayer job logs JOB`",
    )


def never_ready(spec: JobSpec, last_seen: Reason | None) -> Reason:
    """Return the reason for a start timeout. The last readiness result, `last_seen`, usually names the cause."""
    limit = spec.start_timeout_seconds
    text = "not ready within the start timeout" + (f" of {format_duration(limit)}" if limit is not None else "")
    return NEVER_READY.reason(
        text + (f": {last_seen.text}" if last_seen is not None and last_seen.text else ""),
        hint=(last_seen.hint if last_seen is not None else "")
        or (
            f"make the server {'listen on $HOST:$PORT' if spec.check is None else 'pass its health check'}; if it "
            "needs more time, raise --start-timeout"
        ),
    )


def left_in_background(exit: Exit, spec: JobSpec) -> Reason | None:
    """Return a warning if the run's main process exited before its children."""
    if not _has_left(exit):
        return None
    if spec.origin is not None and spec.kind == "batch":
        # What `gpulayer run` stops is often an endless loop, for which `wait` would be bad advice.
        hint = "if they had work left, such as a last upload, let the script do that work before it exits"
    elif exit.succeeded and (trap := command_lint.after_exit(spec, exit)):
        hint = str(trap)
    else:
        hint = "a run ends with its main process: end the script with `exec PROGRAM` or `wait`, and do not daemonize"
    return LEFT_BACKGROUND_PROCESSES.reason(f"left {_left(exit)}", hint=hint)


def _has_left(exit: Exit) -> bool:
    # Leftover processes are expected when gpulayer stopped the run.
    return exit.left_background > 0 and exit.ended_by == "itself"


def _left(exit: Exit) -> str:
    names = ", ".join(exit.left_names[:_NAMES_SHOWN])
    processes = "1 process" if exit.left_background == 1 else f"{exit.left_background} processes"
    were = "which was stopped" if exit.left_background == 1 else "which were stopped"
    return f"{processes} in the background{f' ({names})' if names else ''}, {were}"


def seconds(value: float) -> str:
    """Format a duration as `0.3 s`, `42 s` or `15m`."""
    value = max(0.0, value)
    if value >= 120:
        return format_duration(value)
    return f"{value:.0f} s" if value >= 10 or value == int(value) else f"{value:.1f} s"


def restart_number(number: int, most: int | None) -> str:
    return f"restart {number}" if most is None else f"restart {number} of {most}"


def restarts_used(count: int, most: int | None) -> str:
    """Return a suffix that counts the restarts, if they are limited."""
    return "" if most is None else f" ({count} of {most} restarts used)"


def _unknown(after: str) -> Reason:
    return SUPERVISOR_KILLED.reason(
        f"the shim was killed {after}; exit status unknown",
        hint="the host may have run out of memory: check `dmesg` for oom-kill",
    )
