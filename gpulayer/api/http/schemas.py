"""The shapes of the API's documents as JSON Schema (2020-12), by name: what openapi.py lists under components/schemas.

What is asked for is closed: unknown keys are refused. What is answered is open: every key that is listed is always
there, a later version may add some. A test holds all of it to what a daemon takes and says.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import get_args

from gpulayer.core.views.job_status import JOB_STATES
from gpulayer.model import check
from gpulayer.model.cluster import ROLES
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.job import (
    GPU_IDS,
    GPU_MODEL_CHARS_MAX,
    GPU_MODELS_MAX,
    LOST_AFTER_SECONDS,
    ON_GPU_FAULT,
    ON_REPLICA_END,
    ON_WORKER_LOSS,
    PORTS_MAX,
    REPLICAS_MAX,
    RESTART_WHEN,
    SIGNALS,
    SPREADS,
    STOP_AFTER_SECONDS_MIN,
    STRING_BYTES_MAX,
    TOGETHER_MAX,
    VOLUMES_MAX,
)
from gpulayer.model.node import (
    ACCELERATOR_KINDS,
    BLOCK_REASON_CHARS_MAX,
    BLOCK_SECONDS,
    BLOCK_SECONDS_MAX,
    GpuDetect,
)
from gpulayer.model.node_view import NODE_STATES
from gpulayer.model.replica import ReplicaState
from gpulayer.model.trust import JOIN_SECONDS, JOIN_SECONDS_MAX, JOIN_USES_MAX
from gpulayer.model.units import DURATION_MAX, MIB_MAX
from gpulayer.model.versions import CAPABILITY_PATTERN, RANGE_PATTERN
from gpulayer.runtime.process.replica_logs import Kind
from gpulayer.wire.api.bodies import HOST, MAX_UNAVAILABLE, MIN_HEALTHY_SECONDS, TOKEN_LABEL, Json

# --- words to write them with -----------------------------------------------------------------------------------------


def record(**keys: Json) -> Json:
    """An object of an answer: each of these keys is always there."""
    return {"type": "object", "required": list(keys), "properties": keys}


def closed(required: Iterable[str] = (), **keys: Json) -> Json:
    """An object of a request: no other key is taken."""
    needed = {"required": list(required)} if required else {}
    return {"type": "object", **needed, "properties": keys, "additionalProperties": False}


def array(of: Json, **bounds: object) -> Json:
    return {"type": "array", "items": of, **bounds}


def ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def text(description: str = "", **bounds: object) -> Json:
    return {"type": "string", **({"description": description} if description else {}), **bounds}


def one_of(words: Iterable[str], description: str = "") -> Json:
    return text(description, enum=list(words))


def whole(least: int = 0, most: int | None = None, description: str = "") -> Json:
    bounds = {"minimum": least} if most is None else {"minimum": least, "maximum": most}
    return {"type": "integer", **({"description": description} if description else {}), **bounds}


def number(description: str = "", **bounds: object) -> Json:
    return {"type": "number", **({"description": description} if description else {}), **bounds}


def or_null(schema: Json) -> Json:
    if "enum" in schema:
        return schema | {"type": [schema["type"], "null"], "enum": [*schema["enum"], None]}
    return schema | {"type": [schema["type"], "null"]} if "type" in schema else {"anyOf": [schema, {"type": "null"}]}


def pairs(of: Json, **bounds: object) -> Json:
    """An object whose keys are names that somebody chose."""
    return {"type": "object", "additionalProperties": of, **bounds}


TRUTH: Json = {"type": "boolean"}
UTC = number("UTC seconds")
MIB = whole(description="MiB")
SHARE = number("GPUs, or a share of one", minimum=0)

# --- what is asked for ------------------------------------------------------------------------------------------------

# No program can be given a NUL byte.
_WORD = text(pattern=r"^[^\u0000]*$", maxLength=STRING_BYTES_MAX)
_GPUS: Json = {
    "description": "Per replica: a whole number, or a share of one.",
    "anyOf": [whole(0, 1024), number(minimum=0, maximum=1, multipleOf=0.001)],
    "default": 0,
}
_GPU_MODEL = text(minLength=1, maxLength=GPU_MODEL_CHARS_MAX)
_GPU_MODELS: Json = {
    "description": "Patterns (fnmatch, any case), one of which must match.",
    "anyOf": [_GPU_MODEL, array(_GPU_MODEL, maxItems=GPU_MODELS_MAX), {"type": "null"}],
}


def _versions(of: str) -> Json:
    return or_null(
        text(f"{of}: 12.4 is that version or a newer one, >=12.4,<13 a range.", pattern=f"^{RANGE_PATTERN}$")
    )


_ONE_GPU = "One GPU of it: its UUID, another name that is shown for it, or the beginning of one."
_SECONDS = number("Seconds.", minimum=0.001, maximum=DURATION_MAX)

_SPECIFICATION: dict[str, Json] = {
    "name": or_null(text("Made from the command if left out.", pattern=f"^{NAME_PATTERN.pattern}$")),
    "command": {
        "type": "array",
        "description": "The program and its arguments; no shell reads them. 512 KiB with the environment.",
        "minItems": 1,
        "prefixItems": [_WORD | {"minLength": 1}],
        "items": _WORD,
    },
    "replicas": whole(1, REPLICAS_MAX) | {"default": 1},
    "accelerator": or_null(one_of(ACCELERATOR_KINDS)),
    "gpus": _GPUS,
    "gpu_model": _GPU_MODELS,
    "gpu_memory_mib": or_null(whole(0, MIB_MAX, "Of each device; of a share, that share of it.")),
    "vendor": or_null(text()),
    "compute_capability": or_null(
        text("Of each device: 9.0 is that one or a newer one, >=8.0,<9.0 a range.", pattern=f"^{CAPABILITY_PATTERN}$")
    ),
    "driver": _versions("Of the devices' driver"),
    "cuda": _versions("The newest CUDA that the driver can serve"),
    "rocm": _versions("The ROCm that is installed"),
    "cpus": number("Per replica.", minimum=0, maximum=100_000, multipleOf=0.001),
    "memory_mib": whole(0, MIB_MAX, "Per replica."),
    "disk_mib": whole(0, MIB_MAX, "Per replica, where its sandbox is."),
    "labels": pairs(text(), description="That a node must have."),
    "volumes": array(
        text("A directory that a node must have, by its name.", pattern=f"^{NAME_PATTERN.pattern}$"),
        maxItems=VOLUMES_MAX,
    ),
    "env": pairs(
        _WORD,
        description="No name begins with GPULAYER_; PORT and HOST are set for a service with a port.",
        # Whitespace as Python's str.isspace has it.
        propertyNames={
            "pattern": r"^(?!GPULAYER_|(?:NOTIFY_SOCKET|WATCHDOG_PID|WATCHDOG_USEC)$)[^=\s\u0000\u001c-\u001f\u0085]+$",
            "maxLength": STRING_BYTES_MAX,
        },
    ),
    "workdir": or_null(text("On the node; a sandbox of its own if left out.", pattern=r"^/[^\u0000]*$")),
    "retry_max_attempts": or_null(whole(0, 1_000_000, "Left out: 10 for a service, 0 for a batch.")),
    "spread": one_of(SPREADS) | {"default": "node"},
    "priority": whole(0, 100) | {"default": 50},
    "on_replica_end": one_of(ON_REPLICA_END) | {"default": "stop"},
    "on_gpu_fault": one_of(ON_GPU_FAULT, "When a GPU under a replica fails.") | {"default": "move"},
    "lost_after_seconds": number(
        "Since the last word of its node's daemon, while the host answers.", minimum=0, maximum=DURATION_MAX
    )
    | {"default": LOST_AFTER_SECONDS},
    "lost_after_silent_seconds": or_null(
        number(
            "Since nothing of the host answers. Left out: a service with a port at once, anything else after 10 s.",
            minimum=0,
            maximum=DURATION_MAX,
        )
    ),
    "stop_after_seconds": or_null(
        number(
            "A lease: it stops itself after so long without current orders.",
            minimum=STOP_AFTER_SECONDS_MIN,
            maximum=DURATION_MAX,
        )
    ),
    "timeout_seconds": or_null(_SECONDS),
    "stop_signal": one_of(SIGNALS) | {"default": "TERM"},
    "stop_grace_seconds": number("Seconds.", minimum=0, maximum=DURATION_MAX) | {"default": 10},
    "gpu_ids": or_null(one_of(GPU_IDS, "How CUDA_VISIBLE_DEVICES names the GPUs. Left out: the node's default.")),
}
_CHECK_SECONDS = number("Seconds.", minimum=check.SECONDS_MIN, maximum=check.SECONDS_MAX)
_CHECK: dict[str, Json] = {
    "path": or_null(text("Of an HTTP check.", pattern=f"^{check.PATH_PATTERN}$", maxLength=check.PATH_CHARS_MAX)),
    "method": or_null(one_of(check.METHODS, "Left out: GET, or POST with a body.")),
    "body": or_null(text("Not with GET or HEAD.", maxLength=check.TEXT_CHARS_MAX)),
    "headers": or_null(
        array(
            text("Name: value", pattern=f"^{check.HEADER_PATTERN}$", maxLength=check.HEADER_CHARS_MAX),
            maxItems=check.HEADERS_MAX,
        )
    ),
    "status": or_null(text("The statuses that pass. Left out: 200-399.", pattern=f"^{check.STATUS_PATTERN}$")),
    "command": or_null(
        text("Instead of a path: run by sh -c.", pattern=r"^[^\u0000]+$", maxLength=check.TEXT_CHARS_MAX)
    ),
    "interval_seconds": or_null(_CHECK_SECONDS) | {"default": 5},
    "timeout_seconds": or_null(_CHECK_SECONDS) | {"default": 10},
    "unready_after": or_null(whole(1, check.FAILURES_MAX, "Consecutive failures.")) | {"default": 3},
    "restart_after": or_null(whole(0, check.FAILURES_MAX, "Consecutive failures: at least unready_after, or 0: never."))
    | {"default": 6},
}
_HTTP_OR_COMMAND: list[Json] = [
    {"title": "HTTP", "required": ["path"], "properties": {"path": text(), "command": {"type": "null"}}},
    {"title": "command", "required": ["command"], "properties": {"command": text(), "path": {"type": "null"}}},
]
_WITH_OR_WITHOUT_GPUS: list[Json] = [
    {
        "title": "without GPUs",
        "properties": {
            "gpus": {"const": 0},
            "accelerator": {"enum": [None, "cpu"]},
            "gpu_model": {"enum": [None, []]},
            "gpu_memory_mib": {"enum": [None, 0]},
            "vendor": {"enum": [None, ""]},
            "compute_capability": {"enum": [None]},
            "driver": {"enum": [None]},
            "cuda": {"enum": [None]},
            "rocm": {"enum": [None]},
        },
    },
    {
        "title": "with GPUs",
        "required": ["gpus"],
        "properties": {
            "gpus": {"exclusiveMinimum": 0},
            "accelerator": {"enum": [None, *(kind for kind in ACCELERATOR_KINDS if kind != "cpu")]},
        },
    },
]
_ALONE_OR_TOGETHER: list[Json] = [
    {"title": "each by itself", "properties": {"on_worker_loss": {"const": "replica"}}},
    {"title": "start together", "properties": {"replicas": {"maximum": TOGETHER_MAX}}},
]
_SERVICE = closed(
    ["kind", "command"],
    kind={"const": "service"},
    **_SPECIFICATION,
    port=or_null(TRUTH) | {"default": True},
    restart=or_null(one_of(RESTART_WHEN)) | {"default": "always"},
    max_restarts=or_null(whole(0, 1_000_000)),
    start_timeout_seconds=or_null(_SECONDS),
    on_worker_loss=one_of(ON_WORKER_LOSS) | {"default": "replica"},
    check=or_null(ref("Check")),
    ports=whole(1, PORTS_MAX, "Consecutive ports from $PORT on. More than 1 needs a port.") | {"default": 1},
)
_BATCH = closed(
    ["command"],
    kind={"const": "batch", "default": "batch"},
    **_SPECIFICATION,
    port={"enum": [False, None]},
    restart={"enum": ["never", None]},
    max_restarts={"type": "null"},
    start_timeout_seconds={"type": "null"},
    on_worker_loss={"const": "replica"},
    check={"type": "null"},
    ports={"const": 1},
)

_PACE: dict[str, Json] = {
    "max_unavailable": whole(1, REPLICAS_MAX, "So many are replaced at a time.") | {"default": MAX_UNAVAILABLE},
    "min_healthy_seconds": number("Until the next ones.", minimum=0, maximum=DURATION_MAX)
    | {"default": MIN_HEALTHY_SECONDS},
}

REQUESTS: dict[str, Json] = {
    "Specification": {"oneOf": [ref("Service"), ref("Batch")]},
    "Service": _SERVICE | {"anyOf": _WITH_OR_WITHOUT_GPUS, "allOf": [{"anyOf": _ALONE_OR_TOGETHER}]},
    "Batch": _BATCH | {"anyOf": _WITH_OR_WITHOUT_GPUS},
    "Check": closed((), **_CHECK) | {"anyOf": _HTTP_OR_COMMAND},
    "Restart": closed(
        replicas=or_null(array(whole(0, REPLICAS_MAX - 1), minItems=1, maxItems=REPLICAS_MAX))
        | {"description": "Indexes; all that run if left out."}
    ),
    "Scale": closed(["replicas"], replicas=whole(1, REPLICAS_MAX)),
    "Update": closed(
        changes=or_null({"type": "object"})
        | {"description": "A JSON merge patch (RFC 7396) of the specification: null takes a key back to its default."},
        spec=or_null({"type": "object"}) | {"description": "Instead: a whole specification. It may lack the name."},
        renew=TRUTH
        | {"default": False, "description": "Also replace what would run the same: a file that it reads has changed."},
        revision=or_null(whole(1, 2**53)) | {"description": "Refused where the job is at another one by now."},
        **_PACE,
    )
    | {
        "oneOf": [
            {"required": ["changes"], "properties": {"changes": {"type": "object"}, "spec": {"type": "null"}}},
            {"required": ["spec"], "properties": {"spec": {"type": "object"}, "changes": {"type": "null"}}},
        ]
    },
    "Rollback": closed(
        to=or_null(whole(1, 2**53))
        | {"description": "Left out: that before the update which is under way, else the last that was complete."},
        **_PACE,
    ),
    "Stop": closed(
        ["replica"],
        replica=whole(0, REPLICAS_MAX - 1, "Its index."),
        shrink=TRUTH | {"default": False, "description": "The service has one less; left out, another one starts."},
    ),
    "Nothing": closed(),
    "TokenRequest": closed(
        ["role"],
        role=one_of(ROLES),
        label=text(pattern=f"^{TOKEN_LABEL.pattern}$", default=""),
    ),
    "JoinTokenRequest": closed(
        uses=whole(1, JOIN_USES_MAX, "So many hosts.") | {"default": 1},
        lasts_seconds=number(minimum=1, maximum=JOIN_SECONDS_MAX, default=JOIN_SECONDS),
        advertise=text(
            "The address that hosts are told to join by; left out, that of the node that answers.",
            pattern=f"^\\[?{HOST.pattern}\\]?$",
        ),
        node=or_null(
            text(
                "A member that it lets in again, once, and nobody else; by name or id. Left out: it is for new hosts.",
                pattern=f"^{NAME_PATTERN.pattern}$",
            )
        ),
    )
    # One that is for a member has one use.
    | {"anyOf": [{"properties": {"node": {"type": "null"}}}, {"properties": {"uses": {"const": 1}}}]},
    "Recover": closed(
        confirmed=TRUTH | {"default": False, "description": "Do it; left out, only what would become of it is told."}
    ),
    "Drain": closed(
        deadline_seconds=or_null(
            number(
                "When what has no other place is stopped. Left out: it stays, or as said before.",
                minimum=0,
                maximum=DURATION_MAX,
            )
        )
    ),
    "Block": closed(
        gpu=or_null(text(f"{_ONE_GPU} Left out: the whole node.")),
        lasts_seconds=number(minimum=1, maximum=BLOCK_SECONDS_MAX) | {"default": BLOCK_SECONDS},
        reason=text(maxLength=BLOCK_REASON_CHARS_MAX) | {"default": ""},
    ),
    "Unblock": closed(gpu=or_null(text(f"{_ONE_GPU} Left out: the node, and all GPUs of it."))),
    "Removal": closed(
        abandon_replicas=TRUTH
        | {
            "default": False,
            "description": "Nothing of it runs any more, also if its host answers: what it had counts as lost. What "
            "runs there all the same is ended by nobody, and may run twice.",
        }
    ),
    "Leave": closed(stop_all=TRUTH | {"default": False, "description": "Stop what lives, instead of refusing."}),
}

# --- what is answered -------------------------------------------------------------------------------------------------

_REASON = or_null(ref("Reason"))
_DEVICES = array(record(uuid=text(), share=SHARE))
_REFUSALS = array(record(node=text(), code=text(), text=text()))
_JOB: dict[str, Json] = {
    "id": text(),
    "name": text(),
    "kind": one_of(("service", "batch")),
    "state": one_of(JOB_STATES),
    "reason": _REASON,
    "warning": _REASON | {"description": "Of the first replica that has one, as while its node is away."},
    "crash_looping": TRUTH | {"description": "The runs of one of its replicas keep ending early."},
    "revision": whole(1),
    "replicas": whole(1),
    "ready": whole(),
    "restarts": whole(),
    "gpus": SHARE,
    "priority": whole(0, 100),
    "submitted_at_utc": UTC,
    "ended_at_utc": or_null(UTC),
}
_NAMED_JOB = {"id": text(), "name": text()}
_DEVICE: dict[str, Json] = {
    "uuid": text(),
    "index": or_null(whole(description="The driver's number for it.")),
    "kind": one_of(ACCELERATOR_KINDS),
    "vendor": text(),
    "model": text(),
    "memory_mib": MIB,
    "compute_capability": or_null(text()),
    "pci_bus_id": or_null(text()),
    "numa_node": or_null(whole()),
    "nvlink_peers": array(text("UUID")),
    "parent": or_null(text("Of a MIG instance: the UUID of its GPU.")),
    "source": text("Who says that it is there: nvml, declared."),
    "unhealthy": or_null(text("Why nothing is placed on it.")),
    "foreign": or_null(text("Who else is on it.")),
    "foreign_share": SHARE,
    "blocked": or_null(text("Why nothing new is placed on it for a time.")),
    "share_free": SHARE,
    "held_by": array(record(job=text(), name=text(), replica=whole(), share=SHARE)),
}
_DETECTED: dict[str, Json] = {
    "gpu_detect": one_of(get_args(GpuDetect)),
    "drivers": pairs(text("Version.")),
    "undetected": array(text("What could not be found out, and why.")),
}
_NAMED_NODE = {"name": text(), "id": text()}
_SEEN: dict[str, Json] = {
    "state": one_of(NODE_STATES),
    "reason": or_null(text("Why it is not alive.")),
    "age_seconds": number("How old this is: since anything was heard of the cluster, or of a node that is away."),
}
_BLOCKS = array(
    record(
        gpu=or_null(text("UUID; null: the whole node.")),
        since_utc=UTC,
        until_utc=UTC,
        reason=text(),
        by_itself=TRUTH | {"description": "Because starts of several jobs failed there."},
        text=text("As people read it."),
    )
)
_NODE: dict[str, Json] = {
    **_NAMED_NODE,
    **_SEEN,
    "conditions": array(text("sluggish, impaired, tcp_impaired, isolated, restarting, duplicate, disk_low.")),
    "marks": array(text("cordoned, draining, drained (nothing of it is left), blocked, lost.")),
    "blocks": _BLOCKS | {"description": "Nothing new is placed on it, or on that GPU of it, for a time."},
    "is_self": TRUTH | {"description": "It is the node that answers."},
    "voter": TRUTH | {"description": "The log is there."},
    "record": one_of(("current", "earlier", "none"))
    | {"description": "Of which run of its daemon is what it says of itself."},
    "address": text("That its endpoints carry."),
    "api": or_null(text("host:port of its API; null: not reached from other hosts.")),
    "peer_address": or_null(text("host:port for other nodes.")),
    "epoch": whole(description="Rises with every start of its daemon."),
    "incarnation": whole(description="Rises when it contradicts being suspected."),
    "gpulayer_version": or_null(text()),
    "supported_level": or_null(whole(description="The highest feature level that its version supports.")),
    "load": or_null(record(cpu_percent=whole(), memory_percent=whole(), disk_percent=whole())),
    "labels": pairs(text()),
    "cpus": number(),
    "cpus_free": number(),
    "memory_mib": MIB,
    "memory_free_mib": MIB,
    "disk_mib": MIB | {"description": "All of the file system that its data is on."},
    "disk_usable_mib": MIB | {"description": "What replicas may ask for of it."},
    "disk_free_mib": MIB | {"description": "What none of them has asked for."},
    "volumes": pairs(text("A directory."), description="By name."),
    "numa": array(record(id=whole(), cpus=text("As the kernel lists them: 0-15,32-47."), memory_mib=MIB)),
    **_DETECTED,
    "gpus_excluded": whole(description="How many the configuration keeps gpulayer from."),
    "devices": array(record(**_DEVICE)),
}
_TOKEN: dict[str, Json] = {"id": text(), "role": one_of(ROLES), "label": text()}

ANSWERS: dict[str, Json] = {
    "Error": record(code=text("Stable, for programs."), message=text("What happened."), hint=text("What to do now.")),
    "Reason": record(code=text("Stable, for programs."), text=text(), hint=text()),
    "Submitted": record(
        **_NAMED_JOB,
        revision=whole(1),
        replayed=TRUTH | {"description": "The same key was used before, and this is what came of it."},
        warning=_REASON | {"description": "Why it would wait for ever, where only a person can help."},
    ),
    "DryRun": record(
        fits=TRUTH,
        replicas=array(record(index=whole(), node=or_null(text()), devices=_DEVICES, refusals=_REFUSALS)),
        summary=text(),
        warning=_REASON,
    ),
    "Job": record(**_JOB),
    "Jobs": record(jobs=array(ref("Job")), next=or_null(text("The cursor of the next page."))),
    "JobStatus": record(
        **_JOB
        | {
            "command": array(text()),
            "on_replica_end": one_of(ON_REPLICA_END),
            "rollout": or_null(
                record(
                    since_utc=UTC,
                    max_unavailable=whole(1),
                    min_healthy_seconds=number(),
                    back_to=or_null(whole(1, description="Where it goes by itself when the new revision fails.")),
                )
            )
            | {"description": "While its replicas are replaced by those of its newest revision."},
            "rolled_back": or_null(record(revision=whole(1), reason=_REASON))
            | {"description": "The revision before this one has failed, and it went back by itself."},
            "replicas": array(ref("Replica")),
        }
    ),
    "Replica": record(
        index=whole(),
        state=one_of(get_args(ReplicaState)),
        reason=_REASON,
        next=or_null(text("What happens next, in a sentence.")),
        node=or_null(text()),
        endpoint=or_null(text("address:port, while it is ready.")),
        endpoint_verified=or_null(TRUTH | {"description": "Whether its node is there to say that it still is so."}),
        attempt=whole(),
        run=whole(),
        pid=or_null(whole()),
        restarts=whole(),
        started_at_utc=or_null(UTC),
        ready_since_utc=or_null(UTC),
        next_start_at_utc=or_null(UTC),
        devices=_DEVICES,
        last_exit=or_null(ref("Exit")),
        warning=_REASON,
        revision=or_null(whole(1)) | {"description": "Of what runs; null: nothing has a place."},
        successor=or_null(
            record(revision=whole(1), state=one_of(get_args(ReplicaState)), node=or_null(text()), reason=_REASON)
        )
        | {"description": "The copy of a newer revision that takes over when it is ready."},
        check=or_null(ref("CheckStatus")),
        crash_looping=TRUTH | {"description": "Its runs keep ending early."},
        surplus=TRUTH | {"description": "Scaled away, and not gone yet; it does not count."},
        sandbox=or_null(text("On the node.")),
        last_lines=array(text()),
    ),
    "CheckStatus": record(
        stage=one_of(get_args(check.CheckStage), "trial: the check was changed and has not passed yet."),
        failures=whole(description="Consecutive failures; none are counted while it is starting."),
        restart_due=TRUTH,
        last=or_null(
            record(
                passed=TRUTH,
                at_utc=UTC,
                latency_seconds=number(),
                status=or_null({"type": "integer", "description": "The HTTP status, or the command's exit code."}),
                summary=text(),
                output=text("The start of the response body, or of the command's output."),
            )
        ),
    ),
    "Exit": record(
        run=whole(),
        code=or_null(whole()),
        signal=or_null(whole()),
        ended_by=text(),
        ended_at_utc=UTC,
        uptime_seconds=number(),
        text=text(),
    ),
    "SpecificationInForce": record(
        kind=one_of(("service", "batch")),
        name=text(),
        command=array(text()),
        replicas=whole(1),
        accelerator=or_null(one_of(ACCELERATOR_KINDS)),
        gpus=SHARE,
        gpu_model=array(text()),
        gpu_memory_mib=MIB,
        vendor=or_null(text()),
        compute_capability=or_null(text()),
        driver=or_null(text()),
        cuda=or_null(text()),
        rocm=or_null(text()),
        cpus=number(),
        memory_mib=MIB,
        disk_mib=MIB,
        labels=pairs(text()),
        volumes=array(text()),
        env=pairs(text()),
        workdir=or_null(text()),
        port=TRUTH,
        restart=one_of(RESTART_WHEN),
        max_restarts=or_null(whole()),
        retry_max_attempts=whole(),
        spread=one_of(SPREADS),
        priority=whole(0, 100),
        on_replica_end=one_of(ON_REPLICA_END),
        on_worker_loss=one_of(ON_WORKER_LOSS),
        on_gpu_fault=one_of(ON_GPU_FAULT),
        lost_after_seconds=number(),
        lost_after_silent_seconds=or_null(number()),
        stop_after_seconds=or_null(number()),
        timeout_seconds=or_null(number()),
        start_timeout_seconds=or_null(number()),
        stop_signal=one_of(SIGNALS),
        stop_grace_seconds=number(),
        check=or_null(record(**_CHECK)),
        gpu_ids=or_null(one_of(GPU_IDS)),
        ports=whole(1),
        revision=whole(1),
    ),
    "NodeCare": record(
        **_NAMED_JOB,
        gpu=or_null(text("The UUID of the one that was named; null: the whole node was meant.")),
        marks=array(text("cordoned, draining, drained (nothing of it is left), blocked, lost")),
        blocks=_BLOCKS,
        stops_at_utc=or_null(UTC),
        left=array(
            record(
                job=text(),
                name=text(),
                replica=whole(),
                kind=one_of(("service", "batch")),
                stopping=TRUTH,
                waits_for=_REASON,
            )
        ),
    ),
    "Removed": record(**_NAMED_JOB),
    "Cancelled": record(**_NAMED_JOB, state=one_of(JOB_STATES)),
    "Restarted": {
        **(restarted := record(**_NAMED_JOB, replicas=array(whole()))),
        "properties": restarted["properties"] | {"skipped": array(text("Which was not restarted, and why."))},
    },
    "Scaled": record(**_NAMED_JOB, replicas=whole(1), added=array(whole()), stopped=array(whole()), warning=_REASON),
    "Updated": record(
        **_NAMED_JOB,
        revision=whole(1),
        was=whole(1),
        changed=array(text("A key of the specification, or one of its variables or labels, like env.MODEL.")),
        warning=_REASON,
    ),
    "History": array(
        record(
            revision=whole(1),
            since_utc=UTC,
            state=one_of(("current", "updating", "replaced", "unfinished", "failed")),
            reason=_REASON | {"description": "Why it has failed."},
            changed=array(text("A key that was another one in the revision before.")),
            specification=ref("SpecificationInForce"),
        )
    ),
    "Stopped": record(**_NAMED_JOB, replicas=whole(1), stopped=array(whole())),
    "Endpoints": array(
        record(endpoint=text("address:port"), replica=whole(), node=text(), verified=TRUTH, age_seconds=number())
    ),
    "LogLine": record(
        at_utc=UTC,
        replica=whole(),
        attempt=whole(1),
        revision=or_null(whole(1)) | {"description": "Of the job, whose copy wrote it; null: not known any more."},
        run=whole(),
        stream=one_of(("stdout", "stderr", "supervisor")),
        kind=one_of(get_args(Kind)),
        text=text(),
        offset=text("Where to go on after it."),
    ),
    "Event": record(
        offset=text("Where to go on after it."),
        at_utc=UTC,
        source=text(),
        kind=text("noun.verb"),
        job=or_null(text()),
        job_name=or_null(text()),
        replica=or_null(whole()),
        node=or_null(text()),
        text=text(),
        data=pairs(text()),
    ),
    "Explanation": record(
        **_NAMED_JOB,
        state=one_of(JOB_STATES),
        reason=_REASON,
        replicas=array(
            record(
                index=whole(),
                state=one_of(get_args(ReplicaState)),
                reason=_REASON,
                node=or_null(text()),
                devices=_DEVICES,
                why=array(text()),
                refusals=_REFUSALS,
                history=array(record(ago_seconds=number(), text=text())),
                choice=or_null(
                    record(
                        price=number("What other jobs lost by it, in GPUs."),
                        text=text(),
                        next_best=array(record(node=text(), price=number())),
                    )
                )
                | {"description": "What was weighed when it was placed where it is."},
                then=or_null(_REFUSALS)
                | {"description": "With `then`: what other nodes said when it was placed; null: the log forgot."},
            )
        ),
    ),
    "Status": record(
        cluster_id=text(),
        leader=or_null(text()),
        version=text(),
        node=text("The one that answers."),
        uptime_seconds=number(),
        index=whole(),
        nodes_by_state=pairs(whole(), description="How many, by state."),
        away=array(ref("AwayNode")),
        nodes=array(ref("Node")),
        gpus=array(record(model=text(), free=SHARE, all=SHARE, away=SHARE)),
        log_unknown=or_null(
            text("Why jobs are told by the nodes' records, and what is queued not at all; null: by the log.")
        ),
        jobs=pairs(whole(), description="How many, by state."),
        queued=array(record(**_NAMED_JOB, reason=_REASON)),
        unhealthy=array(ref("Job")),
        warnings=array(text()),
    ),
    "Node": record(**_NODE),
    "NodeStatus": record(
        **_NODE,
        warnings=array(text()),
        replicas=array(
            record(
                job=text(),
                name=text(),
                kind=one_of(("service", "batch")),
                replica=whole(),
                attempt=whole(1),
                state=one_of(get_args(ReplicaState)),
                reason=_REASON,
                endpoint=or_null(text("address:port, while it is ready.")),
                pid=or_null(whole()),
                restarts=whole(),
                devices=_DEVICES,
                cpus=number(),
                memory_mib=MIB,
                disk_mib=MIB,
            )
        ),
    ),
    "AwayNode": record(**_NAMED_NODE, **_SEEN, gpus=whole()),
    "Resources": record(
        models=array(
            record(
                model=text(),
                kind=one_of(ACCELERATOR_KINDS),
                vendor=text(),
                memory_mib=MIB,
                idle=whole(),
                all=whole(),
                held=whole(),
                foreign=whole(),
                unhealthy=whole(),
                blocked=whole(),
                away=whole(description="On nodes that are not alive; not among all."),
                share_open=SHARE,
                largest_idle_on_one_node=whole(),
                node=or_null(text("Which has the most idle ones.")),
            )
        ),
        nodes=array(
            record(
                name=text(),
                **_SEEN,
                marks=array(text()),
                cpus=number(),
                cpus_idle=number(),
                memory_mib=MIB,
                memory_idle_mib=MIB,
                disk_mib=MIB,
                disk_usable_mib=MIB,
                disk_idle_mib=MIB,
                volumes=array(text("A name.")),
                gpus=whole(),
                gpus_idle=whole(),
                **_DETECTED,
            )
        ),
        away=array(ref("AwayNode")),
    ),
    "Tokens": record(
        tokens=array(
            record(
                id=text(),
                role=one_of([*ROLES, "join"]),
                label=text(),
                created_at_utc=UTC,
                uses_left=or_null(whole(description="Of a join token.")),
                expires_at_utc=or_null(UTC),
                node=or_null(text("Which a join token lets in again; null: it is for new hosts.")),
            )
        )
    ),
    "NewJoinToken": record(
        id=text(),
        token=text("What the next host shows; it is not shown again."),
        uses_left=whole(),
        expires_at_utc=UTC,
        seed=text("HOST:PORT to join by."),
        bind=or_null(text("What the next host has to listen on; null: loopback.")),
        node=or_null(text("Name of the one that it lets in again; null: it is for new hosts.")),
    ),
    "Cluster": record(
        cluster_id=or_null(text("Null where this node has no log and nobody leads.")),
        leader=or_null(text()),
        voters=array(text("Name of a node whose vote counts.")),
        standbys=array(text("Name of a node that has the log too, and takes a vote over when one is free.")),
        term=whole(),
        index=whole(description="Of the last entry that is agreed."),
        generation=whole(description="Rises when the cluster is recovered by hand."),
        feature_level=whole(description="The committed feature level. Every member supports it."),
        versions=array(
            record(gpulayer_version=or_null(text()), supported_level=or_null(whole()), nodes=array(text())),
            description="The members by the version that they last reported, lowest level first; null if unknown.",
        ),
        nodes=whole(),
        members=array(
            record(
                id=text(),
                name=text(),
                part=one_of(["leader", "voter", "standby"]),
                state=text("As in the list of nodes."),
                match=or_null(whole(description="Its disk has the log up to here. Null: only the leader knows.")),
                lag=or_null(whole(description="Entries that it lacks.")),
                answered_seconds_ago=or_null(number("Null: never to this leader, or it is the leader.")),
                remark=text("Why it should not be what it is, or is not more; empty where all is well."),
            )
        ),
        others={
            "type": "object",
            "description": "By name, why a node has no log.",
            "additionalProperties": text(),
        },
        log=or_null(
            record(
                node=text("Whose copy of the log this is."),
                role=one_of(["leader", "follower", "precandidate", "candidate", "failed"]),
                last_index=whole(description="Of its last entry, agreed or not."),
                last_term=whole(),
                first_index=whole(description="Of the oldest entry that is kept; 0: none is."),
                snapshot_index=whole(),
                last_write_seconds=number("How long the disk took for the last write."),
                waiting_write_seconds=number("How long the oldest write waits for the disk now."),
                age_seconds=number("How old the copy is at most."),
            )
        ),
        authority=or_null(text("sha256 of the certificate of the cluster's authority.")),
        keys=ref("Keys"),
        log_unknown=or_null(text("Why this is not the leader's word but that of one node's own copy.")),
    ),
    "Recovered": record(
        node=text("Which goes on."),
        last_index=whole(description="Of the last entry of its log."),
        last_term=whole(),
        last_change_utc=UTC,
        generation=whole(description="That the cluster is in; a higher one when it was recovered."),
        missing={
            "type": "object",
            "description": "By name, why a node that votes or stands by was not asked. What only these have is lost.",
            "additionalProperties": text(),
        },
        giving_up=array(text("Name of a node that gives up its own copy of the log.")),
        is_recovered=TRUTH,
    ),
    "Backup": record(
        format=text(),
        cluster_id=text(),
        made_at_utc=UTC,
        gpulayer_version=text(),
        index=whole(),
        nodes=whole(),
        jobs=whole(),
        sha256=text("Of the state."),
        state=text("CBOR in base64, with the secrets of the cluster and its jobs."),
    ),
    "Keys": record(
        version=whole(),
        rotation=or_null(one_of(["installing", "using"])),
        changed_at_utc=UTC,
        ring=array(record(id=text(), installed_at_utc=UTC, seals=TRUTH)),
    ),
    "NewToken": record(**_TOKEN, token=text("The secret; it is not shown again.")),
    "Audit": record(
        checked_at_utc=UTC,
        differences=array(
            record(
                node=text("Its name."),
                kind=text(),
                text=text(),
                pids=array(whole()),
                job=text(),
                replica=or_null(whole()),
                hint=text(),
            )
        ),
        replicas_checked=whole(),
        processes_seen=whole(),
        nodes=array(record(node=text("Its name."), error=or_null(text("Why it was not checked.")))),
    ),
    "Left": {
        "anyOf": [
            record(state={"const": "stopping"}, left=whole(description="Replicas that are not released yet.")),
            record(state={"const": "left"}),
            record(state={"const": "left"}, warning=text("What is to be done by hand.")),
        ]
    },
}
