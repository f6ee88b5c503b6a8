"""The job specification: a service that is kept running, or a batch that runs to completion.

Each field that a user sets declares its option here (options.py), and every surface derives from OPTIONS.
"""

# No `from __future__ import annotations`: every submit reads the annotations, and evaluating them as text is slow.
import math
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from copy import copy
from itertools import chain
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import force_setattr

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NAME_PATTERN, checked_name, name_from_command
from gpulayer.model.jobs.batch import (
    COMPLETIONS_MAX,
    INDICES_PATTERN,
    PARALLELISM_MAX,
    RETRIES_MAX,
    indices_of,
    validate_batch,
    validate_gang,
)
from gpulayer.model.jobs.check import HealthCheck
from gpulayer.model.jobs.exposure import validate_exposure
from gpulayer.model.jobs.image import (
    READ_ONLY,
    VARIABLE_PATTERN,
    ImagePin,
    Pull,
    WantedImage,
    has_program,
    is_reference,
    repository_of,
)
from gpulayer.model.jobs.inputs import Input
from gpulayer.model.jobs.options import InvalidOption, Option, Setting, option, options_of
from gpulayer.model.jobs.secret import checked_references, variable_of
from gpulayer.model.nodes.node import ACCELERATOR_KINDS
from gpulayer.model.nodes.software import SOFTWARE_PATTERN
from gpulayer.model.serving.gateway import DRAIN_SECONDS, HOLD_SECONDS, Policy
from gpulayer.model.units import MILLI
from gpulayer.model.versions import parse_range

JobKind = Literal["service", "batch"]
RestartWhen = Literal["always", "on_failure", "never"]
GpuIds = Literal["auto", "uuid", "index"]
GPU_IDS: tuple[str, ...] = ("auto", "uuid", "index")
StopTarget = Literal["top", "all"]
# The failover delays for a daemon that is down on a running host, and for an unreachable host.
LOST_AFTER_SECONDS = 60.0
LOST_AFTER_SILENT_SECONDS = 10.0
# A lease is renewed once a second, and an election can take two seconds.
STOP_AFTER_SECONDS_MIN = 5.0

# execve(2) accepts 2 MiB of arguments and environment, and 128 KiB per string. A quarter of the total leaves room for
# the node's variables and keeps log entries small.
COMMAND_BYTES_MAX = 512 * 1024
STRING_BYTES_MAX = 128 * 1024 - 1
REPLICAS_MAX = 10_000
# Replicas that start together must fit into one plan (core/placement/draft.py).
TOGETHER_MAX = 500
# Explaining why a job waits matches every pattern against every GPU model.
GPU_MODELS_MAX = 32
GPU_MODEL_CHARS_MAX = 128
VOLUMES_MAX = 32
NODE_NAMES_MAX = 4096
NODE_NAME_PATTERN = r"[A-Za-z0-9_.:-]{1,64}"
# The reason why a job waits quotes its labels and vendor, in every user's job list.
LABELS_MAX = 64
LABEL_CHARS_MAX = 320
VENDOR_CHARS_MAX = 64
PATH_BYTES_MAX = 4096
PORTS_MAX = 64
# PID_MAX_LIMIT, the highest value that the kernel accepts in pids.max.
PIDS_MAX = 4 * 2**20
# The kernel's least quota is 1 ms, and the period is 100 ms.
CPU_LIMIT_MILLI_MIN = 10

# gpulayer controls these variables. Setting one is an error, because overriding it silently would hide a mistake.
RESERVED_PREFIX = "GPULAYER_"
RESERVED_WITH_PORT = ("PORT", "HOST")
RESERVED_ALWAYS = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC")
# A node's own variables must not select or renumber devices either. This includes every *_VISIBLE_DEVICES.
RESERVED_ON_NODES = (*RESERVED_WITH_PORT, *RESERVED_ALWAYS, "CUDA_DEVICE_ORDER", "GPU_DEVICE_ORDINAL")
# Every run's start request carries them, in addition to the job's.
NODE_ENV_BYTES_MAX = 64 * 1024

PRE_STOP_SECONDS = 30.0
# A relative path without `.` or `..`.
_NAME_IN_PATH = r"\.?[A-Za-z0-9_+=@-][A-Za-z0-9_.+=@-]{0,99}"
CHECKPOINT_PATTERN = rf"(?:\./)?{_NAME_IN_PATH}(?:/{_NAME_IN_PATH}){{0,7}}/?"
SIGNALS: tuple[str, ...] = ("TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "KILL")

_ADDED_IN_PLACE: Mapping[str, Any] = {"service_only": True, "in_place": True, "added": True}
_OF_LIMITS: Mapping[str, Any] = {"group": "limits", "added": True, "default_text": "no limit"}
_OF_BATCHES: Mapping[str, Any] = {"group": "batch", "batch_only": True, "added": True}


class Requirements(Struct, frozen=True, kw_only=True):
    """The resources that one replica needs."""

    accelerator: Annotated[
        str | None,
        option(
            "choice",
            "Kind of device.",
            group="resources",
            choices=ACCELERATOR_KINDS,
            default_text="any if GPUs are requested, else none",
        ),
    ] = None
    gpus_milli: Annotated[
        int,
        option("gpus", "GPUs per replica, such as 2, or 0.5 for a share of one.", group="resources", default_text="0"),
    ] = 0
    gpu_models: Annotated[
        tuple[str, ...],
        option(
            "patterns",
            "GPU model, as a pattern such as '*A100*' in any case. One of several must match.",
            group="resources",
            json="gpu_model",
            nullable=True,
        ),
    ] = ()
    gpu_memory_mib: Annotated[
        int,
        option(
            "size",
            "Minimum memory of each GPU. For a share, the memory of that share.",
            group="resources",
            nullable=True,
        ),
    ] = 0
    vendor: Annotated[str | None, option("text", "Vendor of the device: nvidia, amd or apple.", group="resources")] = (
        None
    )
    compute_capability: Annotated[
        str,
        option(
            "capability",
            "Compute capability of each GPU: 8.9 means that or newer, and >=8,<10 is a range.",
            group="resources",
            nullable=True,
        ),
    ] = ""
    driver: Annotated[
        str,
        option(
            "version",
            "Version of the GPU driver: 550 means that or newer, and >=550,<570 is a range.",
            group="resources",
            nullable=True,
        ),
    ] = ""
    cuda: Annotated[
        str,
        option(
            "version",
            "Newest CUDA version that the driver supports, such as 12.4, or a range.",
            group="resources",
            nullable=True,
        ),
    ] = ""
    rocm: Annotated[
        str, option("version", "Installed ROCm version, such as 6.2, or a range.", group="resources", nullable=True)
    ] = ""
    cpus_milli: Annotated[int, option("cpus", "CPUs per replica, such as 4 or 0.5.", group="resources")] = 0
    memory_mib: Annotated[int, option("size", "Memory per replica.", group="resources")] = 0
    disk_mib: Annotated[int, option("size", "Disk space for the sandbox of each replica.", group="resources")] = 0
    labels: Annotated[
        tuple[tuple[str, str], ...],
        option(
            "labels",
            f"Label that the node must have. At most {LABELS_MAX}, of {LABEL_CHARS_MAX} characters.",
            group="nodes",
            cli="label",
        ),
    ] = ()
    volumes: Annotated[
        tuple[str, ...],
        option(
            "volumes",
            "Name of a directory that the node must have. The job finds it in $GPULAYER_VOLUME_NAME. In a container, "
            "NAME:ro mounts it read-only.",
            group="files",
            cli="volume",
        ),
    ] = ()
    """Sorted, without duplicates. Each is NAME or NAME:ro."""
    image: Annotated[
        str | None,
        option(
            "image",
            "Run in a container of this image, with the node's podman or Docker. A command replaces its entry point.",
            group="container",
            added=True,
        ),
    ] = None
    memory_limit_mib: Annotated[
        int | None,
        option(
            "size",
            "Most memory that a replica may use. Above it, the run is killed.",
            least=8,
            most=2**30,
            **_OF_LIMITS,
        ),
    ] = None
    cpu_limit_milli: Annotated[
        int | None, option("cpus", "Most CPU time that a replica may use, in CPUs, such as 4 or 0.5.", **_OF_LIMITS)
    ] = None
    pids_limit: Annotated[
        int | None,
        option("count", "Most processes and threads that a replica may have.", least=1, most=PIDS_MAX, **_OF_LIMITS),
    ] = None
    weights: Annotated[
        tuple[str, ...],
        option(
            "weights",
            "Files that are fetched to the node before a replica is placed there: "
            "hf://ORG/NAME[@REVISION][#PATTERN,…] or hf://datasets/OWNER/NAME[@REVISION][/PATH]. "
            "The job finds the first in $GPULAYER_WEIGHTS.",
            cli_help="Files that are fetched to the node before a replica is placed there: "
            "hf://ORG/NAME[@REVISION][#PATTERN,…], hf://datasets/OWNER/NAME[@REVISION][/PATH], or a local directory. "
            "The job finds the first in $GPULAYER_WEIGHTS.",
            group="files",
            added=True,
        ),
    ] = ()
    """Pinned in the log (model/trees/weights.py)."""
    software: Annotated[
        str | None,
        option(
            "text",
            "Software that the node must report, such as glibc>=2.34,compiler. `node status` lists what it has.",
            group="nodes",
            pattern=SOFTWARE_PATTERN,
            example="glibc>=2.34,compiler",
            added=True,
        ),
    ] = None
    exclusive: Annotated[
        bool,
        option(
            "flag",
            "Run nothing else on the node of a replica. It gets all GPUs there, so gpus is only the least number.",
            group="nodes",
            batch_only=True,
            updatable=False,
            added=True,
        ),
    ] = False
    user: str | None = None
    """Not an option. The owner of a job that was submitted with the role `user`, whose account it runs as."""

    def __post_init__(self) -> None:
        _validate_declared(self, _OF_REQUIREMENTS)
        self._validate_limits()
        if self.image is not None and not is_reference(self.image):
            hint = "use [REGISTRY/]NAME[:TAG][@DIGEST], with the name in lower case"
            raise InvalidOption(
                OPTIONS["image"], ": {value!r:.80} is not an image reference", hint=hint, value=self.image
            )
        gpus, gpus_milli = OPTIONS["gpus_milli"], self.gpus_milli
        if not 0 <= gpus_milli <= 1024 * MILLI or (gpus_milli > MILLI and gpus_milli % MILLI):
            problem = ": {value:g} is neither a share below 1 nor a whole number"
            raise InvalidOption(gpus, problem, hint="use a number such as 1, 2 or 0.5", value=gpus_milli / MILLI)
        if not gpus_milli and (which := next((each for each in _WHICH_GPUS if getattr(self, each)), None)):
            hint = "add {one}, or a share such as 0.5"
            raise InvalidOption(OPTIONS[which], " selects GPUs, but gpus is 0", hint=hint, one=Setting(gpus, 1))
        for what, wanted in self.versions:
            if parse_range(wanted, what) != wanted:
                raise InvalidRequest(f"{what}: {wanted!r} is not in its stored form", hint="use parse_range()")
        if self.accelerator not in (None, "cpu") and not gpus_milli:
            problem, one = " {value} needs a GPU, but gpus is 0", Setting(gpus, 1)
            raise InvalidOption(OPTIONS["accelerator"], problem, hint="add {one}", value=self.accelerator, one=one)
        if self.accelerator == "cpu" and gpus_milli:
            raise InvalidOption(OPTIONS["accelerator"], " cpu cannot be combined with gpus", hint="remove one of them")
        if not 0 <= self.cpus_milli <= 100_000 * MILLI:
            problem = ": {value:g} is not between 0 and 100000"
            raise InvalidOption(
                OPTIONS["cpus_milli"], problem, hint="use a number such as 4 or 0.5", value=self.cpus_milli / MILLI
            )

    def _validate_limits(self) -> None:
        cpus = self.cpu_limit_milli
        if cpus is not None and not CPU_LIMIT_MILLI_MIN <= cpus <= 100_000 * MILLI:
            problem, hint = ": {value:g} is not between 0.01 and 100000", "use a number such as 4 or 0.5"
            raise InvalidOption(OPTIONS["cpu_limit_milli"], problem, hint=hint, value=cpus / MILLI)
        for limit, reserved in (("memory_limit_mib", "memory_mib"), ("cpu_limit_milli", "cpus_milli")):
            if (getattr(self, limit) or math.inf) < getattr(self, reserved):
                problem, hint = " is below the reservation {other}", "raise {field}, or lower {other}"
                raise InvalidOption(OPTIONS[limit], problem, hint=hint, other=OPTIONS[reserved])

    @property
    def may_get_gpus(self) -> bool:
        return self.gpus_milli > 0 or (self.exclusive and self.accelerator != "cpu")

    @property
    def limits(self) -> list[str]:
        """The cgroup controllers that its limits need."""
        given = {"memory": self.memory_limit_mib, "cpu": self.cpu_limit_milli, "pids": self.pids_limit}
        return [name for name, value in given.items() if value is not None]

    @property
    def volume_names(self) -> list[str]:
        return [each.removesuffix(READ_ONLY) for each in self.volumes]

    @property
    def versions(self) -> list[tuple[str, str]]:
        """The requested version ranges, each with the name of its option."""
        return [(OPTIONS[each].cli, getattr(self, each)) for each in _VERSIONS if getattr(self, each)]


class JobSpec(Struct, frozen=True, kw_only=True):
    """One revision of a job: everything that decides what runs and how. An invalid one cannot be built."""

    kind: JobKind
    name: Annotated[
        str,
        option(
            "name",
            "Unique among your live jobs.",
            nullable=True,
            updatable=False,
            default_text="derived from the command",
        ),
    ]
    argv: Annotated[
        tuple[str, ...],
        option(
            "command",
            "The program and its arguments. No shell interprets them. Optional with an image.",
            json="command",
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
        ),
    ] = 1
    requirements: Requirements = msgspec.field(default_factory=Requirements)
    env: Annotated[tuple[tuple[str, str], ...], option("env", "Environment variable.", group="files")] = ()
    """Sorted by name."""
    workdir: Annotated[
        str | None,
        option("directory", "Working directory on the node.", group="files", default_text="the replica's sandbox"),
    ] = None
    bundle: Annotated[
        str | None,
        option(
            "bundle",
            "Digest of an uploaded bundle, whose files become the working directory.",
            cli_help="Ship this local directory to the nodes as the working directory.",
            group="files",
            added=True,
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
        ),
    ] = 10
    spread: Annotated[
        Literal["node", "any"],
        option("choice", "node puts each replica on a different node; any only prefers that.", group="nodes"),
    ] = "node"
    priority: Annotated[
        int, option("count", "0 to 100. Higher priorities are placed first.", group="queue", most=100, in_place=True)
    ] = 50
    on_replica_end: Annotated[
        Literal["stop", "keep"],
        option(
            "choice",
            "Whether to stop or keep the other replicas when one ends permanently.",
            group="failures",
            in_place=True,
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
            default_text="1m for a service; for a batch, 5m if it can start again, else 1d",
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
        str, option("signal", "Signal that asks a run to stop.", group="stopping", choices=SIGNALS)
    ] = "TERM"
    stop_grace_seconds: Annotated[
        float, option("seconds", "Time between the stop signal and KILL.", group="stopping")
    ] = 10.0
    check: Annotated[
        HealthCheck | None,
        option(
            "check",
            "Health check. A replica is listed only while it passes.",
            group="check",
            service_only=True,
            in_place=True,
            added=True,
        ),
    ] = None
    gpu_ids: Annotated[
        GpuIds | None,
        option(
            "choice",
            "How CUDA_VISIBLE_DEVICES names the GPUs. auto uses indices for programs that need them.",
            group="resources",
            added=True,
            default_text="the node's setting, normally auto",
        ),
    ] = None
    ports: Annotated[
        int,
        option(
            "count",
            "Number of consecutive ports to reserve, starting at $PORT.",
            group="process",
            least=1,
            most=PORTS_MAX,
            service_only=True,
            added=True,
        ),
    ] = 1
    expose: Annotated[
        bool,
        option(
            "flag", "Serve the service at /s/NAME/ on the gateway of every node.", group="gateway", **_ADDED_IN_PLACE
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
            **_ADDED_IN_PLACE,
        ),
    ] = ()
    public: Annotated[bool, option("flag", "Serve requests that have no key.", group="gateway", **_ADDED_IN_PLACE)] = (
        False
    )
    private: Annotated[
        bool, option("flag", "Accept only the keys of the job's owner.", group="gateway", **_ADDED_IN_PLACE)
    ] = False
    shared: Annotated[
        bool, option("flag", "Let every user call it with a key of their own.", group="gateway", **_ADDED_IN_PLACE)
    ] = False
    keep_prefix: Annotated[
        bool,
        option(
            "flag",
            "Pass /s/NAME on to the replica instead of removing it from the path.",
            group="gateway",
            **_ADDED_IN_PLACE,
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
            **_ADDED_IN_PLACE,
        ),
    ] = None
    balance: Annotated[
        Policy | None,
        option(
            "choice",
            "How a replica is chosen for a request.",
            group="gateway",
            default_text="prefix with --model, else least",
            **_ADDED_IN_PLACE,
        ),
    ] = None
    hold_timeout_seconds: Annotated[
        float,
        option(
            "seconds",
            "How long the gateway holds a request while no replica is ready.",
            group="gateway",
            **_ADDED_IN_PLACE,
        ),
    ] = HOLD_SECONDS
    max_wait_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a held request waits for room before a busy replica of another service yields its GPUs.",
            group="gateway",
            default_text="3 start times",
            **_ADDED_IN_PLACE,
        ),
    ] = None
    drain_timeout_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a replica that is being replaced or removed may finish its requests. 0 disables draining.",
            group="gateway",
            default_text="5m for an exposed service",
            **_ADDED_IN_PLACE,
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
            **_ADDED_IN_PLACE,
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
            **_ADDED_IN_PLACE,
        ),
    ] = None
    target_concurrency: Annotated[
        int | None,
        option(
            "count",
            "Concurrent requests that one replica should serve.",
            group="autoscaling",
            least=1,
            most=1_000_000,
            **_ADDED_IN_PLACE,
        ),
    ] = None
    scale_down_after_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "How long a replica must be unneeded before it is stopped.",
            group="autoscaling",
            default_text="derived from the start time",
            **_ADDED_IN_PLACE,
        ),
    ] = None
    keep_warm: Annotated[
        bool,
        option(
            "flag",
            "Keep an unneeded replica loaded until another job needs its room.",
            group="autoscaling",
            **_ADDED_IN_PLACE,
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
            **_ADDED_IN_PLACE,
        ),
    ] = None
    node: Annotated[
        str | None,
        option(
            "name",
            "Run only on the node with this name. Several replicas also need --spread any.",
            group="nodes",
            added=True,
            default_text="any node",
        ),
    ] = None
    reuse: Annotated[
        str | None,
        option(
            "name",
            "Start in the working directory of the node's most recently stopped sandbox with this key, files included.",
            group="files",
            added=True,
            default_text="an empty directory",
        ),
    ] = None
    cache: Annotated[
        str | None,
        option(
            "name",
            "Keep $GPULAYER_CACHE, and compiled kernels in it, for your later jobs with this name on the same node.",
            group="files",
            added=True,
        ),
    ] = None
    setup: Annotated[
        str | None,
        option(
            "shell",
            "Shell command line that runs once per sandbox before the command, such as 'uv sync'.",
            group="files",
            added=True,
        ),
    ] = None
    pre_stop: Annotated[
        str | None,
        option("shell", "Shell command line that runs before the stop signal is sent.", group="stopping", added=True),
    ] = None
    pre_stop_timeout_seconds: Annotated[
        float, option("seconds", "Time limit of the pre-stop command.", group="stopping", least=0.001, added=True)
    ] = PRE_STOP_SECONDS
    completions: Annotated[
        int | None,
        option(
            "count",
            "Run an array of this many tasks, with the index in $GPULAYER_INDEX. Tasks may share a node.",
            least=1,
            most=COMPLETIONS_MAX,
            updatable=False,
            **_OF_BATCHES,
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
            **_OF_BATCHES,
        ),
    ] = None
    retries: Annotated[
        int,
        option(
            "count",
            "How often a task, replica or gang that fails or is lost starts again.",
            most=RETRIES_MAX,
            updatable=False,
            **_OF_BATCHES,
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
            **_OF_BATCHES,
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
            added=True,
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
            added=True,
        ),
    ] = None
    after: Annotated[
        tuple[str, ...],
        option(
            "names",
            "Start when this batch job has succeeded, and fail if it does not. NAME:PATH also copies that path of "
            "it to $GPULAYER_INPUTS.",
            group="queue",
            updatable=False,
            in_place=True,
            added=True,
        ),
    ] = ()
    """Names or ids in a request, and ids in the log."""
    preemptible: Annotated[
        bool,
        option(
            "flag",
            "Stop and return to the queue when a job of higher priority needs the resources.",
            group="queue",
            in_place=True,
            added=True,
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
            added=True,
        ),
    ] = True
    idle_timeout_seconds: Annotated[
        float | None,
        option(
            "seconds",
            "End the job, after a warning, when its GPUs have been unused for this long. 0 means never.",
            group="limits",
            in_place=True,
            added=True,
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
            added=True,
            default_text="half of the node's memory",
        ),
    ] = None
    pull: Annotated[
        Pull,
        option(
            "choice",
            "missing uses an image that the first node already has; always asks the registry for the current one.",
            group="container",
            added=True,
        ),
    ] = "missing"
    image_pin: ImagePin | None = None
    """Not an option: committed once, when the first node has the image (core/cluster/images.py)."""
    secrets: Annotated[
        tuple[str, ...],
        option(
            "secrets",
            "Set a variable from one of the owner's secrets: NAME sets $NAME, and NAME=VAR sets $VAR.",
            group="files",
            cli="secret",
            added=True,
        ),
    ] = ()
    """Sorted by variable."""
    secret_pins: tuple[tuple[str, int], ...] = ()
    """Not an option: each secret's name, with the index of this revision's version (core/cluster/secrets.py)."""
    inputs: tuple[Input, ...] = ()
    """Not an option: the paths that a request gave in `after` and `after_any`."""
    git: str | None = None
    """Not an option: the state of the bundle's directory (model/jobs/git.py)."""
    indices: Annotated[
        str | None,
        option(
            "text",
            "Run an array of only these tasks, such as 3,7,10-20 or 0-90:10.",
            pattern=INDICES_PATTERN,
            example="3,7,10-20",
            updatable=False,
            **_OF_BATCHES,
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
            added=True,
        ),
    ] = ()
    """Names or ids in a request, and ids in the log."""
    checkpoint: Annotated[
        str | None,
        option(
            "text",
            "Directory in the sandbox that follows the job: the next attempt finds its files, on any node.",
            pattern=CHECKPOINT_PATTERN,
            example="checkpoints",
            updatable=False,
            **_OF_BATCHES,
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
            **_OF_BATCHES,
        ),
    ] = None
    stop_target: Annotated[
        StopTarget | None,
        option(
            "choice",
            "top signals the job's program, and its children only after it has exited. all signals every process.",
            group="stopping",
            added=True,
            default_text="top with a checkpoint, else all",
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
            added=True,
        ),
    ] = False
    slurm: Annotated[
        bool,
        option(
            "flag",
            "Give the job a socket for Slurm's commands: steps, a requeue, and its owner's batch jobs. sbatch sets it.",
            updatable=False,
            **_OF_BATCHES,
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
            added=True,
        ),
    ] = None
    on_nodes: Annotated[
        tuple[str, ...], option("nodes", "Run only on the nodes with these names.", group="nodes", added=True)
    ] = ()
    """Sorted, like the next."""
    exclude_node: Annotated[
        tuple[str, ...],
        option("nodes", "Never run on the node with this name. Unknown names are ignored.", group="nodes", added=True),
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
            added=True,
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
            added=True,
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
            **_ADDED_IN_PLACE,
        ),
    ] = False

    def __post_init__(self) -> None:
        self._validate_names()
        if self.kind not in ("service", "batch"):
            raise InvalidRequest(f"kind: {self.kind!r} is unknown", hint="use one of service, batch")
        _validate_command(self.argv, self.env, has_image=self.image is not None)
        self._validate_container()
        _validate_reserved(self.env, has_port=self.port)
        if self.secrets:
            self._validate_secrets()
        _validate_declared(self, _OF_THE_SPEC)
        self._validate_shell_lines()
        self._validate_working_directory()
        self._validate_replicas_that_start_together()
        if self.kind == "batch":
            self._validate_batch()
        else:
            self._validate_service()
        validate_gang(self, OPTIONS, REPLICAS_MAX)
        self._validate_ports()
        validate_exposure(self, OPTIONS)

    def _validate_names(self) -> None:
        checked_name(self.name)
        if self.node is not None and self.on_nodes:
            problem, hint = " cannot be combined with {other}", "remove one of them; in an update, unset it"
            raise InvalidOption(OPTIONS["on_nodes"], problem, hint=hint, other=OPTIONS["node"])
        if self.singleton is not None:
            _validate_string("singleton", "singleton", self.singleton)
        for field, name in (("node", self.node), ("cache", self.cache), ("reuse", self.reuse)):
            if name is not None:
                checked_name(name, field)
        if self.reuse is not None and self.workdir is not None:
            problem, hint = " cannot be combined with {other}", "remove one of them; {other} already keeps its files"
            raise InvalidOption(OPTIONS["reuse"], problem, hint=hint, other=OPTIONS["workdir"])

    def _validate_shell_lines(self) -> None:
        _validate_shell_line("setup", self.setup)
        _validate_shell_line("pre_stop", self.pre_stop)
        if self.pre_stop is None and self.pre_stop_timeout_seconds != PRE_STOP_SECONDS:
            problem, hint = " has no effect without {other}", "add {other}, or remove {field}; in an update, unset both"
            raise InvalidOption(OPTIONS["pre_stop_timeout_seconds"], problem, hint=hint, other=OPTIONS["pre_stop"])

    def _validate_working_directory(self) -> None:
        if self.workdir is not None:
            if not self.workdir.startswith("/"):
                problem, hint = ": {value!r:.80} is not an absolute path", "use an absolute path, such as /srv/app"
                raise InvalidOption(OPTIONS["workdir"], problem, hint=hint, value=self.workdir)
            _validate_string("workdir", "workdir", self.workdir)
        if self.bundle is not None:
            if len(self.bundle) != 64 or self.bundle.strip("0123456789abcdef"):
                hint = "upload the bundle first, and use its digest"
                raise InvalidOption(OPTIONS["bundle"], ": {value!r:.80} is not a digest", hint=hint, value=self.bundle)
            if self.workdir is not None:
                problem, hint = " cannot be combined with {other}", "remove one of them; in an update, unset it"
                raise InvalidOption(OPTIONS["bundle"], problem, hint=hint, other=OPTIONS["workdir"])

    def _validate_replicas_that_start_together(self) -> None:
        if self.on_worker_loss == "service" and self.replicas > TOGETHER_MAX:
            raise InvalidOption(
                OPTIONS["replicas"],
                ": at most {most} replicas can start together, not {value}",
                hint="remove {together} to place each replica independently",
                value=self.replicas,
                most=TOGETHER_MAX,
                together=Setting(OPTIONS["on_worker_loss"], "service"),
            )

    def _validate_batch(self) -> None:
        for each in _SERVICE_ONLY:
            # Stored batches may have `port` set; nothing reads it.
            if each.attribute != "port" and getattr(self, each.attribute) != each.default_for("batch"):
                raise for_services_only(each)
        validate_batch(self, OPTIONS)
        if with_path := next((each for each in self.after_each if ":" in each), None):
            problem, hint = ": {value!r:.80} has a path", "name only the job, or use {other}"
            raise InvalidOption(OPTIONS["after_each"], problem, hint=hint, value=with_path, other=OPTIONS["after"])

    def _validate_service(self) -> None:
        for each in _BATCH_ONLY:
            if each.value_in(self) != each.default:
                raise InvalidOption(each, " is for batch jobs", hint="submit a batch job, or remove {field}")

    def _validate_ports(self) -> None:
        if self.check is not None and self.check.path is not None and not self.port:
            raise InvalidOption(
                OPTIONS["check"],
                ": an HTTP check needs a port, and this service has none",
                hint="give the service a port, or use a check command",
            )
        if self.ports > 1 and not self.port:
            problem = ": only a service with a port can reserve ports"
            raise InvalidOption(OPTIONS["ports"], problem, hint="remove {field}")

    def _validate_secrets(self) -> None:
        option = OPTIONS["secrets"]
        for variable in map(variable_of, checked_references("secrets", self.secrets)):
            if variable in dict(self.env):
                problem, hint = ": {key} is also set by {other}", "remove one of them; in an update, unset env.{key}"
                raise InvalidOption(option, problem, hint=hint, key=variable, other=OPTIONS["env"])
            # Messages about a command that is not found quote PATH.
            if variable == "PATH" or is_controlled(variable):
                raise InvalidOption(option, ": {key} is reserved by gpulayer", hint="use NAME=VAR", key=variable)

    def _validate_container(self) -> None:
        if self.image is not None:
            if odd := next((name for name, _ in self.env if not re.fullmatch(VARIABLE_PATTERN, name)), None):
                problem, hint = ": {key!r} cannot be passed to a container", "use letters, digits, _, . and -"
                raise InvalidOption(OPTIONS["env"], problem, hint=hint, key=odd[:80])
            return
        for each in (OPTIONS["shm_size_mib"], OPTIONS["pull"]):
            if each.value_in(self) != each.default:
                problem, hint = " has no effect without {other}", "add {other}, or remove {field}"
                raise InvalidOption(each, problem, hint=hint, other=OPTIONS["image"])
        if any(each.endswith(READ_ONLY) for each in self.requirements.volumes):
            problem, hint = ": only a container can mount a volume read-only", "add {other}, or remove :ro"
            raise InvalidOption(OPTIONS["volumes"], problem, hint=hint, other=OPTIONS["image"])

    @property
    def image(self) -> str | None:
        return self.requirements.image

    def wanted_image(self, revision: int) -> WantedImage | None:
        if self.image is None:
            return None
        return WantedImage(reference=self.image, revision=revision, pull=self.pull, pin=self.image_pin)

    def named(self, name: str) -> "JobSpec":
        if name == self.name:
            return self
        renamed = copy(self)  # `replace` would validate every field again
        force_setattr(renamed, "name", checked_name(name))
        return renamed

    @property
    def task_indices(self) -> tuple[int, ...]:
        """The tasks of an array, as in model/ranges.py."""
        if self.completions is None:
            return ()
        return (0, self.completions) if self.indices is None else indices_of(self.indices, OPTIONS["indices"])

    @property
    def dependencies(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self.after, *self.after_any, *self.after_each)))

    def may_run_on(self, name: str) -> bool:
        """Return whether its lists of names allow a node."""
        is_named = self.node in (None, name) and (not self.on_nodes or _is_among(name, self.on_nodes))
        return is_named and not (self.exclude_node and _is_among(name, self.exclude_node))

    @property
    def stops_top_first(self) -> bool:
        return self.stop_target == "top" or (self.stop_target is None and self.checkpoint is not None)

    @property
    def has_groups(self) -> bool:
        """Whether it is a service of which each replica is a gang."""
        return self.nodes is not None and self.kind == "service"

    @property
    def ranks(self) -> int:
        """How many processes, each on its own node, make one replica of a service."""
        return self.nodes if self.nodes is not None and self.kind == "service" else 1

    @property
    def shares_nodes(self) -> bool:
        """Whether several replicas may run on one node."""
        return self.spread == "any" or self.completions is not None

    @property
    def tasks_at_once(self) -> int:
        """An array's parallelism. Without a reservation, nothing else would keep its tasks from flooding a host."""
        needs = self.requirements
        return self.parallelism or (PARALLELISM_MAX if needs.gpus_milli or needs.cpus_milli or needs.memory_mib else 1)

    @property
    def is_exposed(self) -> bool:
        """Whether gateways serve it, over HTTP or plain TCP."""
        return self.expose or bool(self.models) or self.expose_port is not None

    @property
    def drain_seconds(self) -> float:
        """How long a withdrawn replica may finish its requests; 0 if it is not drained."""
        if self.drain_timeout_seconds is not None:
            return self.drain_timeout_seconds
        return DRAIN_SECONDS if self.is_exposed else 0.0

    @property
    def policy(self) -> Policy:
        return self.balance or ("prefix" if self.models else "least")

    @property
    def stop_seconds(self) -> float:
        """The longest time from a stop request to SIGKILL."""
        return self.stop_grace_seconds + (0.0 if self.pre_stop is None else self.pre_stop_timeout_seconds)

    @property
    def is_autoscaled(self) -> bool:
        return self.min_replicas is not None or self.max_replicas is not None

    @property
    def is_disposable(self) -> bool:
        """Whether a replica may lose its sandbox so that a waiting job fits."""
        keeps_no_state = self.movable or self.is_autoscaled or bool(self.models) or self.preemptible
        return self.move and keeps_no_state

    @property
    def is_at_most_once(self) -> bool:
        """Whether a replica must never have two instances at once: true for batches and for services with a lease."""
        return self.kind == "batch" or self.stop_after_seconds is not None

    @property
    def silent_host_grace_seconds(self) -> float:
        """The seconds for which a host may be unreachable before the job's replicas on it are placed again."""
        if self.lost_after_silent_seconds is not None:
            return self.lost_after_silent_seconds
        return 0.0 if self.kind == "service" and self.port else LOST_AFTER_SILENT_SECONDS


OPTIONS: Mapping[str, Option] = {each.attribute: each for each in options_of(JobSpec)}
"""Every job option, by the name of its field."""

RERUN_OPTIONS = tuple(
    OPTIONS[name]
    for name in ("gpus_milli", "gpu_models", "gpu_memory_mib", "memory_mib", "memory_limit_mib", "timeout_seconds")
)
"""The options that a rerun may change. It stays the same work."""

_VERSIONS = tuple(name for name, each in OPTIONS.items() if each.kind in ("version", "capability"))
_WHICH_GPUS = ("gpu_models", "gpu_memory_mib", "vendor", *_VERSIONS)
_BOUNDED = [each for each in OPTIONS.values() if each.choices or each.most or each.pattern]
_OF_REQUIREMENTS = tuple(each for each in _BOUNDED if each.part)
_OF_THE_SPEC = tuple(each for each in _BOUNDED if not each.part)
_SERVICE_ONLY = tuple(each for each in OPTIONS.values() if each.service_only)
_DEFAULTS = {kind: {name: each.default_for(kind) for name, each in OPTIONS.items()} for kind in ("service", "batch")}
_BATCH_ONLY = tuple(each for each in OPTIONS.values() if each.batch_only)


def build_spec(kind: JobKind, values: Mapping[str, Any]) -> JobSpec:
    """Build a specification from option values by field name. Missing options get the default of this kind of job."""
    given = {**_DEFAULTS["service" if kind == "service" else "batch"], **values}
    if kind == "batch" and given["port"]:
        raise for_services_only(OPTIONS["port"])
    if kind == "batch" and given["replicas"] == 1 and 1 <= (given["nodes"] or 0) <= TOGETHER_MAX:
        given["replicas"] = given["nodes"]
    if kind == "batch" and given["indices"] is not None and given["completions"] is None:
        given["completions"] = indices_of(given["indices"], OPTIONS["indices"])[-1]
    if given["checkpoint_every_seconds"] is not None and not given["retry_max_attempts"]:
        given["retry_max_attempts"] = OPTIONS["retry_max_attempts"].default  # the copies are for a lost host
    needs = {name: given.pop(name) for name in Requirements.__struct_fields__ if name in OPTIONS}
    spec = JobSpec(kind=kind, requirements=Requirements(**needs), **given)
    _validate_request(spec)
    return spec


def _validate_request(spec: JobSpec) -> None:
    """Apply the rules for new specifications. JobSpec cannot, because stored jobs may break them."""
    name, separator, _ = "".join(spec.argv[:1]).partition("=")
    if separator and name.isidentifier():
        problem = ": it starts with the variable {name:.80}, and no shell runs it"
        example = Setting(OPTIONS["env"], {name[:80]: "VALUE"})
        hint = "set the variable with {example}, or store a credential with gpulayer secret set"
        raise InvalidOption(OPTIONS["argv"], problem, hint=hint, name=name, example=example)
    labels = spec.requirements.labels
    for field, what, size, most in (
        ("labels", "labels", len(labels), LABELS_MAX),
        ("labels", "characters in a key or value", max(map(len, chain(*labels)), default=0), LABEL_CHARS_MAX),
        ("vendor", "characters", len(spec.requirements.vendor or ""), VENDOR_CHARS_MAX),
        ("workdir", "bytes", len((spec.workdir or "").encode()), PATH_BYTES_MAX),
    ):
        if size > most:
            raise InvalidOption(OPTIONS[field], f": {size} {what} are too many", hint=f"use at most {most}")


def derived_name(argv: tuple[str, ...], image: str | None) -> str:
    """Return the name of a job that was given none: its program's, or else its image's."""
    return name_from_command(argv if image is None or has_program(argv) else (repository_of(image),))


def for_services_only(declared: Option) -> InvalidOption:
    hint = "submit a service, or remove {field}"
    return InvalidOption(declared, " is for services; a batch runs once", hint=hint)


def _validate_declared(struct: Struct, options: Iterable[Option]) -> None:
    """Validate the choices and bounds that the options declare."""
    for each in options:
        value = getattr(struct, each.attribute)
        if value is each.default:
            continue
        if each.pattern:
            if not re.fullmatch(each.pattern, value):
                hint = "use a value such as {example}"
                raise InvalidOption(each, ": {value!r:.80} is malformed", hint=hint, value=value, example=each.example)
            continue
        if each.choices and value not in each.choices:
            choices = ", ".join(each.choices)
            raise InvalidOption(each, ": {value!r:.80} is unknown", hint="use one of " + choices, value=value)
        if not each.choices and not each.least <= value <= each.most:
            unit = {"seconds": " seconds", "size": " MiB"}.get(each.kind, "")
            bounds = f"{each.least:.10g} and {each.most:.10g}{unit}"
            hint = f"use a number from {each.least:.10g} to {each.most:.10g}{unit}"
            raise InvalidOption(each, ": {value!s:.40} is not between " + bounds, hint=hint, value=value)


def _validate_command(argv: tuple[str, ...], env: tuple[tuple[str, str], ...], *, has_image: bool) -> None:
    if not (argv[0] if argv else has_image):
        raise InvalidOption(OPTIONS["argv"], ": it names no program", hint='use a list such as ["python", "train.py"]')
    total = 0
    for word in argv:
        _validate_string("command", "the command", word)
        total += len(word.encode("utf-8", "surrogateescape")) + 1
    for key, value in env:
        if not key or "=" in key or any(char.isspace() for char in key):
            example = Setting(OPTIONS["env"], {"NAME": "VALUE"})
            problem = ": {key!r} is not a valid variable name"
            raise InvalidOption(OPTIONS["env"], problem, hint="use {example}", key=key[:80], example=example)
        _validate_string("env", f"env {key[:80]}", key)
        _validate_string("env", f"env {key[:80]}", value)
        total += len(key.encode("utf-8", "surrogateescape")) + len(value.encode("utf-8", "surrogateescape")) + 2
    if total > COMMAND_BYTES_MAX:
        raise InvalidRequest(
            f"the command and environment have {total // 1024} KiB, and the limit is {COMMAND_BYTES_MAX // 1024} KiB",
            hint="put large values into a file and pass its path",
            field="command",
        )


def _validate_reserved(env: tuple[tuple[str, str], ...], *, has_port: bool) -> None:
    for key, _ in env:
        if has_port and key in RESERVED_WITH_PORT:
            raise InvalidOption(
                OPTIONS["env"],
                ": {key} is set by gpulayer for every run",
                hint="listen on $HOST:$PORT, or use {no_port} for a service without a port",
                key=key,
                no_port=Setting(OPTIONS["port"], False),
            )
        if key.startswith(RESERVED_PREFIX) or key in RESERVED_ALWAYS:
            raise InvalidRequest(f"env: {key} is reserved by gpulayer", hint="use another name", field="env")


def _validate_shell_line(field: str, line: str | None) -> None:
    if line is not None:
        if not line.strip():
            raise InvalidOption(OPTIONS[field], ": the command line is empty", hint="give a command, or omit {field}")
        _validate_string(field, field, line)


def _validate_string(field: str, what: str, text: str) -> None:
    if "\0" in text:
        raise InvalidRequest(f"{what} contains a NUL byte", hint="remove it; programs cannot receive one", field=field)
    if not text.isascii() and any(0xD800 <= ord(char) <= 0xDFFF for char in text):
        raise InvalidRequest(f"{what} is not valid UTF-8", hint="encode it as UTF-8", field=field)
    if len(text.encode()) > STRING_BYTES_MAX:
        raise InvalidRequest(
            f"{what} has a string of {len(text.encode()) // 1024} KiB, and the limit is 128 KiB",
            hint="put it into a file and pass its path",
            field=field,
        )


def is_controlled(name: str) -> bool:
    return name.startswith(RESERVED_PREFIX) or name.endswith("_VISIBLE_DEVICES") or name in RESERVED_ON_NODES


def checked_node_env(env: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Validate the variables that a node gives to every replica. Errors never include a value."""
    for name, value in env.items():
        if not name or not name.isprintable() or " " in name or "=" in name:
            problem = f"env: the name that starts with {name.partition('=')[0][:80]!r} is not a valid variable name"
            raise InvalidRequest(problem, hint='use NAME = "value"')
        if is_controlled(name):
            raise InvalidRequest(
                f"env: {name} is controlled by gpulayer",
                hint="remove it; to withhold GPUs, use exclude in [devices]" if "DEVICE" in name else "remove it",
            )
        _validate_string("env", f"env {name[:80]}", value)
    if sum(len(f"{name}={value}".encode()) for name, value in env.items()) > NODE_ENV_BYTES_MAX:
        raise InvalidRequest(
            f"env: the variables exceed {NODE_ENV_BYTES_MAX // 1024} KiB", hint="put large values into a file"
        )
    return sorted_pairs(env)


def checked_gpu_models(key: str, patterns: tuple[str, ...]) -> tuple[str, ...]:
    """Validate the patterns of a request. Requirements cannot, because older logs may hold any patterns.

    No model has a comma in its name, so `A100,H100` means two patterns.
    """
    patterns = tuple(part.strip() if "," in each else part for each in patterns for part in _split_at_commas(each))
    if "" in patterns:
        raise InvalidRequest(
            f"{key}: an empty pattern matches no GPU", hint="remove it, or use a pattern such as *A100*"
        )
    if len(patterns) > GPU_MODELS_MAX or any(len(pattern) > GPU_MODEL_CHARS_MAX for pattern in patterns):
        raise InvalidRequest(
            f"{key}: the limit is {GPU_MODELS_MAX} patterns of {GPU_MODEL_CHARS_MAX} characters each",
            hint="use * to match several models with one pattern",
        )
    return patterns


def _split_at_commas(pattern: str) -> list[str]:
    """Split a pattern, unless its commas may belong to a character class."""
    return [pattern] if "[" in pattern else pattern.split(",")


def checked_names(key: str, names: Iterable[str]) -> tuple[str, ...]:
    """Validate the job names of a request, and return them sorted and without duplicates."""
    found = tuple(sorted({checked_name(name, key) for name in names}))
    if len(found) > VOLUMES_MAX:
        raise InvalidRequest(f"{key}: {len(found)} names are too many", hint=f"use at most {VOLUMES_MAX}")
    return found


def _is_among(name: str, ordered: tuple[str, ...]) -> bool:
    at = bisect_left(ordered, name)
    return ordered[at : at + 1] == (name,)


def checked_node_names(key: str, given: Iterable[str]) -> tuple[str, ...]:
    """Validate names, or lists of them with commas, and return them sorted. They may be those of another site."""
    names = tuple(sorted({name for each in given for name in each.split(",")}))
    for name in names:
        if not re.fullmatch(NODE_NAME_PATTERN, name):
            raise InvalidRequest(f"{key}: {name!r:.80} is not a node's name", hint="see gpulayer node list")
    if len(names) > NODE_NAMES_MAX:
        hint = f"use at most {NODE_NAMES_MAX}, or select nodes by a label"
        raise InvalidRequest(f"{key}: {len(names)} names are too many", hint=hint)
    return names


def checked_volumes(key: str, volumes: Iterable[str]) -> tuple[str, ...]:
    """Like `checked_names`, for NAME, NAME:rw and NAME:ro."""
    given = {each.removesuffix(":rw") if each.count(":") == 1 else each for each in volumes}
    for name in checked_names(key, (each.removesuffix(READ_ONLY) for each in given)):
        if {name, name + READ_ONLY} <= given:
            raise InvalidRequest(f"{key}: {name} is given both as read-only and as writable", hint="remove one of them")
    return tuple(sorted(given))


def sorted_pairs(mapping: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    return tuple(sorted(mapping.items()))
