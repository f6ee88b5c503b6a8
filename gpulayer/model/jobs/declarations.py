"""Declare the job options. Those that a node must satisfy are in requirements.py.

Every surface derives from OPTIONS: see options.py.
"""

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Struct

from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs.batch import COMPLETIONS_MAX, INDICES_PATTERN, PARALLELISM_MAX, RETRIES_MAX
from gpulayer.model.jobs.files.inputs import Input
from gpulayer.model.jobs.image import ImagePin, Pull
from gpulayer.model.jobs.limits import PORTS_MAX, REPLICAS_MAX, TOGETHER_MAX
from gpulayer.model.jobs.options import Option, option, options_of
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.jobs.run.origin import Origin
from gpulayer.model.jobs.services.check import HealthCheck
from gpulayer.model.jobs.services.used_models import UsedModel
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.serving.gateway import HOLD_SECONDS, Policy

JobKind = Literal["service", "batch"]
RestartWhen = Literal["always", "on_failure", "never"]
GpuIds = Literal["auto", "uuid", "index"]
TorchrunVariables = Literal["all", "pet"]
GPU_IDS: tuple[str, ...] = ("auto", "uuid", "index")
StopTarget = Literal["top", "all"]
# The failover delays for a daemon that is down on a running host, and for an unreachable host.
LOST_AFTER_SECONDS = 60.0
LOST_AFTER_SILENT_SECONDS = 10.0
# A lease is renewed once a second, and an election can take two seconds.
STOP_AFTER_SECONDS_MIN = 5.0
PRE_STOP_SECONDS = 30.0
# A relative path without `.` or `..`.
_NAME_IN_PATH = r"\.?[A-Za-z0-9_+=@-][A-Za-z0-9_.+=@-]{0,99}"
CHECKPOINT_PATTERN = rf"(?:\./)?{_NAME_IN_PATH}(?:/{_NAME_IN_PATH}){{0,7}}/?"
SIGNALS: tuple[str, ...] = ("TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "KILL")


class JobFields(Struct, frozen=True, kw_only=True):
    """The fields of a JobSpec. Add a new one at the end."""

    kind: JobKind
    name: Annotated[
        str,
        option(
            "name",
            "Unique among your live jobs.",
            nullable=True,
            updatable=False,
            default_text="derived from the command",
            jobs_may_set=True,
        ),
    ]
    argv: Annotated[
        tuple[str, ...],
        option(
            "command",
            "The program and its arguments. No shell interprets them. Optional with an image.",
            json="command",
            jobs_may_set=True,
        ),
    ]
    replicas: Annotated[
        int,
        option(
            "count",
            "Number of replicas, each on its own node unless spread is any.",
            least=1,
            most=REPLICAS_MAX,
            in_place=True,
            jobs_may_set=True,
        ),
    ] = 1
    requirements: Requirements = msgspec.field(default_factory=Requirements)
    env: Annotated[
        tuple[tuple[str, str], ...], option("env", "Environment variable.", group="files", jobs_may_set=True)
    ] = ()
    """Sorted by name."""
    workdir: Annotated[
        str | None,
        option(
            "directory",
            "Working directory on the node.",
            group="files",
            default_text="the replica's sandbox",
            jobs_may_set=True,
        ),
    ] = None
    bundle: Annotated[
        str | None,
        option(
            "bundle",
            "Digest of an uploaded bundle, whose files become the working directory.",
            cli_help="Ship this local directory to the nodes as the working directory.",
            group="files",
            jobs_may_set=True,
        ),
    ] = None
    port: Annotated[
        bool,
        option(
            "flag",
            "Whether the node picks a port and sets $PORT, on which the service must listen.",
            group="process",
            cli="no-port",
            cli_help="The service listens on no port. Without this option it must listen on $PORT.",
            batch_default=False,
            service_only=True,
            jobs_may_set=True,
            nullable=True,
        ),
    ] = True
    restart: Annotated[
        RestartWhen,
        option(
            "choice",
            "When to start a new run after a service's run has ended.",
            group="failures",
            batch_default="never",
            service_only=True,
            nullable=True,
        ),
    ] = "always"
    max_restarts: Annotated[
        int | None,
        option(
            "count",
            "Restarts per replica before it ends permanently.",
            group="failures",
            most=1_000_000,
            service_only=True,
            default_text="no limit",
        ),
    ] = None
    retry_max_attempts: Annotated[
        int,
        option(
            "retry",
            "How often a replica is placed again after its node was lost.",
            group="failures",
            most=1_000_000,
            python="retry",
            batch_default=0,
            nullable=True,
            in_place=True,
            default_text="10, or 0 for a batch whose checkpoint is not copied",
            jobs_may_set=True,
        ),
    ] = 10
    spread: Annotated[
        Literal["node", "any"],
        option(
            "choice",
            "node puts each replica on a different node; any only prefers that.",
            group="nodes",
            jobs_may_set=True,
        ),
    ] = "node"
    priority: Annotated[
        int,
        option(
            "count",
            "0 to 100. Higher priorities are placed first.",
            group="queue",
            most=100,
            in_place=True,
            jobs_may_set=True,
        ),
    ] = 50
    on_replica_end: Annotated[
        Literal["stop", "keep"],
        option(
            "choice",
            "Whether to stop or keep the other replicas when one ends permanently.",
            group="failures",
            in_place=True,
            jobs_may_set=True,
        ),
    ] = "stop"
    on_worker_loss: Annotated[
        Literal["replica", "service"],
        option(
            "choice",
            "What to place again when a node is lost: its replicas, or the whole service, which then starts "
            "together or not at all.",
            group="failures",
            service_only=True,
            updatable=False,
        ),
    ] = "replica"
    on_gpu_fault: Annotated[
        Literal["move", "keep"],
        option(
            "choice",
            "Whether to move a replica whose GPU fails. A batch that cannot continue counts as lost.",
            group="failures",
            in_place=True,
        ),
    ] = "move"
    lost_after_seconds: Annotated[
        float,
        option(
            "seconds",
            "How long a daemon may be down, while its host is up, before its replicas are placed again.",
            group="failures",
            in_place=True,
            default_text=(
                "1m for a service, no limit with --stateful; for a batch, 5m if it can start again in a new "
                "directory, else 1d"
            ),
        ),
    ] = LOST_AFTER_SECONDS
    lost_after_silent_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a host may be unreachable before its replicas are placed again.",
            group="failures",
            in_place=True,
            default_text="0s for a service with a port, 10s for one without, and --lost-after for a batch",
        ),
    ] = None
    stop_after_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "Stop a replica whose node has not reached the leader for this long, and place it again only "
            "after that, so that it never runs twice.",
            group="failures",
            least=STOP_AFTER_SECONDS_MIN,
            default_text="it keeps running",
        ),
    ] = None
    timeout_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "End a replica this long after its first start.",
            group="limits",
            least=0.001,
            default_text="no limit",
            jobs_may_set=True,
        ),
    ] = None
    start_timeout_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "End a run that is not ready after this long, and apply the restart policy.",
            group="check",
            least=0.001,
            service_only=True,
            default_text="no limit",
        ),
    ] = None
    stop_signal: Annotated[
        str, option("signal", "Signal that asks a run to stop.", group="stopping", choices=SIGNALS, jobs_may_set=True)
    ] = "TERM"
    stop_grace_seconds: Annotated[
        float,
        option(
            "seconds",
            "Time between the stop signal and KILL.",
            group="stopping",
            default_text="10s, which a save to --checkpoint extends to at most 15m",
            jobs_may_set=True,
        ),
    ] = 10.0
    check: Annotated[
        HealthCheck | None,
        option(
            "check",
            "Health check. A replica is listed only while it passes.",
            group="check",
            service_only=True,
            in_place=True,
        ),
    ] = None
    gpu_ids: Annotated[
        GpuIds | None,
        option(
            "choice",
            "How CUDA_VISIBLE_DEVICES names the GPUs. auto uses indices for programs that need them.",
            group="resources",
            default_text="the node's setting, normally auto",
            jobs_may_set=True,
        ),
    ] = None
    ports: Annotated[
        int,
        option(
            "count",
            "Number of consecutive ports to reserve, starting at $PORT.",
            default_text="1 for a service, and none for a batch",
            group="process",
            least=1,
            most=PORTS_MAX,
            jobs_may_set=True,
        ),
    ] = 1
    has_batch_ports: bool = False
    """Not an option: it is a batch that has asked for ports. `port` cannot tell, because old batches have it set."""
    expose: Annotated[
        bool,
        option(
            "flag",
            "Serve the service at /s/NAME/ on the gateway of every node.",
            group="gateway",
            service_only=True,
            in_place=True,
        ),
    ] = False
    models: Annotated[
        tuple[str, ...],
        option(
            "models",
            "Route /v1/ requests for this model to the service. Implies --expose.",
            group="gateway",
            json="model",
            nullable=True,
            service_only=True,
            in_place=True,
        ),
    ] = ()
    public: Annotated[
        bool,
        option(
            "flag",
            "Serve requests that have no key.",
            group="gateway",
            service_only=True,
            in_place=True,
        ),
    ] = False
    private: Annotated[
        bool,
        option(
            "flag",
            "Accept only its owner's keys and jobs. Without a URL, only jobs with --uses reach it.",
            group="gateway",
            service_only=True,
            in_place=True,
        ),
    ] = False
    shared: Annotated[
        bool,
        option(
            "flag",
            "Let every user call it with a key of their own.",
            group="gateway",
            service_only=True,
            in_place=True,
        ),
    ] = False
    keep_prefix: Annotated[
        bool,
        option(
            "flag",
            "Pass /s/NAME on to the replica instead of removing it from the path.",
            group="gateway",
            service_only=True,
            in_place=True,
        ),
    ] = False
    expose_port: Annotated[
        int | None,
        option(
            "count",
            "Relay plain TCP from this port of every node, without authentication.",
            group="gateway",
            least=1,
            most=65535,
            service_only=True,
            in_place=True,
        ),
    ] = None
    balance: Annotated[
        Policy | None,
        option(
            "choice",
            "How a replica is chosen for a request.",
            group="gateway",
            default_text="prefix with --model, else least",
            service_only=True,
            in_place=True,
        ),
    ] = None
    hold_timeout_seconds: Annotated[
        float,
        option(
            "seconds",
            "How long the gateway holds a request while no replica is ready.",
            group="gateway",
            service_only=True,
            in_place=True,
        ),
    ] = HOLD_SECONDS
    max_wait_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a held request waits for room before a busy replica of another service yields its GPUs.",
            group="gateway",
            default_text="3 start times",
            service_only=True,
            in_place=True,
        ),
    ] = None
    drain_timeout_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a replica that is being replaced or removed may finish its requests. 0 disables draining.",
            group="gateway",
            default_text="5m for an exposed service",
            service_only=True,
            in_place=True,
        ),
    ] = None
    min_replicas: Annotated[
        int | None,
        option(
            "count",
            "The fewest replicas that autoscaling keeps. At 0, an idle service frees its GPUs.",
            group="autoscaling",
            most=REPLICAS_MAX,
            default_text="1",
            service_only=True,
            in_place=True,
        ),
    ] = None
    max_replicas: Annotated[
        int | None,
        option(
            "count",
            "The most replicas that autoscaling starts.",
            group="autoscaling",
            least=1,
            most=REPLICAS_MAX,
            service_only=True,
            in_place=True,
        ),
    ] = None
    target_concurrency: Annotated[
        int | None,
        option(
            "count",
            "Concurrent requests, or tasks of the backlog, that one replica should serve.",
            group="autoscaling",
            least=1,
            most=1_000_000,
            service_only=True,
            in_place=True,
        ),
    ] = None
    scale_down_after_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a replica must be unneeded before it is stopped.",
            group="autoscaling",
            default_text="derived from the start time",
            service_only=True,
            in_place=True,
        ),
    ] = None
    keep_warm: Annotated[
        bool,
        option(
            "flag",
            "Keep an unneeded replica loaded until another job needs its room.",
            group="autoscaling",
            service_only=True,
            in_place=True,
        ),
    ] = False
    socket_idle_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "A WebSocket that has been silent for this long no longer counts as a request.",
            group="autoscaling",
            least=1,
            default_text="it counts while it is open",
            service_only=True,
            in_place=True,
        ),
    ] = None
    node: Annotated[
        str | None,
        option(
            "name",
            "Run only on the node with this name. Several replicas also need --spread any.",
            group="nodes",
            default_text="any node",
            jobs_may_set=True,
        ),
    ] = None
    reuse: Annotated[
        str | None,
        option(
            "name",
            "Start in the working directory of the node's most recently stopped sandbox with this key, files included.",
            group="files",
            default_text="an empty directory",
        ),
    ] = None
    cache: Annotated[
        str | None,
        option(
            "name",
            "Keep $GPULAYER_CACHE, and compiled kernels in it, for your later jobs with this name on the same node.",
            group="files",
        ),
    ] = None
    setup: Annotated[
        str | None,
        option(
            "shell",
            "Shell command line that runs once per sandbox before the command, such as 'uv sync'.",
            group="files",
        ),
    ] = None
    pre_stop: Annotated[
        str | None,
        option(
            "shell",
            "Shell command line that runs before the stop signal is sent.",
            group="stopping",
        ),
    ] = None
    pre_stop_timeout_seconds: Annotated[
        float,
        option(
            "seconds",
            "Time limit of the pre-stop command.",
            group="stopping",
            least=0.001,
        ),
    ] = PRE_STOP_SECONDS
    completions: Annotated[
        int | None,
        option(
            "count",
            "Run an array of this many tasks, with the index in $GPULAYER_INDEX. Tasks may share a node.",
            least=1,
            most=COMPLETIONS_MAX,
            updatable=False,
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = None
    parallelism: Annotated[
        int | None,
        option(
            "count",
            "How many tasks of an array run at a time.",
            least=1,
            most=PARALLELISM_MAX,
            default_text="as many as fit, or 1 if the tasks reserve no GPUs, CPUs or memory",
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = None
    retries: Annotated[
        int,
        option(
            "count",
            "How often a task, replica or gang that fails or is lost starts again.",
            most=RETRIES_MAX,
            updatable=False,
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = 0
    max_failures: Annotated[
        int | None,
        option(
            "count",
            "Stop an array when this many tasks have failed and have no retries left.",
            least=1,
            most=COMPLETIONS_MAX,
            updatable=False,
            default_text="all tasks run",
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = None
    nodes: Annotated[
        int | None,
        option(
            "count",
            "Run on this many nodes, started together, with torchrun's variables. A service runs one such group for "
            "each replica.",
            group="nodes",
            least=1,
            most=TOGETHER_MAX,
            updatable=False,
            jobs_may_set=True,
        ),
    ] = None
    same: Annotated[
        str | None,
        option(
            "text",
            "With nodes: use only nodes that have the same value of this label, such as rack.",
            group="nodes",
            pattern=r"[^=\s]{1,128}",
            example="rack",
            jobs_may_set=True,
        ),
    ] = None
    after: Annotated[
        tuple[str, ...],
        option(
            "names",
            "Start when this batch job has succeeded, and fail if it does not. NAME.N waits for only one task. "
            "NAME:PATH also copies that path of it to $GPULAYER_INPUTS.",
            group="queue",
            updatable=False,
            in_place=True,
            jobs_may_set=True,
        ),
    ] = ()
    """Names or ids in a request, and ids in the log."""
    preemptible: Annotated[
        bool,
        option(
            "flag",
            "Stop and return to the queue when a job of higher priority needs the resources. "
            "Also borrow other teams' idle hosts, where any job of a member stops it.",
            group="queue",
            in_place=True,
            jobs_may_set=True,
        ),
    ] = False
    move: Annotated[
        bool,
        option(
            "flag",
            "False forbids every move to another node for the sake of a waiting job.",
            group="queue",
            cli="no-move",
            cli_help="Never move it to another node so that a waiting job fits, even if it is disposable.",
            in_place=True,
            jobs_may_set=True,
        ),
    ] = True
    idle_timeout_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "End the job, after a warning, when its GPUs have been unused for this long. A stateful service is parked "
            "instead. 0 means never.",
            group="limits",
            in_place=True,
            default_text="the cluster's policy, normally never",
        ),
    ] = None
    shm_size_mib: Annotated[
        int | None,
        option(
            "size",
            "Size of the container's /dev/shm.",
            group="container",
            least=1,
            default_text="half of the node's memory",
            jobs_may_set=True,
        ),
    ] = None
    pull: Annotated[
        Pull,
        option(
            "choice",
            "missing uses an image that the first node already has; always asks the registry for the current one.",
            group="container",
        ),
    ] = "missing"
    image_pin: ImagePin | None = None
    """Not an option: committed once, when the first node has the image (core/cluster/jobs/images.py)."""
    secrets: Annotated[
        tuple[str, ...],
        option(
            "secrets",
            "Set a variable from one of the owner's secrets: NAME sets $NAME, and NAME=VAR sets $VAR.",
            group="files",
            cli="secret",
        ),
    ] = ()
    """Sorted by variable."""
    secret_pins: tuple[tuple[str, int], ...] = ()
    """Not an option: each secret's name, with the index of this revision's version (core/cluster/access/secrets.py)."""
    inputs: tuple[Input, ...] = ()
    """Not an option: the paths that a request gave in `after` and `after_any`."""
    used_models: tuple[UsedModel, ...] = ()
    """Not an option: what `uses` meant at the submit (core/cluster/serving/model_access.py)."""
    git: str | None = None
    """Not an option: the state of the bundle's directory (model/jobs/files/git.py)."""
    indices: Annotated[
        str | None,
        option(
            "text",
            "Run an array of only these tasks, such as 3,7,10-20 or 0-90:10.",
            metavar="LIST",
            pattern=INDICES_PATTERN,
            example="3,7,10-20",
            updatable=False,
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = None
    after_any: Annotated[
        tuple[str, ...],
        option(
            "names",
            "Start when this batch job has ended, whatever its outcome. Also takes NAME:PATH.",
            group="queue",
            updatable=False,
            in_place=True,
            jobs_may_set=True,
        ),
    ] = ()
    """Names or ids in a request, and ids in the log."""
    checkpoint: Annotated[
        str | None,
        option(
            "text",
            "Directory in the sandbox that follows the job: the next attempt finds its files, on any node.",
            metavar="DIR",
            pattern=CHECKPOINT_PATTERN,
            example="checkpoints",
            updatable=False,
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = None
    checkpoint_every_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "Also copy the checkpoint to another node this often, so that it survives the loss of its host.",
            least=1,
            updatable=False,
            default_text="only when the job moves",
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = None
    stop_target: Annotated[
        StopTarget | None,
        option(
            "choice",
            "top signals the job's program, and its children only after it has exited. all signals every process.",
            group="stopping",
            default_text="top with a checkpoint, else all",
            jobs_may_set=True,
        ),
    ] = None
    interactive: Annotated[
        bool,
        option(
            "flag",
            "Run the command in a terminal that clients can attach to.",
            cli_help="Run the command in a terminal, and attach to it. Also -it.",
            group="process",
            batch_only=True,
            updatable=False,
        ),
    ] = False
    slurm: Annotated[
        bool,
        option(
            "flag",
            "Give the job a socket for Slurm's commands: steps, a requeue, and its owner's batch jobs. sbatch sets it.",
            updatable=False,
            group="batch",
            batch_only=True,
            jobs_may_set=True,
        ),
    ] = False
    needs_account: bool = False
    """Not an option: a job under `run_as` has submitted it, so it never runs as a daemon (core/job_rights.py)."""
    notify: Annotated[
        str | None,
        option(
            "text",
            "Tell this destination when the job ends, is crash-looping or is rolled back, with its last output.",
            group="failures",
            pattern=NAME_PATTERN.pattern,
            example="team-chat",
            in_place=True,
        ),
    ] = None
    on_nodes: Annotated[
        tuple[str, ...],
        option(
            "nodes",
            "Run only on the nodes with these names.",
            group="nodes",
            jobs_may_set=True,
        ),
    ] = ()
    """Sorted, like the next."""
    exclude_node: Annotated[
        tuple[str, ...],
        option(
            "nodes",
            "Never run on the node with this name. Unknown names are ignored.",
            group="nodes",
            jobs_may_set=True,
        ),
    ] = ()
    singleton: Annotated[
        str | None,
        option(
            "text",
            "Start when your earlier batch jobs with this text as their name or singleton have ended.",
            pattern=r"[^\x00-\x1f\x7f]{1,200}",
            example="train",
            group="queue",
            batch_only=True,
            updatable=False,
            jobs_may_set=True,
        ),
    ] = None
    after_each: Annotated[
        tuple[str, ...],
        option(
            "names",
            "Start each task when the task with its index in this array has succeeded, and fail it if that does not.",
            group="queue",
            batch_only=True,
            updatable=False,
            jobs_may_set=True,
        ),
    ] = ()
    """Names or ids in a request, and ids in the log."""
    movable: Annotated[
        bool,
        option(
            "flag",
            "The service keeps no state, and may move to another node so that a waiting job fits. Implied for "
            "autoscaled services, models and preemptible work.",
            group="queue",
            service_only=True,
            in_place=True,
        ),
    ] = False
    origin: Origin | None = None
    """Not an option: the shell from which `gpulayer run` has submitted it."""
    uses: Annotated[
        tuple[str, ...],
        option(
            "models",
            "Reach this service at $NAME_HOST and $NAME_PORT, or this model with OpenAI's variables. "
            "NAME=PREFIX names the variables. A batch job waits for its models, and keeps them loaded.",
            metavar="NAME",
            group="process",
            nullable=True,
        ),
    ] = ()
    after_tasks: tuple[tuple[str, int], ...] = ()
    """Not an option: the id and the index of each task that a request gave in `after`, in place of its whole array."""
    may_use_unshared: bool = False
    """Not an option: an admin has submitted it, so `uses` may name every service that is not private."""
    stateful: Annotated[
        bool,
        option(
            "flag",
            "The service's files matter, as a notebook's do. Each replica stays on its host, waits for that host "
            "through a drain or an outage, and keeps its working directory in an update.",
            group="files",
            service_only=True,
            in_place=True,
        ),
    ] = False
    torchrun_variables: Annotated[
        TorchrunVariables | None,
        option(
            "choice",
            "With pet, a job on one node gets MASTER_ADDR, MASTER_PORT, NODE_RANK and NNODES only with the prefix "
            "PET_, for programs that would take them as a sign of torchrun.",
            group="files",
            default_text="all",
            batch_only=True,
            updatable=False,
            jobs_may_set=True,
        ),
    ] = None
    used_services: tuple[UsedService, ...] = ()
    """Not an option: what `uses` means, apart from `used_models` (core/cluster/services/used_services.py)."""
    backlog: Annotated[
        str | None,
        option(
            "text",
            "Scale on the number of waiting and running tasks with which this path of another service answers.",
            metavar="SERVICE:/PATH",
            group="autoscaling",
            service_only=True,
            in_place=True,
        ),
    ] = None
    backlog_source: UsedService | None = None
    """Not an option: the service that `backlog` means."""
    env_with_secrets: tuple[str, ...] = ()
    """Not an option: the variables into which the node fills secrets. An old revision has none."""


OPTIONS: Mapping[str, Option] = {each.attribute: each for each in options_of(JobFields)}
"""Every job option, by the name of its field."""
RERUN_OPTIONS = tuple(
    OPTIONS[name]
    for name in ("gpus_milli", "gpu_models", "gpu_memory_mib", "memory_mib", "memory_limit_mib", "timeout_seconds")
)
"""The options that a rerun may change. It stays the same work."""
