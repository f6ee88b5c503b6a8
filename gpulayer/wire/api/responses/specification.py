"""A job's specification as the API returns it, for type checkers.

The values and the JSON Schema are derived from the options in model/jobs/job.py. A test keeps these keys equal to them.
"""

from typing import TypedDict

from gpulayer.model.serving.gateway import Policy
from gpulayer.wire.api.schema import Kind


class CheckSpecification(TypedDict):
    path: str | None
    method: str | None
    body: str | None
    headers: list[str] | None
    status: str | None
    command: str | None
    interval_seconds: float
    timeout_seconds: float
    unready_after: int
    restart_after: int


class Specification(TypedDict):
    revision: int
    kind: Kind
    name: str
    command: list[str]
    replicas: int
    accelerator: str | None
    gpus: float
    gpu_model: list[str]
    gpu_memory_mib: int
    vendor: str | None
    compute_capability: str | None
    driver: str | None
    cuda: str | None
    rocm: str | None
    cpus: float
    memory_mib: int
    disk_mib: int
    labels: dict[str, str]
    volumes: list[str]
    image: str | None
    memory_limit_mib: int | None
    cpu_limit: float | None
    pids_limit: int | None
    env: dict[str, str]
    workdir: str | None
    bundle: str | None
    port: bool
    restart: str
    max_restarts: int | None
    retry_max_attempts: int
    spread: str
    priority: int
    on_replica_end: str
    on_worker_loss: str
    on_gpu_fault: str
    lost_after_seconds: float
    lost_after_silent_seconds: float | None
    stop_after_seconds: float | None
    timeout_seconds: float | None
    start_timeout_seconds: float | None
    stop_signal: str
    stop_grace_seconds: float
    check: CheckSpecification | None
    gpu_ids: str | None
    ports: int
    expose: bool
    model: list[str]
    public: bool
    private: bool
    shared: bool
    keep_prefix: bool
    expose_port: int | None
    balance: Policy | None
    hold_timeout_seconds: float
    max_wait_seconds: float | None
    drain_timeout_seconds: float | None
    min_replicas: int | None
    max_replicas: int | None
    target_concurrency: int | None
    scale_down_after_seconds: float | None
    keep_warm: bool
    socket_idle_seconds: float | None
    node: str | None
    reuse: str | None
    cache: str | None
    setup: str | None
    pre_stop: str | None
    pre_stop_timeout_seconds: float
    completions: int | None
    parallelism: int | None
    retries: int
    max_failures: int | None
    nodes: int | None
    same: str | None
    after: list[str]
    preemptible: bool
    move: bool
    movable: bool
    idle_timeout_seconds: float | None
    shm_size_mib: int | None
    pull: str
    secrets: list[str]
    weights: list[str]
    software: str | None
    indices: str | None
    after_any: list[str]
    checkpoint: str | None
    checkpoint_every_seconds: float | None
    stop_target: str | None
    interactive: bool
    slurm: bool
    notify: str | None
    on_nodes: list[str]
    exclude_node: list[str]
    exclusive: bool
    singleton: str | None
    after_each: list[str]
