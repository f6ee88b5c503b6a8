"""What a program asks for: `service(…)` and `batch(…)` make a request that was checked when it was made.

Pure but for one thing: a relative `workdir` is read from the caller's current directory. Sending is sync.py's and
aio.py's.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from msgspec import Struct

from gpulayer.client.check import Check, definition_of, patch_of
from gpulayer.client.validation import (
    flag,
    in_python,
    path,
    quantity,
    seconds,
    seconds_or_none,
    size_mib,
    text,
    text_or_none,
    text_pairs,
    texts,
    whole,
    words_of,
    wrong,
)
from gpulayer.model.check import check_to_json
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import name_from_command
from gpulayer.model.job import (
    LOST_AFTER_SECONDS,
    GpuIds,
    JobSpec,
    Requirements,
    RestartWhen,
    checked_gpu_models,
    checked_volumes,
)
from gpulayer.model.units import MILLI, parse_gpus
from gpulayer.model.versions import parse_capability, parse_range

if TYPE_CHECKING:
    from signal import Signals

Accelerator: TypeAlias = Literal["cuda", "rocm", "mps", "cpu"]


class Retry(Struct, frozen=True, kw_only=True):
    """How often a replica is placed again after its node was lost; `max_attempts=0`: never. Raises InvalidRequest."""

    max_attempts: int

    def __post_init__(self) -> None:
        if not 0 <= whole("max_attempts", self.max_attempts) <= _ATTEMPTS_MAX:
            raise InvalidRequest(
                f"max_attempts: {self.max_attempts} is not between 0 and {_ATTEMPTS_MAX}",
                hint="write it like gl.Retry(max_attempts=3)",
            )


# What the model allows (model/job.py).
_ATTEMPTS_MAX = 1_000_000
RETRY_OF_SERVICE = Retry(max_attempts=10)
RETRY_OF_BATCH = Retry(max_attempts=0)


class JobRequest(Struct, frozen=True, kw_only=True):
    """A job that can be submitted: made by `service(…)` or `batch(…)`, valid by then, never changed."""

    spec: JobSpec
    is_named: bool
    """False: the name in `spec` was made from the command, and the node adds a suffix where it is in use."""

    def __repr__(self) -> str:
        # Short, and without the environment, which may hold secrets.
        return f"<JobRequest {self.spec.kind} {self.spec.name}: {' '.join(self.spec.argv):.60}>"

    def body(self) -> dict[str, Any]:
        """The body of POST /v1/jobs: every key; no name where none was given."""
        # wire/api/bodies.py's spec_to_json, again: importing what that module needs would take a tenth of the time that
        # a submit may take. A test holds the two together.
        spec, needs = self.spec, self.spec.requirements
        return {
            "kind": spec.kind,
            **({"name": spec.name} if self.is_named else {}),
            "command": list(spec.argv),
            "replicas": spec.replicas,
            "accelerator": needs.accelerator,
            "gpus": needs.gpus_milli / MILLI,
            "gpu_model": list(needs.gpu_models),
            "gpu_memory_mib": needs.gpu_memory_mib,
            "vendor": needs.vendor,
            "compute_capability": needs.compute_capability or None,
            "driver": needs.driver or None,
            "cuda": needs.cuda or None,
            "rocm": needs.rocm or None,
            "cpus": needs.cpus_milli / MILLI,
            "memory_mib": needs.memory_mib,
            "disk_mib": needs.disk_mib,
            "labels": dict(needs.labels),
            "volumes": list(needs.volumes),
            "env": dict(spec.env),
            "workdir": spec.workdir,
            "port": spec.port,
            "restart": spec.restart,
            "max_restarts": spec.max_restarts,
            "retry_max_attempts": spec.retry_max_attempts,
            "spread": spec.spread,
            "priority": spec.priority,
            "on_replica_end": spec.on_replica_end,
            "on_worker_loss": spec.on_worker_loss,
            "on_gpu_fault": spec.on_gpu_fault,
            "lost_after_seconds": spec.lost_after_seconds,
            "lost_after_silent_seconds": spec.lost_after_silent_seconds,
            "stop_after_seconds": spec.stop_after_seconds,
            "timeout_seconds": spec.timeout_seconds,
            "start_timeout_seconds": spec.start_timeout_seconds,
            "stop_signal": spec.stop_signal,
            "stop_grace_seconds": spec.stop_grace_seconds,
            # Omitted at their defaults, so that a 0.1.0 daemon accepts every job that it can run.
            **({} if spec.check is None else {"check": check_to_json(spec.check)}),
            **({} if spec.gpu_ids is None else {"gpu_ids": spec.gpu_ids}),
            **({} if spec.ports == 1 else {"ports": spec.ports}),
        }


# What a key of service(…) is called in the API, where that differs.
_API_NAMES = {
    "gpu_memory": "gpu_memory_mib",
    "memory": "memory_mib",
    "disk": "disk_mib",
    "retry": "retry_max_attempts",
}


def changes_of(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Some keys of service(…) as a merge patch of a specification; None: back to the default. Raises InvalidRequest."""
    pairs = {key: dict(keys[key]) for key in ("env", "labels") if isinstance(keys.get(key), Mapping)}
    given = {key: value for key, value in keys.items() if value is not None and key != "check"}
    given |= {key: {name: value for name, value in each.items() if value is not None} for key, each in pairs.items()}
    # What goes with what is for whoever has the rest of them to judge.
    needs_gpus = given.get("accelerator") != "cpu" and given.get("gpus") is None
    assumed: dict[str, Any] = {"command": ["command"], "port": "ports" in given, **({"gpus": 1} if needs_gpus else {})}
    request = service(**assumed | given)
    body = request.body()
    changes: dict[str, Any] = {_API_NAMES.get(key, key): None for key in keys}
    changes |= {name: body[name] for key in given if (name := _API_NAMES.get(key, key)) in body}
    for key, each in pairs.items():
        changes[key] |= {name: None for name, value in each.items() if value is None}
    if "check" in keys:
        changes["check"] = patch_of(keys["check"])
    return changes


def service(
    command: Sequence[str | os.PathLike[str]],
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
    port: bool = True,
    restart: RestartWhen = "always",
    max_restarts: int | None = None,
    retry: Retry = RETRY_OF_SERVICE,
    spread: Literal["node", "any"] = "node",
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
) -> JobRequest:
    """A service: copies of a command that are kept running.

    The keys are those of `gpulayer submit --service`. `command` is the program and its arguments, no shell between.
    `gpus` and `cpus` are numbers per replica (0.5 is a share), `gpu_memory`, `memory` and `disk` sizes such as "24GiB",
    `gpu_model` one pattern or several, `volumes` one name or several, `env` and `labels` text by name.
    `compute_capability`, `driver`, `cuda` and `rocm` are versions: "12.4" is that one or a newer one, ">=12.4,<13" a
    range. With `port`, the node picks a free port and sets $PORT; the service must listen on it. `ports` reserves that
    many consecutive ports from $PORT on. `check` is a health check: a path such as "/health", or a `gl.Check`.
    `gpu_ids` selects how CUDA_VISIBLE_DEVICES names the GPUs. A relative `workdir` counts from the current directory.
    Raises InvalidRequest, naming the key.
    """
    return _request(
        "service",
        command,
        name=name,
        replicas=whole("replicas", replicas),
        requirements=_requirements(
            accelerator=accelerator,
            gpus=gpus,
            gpu_model=gpu_model,
            gpu_memory=gpu_memory,
            vendor=vendor,
            compute_capability=compute_capability,
            driver=driver,
            cuda=cuda,
            rocm=rocm,
            cpus=cpus,
            memory=memory,
            disk=disk,
            labels=labels,
            volumes=volumes,
        ),
        env=text_pairs("env", env),
        workdir=_absolute(workdir),
        port=flag("port", port, "the node picks a free port and sets $PORT for the command"),
        restart=restart,
        max_restarts=None if max_restarts is None else whole("max_restarts", max_restarts),
        retry_max_attempts=_retry(retry),
        spread=spread,
        priority=whole("priority", priority),
        on_replica_end=on_replica_end,
        on_worker_loss=on_worker_loss,
        on_gpu_fault=on_gpu_fault,
        lost_after_seconds=seconds("lost_after_seconds", lost_after_seconds),
        lost_after_silent_seconds=seconds_or_none("lost_after_silent_seconds", lost_after_silent_seconds),
        stop_after_seconds=seconds_or_none("stop_after_seconds", stop_after_seconds),
        timeout_seconds=seconds_or_none("timeout_seconds", timeout_seconds),
        start_timeout_seconds=seconds_or_none("start_timeout_seconds", start_timeout_seconds),
        stop_signal=_signal(stop_signal),
        stop_grace_seconds=seconds("stop_grace_seconds", stop_grace_seconds),
        check=definition_of(check),
        gpu_ids=gpu_ids,
        ports=whole("ports", ports),
    )


def batch(
    command: Sequence[str | os.PathLike[str]],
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
    retry: Retry = RETRY_OF_BATCH,
    spread: Literal["node", "any"] = "node",
    priority: int = 50,
    on_replica_end: Literal["stop", "keep"] = "stop",
    on_gpu_fault: Literal["move", "keep"] = "move",
    lost_after_seconds: float = LOST_AFTER_SECONDS,
    lost_after_silent_seconds: float | None = None,
    stop_after_seconds: float | None = None,
    timeout_seconds: float | None = None,
    stop_signal: str | Signals = "TERM",
    stop_grace_seconds: float = 10.0,
    gpu_ids: GpuIds | None = None,
) -> JobRequest:
    """A batch: a command that runs to its end, once per replica; it succeeds when every replica exited 0.

    The keys are those of `gpulayer submit`, as in `service(…)`; a batch has no port and is not restarted.
    Raises InvalidRequest, naming the key.
    """
    return _request(
        "batch",
        command,
        name=name,
        replicas=whole("replicas", replicas),
        requirements=_requirements(
            accelerator=accelerator,
            gpus=gpus,
            gpu_model=gpu_model,
            gpu_memory=gpu_memory,
            vendor=vendor,
            compute_capability=compute_capability,
            driver=driver,
            cuda=cuda,
            rocm=rocm,
            cpus=cpus,
            memory=memory,
            disk=disk,
            labels=labels,
            volumes=volumes,
        ),
        env=text_pairs("env", env),
        workdir=_absolute(workdir),
        port=False,
        restart="never",
        retry_max_attempts=_retry(retry),
        spread=spread,
        priority=whole("priority", priority),
        on_replica_end=on_replica_end,
        on_gpu_fault=on_gpu_fault,
        lost_after_seconds=seconds("lost_after_seconds", lost_after_seconds),
        lost_after_silent_seconds=seconds_or_none("lost_after_silent_seconds", lost_after_silent_seconds),
        stop_after_seconds=seconds_or_none("stop_after_seconds", stop_after_seconds),
        timeout_seconds=seconds_or_none("timeout_seconds", timeout_seconds),
        stop_signal=_signal(stop_signal),
        stop_grace_seconds=seconds("stop_grace_seconds", stop_grace_seconds),
        gpu_ids=gpu_ids,
    )


def _request(
    kind: Literal["service", "batch"], command: Sequence[str | os.PathLike[str]], *, name: str | None, **keys: Any
) -> JobRequest:
    argv = words_of(command)
    chosen = name_from_command(argv) if name is None else text("name", name)
    with in_python():
        spec = JobSpec(kind=kind, name=chosen, argv=argv, **keys)
    return JobRequest(spec=spec, is_named=name is not None)


def _requirements(
    *,
    accelerator: str | None,
    gpus: int | float | str,
    gpu_model: str | Iterable[str],
    gpu_memory: str | None,
    vendor: str | None,
    compute_capability: str | None,
    driver: str | None,
    cuda: str | None,
    rocm: str | None,
    cpus: int | float | str,
    memory: str | None,
    disk: str | None,
    labels: Mapping[str, str] | None,
    volumes: str | Iterable[str],
) -> Requirements:
    with in_python():
        return Requirements(
            accelerator=text_or_none("accelerator", accelerator),
            gpus_milli=parse_gpus(quantity("gpus", gpus)),
            gpu_models=checked_gpu_models("gpu-model", texts("gpu_model", gpu_model, "a pattern", '"*A100*"')),
            gpu_memory_mib=size_mib("gpu_memory", gpu_memory),
            vendor=text_or_none("vendor", vendor),
            compute_capability=_range("compute_capability", compute_capability, parse_capability),
            driver=_range("driver", driver),
            cuda=_range("cuda", cuda),
            rocm=_range("rocm", rocm),
            cpus_milli=_cpus_milli(quantity("cpus", cpus)),
            memory_mib=size_mib("memory", memory),
            disk_mib=size_mib("disk", disk),
            labels=text_pairs("labels", labels),
            volumes=checked_volumes("volume", texts("volumes", volumes, "a name", '"models"')),
        )


def _range(key: str, value: str | None, parse: Callable[[str, str], str] = parse_range) -> str:
    return "" if value is None else parse(text(key, value), key.replace("_", "-"))


def _cpus_milli(value: int | float | str) -> int:
    try:
        number = float(value)
    except (ValueError, OverflowError):
        raise InvalidRequest(f"cpus: {value!r:.80} is not a number", hint="write 4 or 0.5") from None
    if not math.isfinite(number) or not 0 <= number <= 100_000:
        raise InvalidRequest(f"cpus: {value} is not between 0 and 100000", hint="write 4 or 0.5")
    milli = round(number * MILLI)
    if abs(milli - number * MILLI) > 1e-6 or (milli == 0 and number > 0):
        raise InvalidRequest(f"cpus: {value} is finer than a thousandth", hint="write 4 or 0.5")
    return milli


def _retry(value: Retry) -> int:
    if not isinstance(value, Retry):
        raise wrong("retry", value, "a gl.Retry", "write it like retry=gl.Retry(max_attempts=3)")
    return value.max_attempts


def _absolute(workdir: str | os.PathLike[str] | None) -> str | None:
    if workdir is None:
        return None
    given = path("workdir", workdir)
    if not given:
        raise InvalidRequest("workdir: it is empty", hint="leave it out for a sandbox")
    return os.path.abspath(os.path.expanduser(given))


def _signal(value: str | Signals) -> str:
    """`signal.SIGTERM`, "SIGTERM" and "term" are what people write for TERM."""
    name = getattr(value, "name", value)
    if not isinstance(name, str):
        raise wrong("stop_signal", value, "text", 'write "TERM", or signal.SIGTERM')
    return name.upper().removeprefix("SIG")
