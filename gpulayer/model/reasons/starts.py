"""Declare the steps of a command's start, and the ways in which a start fails."""

from gpulayer.model.reasons import files
from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind, codes_of
from gpulayer.model.reasons.reason import Reason

TITLE = "Starting a command"


STARTING = ReasonKind(
    code="starting",
    headline="Starting",
    meaning="The run is starting.",
    states=("assigned", "starting", "job"),
    hint=NO_ACTION,
)

SETTING_UP = ReasonKind(
    code="setting_up",
    headline="Running its setup",
    meaning="The job's `--setup` command is running.",
    states=("starting",),
    hint=NO_ACTION,
    next_steps={"starting": "starts its command when the setup has succeeded"},
)

SETUP_FAILED = ReasonKind(
    code="setup_failed",
    headline="Its setup has failed",
    meaning="The job's `--setup` command failed.",
    states=("backing_off", "stopping", "ended"),
    hint="see the output of --setup in `gpulayer job logs TASK`",
)

BAD_COMMAND = ReasonKind(
    code="bad_command",
    headline="Its command cannot be run",
    meaning="The program or its interpreter is missing or not executable.",
    states=("backing_off", "stopping", "ended"),
    hint=(
        "check that the program exists and is executable on the node; a name without / is looked up in the job's PATH "
        "(set it with --env PATH=…)"
    ),
)

BAD_WORKDIR = ReasonKind(
    code="bad_workdir",
    headline="Its directory cannot be used",
    meaning="`--workdir` is missing or inaccessible.",
    states=("backing_off", "stopping", "ended"),
    hint="use a --workdir that exists and is accessible on the node, or omit it to use the sandbox",
    slurm_reason="WorkDirMissing",
)

NO_ACCOUNT = ReasonKind(
    code="no_account",
    headline="No account for it on the node",
    meaning="A node has no [usable Unix account](reference/accounts.md#which-account-a-job-gets) for the job.",
    states=("backing_off", "stopping", "ended", "job"),
    hint="ask an administrator for a Unix account on the node, or for `gpulayer policy set --create-accounts`",
)

UNTESTED = ReasonKind(
    code="untested",
    headline="Not yet started by its new owner",
    meaning="The job has got a new owner while it had no replica, so it has never started under that account.",
    states=("job",),
    hint="start it once before you remove the former owner's files",
)

SECRET_UNAVAILABLE = ReasonKind(
    code="secret_unavailable",
    headline="A secret is not available",
    meaning=(
        "The node cannot decrypt one of the job's [secrets](reference/secrets.md#use-a-key-file), or "
        "has lost the variables of "
        "a job from `run`."
    ),
    states=("backing_off", "stopping", "ended"),
    hint="give the node the same secrets_key_file as the other nodes, and restart its daemon",
    needs_admin=True,
)

PORT_TAKEN = ReasonKind(
    code="port_taken",
    headline="Its port is taken",
    meaning="Another program uses the replica's port, or no port in the node's range for services is free.",
    states=("starting", "unready", "backing_off", "stopping", "ended"),
    hint="stop the process that holds the port, or restart the replica to get a new port",
    needs_admin=True,
)


def port_held_by(process: str, port: int) -> Reason:
    return PORT_TAKEN.reason(
        f"port {port} is held by {process}, which is not part of this replica",
        hint=(
            "stop that process, or keep other programs out of the service port range; the replica itself must "
            f"listen on $PORT ({port}), not through another program"
        ),
    )


SPAWN_FAILED = ReasonKind(
    code="spawn_failed",
    headline="The node could not start it",
    meaning=(
        "The host could not start a process. A service is started again after a pause, and a batch job only with "
        "`--retries`."
    ),
    states=("backing_off", "stopping", "ended"),
    hint="check the node's log for an exhausted limit (processes, open files, memory)",
    needs_admin=True,
)

CGROUP_UNAVAILABLE = ReasonKind(
    code="cgroup_unavailable",
    headline="Running without a cgroup",
    meaning="The replica has no cgroup, so the node finds its processes by following parents and children.",
    states=("warning",),
    hint="set Delegate=yes in the systemd unit; without a cgroup, only descendants are tracked",
    needs_admin=True,
)

START_FAILURES = ReasonKind(
    code="start_failures",
    headline="Moving after failed starts",
    meaning="Three starts in a row failed, so the replica moves to another node.",
    states=("stopping", "job"),
    hint="see `gpulayer job events JOB`, and fix the cause on the node that it names",
    needs_admin=True,
)


def start_failures(count: int) -> Reason:
    return START_FAILURES.reason(f"{count} starts in a row failed")


START_FAILED = ReasonKind(
    code="start_failed",
    headline="Its last start has failed",
    meaning="This warning means that the service has no replicas now, and that its last start failed.",
    states=("job",),
    hint="see `gpulayer job logs JOB`",
)


def last_starts_failed(service: str, *, count: int, last: Reason) -> Reason:
    what = "its last start" if count == 1 else f"its last {count} starts"
    hint = f"see `gpulayer job logs {service}`, and fix it with `gpulayer job update {service}`"
    return START_FAILED.reason(f"{what} failed: {last.text or last.code}", hint=hint)


# The reasons for a failed start in which the host is at fault and the job never ran.
HOST_FAULT_REASONS = codes_of(SPAWN_FAILED, files.DISK_FULL)
