"""Format refusals for users: one as a sentence, or those of all nodes as a summary.

A *refusal* (refusal.py) says why one node cannot take one replica. It is *permanent* if it would hold on an empty node
too. For example, a job needs one GPU, and both nodes are busy. `explain` gives "0 of 1 GPU free on n1" for the first
node. `summary` joins the nodes whose sentences are equal: "0 of 1 GPU free on n1, n2".

`_sentence` is the table of all sentences. Amounts of GPUs and CPUs are in thousandths (*milli*).
"""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from operator import attrgetter
from typing import assert_never

from msgspec import Struct

from gpulayer.core.placement.explaining.refusal import (
    BlockedDevices,
    DevicesInUse,
    HeldForEarlier,
    KeptForModel,
    LimitNotEnforced,
    MissingLabel,
    MissingSoftware,
    MissingVolume,
    MissingWeights,
    NoAccelerators,
    NoAccount,
    NoContainerEngine,
    NodeInUse,
    NodeTaken,
    NoShareFree,
    NotAllAtOnce,
    NotChosen,
    NotEnoughGpusFree,
    NotFree,
    NotPlaceable,
    NoUnprivilegedContainers,
    OverQuota,
    OwnedByTeam,
    PinnedElsewhere,
    Preempting,
    Refusal,
    SameJobAlreadyThere,
    TooFewCpus,
    TooLittleDisk,
    TooLittleGpuMemory,
    TooLittleMemory,
    TooManyGpus,
    UnhealthyDevices,
    WrongAcceleratorKind,
    WrongModel,
    WrongVendor,
    WrongVersion,
    code_of,
    is_bound_by_files,
    is_permanent,
    over_quota,
    pinned_node,
)
from gpulayer.model.units import MILLI, format_gpus, format_size

# Limits that keep a summary to about one line. `job explain` shows the rest.
GROUPS_SHOWN = 4
NAMES_SHOWN = 3
VERSION_NAMES = {"compute-capability": "compute capability", "driver": "driver", "cuda": "CUDA", "rocm": "ROCm"}
KEEPS_ROOM = "keeps room for the model"


@cache
def _numbers_of(kind: type[Struct]) -> Callable[[Refusal], object]:
    """Return a fast getter for all fields except the node, to group thousands of refusals."""
    return attrgetter("__class__", *(name for name in kind.__struct_fields__ if name != "node"))


def explain(refusal: Refusal) -> str:
    """Return the refusal as a sentence, such as `0 of 1 GPU free on n1`."""
    return _sentence(refusal, refusal.node)


def _sentence(refusal: Refusal, where: str) -> str:
    """Return the refusal's sentence, with `where` in place of its node. The first case that matches applies."""
    match refusal:
        case NotPlaceable(reason=reason):
            return f"{where} not schedulable: {reason}"
        case SameJobAlreadyThere(replica=replica, is_ending=True):
            return f"replica {replica} of this job is still stopping on {where}"
        case SameJobAlreadyThere(replica=replica):
            return f"replica {replica} of this job is already on {where} (spread=node)"
        case HeldForEarlier(job=job):
            return f"{where} reserved for job {job}, which is earlier in the queue"
        case KeptForModel(model=model):
            return f"{where} {KEEPS_ROOM} {model}"
        case NotAllAtOnce():
            return _not_all_at_once(refusal, where)
        case Preempting(stopping=()):
            return f"{where} has room, and is reserved until the preempted replicas have stopped"
        case Preempting(stopping=stopping, how="yield"):
            return f"waiting for {_listed(stopping)} to finish and yield on {where}"
        case Preempting(stopping=stopping, how="move"):
            return f"waiting for {_listed(stopping)} to move away from {where}"
        case Preempting(stopping=stopping):
            return f"waiting for {_listed(stopping)} to stop on {where}"
        case OverQuota():
            return _over_quota(refusal)
        case PinnedElsewhere(pinned=pinned, has_files=True):
            return f"{where} skipped: the service is stateful, and bound to {pinned}"
        case PinnedElsewhere(pinned=pinned):
            return f"{where} skipped: the job is pinned to {pinned}"
        case NotChosen(lacks_origin=True):
            return f"{where} skipped: the job's directory, program or account was not found there"
        case NotChosen(is_excluded=True):
            return f"{where} skipped: named by --exclude-node"
        case NotChosen():
            return f"{where} skipped: not named by --on-nodes"
        case OwnedByTeam(team=team):
            return f"{where} owned by the team {team}"
        case TooManyGpus(all=all_gpus, requested_milli=milli):
            return f"{_gpus(all_gpus)} on {where}, and the exclusive job counts as {format_gpus(milli)} in its quota"
        case NodeInUse():
            return f"other replicas on {where}, and the job is exclusive"
        case NodeTaken():
            return f"{where} taken by an exclusive job"
        case MissingLabel(key=key, needed=needed, there=None):
            return f"label {key}={needed} missing on {where}"
        case MissingLabel(key=key, needed=needed, there=there):
            return f"label {key} is {there} on {where}, {needed} needed"
        case MissingVolume(needed=needed):
            return f"volume {needed} missing on {where}"
        case MissingSoftware(needed=needed, there=there) if there:
            return f"{needed} missing on {where}, which has {there}"
        case MissingSoftware(needed=needed):
            return f"{needed} missing on {where}"
        case MissingWeights():
            return f"its weights have not been fetched to {where}"
        case NoContainerEngine(error=""):
            return f"no container engine on {where}"
        case NoContainerEngine(error=error):
            return f"the container engine on {where} is unusable: {error}"
        case NoAccount(is_root=True):
            return f"{where} would run it as root, which only an admin's job may"
        case NoAccount(error=error, user=""):
            return f"{where} cannot run jobs of the role user: {error}"
        case NoAccount(error=error, user=user):
            return f"no usable Unix account for {user} on {where}: {error}"
        case NoUnprivilegedContainers(error=error):
            return f"{where} cannot run containers for the role user: {error}"
        case LimitNotEnforced(limit=limit, error=error):
            return f"{where} cannot enforce --{limit}-limit: {error}"
        case NoAccelerators(needed_milli=needed, undetected=(), excluded=excluded):
            return f"no GPU on {where}{_excluded(excluded)}, {format_gpus(needed)} needed"
        case NoAccelerators(needed_milli=needed, undetected=why):
            return f"no GPU detected on {where} ({_listed(why)}), {format_gpus(needed)} needed"
        case WrongAcceleratorKind(needed=needed, there=kinds):
            return f"GPUs on {where} are {_listed(kinds)}, {needed} needed"
        case WrongVendor(needed=needed, there=vendors):
            return f"GPUs on {where} are {_listed(vendors)}, {needed} needed"
        case WrongModel(needed=patterns, there=models):
            return f"GPUs on {where} are {_listed(counted(models))}, {_alternatives(patterns)} needed"
        case WrongVersion(what=what, needed=needed, there=versions) if versions:
            return f"{VERSION_NAMES[what]} on {where} is {_listed(versions)}, {needed} needed"
        case WrongVersion(what=what, needed=needed):
            return f"{VERSION_NAMES[what]} on {where} is unknown, {needed} needed"
        case TooLittleGpuMemory():
            return _too_little_gpu_memory(refusal, where)
        case UnhealthyDevices() | BlockedDevices() | DevicesInUse():
            return _too_few(where, refusal.free, refusal.all, refusal.needed_milli, refusal.others)
        case NotEnoughGpusFree() if is_permanent(refusal):
            return _too_few_matching(refusal, where)
        case NotEnoughGpusFree():
            return _too_few_unreserved(refusal, where)
        case NoShareFree(needed_milli=needed, largest_free_milli=0, all=all_gpus, others=others):
            return _too_few(where, 0, all_gpus, needed, others)
        case NoShareFree(needed_milli=needed, largest_free_milli=free, others=others):
            most = f"at most {format_gpus(free)} of one GPU"
            return f"{most} free on {where}, {format_gpus(needed)} needed{_unavailable(others)}"
        case TooFewCpus(needed_milli=needed, all_milli=all_milli) if is_permanent(refusal):
            return f"only {_cpus(all_milli)} CPUs on {where}, {_cpus(needed)} needed"
        case TooFewCpus(needed_milli=needed, free_milli=free, all_milli=all_milli):
            return f"{_cpus(free)} of {_cpus(all_milli)} CPUs free on {where}, {_cpus(needed)} needed"
        case TooLittleMemory(is_limit=is_limit):
            text = (_too_small if is_permanent(refusal) else _too_full)(refusal, "memory", where)
            return f"{text}, because the cluster reserves the job's memory limit" if is_limit else text
        case TooLittleDisk() if is_permanent(refusal):
            return _too_small(refusal, "disk for jobs", where)
        case TooLittleDisk():
            return _too_full(refusal, "disk", where)
        case _:
            assert_never(refusal)


def _not_all_at_once(refusal: NotAllAtOnce, where: str) -> str:
    fit = "fits" if refusal.found == 1 else "fit"
    if refusal.same:
        fit += f" in one {refusal.same}"
    return f"all {refusal.needed} replicas must start together, but only {refusal.found} {fit} now (room on {where})"


def _over_quota(refusal: OverQuota) -> str:
    """A quota applies to the whole cluster, so this sentence names no node."""
    what = {None: "GPU quota", "cpus_milli": "CPU limit", "memory_mib": "memory limit"}[refusal.resource]
    shown = format_size if refusal.resource == "memory_mib" else format_gpus
    quota = f"the {what} of {refusal.owner} is {shown(refusal.quota_milli)}"
    if refusal.needed_milli > refusal.quota_milli:
        return f"{quota}, but the job needs {shown(refusal.needed_milli)} at once"
    in_use = f"{shown(refusal.used_milli)} in use"
    if refusal.charged_models:
        in_use += f" (including {', '.join(refusal.charged_models)}, kept loaded by --uses)"
    parts = [in_use]
    if refusal.reserved_milli:
        parts.append(f"{shown(refusal.reserved_milli)} reserved for earlier jobs")
    if refusal.models_milli:
        parts.append(f"{shown(refusal.models_milli)} kept for models in use")
    parts.append(f"{shown(refusal.needed_milli)} more needed")
    return f"{quota}: {', '.join(parts)}"


def _alternatives(patterns: Iterable[str]) -> str:
    """An empty pattern is shown as '', so that it is visible."""
    return " or ".join(each or repr(each) for each in patterns)


def _too_little_gpu_memory(refusal: TooLittleGpuMemory, where: str) -> str:
    share = f"{format_gpus(refusal.needed_milli)} of the " if refusal.needed_milli < MILLI else ""
    largest, needed = _distinct_sizes(refusal.largest_mib, refusal.needed_mib)
    return f"{share}largest GPU on {where} has {largest}, {needed} needed"


def _too_few_matching(refusal: NotEnoughGpusFree, where: str) -> str:
    matching = f"only {refusal.all} matching GPU{'' if refusal.all == 1 else 's'}"
    mig = " (MIG instances count only with --gpu-model '*MIG*')" if refusal.instances else ""
    return f"{matching} on {where}{_excluded(refusal.excluded, ' more')}, {refusal.needed} needed{mig}"


def _too_few_unreserved(refusal: NotEnoughGpusFree, where: str) -> str:
    text = _too_few(where, refusal.free - refusal.reserved, refusal.all, refusal.needed * MILLI, refusal.others)
    return f"{text} ({refusal.reserved} idle and reserved)" if refusal.reserved else text


def _too_small(refusal: TooLittleMemory | TooLittleDisk, what: str, where: str) -> str:
    there, needed = _distinct_sizes(refusal.all_mib, refusal.needed_mib)
    return f"only {there} {what} on {where}, {needed} needed"


def _too_full(refusal: TooLittleMemory | TooLittleDisk, what: str, where: str) -> str:
    free, needed = _distinct_sizes(max(0, refusal.free_mib), refusal.needed_mib)
    return f"{free} of {format_size(refusal.all_mib)} {what} free on {where}, {needed} needed"


def _too_few(where: str, free: int, all_gpus: int, needed_milli: int, others: NotFree) -> str:
    # Omit the requirement in the common case of one whole GPU.
    more = "" if needed_milli == MILLI else f", {format_gpus(needed_milli)} needed"
    return f"{free} of {_gpus(all_gpus)} free on {where}{more}{_unavailable(others)}"


def _unavailable(others: NotFree) -> str:
    """List why GPUs are unavailable, unless all of them are simply held by replicas."""
    named = [*others.in_use, *others.unhealthy, *others.blocked]
    if not named:
        return ""
    listed = named[:NAMES_SHOWN]
    listed += [f"{len(named) - NAMES_SHOWN} more"] if len(named) > NAMES_SHOWN else []
    listed += [f"{others.held} held"] if others.held else []
    return f" ({'; '.join(listed)})"


def _excluded(number: int, more: str = "") -> str:
    verb = "is" if number == 1 else "are"
    return f" ({number}{more} {verb} excluded by the configuration or *_VISIBLE_DEVICES)" if number else ""


def _distinct_sizes(there_mib: int, needed_mib: int) -> tuple[str, str]:
    """Format both sizes, in MiB if they would otherwise look equal."""
    there = format_size(there_mib)
    needed = format_size(needed_mib)
    return (there, needed) if there != needed else (f"{there_mib}MiB", f"{needed_mib}MiB")


def summary(refusals: Iterable[Refusal]) -> str:
    """Summarize refusals in one line, with equal ones grouped and the most frequent first."""
    refusals = sorted(set(refusals), key=lambda refusal: (refusal.node, code_of(refusal)))
    if not refusals:
        return "the cluster has no nodes yet"
    if over := over_quota(refusals):
        return explain(over)
    if pinned := pinned_node(refusals):
        there = [refusal for refusal in refusals if not isinstance(refusal, PinnedElsewhere)]
        if not there:
            return f"the job is pinned to {pinned}, which is not in the cluster"
        subject = "the stateful service is bound" if is_bound_by_files(refusals) else "the job is pinned"
        return f"{subject} to {pinned}: " + "; ".join(map(explain, there))
    text = by_frequency(refusals)
    return f"no node can run this job: {text}" if all(map(is_permanent, refusals)) else text


def by_frequency(refusals: Iterable[Refusal]) -> str:
    """Join the most frequent sentences, each with the names of its nodes."""
    grouped: dict[object, list[Refusal]] = {}
    for refusal in refusals:
        kind: type = type(refusal)
        grouped.setdefault(_numbers_of(kind)(refusal), []).append(refusal)
    # Different refusals can yield the same sentence, which omits some numbers.
    by_sentence: dict[str, list[Refusal]] = {}
    for alike in grouped.values():
        by_sentence.setdefault(_sentence(alike[0], ""), []).extend(alike)
    # The count is negative, so that the most frequent sentence sorts first.
    listed = sorted(
        (-len(alike), _sentence(alike[0], _listed(sorted(refusal.node for refusal in alike))))
        for alike in by_sentence.values()
    )
    sentences = [sentence for _, sentence in listed[:GROUPS_SHOWN]]
    if len(listed) > GROUPS_SHOWN:
        others = -sum(count for count, _ in listed[GROUPS_SHOWN:])
        sentences.append(f"other reasons on {others} more node{'' if others == 1 else 's'}")
    return "; ".join(sentences)


def _listed(words: Iterable[str]) -> str:
    words = list(words)
    shown = ", ".join(words[:NAMES_SHOWN])
    return shown if len(words) <= NAMES_SHOWN else f"{shown} and {len(words) - NAMES_SHOWN} more"


def _gpus(number: int) -> str:
    return f"{number} GPU" if number == 1 else f"{number} GPUs"


def _cpus(milli: int) -> str:
    return f"{max(0, milli) / MILLI:g}"


def counted(words: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct words in sorted order, with a count for repeated ones: `2 x A100`."""
    return tuple(word if number == 1 else f"{number} x {word}" for word, number in sorted(Counter(words).items()))
