"""Build validated job requests with `service(…)` and `batch(…)`.

The only I/O is resolving a relative `workdir` or `bundle` against the current directory.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, assert_never

from msgspec import Struct

from gpulayer.client.bundle_source import PENDING_DIGEST, BundleSource, script_in
from gpulayer.client.check import Check, definition_of, patch_of
from gpulayer.client.validation import (
    arguments_of,
    flag,
    path,
    quantity,
    seconds,
    size_mib,
    text,
    text_pairs,
    texts,
    whole,
    wrong,
)
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.image import Pull
from gpulayer.model.jobs.inputs import checked_dependencies
from gpulayer.model.jobs.job import (
    LOST_AFTER_SECONDS,
    OPTIONS,
    PRE_STOP_SECONDS,
    REPLICAS_MAX,
    GpuIds,
    JobKind,
    JobSpec,
    RestartWhen,
    StopTarget,
    build_spec,
    checked_gpu_models,
    checked_node_names,
    checked_volumes,
    derived_name,
)
from gpulayer.model.jobs.options import InvalidOption, Option, Surface, blaming
from gpulayer.model.jobs.secret import checked_references
from gpulayer.model.serving.gateway import HOLD_SECONDS, Policy
from gpulayer.model.trees.weights import checked_weights
from gpulayer.model.units import parse_cpus, parse_gpus
from gpulayer.model.versions import parse_capability, parse_range
from gpulayer.system.files import is_rooted, with_slashes
from gpulayer.system.host import IS_WINDOWS
from gpulayer.wire.api.job_spec import request_json, spec_to_json

if TYPE_CHECKING:
    from signal import Signals

_Path: TypeAlias = str | os.PathLike[str]
Accelerator: TypeAlias = Literal["cuda", "rocm", "mps", "cpu"]


class _HasId(Protocol):
    @property
    def id(self) -> str: ...


JobName: TypeAlias = str | _HasId
"""A job's name or id, or a job that a client returned."""


def job_names(key: str, jobs: JobName | Iterable[JobName]) -> tuple[str, ...]:
    several = jobs if isinstance(jobs, Iterable) and not isinstance(jobs, str | bytes) else [jobs]
    return texts(key, [getattr(each, "id", each) for each in several], "a job", '"prepare"')


class Retry(Struct, frozen=True, kw_only=True):
    """How often a replica is placed again after its node was lost; `max_attempts=0`: never. Raises InvalidRequest."""

    max_attempts: int

    def __post_init__(self) -> None:
        if not 0 <= whole("max_attempts", self.max_attempts) <= _ATTEMPTS_MAX:
            raise InvalidRequest(
                f"max_attempts: {self.max_attempts} is not between 0 and {_ATTEMPTS_MAX}",
                hint="use a value such as gl.Retry(max_attempts=3)",
            )


_ATTEMPTS_MAX = int(OPTIONS["retry_max_attempts"].most)
_BY_ARGUMENT = {each.python: each for each in OPTIONS.values()}
_NONE_MEANS_DEFAULT = ("name", "size", "version", "capability", "labels", "env")
RETRY_OF_SERVICE = Retry(max_attempts=10)
RETRY_OF_BATCH = Retry(max_attempts=0)


class JobRequest(Struct, frozen=True, kw_only=True):
    """A valid, immutable job request from `service(…)` or `batch(…)`."""

    spec: JobSpec
    is_named: bool
    """If false, the name in `spec` was derived from the command, and gets a suffix if it is in use."""
    bundle: BundleSource | None = None
    """The files to upload. For a whole directory, `spec` has a placeholder for its digest."""

    def __repr__(self) -> str:
        # Omit the environment, which may hold secrets.
        return f"<JobRequest {self.spec.kind} {self.spec.name}: {' '.join(self.spec.argv):.60}>"

    def body(self) -> dict[str, Any]:
        """Return the body of POST /v1/jobs. It has no name if none was given."""
        return {key: value for key, value in request_json(self.spec).items() if key != "name" or self.is_named}


def changes_of(keys: Mapping[str, Any], surface: Surface = "python") -> dict[str, Any]:
    """Return some arguments of `service(…)` or `batch(…)` as a merge patch of a specification. None resets a key.

    Each value is validated by itself. The daemon validates the combination, because only it has the other keys.
    """
    changes: dict[str, Any] = {}
    for key, value in keys.items():
        option = _BY_ARGUMENT.get(key)
        if option is None:
            raise TypeError(f"update() got an unexpected keyword argument {key!r}")
        if value is None or option.kind == "check":
            changes[option.json] = patch_of(value)
            continue
        removed = {name: None for name, text in value.items() if text is None} if isinstance(value, Mapping) else {}
        kept = {name: text for name, text in value.items() if name not in removed} if removed else value
        kind: JobKind = "batch" if option.batch_only else "service"
        written = spec_to_json(request_of(kind, _assumed(option, value) | {key: kept}, surface).spec)[option.json]
        changes[option.json] = written | removed if removed else written
    return changes


def _assumed(option: Option, value: Any) -> dict[str, Any]:
    """Return arguments with which any valid value of the option makes a valid job."""
    if option.group == "container" or option.kind in ("volumes", "command"):
        return {"image": "image"}
    if option.batch_only:
        return {"command": ["command"], "completions": 1}
    if option.attribute == "same":
        return {"command": ["command"], "nodes": 2}
    if option.group in ("gateway", "autoscaling"):
        limit = REPLICAS_MAX if option.group == "autoscaling" else None
        return {"command": ["command"], "gpus": 1, "expose": True, "max_replicas": limit}
    needs_gpus = option.part and option.kind != "gpus" and (option.python, value) != ("accelerator", "cpu")
    return {"command": ["command"], "port": option.python == "ports", "gpus": 1 if needs_gpus else 0}


def service(
    command: Sequence[str | os.PathLike[str]] = (),
    *,
    name: str | None = None,
    replicas: int = 1,
    accelerator: Accelerator | None = None,
    gpus: int | float | str = 0,
    gpu_model: str | Iterable[str] = (),
    gpu_memory: str | None = None,
    vendor: str | None = None,
    compute_capability: str | None = None,
    driver: str | None = None,
    cuda: str | None = None,
    rocm: str | None = None,
    cpus: int | float | str = 0,
    memory: str | None = None,
    disk: str | None = None,
    labels: Mapping[str, str] | None = None,
    volumes: str | Iterable[str] = (),
    env: Mapping[str, str] | None = None,
    workdir: str | os.PathLike[str] | None = None,
    reuse: str | None = None,
    bundle: str | os.PathLike[str] | None = None,
    port: bool = True,
    restart: RestartWhen = "always",
    max_restarts: int | None = None,
    retry: Retry = RETRY_OF_SERVICE,
    spread: Literal["node", "any"] = "node",
    node: str | None = None,
    priority: int = 50,
    on_replica_end: Literal["stop", "keep"] = "stop",
    on_worker_loss: Literal["replica", "service"] = "replica",
    on_gpu_fault: Literal["move", "keep"] = "move",
    lost_after_seconds: float = LOST_AFTER_SECONDS,
    lost_after_silent_seconds: float | None = None,
    stop_after_seconds: float | None = None,
    timeout_seconds: float | None = None,
    start_timeout_seconds: float | None = None,
    stop_signal: str | Signals = "TERM",
    stop_grace_seconds: float = 10.0,
    check: str | Check | None = None,
    gpu_ids: GpuIds | None = None,
    ports: int = 1,
    expose: bool = False,
    model: str | Iterable[str] = (),
    public: bool = False,
    private: bool = False,
    shared: bool = False,
    keep_prefix: bool = False,
    expose_port: int | None = None,
    balance: Policy | None = None,
    hold_timeout_seconds: float = HOLD_SECONDS,
    max_wait_seconds: float | None = None,
    drain_timeout_seconds: float | None = None,
    min_replicas: int | None = None,
    max_replicas: int | None = None,
    target_concurrency: int | None = None,
    scale_down_after_seconds: float | None = None,
    keep_warm: bool = False,
    socket_idle_seconds: float | None = None,
    setup: str | None = None,
    pre_stop: str | None = None,
    pre_stop_timeout_seconds: float = PRE_STOP_SECONDS,
    after: JobName | Iterable[JobName] = (),
    preemptible: bool = False,
    move: bool = True,
    idle_timeout_seconds: float | None = None,
    image: str | None = None,
    shm_size: str | None = None,
    pull: Pull = "missing",
    secrets: str | Iterable[str] = (),
    memory_limit: str | None = None,
    cpu_limit: int | float | str | None = None,
    pids_limit: int | None = None,
    weights: _Path | Iterable[_Path] = (),
    after_any: JobName | Iterable[JobName] = (),
    stop_target: StopTarget | None = None,
    nodes: int | None = None,
    same: str | None = None,
    notify: str | None = None,
    software: str | None = None,
    cache: str | None = None,
    on_nodes: str | Iterable[str] = (),
    exclude_node: str | Iterable[str] = (),
    movable: bool = False,
) -> JobRequest:
    """Describe a service: replicas of a command that are kept running.

    The arguments match the options of `gpulayer submit --service`. Raises InvalidRequest, whose `field` is the
    argument.

    - `command` is the program and its arguments. No shell interprets them.
    - `image` runs it in a container, whose /dev/shm has the size `shm_size`. The command is then optional, and a
      volume such as "models:ro" is read-only. `pull="always"` asks the registry even if a node has the image.
    - `gpus` and `cpus` are numbers per replica, where 0.5 is a share.
    - `gpu_memory`, `memory` and `disk` are sizes such as "24GiB".
    - `cpus` and `memory` are reservations. `cpu_limit`, `memory_limit` and `pids_limit` are enforced.
    - `gpu_model` and `volumes` take one string or several. `env` and `labels` map names to strings.
    - `secrets` names secrets from `client.set_secret`: "HF_TOKEN" sets that variable, and so does "hf=HF_TOKEN".
    - `compute_capability`, `driver`, `cuda` and `rocm` take a minimum version ("12.4") or a range (">=12.4,<13").
    - `software` names what the node must report, such as "glibc>=2.34,compiler".
    - With `port`, the node sets $PORT and the service must listen on it. `ports` reserves a range from $PORT on.
    - `check` is a health check: a path such as "/health", or a `gl.Check`.
    - `node` pins the job to the node with that name, and `on_nodes` to several. It avoids those in `exclude_node`.
    - `nodes` makes each replica a group of ranks on that many nodes. They all have one value of the label `same`.
    - `notify` names a destination that is told when the job ends, is crash-looping or is rolled back.
    - `reuse` is a key: a replica starts with the files of a stopped sandbox that had the same key.
    - `cache` names a directory, $GPULAYER_CACHE, that lasts from one job to the next. Compilers use it by default.
    - `gpu_ids` selects how CUDA_VISIBLE_DEVICES names the GPUs.
    - `expose`, `model` (one name or several) and `expose_port` put the service on the gateway; see `job.url()`.
    - `max_replicas` turns on autoscaling, which needs an exposed service.
    - `setup` is a shell command line that runs once per sandbox before the command, and `pre_stop` one that runs
      before the stop signal.
    - `bundle` is a local directory that `submit` ships to the nodes as the working directory.
    - `weights` takes one or several of "hf://ORG/NAME", "hf://datasets/OWNER/NAME" and local directories. The first
      is in $GPULAYER_WEIGHTS.
    - A relative `workdir` or `bundle` is resolved against the current directory.
    - `after` takes one or several batch jobs, or their names. The job starts when they have succeeded.
    - `after_any` does the same, whatever their outcome. With "NAME:PATH", either also copies that path of the job to
      $GPULAYER_INPUTS.
    - With `stop_target="top"`, the stop signal goes to the job's program first, and to its children after it.
    - A `preemptible` job returns to the queue when a job of higher `priority` needs its resources.
    - A `movable` service keeps no state, and may move to another node so that a waiting job fits.
    """
    return request_of("service", locals())


def batch(
    command: Sequence[str | os.PathLike[str]] = (),
    *,
    name: str | None = None,
    replicas: int = 1,
    accelerator: Accelerator | None = None,
    gpus: int | float | str = 0,
    gpu_model: str | Iterable[str] = (),
    gpu_memory: str | None = None,
    vendor: str | None = None,
    compute_capability: str | None = None,
    driver: str | None = None,
    cuda: str | None = None,
    rocm: str | None = None,
    cpus: int | float | str = 0,
    memory: str | None = None,
    disk: str | None = None,
    labels: Mapping[str, str] | None = None,
    volumes: str | Iterable[str] = (),
    env: Mapping[str, str] | None = None,
    workdir: str | os.PathLike[str] | None = None,
    reuse: str | None = None,
    bundle: str | os.PathLike[str] | None = None,
    retry: Retry = RETRY_OF_BATCH,
    spread: Literal["node", "any"] = "node",
    node: str | None = None,
    priority: int = 50,
    on_replica_end: Literal["stop", "keep"] = "stop",
    on_gpu_fault: Literal["move", "keep"] = "move",
    lost_after_seconds: float | None = None,
    lost_after_silent_seconds: float | None = None,
    stop_after_seconds: float | None = None,
    timeout_seconds: float | None = None,
    stop_signal: str | Signals = "TERM",
    stop_grace_seconds: float = 10.0,
    gpu_ids: GpuIds | None = None,
    setup: str | None = None,
    pre_stop: str | None = None,
    pre_stop_timeout_seconds: float = PRE_STOP_SECONDS,
    after: JobName | Iterable[JobName] = (),
    preemptible: bool = False,
    move: bool = True,
    idle_timeout_seconds: float | None = None,
    image: str | None = None,
    shm_size: str | None = None,
    pull: Pull = "missing",
    secrets: str | Iterable[str] = (),
    memory_limit: str | None = None,
    cpu_limit: int | float | str | None = None,
    pids_limit: int | None = None,
    weights: _Path | Iterable[_Path] = (),
    after_any: JobName | Iterable[JobName] = (),
    stop_target: StopTarget | None = None,
    completions: int | None = None,
    parallelism: int | None = None,
    retries: int = 0,
    max_failures: int | None = None,
    nodes: int | None = None,
    indices: str | None = None,
    checkpoint: str | None = None,
    checkpoint_every_seconds: float | None = None,
    interactive: bool = False,
    same: str | None = None,
    notify: str | None = None,
    software: str | None = None,
    cache: str | None = None,
    on_nodes: str | Iterable[str] = (),
    exclude_node: str | Iterable[str] = (),
    exclusive: bool = False,
    singleton: str | None = None,
    after_each: JobName | Iterable[JobName] = (),
    slurm: bool = False,
) -> JobRequest:
    """Describe a batch job: a command that runs once per replica, and succeeds when every replica has exited with 0.

    The arguments are those of `service(…)`, except that a batch has no port and is not restarted. In addition:

    - `completions` makes an array of that many tasks, each with its index in $GPULAYER_INDEX. `parallelism` of them run
      at a time, and the array stops early when `max_failures` of them have failed.
    - `nodes` makes a gang: one replica on each of that many nodes, with the variables that torchrun reads.
    - `retries` is how often a task, replica or gang starts again after it failed or its node was lost.
    - `indices`, such as "3,7,10-20", makes an array of only those tasks.
    - `checkpoint` is a directory in the sandbox that the next attempt finds, on any node. `checkpoint_every_seconds`
      also copies it to another node while the job runs.
    - `exclusive` keeps all other work off its nodes. It gets all their GPUs, so `gpus` is only the least number.
    - `singleton` is a text. The job waits for your earlier batch jobs with that text as their name or `singleton`.
    - `after_each` takes one or several arrays. Each task starts when their tasks with its index have succeeded.
    - `interactive` runs the command in a terminal, for `gpulayer job attach`.
    """
    arguments = dict(locals())
    if lost_after_seconds is None:
        del arguments["lost_after_seconds"]
    return request_of("batch", arguments)


def request_of(kind: JobKind, arguments: Mapping[str, Any], surface: Surface = "python") -> JobRequest:
    """Build a request from arguments of `service(…)` or `batch(…)`. Errors name the options as `surface` does."""
    values: dict[str, Any] = {"argv": ()}
    for key, value in arguments.items():
        option = _BY_ARGUMENT[key]
        if value is not None or (option.kind not in _NONE_MEANS_DEFAULT and option.default is not None):
            with blaming(option.spelled(surface)):
                values[option.attribute] = _read(option, option.spelled(surface), value)
    if values.get("image") and "workdir" in values and not os.fspath(arguments["workdir"]).startswith("/"):
        problem, hint = ": with an image, it is an absolute path in the container", "to ship local files, use {other}"
        raise InvalidOption(OPTIONS["workdir"], problem, hint=hint, other=OPTIONS["bundle"]).shown_on(surface)
    if kind == "batch" and values.get("lost_after_seconds") == LOST_AFTER_SECONDS:
        # Every request has this value by default, so only the other option can show that the user has chosen it.
        values.setdefault("lost_after_silent_seconds", LOST_AFTER_SECONDS)
    is_named = "name" in values
    try:
        spec = build_spec(
            kind, values if is_named else values | {"name": derived_name(values["argv"], values.get("image"))}
        )
    except InvalidOption as error:
        raise error.shown_on(surface) from None
    bundle = None if spec.bundle is None else bundle_source(arguments["bundle"])
    return JobRequest(spec=spec, is_named=is_named, bundle=bundle)


def _read(option: Option, key: str, value: Any) -> Any:
    """Return an argument as the model stores it. The model validates choices and bounds."""
    match option.kind:
        case "text" | "shell" | "name" | "image":
            return text(key, value)
        case "choice":
            return option.choice(text(key, value))
        case "flag":
            return flag(key, value, option.help)
        case "count":
            return whole(key, value)
        case "seconds":
            return seconds(key, value)
        case "size":
            return size_mib(key, value)
        case "gpus":
            return parse_gpus(quantity(key, value), key)
        case "cpus":
            return parse_cpus(quantity(key, value), key)
        case "version":
            return parse_range(text(key, value), key)
        case "capability":
            return parse_capability(text(key, value), key)
        case "command":
            return _with_script_for_linux(arguments_of(value))
        case "directory":
            return _absolute(value)
        case "bundle":
            bundle_source(value)
            return PENDING_DIGEST
        case "signal":
            return _signal(value)
        case "patterns":
            return checked_gpu_models(key, texts(key, value, "a pattern", '"*A100*"'))
        case "models":
            return texts(key, value, "a name", '"meta-llama/Llama-3.1-8B"')
        case "names":
            return checked_dependencies(key, job_names(key, value))
        case "nodes":
            return checked_node_names(key, texts(key, value, "a name", '"gpu-3"'))
        case "volumes":
            return checked_volumes(key, texts(key, value, "a name", '"models"'))
        case "secrets":
            if isinstance(value, Mapping):  # probably with values, which must not be quoted
                raise InvalidRequest(f"{key}: a mapping is not accepted", hint='use names, such as ["HF_TOKEN"]')
            return checked_references(key, texts(key, value, "a name", '"HF_TOKEN"'))
        case "weights":
            return _weights(key, value)
        case "labels" | "env":
            return text_pairs(key, value)
        case "retry":
            return _retry(value)
        case "check":
            return definition_of(value)
        case _:
            assert_never(option.kind)


def _weights(key: str, value: _Path | Iterable[_Path]) -> tuple[str, ...]:
    if value == ():
        return ()
    from gpulayer.files.weight_scan import reference_of

    several = value if isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping) else [value]
    return checked_weights([reference_of(path(key, each)) for each in several])


def _retry(value: Retry) -> int:
    if not isinstance(value, Retry):
        raise wrong("retry", value, "a gl.Retry", "use a value such as retry=gl.Retry(max_attempts=3)")
    return value.max_attempts


def _with_script_for_linux(argv: tuple[str, ...]) -> tuple[str, ...]:
    r"""Spell the script that will be shipped with slashes, because a shell on Windows completes it to .\train.py."""
    if not IS_WINDOWS:
        return argv
    script = script_in([with_slashes(each) for each in argv])
    if script is None or is_rooted(script) or not os.path.isfile(script):
        return argv
    return tuple(script if with_slashes(each) == script else each for each in argv)


def _absolute(workdir: str | os.PathLike[str]) -> str:
    given = path("workdir", workdir)
    if not given:
        raise InvalidRequest("workdir: the path is empty", hint="omit it to use the replica's sandbox")
    if not IS_WINDOWS:
        return os.path.abspath(os.path.expanduser(given))
    if not with_slashes(given).startswith("/"):
        hint = "use the nodes' absolute path, such as /shared/project, or ship the directory as a bundle"
        raise InvalidRequest(f"workdir: {given} is a path of this machine, not of a Linux node", hint=hint)
    return posixpath.normpath(with_slashes(given))


def bundle_source(directory: str | os.PathLike[str]) -> BundleSource:
    given = path("bundle", directory)
    if not given or "\0" in given:
        raise InvalidRequest("bundle: the path is empty or contains a NUL byte", hint="use . for the current directory")
    return BundleSource(os.path.abspath(os.path.expanduser(given)))


def _signal(value: str | Signals) -> str:
    """Normalize `signal.SIGTERM`, "SIGTERM" and "term" to TERM."""
    name = getattr(value, "name", value)
    if not isinstance(name, str):
        raise wrong("stop_signal", value, "a string", 'use "TERM" or signal.SIGTERM')
    return name.upper().removeprefix("SIG")
