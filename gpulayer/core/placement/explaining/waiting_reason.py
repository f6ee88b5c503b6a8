"""Turn the refusals of all nodes into a waiting replica's reason, with a hint that says what to do.

A *refusal* (refusal.py) says why one node cannot take the replica. It is *permanent* if it would hold on an empty node
too. explainer.py passes in the refusals, and users see the `Reason` in the job's status. The first of these codes that
applies wins: quota, preempting, never_fits, fetching, no_capacity.

For example, a job needs 4 GPUs. gpu1 has only 2, which is permanent, and the 4 of gpu2 are in use, which is not. The
reason is no_capacity, and the hint says to wait. Without gpu2, the reason is never_fits, and the hint says to change
the request.
"""

import difflib
import re
import shlex
from collections.abc import Iterable, Sequence

from gpulayer.core.placement.explaining.refusal import (
    BlockedDevices,
    DevicesInUse,
    KeptForModel,
    LimitNotEnforced,
    MissingSoftware,
    MissingVolume,
    MissingWeights,
    NoAccelerators,
    NoAccount,
    NoContainerEngine,
    NoShareFree,
    NotChosen,
    NotEnoughGpusFree,
    NotPlaceable,
    NoUnprivilegedContainers,
    OverQuota,
    OwnedByTeam,
    PinnedElsewhere,
    Preempting,
    Refusal,
    SameJobAlreadyThere,
    TooLittleGpuMemory,
    TooManyGpus,
    UnhealthyDevices,
    WrongModel,
    is_bound_by_files,
    is_permanent,
    over_quota,
    pinned_node,
)
from gpulayer.core.placement.explaining.refusal_text import NAMES_SHOWN, explain, summary
from gpulayer.model.access.created_accounts import CREATE_HINT
from gpulayer.model.access.people import is_derived_name
from gpulayer.model.nodes.software import parse_software
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.reasons.queue import NEVER_FITS, NO_CAPACITY, PREEMPTING, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.quota import command_to_allow
from gpulayer.model.units import MILLI, format_gpus, format_size

MODELS_SHOWN = 8


def quota_reason(over: OverQuota) -> Reason:
    if over.needed_milli > over.quota_milli:
        remedy = f"request {'less' if over.resource else 'fewer GPUs'}"
        enough = over.needed_milli
    else:
        remedy = f"wait for jobs of {over.owner} to end or cancel one"
        if over.is_notebook_in_the_way:
            remedy = f"wait, or let {over.owner} stop their notebook and keep its files with `gpulayer notebook --stop`"
        enough = over.used_milli + over.models_milli + over.needed_milli
    command = command_to_allow(over.owner, over.resource or "gpus_milli", enough)
    return QUOTA.reason(explain(over), hint=f"{remedy}, or ask an administrator to run `{command}`")


def waiting_reason(refusals: Iterable[Refusal]) -> Reason:
    """Return a waiting replica's reason: `never_fits` if every refusal is permanent, usually `no_capacity`."""
    refusals = tuple(refusals)
    if not refusals:
        return NO_CAPACITY.reason(summary(refusals), hint="join a node to the cluster")
    # A quota holds the replica back on every node, so the other refusals do not matter yet.
    if over := over_quota(refusals):
        return quota_reason(over)
    if _any_is(Preempting, refusals):
        return _preempting_reason(refusals)
    temporary = [refusal for refusal in refusals if not is_permanent(refusal)]
    borrowing = _hint_to_borrow(_of_kind(OwnedByTeam, refusals))
    if not temporary:
        return NEVER_FITS.reason(summary(refusals), hint=borrowing or _never_fits_hint(refusals))
    if _any_is(MissingWeights, temporary):
        return FETCHING.reason("fetching its weights")
    hint = borrowing or _no_capacity_hint(temporary, pinned=pinned_node(refusals))
    return NO_CAPACITY.reason(summary(refusals), hint=hint)


def _any_is(kind: type[Refusal], refusals: Iterable[Refusal]) -> bool:
    return any(isinstance(refusal, kind) for refusal in refusals)


def _all_are(kind: type[Refusal], refusals: Iterable[Refusal]) -> bool:
    return all(isinstance(refusal, kind) for refusal in refusals)


def _of_kind[Kind: Refusal](kind: type[Kind], refusals: Iterable[Refusal]) -> list[Kind]:
    return [refusal for refusal in refusals if isinstance(refusal, kind)]


def _hint_to_borrow(refusals: Sequence[OwnedByTeam]) -> str:
    """Return the advice for a job that would start at once as a guest, or an empty string."""
    with_room = [each for each in refusals if each.idle_milli is not None]
    if not with_room:
        return ""
    teams = _teams(with_room, "and")
    milli = sum(each.idle_milli or 0 for each in with_room)
    if not milli:
        return f"a host of {_teams(with_room, 'or')} has room; add --preemptible to borrow it"
    if milli <= MILLI:
        return f"{format_gpus(milli)} GPU of {teams} is idle; add --preemptible to borrow it"
    return f"{format_gpus(milli)} GPUs of {teams} are idle; add --preemptible to borrow them"


def team_hint(refusals: Sequence[OwnedByTeam]) -> str:
    """Return the advice for a job that only other teams' hosts would suit."""
    joining = f"ask an administrator to add its owner to the team {_teams(refusals, 'or')}"
    hint = f"{joining}, because a stateful service cannot borrow a host"
    if any(each.may_borrow for each in refusals):
        hint = f"add --preemptible to run there whenever the team leaves room, or {joining}"
    if name := next((each.outgrown_by for each in refusals if each.outgrown_by), ""):
        return (
            f"it keeps only its earlier size there, to which `gpulayer job rollback {name}` returns; otherwise {hint}"
        )
    return hint


def _teams(refusals: Sequence[OwnedByTeam], conjunction: str) -> str:
    names = sorted({each.team for each in refusals})
    shown = names if len(names) <= NAMES_SHOWN else [*names[:NAMES_SHOWN], "others"]
    return f" {conjunction} ".join(shown)


def _preempting_reason(refusals: Sequence[Refusal]) -> Reason:
    """Return the reason of a replica for which other replicas are making room."""
    some_yield_or_move = any(isinstance(refusal, Preempting) and refusal.how != "stop" for refusal in refusals)
    if some_yield_or_move:
        # The hint below is only about replicas that are being stopped.
        return PREEMPTING.reason(f"making room: {summary(refusals)}")
    hint = (
        "those replicas stop within their --stop-grace; their owner or an administrator can kill them with "
        "`gpulayer job cancel --force`"
    )
    return PREEMPTING.reason(f"making room by preemption: {summary(refusals)}", hint=hint)


def _no_capacity_hint(temporary: Sequence[Refusal], *, pinned: str) -> str:
    """Return the first hint that applies to the temporary refusals, of which there is at least one.

    Permanent refusals are left out, because waiting does not change them. `pinned` is the job's --node, if it has one.
    """
    # A node without GPUs refuses temporarily only if its detection has failed (is_permanent).
    if _any_is(NoAccelerators, temporary):
        return "run `gpulayer resources detect` on that node; the replica starts when the driver responds"
    if _all_are(NoContainerEngine, temporary):
        return "fix the engine on that node; the replica starts when it responds"
    if any(map(_is_own_replica_stopping, temporary)):
        return "wait for the old replica to stop"
    if _all_are(SameJobAlreadyThere, temporary):
        return _hint_for_too_few_nodes(temporary, is_pinned=bool(pinned))
    if pinned and _all_are(NotPlaceable, temporary):
        return f"the replica starts when {pinned} is schedulable again; see `gpulayer node status {pinned}`"
    if _all_are(UnhealthyDevices, temporary):
        return "run `gpulayer resources detect` on that node to diagnose its GPUs"
    if _all_are(BlockedDevices, temporary):
        return "wait for the block to expire; `gpulayer node unblock NODE` lifts it now"
    if model := next((each.model for each in temporary if isinstance(each, KeptForModel)), ""):
        return (
            "the replica starts when other work ends; a batch with --preemptible may use that room, and "
            f"`gpulayer job scale {model} 0` frees it"
        )
    if any(map(_has_foreign_users, temporary)):
        return (
            'wait for those processes to exit, or set devices.foreign_processes = "allow" to share GPUs with unmanaged '
            "processes"
        )
    return "the replica starts when capacity is free; `gpulayer status` shows which jobs hold it"


def _is_own_replica_stopping(refusal: Refusal) -> bool:
    return isinstance(refusal, SameJobAlreadyThere) and refusal.is_ending


def _has_foreign_users(refusal: Refusal) -> bool:
    match refusal:
        case DevicesInUse(others=others) | NotEnoughGpusFree(others=others) | NoShareFree(others=others):
            return bool(others.in_use)
        case _:
            return False


def _hint_for_too_few_nodes(refusals: Iterable[Refusal], *, is_pinned: bool) -> str:
    rank_of = next(each.rank_of for each in refusals if isinstance(each, SameJobAlreadyThere))
    if rank_of == "group":
        return (
            "add nodes, because each rank needs its own, or lower the number of groups with `gpulayer job scale JOB N`"
        )
    if rank_of == "gang":
        return "add nodes, because each rank needs its own"
    share = "use --spread any to let replicas share a node"
    return share if is_pinned else f"add a node, or {share}"


def _never_fits_hint(refusals: Sequence[Refusal]) -> str:
    """Return a hint that suggests a correction, or a request that some node could satisfy."""
    if owned := _of_kind(OwnedByTeam, refusals):
        return team_hint(owned)
    if is_bound_by_files(refusals):
        return "request less, or move it and its files to another node with `gpulayer job move TASK NODE`"
    if pinned := pinned_node(refusals):
        if _all_are(PinnedElsewhere, refusals):
            return f"join a node named {pinned}, or change --node"
        return f"change --node or the job's requirements; see `gpulayer node status {pinned}`"
    if any(refusal.lacks_origin for refusal in _of_kind(NotChosen, refusals)):
        return "request less, or use any node with `gpulayer submit --bundle .`; see `gpulayer resources list`"
    # The other hints concern only the nodes that the job may use.
    refusals = [refusal for refusal in refusals if not isinstance(refusal, NotChosen)]
    if not refusals:
        return "change --on-nodes or --exclude-node; see `gpulayer node list`"
    if too_large := _of_kind(TooManyGpus, refusals):
        fewest = min(refusal.all for refusal in too_large)
        return f"request --gpus {fewest}, or remove --exclusive"
    if _all_are(NoContainerEngine, refusals):
        return "install podman or Docker on a node, or omit --image to run the command directly"
    if _all_are(NoAccelerators, refusals):
        return "omit --gpus; `gpulayer resources detect` on that node shows why it has no GPU"
    for refusal in refusals:
        if hint := _setup_hint(refusal):
            return hint
    if missing_volumes := _of_kind(MissingVolume, refusals):
        return _volume_hint(missing_volumes)
    return _requirements_hint(refusals)


def _volume_hint(refusals: Sequence[MissingVolume]) -> str:
    needed = min(refusal.needed for refusal in refusals)
    known = sorted({name for refusal in refusals for name in refusal.there})
    if alike := difflib.get_close_matches(needed, known, n=1):
        return f"did you mean --volume {alike[0]}?"
    return f'add the directory under [volumes] in the configuration of a node that has it: {needed} = "/…"'


def _requirements_hint(refusals: Sequence[Refusal]) -> str:
    otherwise = "; see `gpulayer resources list`"
    if len({refusal.node for refusal in refusals}) > 1:
        otherwise = f", or add a suitable node{otherwise}"
    if wrong_models := _of_kind(WrongModel, refusals):
        models = sorted({model for refusal in wrong_models for model in refusal.there})
        if near := _nearest(wrong_models[0].needed, models):
            return f"did you mean --gpu-model {shlex.quote(near)}?"
        return f"request {_one_of(models)}{otherwise}"
    if too_small := _of_kind(TooLittleGpuMemory, refusals):
        largest_mib = max(refusal.largest_mib for refusal in too_small)
        return f"request at most {format_size(largest_mib)}{otherwise}"
    return f"change the job's requirements{otherwise}"


def _one_of(models: Sequence[str]) -> str:
    text = ", ".join(models[:MODELS_SHOWN])
    if len(models) > MODELS_SHOWN:
        text += f" and {len(models) - MODELS_SHOWN} more"
    return f"one of {text}" if len(models) > 1 else text


def _setup_hint(refusal: Refusal) -> str:
    """Return how a node can be set up for the job, if that is what it lacks."""
    match refusal:
        case MissingSoftware(needed=needed):
            remedy = parse_software(needed)[0].remedy
            return f"on a node, {remedy}" if remedy else "check --software; `gpulayer node status NODE` lists the names"
        case NoAccount(user=""):
            return "ask an administrator to set up a node with `gpulayer systemd --run-as NAME`"
        case NoAccount(user=user) if is_derived_name(user):
            link = f"gpulayer cluster link-person {user} ACCOUNT"
            return f"ask an administrator to run `{CREATE_HINT}`, or `{link}`"
        case NoAccount(user=user):
            return f"ask an administrator for a Unix account named {user}, or to run `{CREATE_HINT}`"
        case NoUnprivilegedContainers():
            return "omit --image to run the command directly, or ask an administrator to submit the job"
        case LimitNotEnforced(limit=limit):
            return f"omit --{limit}-limit, or delegate the {limit} cgroup controller to the daemon (Delegate=yes)"
        case _:
            return ""


def _nearest(patterns: Iterable[str], models: Sequence[str]) -> str:
    """Return a model that contains a pattern's letters and digits, or else one with a similar name."""
    plain = {_plain(model): model for model in models}
    for pattern in map(_plain, patterns):
        holding = [model for name, model in plain.items() if pattern and pattern in name]
        # Accept partial names and mistyped letters, but not other digits: H100 must not suggest A100.
        words = {_plain(word): model for model in models for word in [model, *re.split(r"[\s-]+", model)]}
        near = [word for word in words if re.sub(r"\D", "", word) == re.sub(r"\D", "", pattern)]
        alike = difflib.get_close_matches(pattern, near, n=1, cutoff=0.8)
        if holding or alike:
            return holding[0] if holding else words[alike[0]]
    return ""


def _plain(text: str) -> str:
    return re.sub(r"[^a-z0-9]", "", text.lower())
