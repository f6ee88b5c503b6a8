"""The job specification: a service that is kept running, or a batch that runs to completion.

declarations.py has its fields and options, and spec_rules.py the rules between them.
"""

from bisect import bisect_left
from copy import copy

from msgspec.structs import force_setattr

from gpulayer.model import ranges
from gpulayer.model.ids import JobId, checked_name
from gpulayer.model.jobs.batch import PARALLELISM_MAX, indices_of
from gpulayer.model.jobs.declarations import LOST_AFTER_SILENT_SECONDS, OPTIONS, JobFields
from gpulayer.model.jobs.files.git import DIRTY
from gpulayer.model.jobs.files.inputs import WantedInputs
from gpulayer.model.jobs.image import WantedImage
from gpulayer.model.jobs.requirements import Requirements as Requirements
from gpulayer.model.jobs.run.code import Code, Snapshot
from gpulayer.model.jobs.secret import variable_of
from gpulayer.model.jobs.services.used_models import MODEL_VARIABLES
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.jobs.spec_rules import validate_spec
from gpulayer.model.serving.gateway import DRAIN_SECONDS, Policy

# Nothing answers for a stateful replica while it drains, and the WebSocket of an open notebook never closes.
STATEFUL_DRAIN_SECONDS = 10.0


class JobSpec(JobFields, frozen=True, kw_only=True):
    """One revision of a job: everything that decides what runs and how. An invalid one cannot be built."""

    def __post_init__(self) -> None:
        validate_spec(self)

    @property
    def image(self) -> str | None:
        return self.requirements.image

    def wanted_inputs(self, job: JobId) -> WantedInputs:
        is_shared = self.replicas > 1 or ranges.count(self.task_indices) > 1
        user = self.requirements.user
        return WantedInputs(
            job=job, inputs=self.inputs, successful=self.after, user=user, is_shared=is_shared and not self.nodes
        )

    def wanted_image(self, revision: int) -> WantedImage | None:
        if self.image is None:
            return None
        return WantedImage(reference=self.image, revision=revision, pull=self.pull, pin=self.image_pin)

    def named(self, name: str) -> JobSpec:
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
    def code(self) -> Code | None:
        return None if self.origin is None else self.origin.code

    @property
    def snapshot(self) -> Snapshot | None:
        return None if self.code is None else self.code.snapshot

    @property
    def dependencies(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self.after, *self.after_any, *self.after_each)))

    def awaited_tasks_of(self, job: str) -> list[int]:
        """Return the tasks that it runs after. The list is empty if it runs after the whole job."""
        return [task for id, task in self.after_tasks if id == job]

    def may_run_on(self, name: str) -> bool:
        """Return whether its lists of names allow a node."""
        return self.is_chosen(name) and (self.origin is None or _is_among(name, self.origin.nodes))

    def is_chosen(self, name: str) -> bool:
        """Return whether its options allow a node, whatever its origin."""
        is_named = self.node in (None, name) and (not self.on_nodes or _is_among(name, self.on_nodes))
        return is_named and not (self.exclude_node and _is_among(name, self.exclude_node))

    @property
    def node_names(self) -> tuple[object, ...]:
        """All that `may_run_on` depends on. If every node is allowed, no element is true."""
        return self.node, self.on_nodes, self.exclude_node, self.origin and self.origin.nodes

    @property
    def can_resume(self) -> bool:
        """Whether it has a checkpoint, in its sandbox or in place."""
        return self.checkpoint is not None or (self.origin is not None and self.origin.checkpoint is not None)

    @property
    def stops_top_first(self) -> bool:
        return self.stop_target == "top" or (self.stop_target is None and self.can_resume)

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
    def is_relayed(self) -> bool:
        """Whether its clients come through gateways, which therefore hold, count and drain their connections."""
        return self.is_exposed or self.private

    @property
    def is_listed(self) -> bool:
        """Whether gateways know it even at zero replicas, because they relay its clients or read its backlog."""
        return self.is_relayed or self.backlog is not None

    @property
    def is_only_for_jobs(self) -> bool:
        """Whether it is private and has no URL, so that only jobs with `--uses` reach it."""
        return self.private and not self.is_exposed

    @property
    def named_services(self) -> tuple[UsedService, ...]:
        return self.used_services if self.backlog_source is None else (*self.used_services, self.backlog_source)

    @property
    def calls_models(self) -> bool:
        return bool(self.used_models) or any(not used.has_port for used in self.used_services)

    @property
    def own_model_variable(self) -> str | None:
        """One of OpenAI's variables, if the job sets any itself."""
        given = {*dict(self.env), *map(variable_of, self.secrets)}
        return next((name for name in MODEL_VARIABLES if name in given), None)

    @property
    def drain_seconds(self) -> float:
        """How long a withdrawn replica may finish its requests; 0 if it is not drained."""
        if self.drain_timeout_seconds is not None:
            return self.drain_timeout_seconds
        if not self.is_relayed:
            return 0.0
        return STATEFUL_DRAIN_SECONDS if self.stateful else DRAIN_SECONDS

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
    def replicas_at_start(self) -> int:
        """The number of replicas with which the service is resumed. Parking leaves `replicas` as it was."""
        return max(1, self.min_replicas or 0) if self.is_autoscaled else self.replicas

    @property
    def is_disposable(self) -> bool:
        """Whether a replica may lose its sandbox so that a waiting job fits."""
        return self.move and self._keeps_no_state

    @property
    def may_own_files(self) -> bool:
        """Whether it is a service whose replicas' files may be somebody's work, as those of a notebook are."""
        return self.kind == "service" and not self._keeps_no_state and not self.has_groups

    @property
    def _keeps_no_state(self) -> bool:
        if self.stateful:
            return False
        return self.movable or self.is_autoscaled or bool(self.models) or self.preemptible

    @property
    def is_at_most_once(self) -> bool:
        """Whether an instance must stop before its successor starts: a batch, or a service with a lease or state."""
        return self.kind == "batch" or self.stop_after_seconds is not None or self.stateful

    @property
    def silent_host_grace_seconds(self) -> float:
        """The seconds for which a host may be unreachable before the job's replicas on it are placed again."""
        if self.lost_after_silent_seconds is not None:
            return self.lost_after_silent_seconds
        return 0.0 if self.kind == "service" and self.port else LOST_AFTER_SILENT_SECONDS


def _is_among(name: str, ordered: tuple[str, ...]) -> bool:
    at = bisect_left(ordered, name)
    return ordered[at : at + 1] == (name,)


def git_state_of(spec: JobSpec) -> tuple[str, bool] | None:
    """Return the commit of a job's project or bundle, and whether it had uncommitted changes."""
    if spec.code is not None and spec.code.basis == "git" and spec.code.commit is not None:
        return spec.code.commit, spec.code.changes is not None
    if spec.git is not None:
        return spec.git.removesuffix(DIRTY), DIRTY in spec.git
    return None
