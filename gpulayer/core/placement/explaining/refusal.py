"""Define the reasons why a node cannot take a replica. refusal_text.py and waiting_reason.py word them for users.

Refusals are values, not exceptions: any node can recompute them from the same state (P6, P9).
"""

from collections.abc import Iterable
from functools import cache
from typing import Literal, TypeAlias, assert_never

from msgspec import Struct

from gpulayer.model.scheduling.policy import Resource
from gpulayer.model.wire_names import wire_name


class NotPlaceable(Struct, frozen=True, kw_only=True):
    """The node is closed to new replicas, because of a restriction or its observed state."""

    node: str
    reason: str


class SameJobAlreadyThere(Struct, frozen=True, kw_only=True):
    """The node already has a replica of this job, which has spread=node."""

    node: str
    replica: int
    is_ending: bool = False
    """That replica is stopping, so the refusal is temporary."""
    rank_of: Literal["gang", "group"] | None = None
    """Set if the job runs on several nodes, so that spread=any is no remedy."""


class HeldForEarlier(Struct, frozen=True, kw_only=True):
    """The free resources are reserved for a job earlier in the queue (reservations.py)."""

    node: str
    job: str


class KeptForModel(Struct, frozen=True, kw_only=True):
    """The free resources are the room of the models in use (model_rooms.py), of which this is the largest."""

    node: str
    model: str


class NotAllAtOnce(Struct, frozen=True, kw_only=True):
    """One replica fits, but the job's replicas must all start together (a gang, or on_worker_loss=service)."""

    node: str
    needed: int
    found: int
    same: str = ""
    """The label of which all their nodes must have one value."""


class Preempting(Struct, frozen=True, kw_only=True):
    """The replica gets this node once the instances in `stopping`, each as NAME.N, are gone."""

    node: str
    stopping: tuple[str, ...]
    how: Literal["stop", "yield", "move"] = "stop"


class OverQuota(Struct, frozen=True, kw_only=True):
    """The owner's quota has no room for the replica, or for all replicas that start together."""

    node: str
    owner: str
    quota_milli: int
    used_milli: int
    needed_milli: int
    resource: Resource | None = None
    """None for GPUs. The amounts of memory are in MiB."""
    reserved_milli: int = 0
    """What is kept for the owner's jobs that are earlier in the queue."""
    models_milli: int = 0
    """What is kept for the owner's sleeping models."""
    charged_models: tuple[str, ...] = ()
    """The models of others that are a part of `used_milli`, because the owner's jobs keep them loaded."""
    is_notebook_in_the_way: bool = False
    """The owner's notebook is a part of `used_milli`, and is not the job that waits."""

    @property
    def left_milli(self) -> int:
        return self.quota_milli - self.used_milli - self.reserved_milli - self.models_milli

    @property
    def room(self) -> int:
        """How many times the need fits."""
        return max(0, self.left_milli // self.needed_milli)


class PinnedElsewhere(Struct, frozen=True, kw_only=True):
    """The job may run only on the node `pinned`."""

    node: str
    pinned: str
    has_files: bool = False
    """It is stateful, and no option has chosen that node."""


class NotChosen(Struct, frozen=True, kw_only=True):
    """The node is in the job's `exclude_node`, or else not in its `on_nodes`."""

    node: str
    is_excluded: bool
    lacks_origin: bool = False
    """Instead, it is not among the nodes of the job's origin."""


class OwnedByTeam(Struct, frozen=True, kw_only=True):
    """The job is not preemptible, and its owner is not in the team that owns the node."""

    node: str
    team: str
    may_borrow: bool = False
    """With --preemptible, the job could run here."""
    idle_milli: int | None = None
    """If it could then start at once: the node's idle GPUs, or 0 for a job without GPUs."""
    outgrown_by: str = ""
    """The name of the service, if it keeps a smaller size here."""


class TooManyGpus(Struct, frozen=True, kw_only=True):
    """An exclusive job would get more GPUs than its owner's limit has admitted (allowed_nodes.py)."""

    node: str
    all: int
    requested_milli: int


class NodeInUse(Struct, frozen=True, kw_only=True):
    """The job is exclusive, and other replicas run on the node or are about to."""

    node: str


class NodeTaken(Struct, frozen=True, kw_only=True):
    """An exclusive job runs on the node, or is about to."""

    node: str


class MissingLabel(Struct, frozen=True, kw_only=True):
    node: str
    key: str
    needed: str
    there: str | None


class MissingVolume(Struct, frozen=True, kw_only=True):
    node: str
    needed: str
    there: tuple[str, ...]


class MissingSoftware(Struct, frozen=True, kw_only=True):
    """`needed` is a term such as glibc>=2.34. `there` is the node's version, or None if it has none."""

    node: str
    needed: str
    there: str | None


class MissingWeights(Struct, frozen=True, kw_only=True):
    """The replica would fit, but the node lacks its weights. Refusals are public, so they are not named."""

    node: str


class NoContainerEngine(Struct, frozen=True, kw_only=True):
    """The job has an image. `error` is why the node's engine is unusable; empty if it has none."""

    node: str
    error: str = ""


class NoAccount(Struct, frozen=True, kw_only=True):
    """The node cannot run a job unprivileged. `user` is set if only that user is affected."""

    node: str
    error: str
    user: str = ""
    is_root: bool = False
    """The job is of the role `submit`, and the node would run it as root."""


class NoUnprivilegedContainers(Struct, frozen=True, kw_only=True):
    """The job has the role `user` and an image, and the node's engine cannot confine it to the account."""

    node: str
    error: str


class LimitNotEnforced(Struct, frozen=True, kw_only=True):
    """`limit` is memory, cpu or pids."""

    node: str
    limit: str
    error: str


class NoAccelerators(Struct, frozen=True, kw_only=True):
    """The node has no GPUs. `undetected` lists detection errors, which mean that it may have some."""

    node: str
    needed_milli: int
    undetected: tuple[str, ...] = ()
    excluded: int = 0


class WrongAcceleratorKind(Struct, frozen=True, kw_only=True):
    node: str
    needed: str
    there: tuple[str, ...]


class WrongVendor(Struct, frozen=True, kw_only=True):
    node: str
    needed: str
    there: tuple[str, ...]


class WrongModel(Struct, frozen=True, kw_only=True):
    """No GPU matches a pattern in `needed`. `there` has the model of each GPU."""

    node: str
    needed: tuple[str, ...]
    there: tuple[str, ...]


class WrongVersion(Struct, frozen=True, kw_only=True):
    """`what` is compute-capability, driver, cuda or rocm. `there` lists the known versions of the node's GPUs."""

    node: str
    what: str
    needed: str
    there: tuple[str, ...]


class TooLittleGpuMemory(Struct, frozen=True, kw_only=True):
    """`largest_mib` is the memory of the largest GPU, scaled to the requested share."""

    node: str
    needed_mib: int
    largest_mib: int
    needed_milli: int


class NotFree(Struct, frozen=True, kw_only=True):
    """Why matching GPUs are unavailable. GPUs with the same cause share one text."""

    in_use: tuple[str, ...] = ()
    """Used by unmanaged processes, another daemon on the host, or a local run."""
    unhealthy: tuple[str, ...] = ()
    blocked: tuple[str, ...] = ()
    held: int = 0
    """Held by this cluster's replicas."""


class UnhealthyDevices(Struct, frozen=True, kw_only=True):
    """Enough GPUs match, but too few are healthy."""

    node: str
    needed_milli: int
    free: int
    all: int
    others: NotFree


class BlockedDevices(Struct, frozen=True, kw_only=True):
    """Enough healthy GPUs match, but too many are blocked."""

    node: str
    needed_milli: int
    free: int
    all: int
    others: NotFree


class DevicesInUse(Struct, frozen=True, kw_only=True):
    """Enough healthy GPUs match, but unmanaged processes use some. `free` and `all` count matching GPUs."""

    node: str
    needed_milli: int
    free: int
    all: int
    others: NotFree


class NotEnoughGpusFree(Struct, frozen=True, kw_only=True):
    """Too few whole GPUs are free. `free` and `all` count matching ones, `excluded` the disabled ones."""

    node: str
    needed: int
    free: int
    all: int
    others: NotFree = NotFree()
    excluded: int = 0
    instances: int = 0
    """MIG instances that do not count, because the replica did not ask for MIG."""
    reserved: int = 0
    """How many of the free ones are reserved for waiting jobs."""


class NoShareFree(Struct, frozen=True, kw_only=True):
    node: str
    needed_milli: int
    largest_free_milli: int
    all: int
    others: NotFree = NotFree()


class TooFewCpus(Struct, frozen=True, kw_only=True):
    node: str
    needed_milli: int
    free_milli: int
    all_milli: int


class TooLittleMemory(Struct, frozen=True, kw_only=True):
    node: str
    needed_mib: int
    free_mib: int
    all_mib: int
    is_limit: bool = False
    """What it needs is its memory limit, which the cluster's policy sets aside."""


class TooLittleDisk(Struct, frozen=True, kw_only=True):
    node: str
    needed_mib: int
    free_mib: int
    all_mib: int


Refusal: TypeAlias = (
    NotPlaceable
    | SameJobAlreadyThere
    | HeldForEarlier
    | KeptForModel
    | NotAllAtOnce
    | Preempting
    | OverQuota
    | PinnedElsewhere
    | NotChosen
    | OwnedByTeam
    | TooManyGpus
    | NodeInUse
    | NodeTaken
    | MissingLabel
    | MissingVolume
    | MissingSoftware
    | MissingWeights
    | NoContainerEngine
    | NoAccount
    | NoUnprivilegedContainers
    | LimitNotEnforced
    | NoAccelerators
    | WrongAcceleratorKind
    | WrongVendor
    | WrongModel
    | WrongVersion
    | TooLittleGpuMemory
    | UnhealthyDevices
    | BlockedDevices
    | DevicesInUse
    | NotEnoughGpusFree
    | NoShareFree
    | TooFewCpus
    | TooLittleMemory
    | TooLittleDisk
)


def code_of(refusal: Refusal) -> str:
    """Return the refusal's stable code, such as `not_enough_gpus_free`."""
    kind: type = type(refusal)
    return code_of_type(kind)


@cache
def code_of_type(kind: type) -> str:
    return "".join("_" + char.lower() if char.isupper() else char for char in wire_name(kind)).lstrip("_")


def is_permanent(refusal: Refusal) -> bool:
    """Return whether the refusal would hold even if the node were empty."""
    match refusal:
        case NotEnoughGpusFree(needed=needed, all=all_gpus):
            return needed > all_gpus
        case TooFewCpus(needed_milli=needed, all_milli=all_milli):
            return needed > all_milli
        case TooLittleMemory(needed_mib=needed, all_mib=all_mib) | TooLittleDisk(needed_mib=needed, all_mib=all_mib):
            return needed > all_mib
        case MissingLabel() | MissingVolume() | WrongAcceleratorKind() | WrongVendor() | WrongModel() | WrongVersion():
            return True
        case MissingSoftware() | NotChosen() | OwnedByTeam() | TooManyGpus():
            return True
        case NodeInUse() | NodeTaken() | KeptForModel():
            return False
        case NoAccelerators(undetected=why) | NoContainerEngine(error=why):
            return not why  # a failing driver or engine may recover
        case TooLittleGpuMemory() | PinnedElsewhere() | NoAccount() | NoUnprivilegedContainers() | LimitNotEnforced():
            return True
        case NotPlaceable() | SameJobAlreadyThere() | HeldForEarlier() | NotAllAtOnce() | Preempting() | OverQuota():
            return False
        case UnhealthyDevices() | BlockedDevices() | DevicesInUse() | NoShareFree() | MissingWeights():
            return False
        case _:
            assert_never(refusal)


def over_quota(refusals: Iterable[Refusal]) -> OverQuota | None:
    return next((refusal for refusal in refusals if isinstance(refusal, OverQuota)), None)


def pinned_node(refusals: Iterable[Refusal]) -> str:
    return next((refusal.pinned for refusal in refusals if isinstance(refusal, PinnedElsewhere)), "")


def is_bound_by_files(refusals: Iterable[Refusal]) -> bool:
    return any(isinstance(refusal, PinnedElsewhere) and refusal.has_files for refusal in refusals)
