"""Format refusals for users: one as a sentence, or those of all nodes as a summary."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from operator import attrgetter
from typing import assert_never

from msgspec import Struct

from gpulayer.core.placement.refusal import (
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
        case NotAllAtOnce(needed=needed, found=found, same=same):
            fit = ("fits" if found == 1 else "fit") + (f" in one {same}" if same else "")
            return f"all {needed} replicas must start together, but only {found} {fit} now (room on {where})"
        case Preempting(stopping=()):
            return f"{where} has room, and is reserved until the preempted replicas have stopped"
        case Preempting(stopping=stopping, how="yield"):
            return f"waiting for {_listed(stopping)} to finish and yield on {where}"
        case Preempting(stopping=stopping, how="move"):
            return f"waiting for {_listed(stopping)} to move away from {where}"
        case Preempting(stopping=stopping):
            return f"waiting for {_listed(stopping)} to stop on {where}"
        case OverQuota(owner=owner, quota_milli=quota, used_milli=used, needed_milli=needed, resource=resource):
            what = {None: "GPU quota", "cpus_milli": "CPU limit", "memory_mib": "memory limit"}[resource]
            shown = format_size if resource == "memory_mib" else format_gpus
            if needed > quota:
                return f"the {what} of {owner} is {shown(quota)}, but the job needs {shown(needed)} at once"
            reserved = f"{shown(refusal.reserved_milli)} reserved for earlier jobs, " if refusal.reserved_milli else ""
            if refusal.models_milli:
                reserved += f"{shown(refusal.models_milli)} kept for models in use, "
            in_use = f"{shown(used)} in use"
            if refusal.charged_models:
                in_use += f" (including {', '.join(refusal.charged_models)}, kept loaded by --uses)"
            return f"the {what} of {owner} is {shown(quota)}: {in_use}, {reserved}{shown(needed)} more needed"
        case PinnedElsewhere(pinned=pinned, has_files=True):
            return f"{where} skipped: the service is stateful, and bound to {pinned}"
        case PinnedElsewhere(pinned=pinned):
            return f"{where} skipped: the job is pinned to {pinned}"
        case NotChosen(lacks_origin=True):
            return f"{where} skipped: the job's directory, program or account was not found there"
        case NotChosen(is_excluded=is_excluded):
            return f"{where} skipped: {'named by --exclude-node' if is_excluded else 'not named by --on-nodes'}"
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
        case MissingSoftware(needed=needed, there=there):
            return f"{needed} missing on {where}" + (f", which has {there}" if there else "")
        case MissingWeights():
            return f"its weights have not been fetched to {where}"
        case NoContainerEngine(error=""):
            return f"no container engine on {where}"
        case NoContainerEngine(error=error):
            return f"the container engine on {where} is unusable: {error}"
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
            wanted = " or ".join(each or repr(each) for each in patterns)
            return f"GPUs on {where} are {_listed(counted(models))}, {wanted} needed"
        case WrongVersion(what=what, needed=needed, there=versions):
            name = VERSION_NAMES[what]
            return f"{name} on {where} is {_listed(versions) if versions else 'unknown'}, {needed} needed"
        case TooLittleGpuMemory(needed_mib=needed_mib, largest_mib=largest_mib, needed_milli=milli):
            part = f"{format_gpus(milli)} of the " if milli < MILLI else ""
            largest, needed = _distinct_sizes(largest_mib, needed_mib)
            return f"{part}largest GPU on {where} has {largest}, {needed} needed"
        case UnhealthyDevices() | BlockedDevices() | DevicesInUse():
            return _too_few(where, refusal.free, refusal.all, refusal.needed_milli, refusal.others)
        case NotEnoughGpusFree(needed=needed, all=all_gpus, excluded=excluded) if is_permanent(refusal):
            such = f"only {all_gpus} matching GPU{'' if all_gpus == 1 else 's'}"
            mig = " (MIG instances count only with --gpu-model '*MIG*')" if refusal.instances else ""
            return f"{such} on {where}{_excluded(excluded, ' more')}, {needed} needed{mig}"
        case NotEnoughGpusFree(needed=needed, free=free, all=all_gpus, others=others, reserved=reserved):
            text = _too_few(where, free - reserved, all_gpus, needed * MILLI, others)
            return f"{text} ({reserved} idle and reserved)" if reserved else text
        case NoShareFree(needed_milli=needed, largest_free_milli=0, all=all_gpus, others=others):
            return _too_few(where, 0, all_gpus, needed, others)
        case NoShareFree(needed_milli=needed, largest_free_milli=free, others=others):
            most = f"at most {format_gpus(free)} of one GPU"
            return f"{most} free on {where}, {format_gpus(needed)} needed{_unavailable(others)}"
        case TooFewCpus(needed_milli=needed, all_milli=all_milli) if is_permanent(refusal):
            return f"only {_cpus(all_milli)} CPUs on {where}, {_cpus(needed)} needed"
        case TooFewCpus(needed_milli=needed, free_milli=free, all_milli=all_milli):
            return f"{_cpus(free)} of {_cpus(all_milli)} CPUs free on {where}, {_cpus(needed)} needed"
        case TooLittleMemory(needed_mib=needed_mib, all_mib=all_mib) if is_permanent(refusal):
            there, needed = _distinct_sizes(all_mib, needed_mib)
            return f"only {there} memory on {where}, {needed} needed"
        case TooLittleMemory(needed_mib=needed_mib, free_mib=free_mib, all_mib=all_mib):
            there, needed = _distinct_sizes(max(0, free_mib), needed_mib)
            return f"{there} of {format_size(all_mib)} memory free on {where}, {needed} needed"
        case TooLittleDisk(needed_mib=needed_mib, all_mib=all_mib) if is_permanent(refusal):
            there, needed = _distinct_sizes(all_mib, needed_mib)
            return f"only {there} disk for jobs on {where}, {needed} needed"
        case TooLittleDisk(needed_mib=needed_mib, free_mib=free_mib, all_mib=all_mib):
            there, needed = _distinct_sizes(max(0, free_mib), needed_mib)
            return f"{there} of {format_size(all_mib)} disk free on {where}, {needed} needed"
        case _:
            assert_never(refusal)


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
    grouped: dict[object, list[Refusal]] = {}
    for refusal in refusals:
        kind: type = type(refusal)
        grouped.setdefault(_numbers_of(kind)(refusal), []).append(refusal)
    # Different refusals can yield the same sentence, which omits some numbers.
    by_sentence: dict[str, list[Refusal]] = {}
    for alike in grouped.values():
        by_sentence.setdefault(_sentence(alike[0], ""), []).extend(alike)
    listed = sorted(
        (-len(alike), _sentence(alike[0], _listed(sorted(refusal.node for refusal in alike))))
        for alike in by_sentence.values()
    )
    sentences = [sentence for _, sentence in listed[:GROUPS_SHOWN]]
    if len(listed) > GROUPS_SHOWN:
        others = -sum(count for count, _ in listed[GROUPS_SHOWN:])
        sentences.append(f"other reasons on {others} more node{'' if others == 1 else 's'}")
    text = "; ".join(sentences)
    never = all(is_permanent(alike[0]) for alike in grouped.values())
    return f"no node can run this job: {text}" if never else text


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
