"""Declare why a service that runs is not ready, or is not healthy."""

from gpulayer.model.jobs.replicas.replica import CRASH_LOOP_RUNS, Endpoint
from gpulayer.model.reasons.kind import ReasonKind
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_duration

TITLE = "Readiness and health"


NOT_LISTENING = ReasonKind(
    code="not_listening",
    headline="Not accepting connections yet",
    meaning="The program does not listen on any port yet.",
    states=("starting", "unready"),
    hint="wait if it is starting; the server must listen on $HOST:$PORT",
)


def hold_instead_of_update(job: str) -> str:
    """Advise the author of an update to a command such as `sleep infinity`, which never gets ready."""
    return f"if the new command is only for debugging, use `gpulayer job rollback {job}` and `gpulayer job hold {job}`"


LISTENS_ELSEWHERE = ReasonKind(
    code="listens_elsewhere",
    headline="Listening on the wrong port or address",
    meaning="The program listens, but not on `$HOST:$PORT`. For example, it uses a fixed port 8000.",
    states=("starting", "unready"),
    hint="make the server listen on $HOST:$PORT instead of a fixed address or port",
)


def listens_on_former_address(address: str, expected: Endpoint) -> Reason:
    text = f"listens on {address}, the node's address when the replica started, instead of {expected}"
    return LISTENS_ELSEWHERE.reason(text, hint="run `gpulayer job restart JOB` to use the node's current address")


def listens_on_other_address(addresses: str, expected: Endpoint) -> Reason:
    hint = f"make the service listen on $HOST ({expected.address})"
    return LISTENS_ELSEWHERE.reason(f"listens only on {addresses}, not on {expected}", hint=hint)


def listens_on_other_port(sockets: str, expected: int, *, hint: str) -> Reason:
    usual = "wait if it is still starting; otherwise make it listen on $PORT (such as --port $PORT in a shell command)"
    return LISTENS_ELSEWHERE.reason(f"listens on {sockets}, but not on $PORT {expected}", hint=hint or usual)


LISTENS_WITHOUT_KEY = ReasonKind(
    code="listens_without_key",
    headline="Stopped because its port was open",
    meaning="The service needs a key, but listens beyond loopback without a [filter](reference/closed-ports.md).",
    states=("backing_off", "stopping", "ended", "job"),
    hint="change the command, or run the node's daemon as root, with nftables installed",
)


def listens_without_key(socket: str) -> Reason:
    return LISTENS_WITHOUT_KEY.reason(f"listens on {socket}, where other machines could use it without its key")


TOO_BUSY = ReasonKind(
    code="too_busy",
    headline="Too busy to accept connections",
    meaning="The program's listen queue is full, so the node cannot connect to check it.",
    states=("starting", "unready"),
    hint="wait until the server accepts connections again, or restart the replica if it hangs",
)

ONLY_SHELL_LEFT = ReasonKind(
    code="only_shell_left",
    headline="Its program has exited, but not its shell",
    meaning="A program that the job's shell started in the background has exited, and only the shell still runs.",
    states=("starting", "unready"),
    hint="start the program with exec, without &, as the last command of the script",
)

SILENT_START = ReasonKind(
    code="silent_start",
    headline="Starting, but silent for a long time",
    meaning="A service with GPUs is not ready, and has printed nothing for 5 minutes.",
    states=("warning",),
    hint="`gpulayer job logs JOB` shows its last step",
)


def silent_for(seconds: float, *, hint: str) -> Reason:
    return SILENT_START.reason(f"it is not ready, and has printed nothing for {format_duration(seconds)}", hint=hint)


CHECK_PENDING = ReasonKind(
    code="check_pending",
    headline="Waiting for its health check",
    meaning="The replica's health check has not passed yet.",
    states=("starting", "unready"),
    hint=(
        "wait while it loads, or see `gpulayer job logs TASK`; if the check is wrong, `gpulayer job update JOB` "
        "changes it without a restart"
    ),
)

CHECK_FAILED = ReasonKind(
    code="check_failed",
    headline="Its health check is failing",
    meaning="The replica's check failed `--unready-after` times in a row.",
    states=("unready", "job"),
    hint="see `gpulayer job logs JOB`; if the server is only slow, raise --check-timeout or --unready-after",
)

CHECK_REJECTED = ReasonKind(
    code="check_rejected",
    headline="The new health check has failed",
    meaning="An update has changed the health check, and a running replica failed the new check.",
    states=("job",),
    hint="fix the check, or wait for the server to finish loading, then update again",
)

NEVER_READY = ReasonKind(
    code="never_ready",
    headline="Not ready in time",
    meaning="The replica was not ready within `--start-timeout`.",
    states=("backing_off", "stopping", "ended", "job"),
    hint="make the server listen on $HOST:$PORT, or raise --start-timeout",
)

UNHEALTHY = ReasonKind(
    code="unhealthy",
    headline="Stopped by its health check",
    meaning="The replica was stopped after `--restart-after` failed checks.",
    states=("backing_off", "stopping", "ended"),
    hint=(
        "see `gpulayer job logs JOB --previous`; if the server was only slow, raise --check-timeout or --restart-after"
    ),
)

CRASH_LOOP = ReasonKind(
    code="crash_loop",
    headline="Crashing again and again",
    meaning="Three runs in a row have ended before they had been ready for a minute.",
    states=("warning",),
    hint="see `gpulayer job logs JOB --previous`, then fix the cause with `gpulayer job update JOB`",
)


def crash_looping(replica: str, *, short_runs: int, last: Reason | None) -> Reason:
    # After a move for failing, a single short run is enough to count as a loop.
    what = (
        "it was moved and failed again" if short_runs < CRASH_LOOP_RUNS else f"{short_runs} runs in a row ended early"
    )
    cause = "" if last is None else f" (last: {last.text})"
    return CRASH_LOOP.reason(f"{replica} is crash-looping: {what}{cause}")
