"""Decide which objects belong to a set of files, and which of them a prune may remove. Pure.

A prune removes an object only if all of these hold:

1. The set has created or adopted it, and no longer describes it.
2. It did so for the same owner. Two people's directories can have one name, and then share one record.
3. The file that described it is among those that are applied.
4. No other set describes it.

A set with a chosen name *holds* what it has created or adopted, or was the first such set to describe. For example, a
copy of production's files with `set = "staging"` cannot change production's services.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.access.owners import share_names
from gpulayer.model.ids import JobId
from gpulayer.model.state.applied_set import PlannedModel, SetMember
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import level_of
from gpulayer.optional.apply.core.description import Kind, Wanted, value_of

KINDS_OF_JOBS = ("services", "schedules")
"""Any other kind of object needs an admin."""


class AppliedFiles(Struct, frozen=True, kw_only=True):
    """Who applies which files."""

    set_name: str
    owner: str
    """The one that the files name, or else the caller."""
    is_admin: bool
    is_named: bool = True
    """Whether somebody has chosen the set's name. Otherwise it is that of a directory or a file."""
    adopts: bool = False
    file_of: Mapping[str, str] = {}
    """By the path of each object: the name of its file."""
    only_file: str = ""
    """The name of the file, if one is applied instead of a directory."""
    other_files: Collection[str] = ()
    """The files that lie beside `only_file`."""


class Spared(NamedTuple):
    """An object of the set that the files do not describe, and that a prune must not remove."""

    path: str
    reason: str


@dataclass(slots=True)
class Membership:
    members: dict[str, SetMember] = field(default_factory=dict)
    """The new record. It keeps the leftovers, so that they can be pruned later."""
    leftovers: list[Wanted] = field(default_factory=list)
    """The removals that a prune makes."""
    spared: list[Spared] = field(default_factory=list)
    adoptable: list[str] = field(default_factory=list)
    """The paths of the described objects that a later prune would not remove."""
    adopted: list[Wanted] = field(default_factory=list)
    strangers: dict[str, str] = field(default_factory=dict)
    """By the path of a described object: the other person whose set of the same name has created it."""
    holders: dict[str, str] = field(default_factory=dict)
    """By the path of a described object that this set must not change: the set that holds it."""


def membership(state: ClusterState, files: AppliedFiles, wanted: Sequence[Wanted]) -> Membership:
    """Sort the objects that a set describes, and those that it has described, before any of them changes."""
    record = state.sets.get(files.set_name, {})
    earlier = {(_kind_of(path), member.id): member for path, member in record.items()}
    found = Membership()
    holders = {
        (_kind_of(path), member.id): name
        for name, members in state.sets.items()
        for path, member in members.items()
        if name != files.set_name and member.is_held and not member.is_dropped
    }
    for each in wanted:
        key = each.kind, each.id
        _add_described(state, files, each, earlier.get(key), holders.get(key), found)
    described = {(each.kind, each.id) for each in wanted}
    undescribed = {
        path: member
        for path, member in record.items()
        if (_kind_of(path), member.id) not in described and value_of(state, _kind_of(path), member.id) is not None
    }
    if undescribed:
        _add_undescribed(state, files, undescribed, found)
    return found


def _add_described(
    state: ClusterState,
    files: AppliedFiles,
    wanted: Wanted,
    old: SetMember | None,
    holder: str | None,
    found: Membership,
) -> None:
    if not files.is_admin and wanted.kind not in KINDS_OF_JOBS:
        # They may apply such a table while it changes nothing. That must not keep an admin from pruning the object.
        found.members |= {} if old is None else {wanted.path: old}
        return
    is_new = value_of(state, wanted.kind, wanted.id) is None
    is_created = is_new
    set_owner = files.owner
    if old is not None and not is_new:
        is_created = old.is_created
        inferred = "" if wanted.names_owner else _owner_of(state, wanted.kind, wanted.id)
        set_owner = old.set_owner or inferred or files.owner
    if not (is_created and _is_same_owner(files, set_owner)):
        if files.adopts:
            is_created = True
            set_owner = files.owner
            found.adopted.append(wanted)
        else:
            found.adoptable.append(wanted.path)
            found.strangers |= {wanted.path: set_owner} if is_created else {}
    is_held = old is not None and old.is_held
    if files.is_named and not is_held:
        if is_created or holder is None:
            is_held = state.feature_level >= level_of("SetMember.is_held")
        else:
            found.holders[wanted.path] = holder
    found.members[wanted.path] = SetMember(
        id=wanted.id,
        is_created=is_created,
        declaration=wanted.declaration,
        set_owner=set_owner,
        file=files.file_of.get(wanted.path, ""),
        is_held=is_held,
    )


def _add_undescribed(
    state: ClusterState, files: AppliedFiles, undescribed: Mapping[str, SetMember], found: Membership
) -> None:
    elsewhere = _described_elsewhere(state, files.set_name)
    known_files = {each.file for each in state.sets[files.set_name].values()}
    # The oldest records name no set's owner. An object without an owner of its own is then judged by its neighbours.
    set_owners = {
        path: member.set_owner or _owner_of(state, _kind_of(path), member.id) for path, member in undescribed.items()
    }
    others = (each for each in (*set_owners.values(), *found.strangers.values()) if each)
    stranger = next((each for each in others if not _is_same_owner(files, each)), "")
    for path, member in undescribed.items():
        kind = _kind_of(path)
        set_owner = set_owners[path] or stranger or files.owner
        other_set, is_theirs = elsewhere.get((kind, member.id), ("", False))
        # Its label may now mean another object.
        place = f"{kind}.{member.id}" if path in found.members else path
        if not _is_same_owner(files, set_owner):
            reason = f'a set of {set_owner} has created it; to share that set, begin a file with owner = "{set_owner}"'
        elif not _is_file_applied(files, member.file, known_files):
            reason = f"it is in {member.file}, which is not applied"
        elif not member.is_created or is_theirs:
            continue  # the set forgets it
        elif other_set:
            reason = f"the set {other_set} describes it"
            member = replace(member, is_dropped=True)
        else:
            found.leftovers.append(Wanted(kind, path.partition(".")[2], member.id, None))
            found.members[place] = replace(member, is_dropped=True)
            continue
        found.members[place] = member
        if member.is_created:
            found.spared.append(Spared(path, reason))


def _is_same_owner(files: AppliedFiles, set_owner: str) -> bool:
    """A token without a user stands for a team's pipeline, and changes whenever it is renewed.

    So it shares a set whose name was chosen. Two people never share one, unless the files name the same owner.
    """
    return set_owner == files.owner or (files.is_named and share_names(set_owner, files.owner))


def _is_file_applied(files: AppliedFiles, name: str, known_files: Collection[str]) -> bool:
    if not files.only_file or name in ("", files.only_file):
        return True
    # A renamed or generated file takes the place of those that are gone.
    return files.only_file not in known_files and name not in files.other_files


def _described_elsewhere(state: ClusterState, set_name: str) -> dict[tuple[Kind, str], tuple[str, bool]]:
    """Return, for each object that other sets describe, one of them, and whether that has adopted the object."""
    found: dict[tuple[Kind, str], tuple[str, bool]] = {}
    for name, members in sorted(state.sets.items()):
        for path, member in members.items() if name != set_name else ():
            key = _kind_of(path), member.id
            if not member.is_dropped and (member.is_created or key not in found):
                found[key] = name, member.is_created
    return found


def _owner_of(state: ClusterState, kind: Kind, id: str) -> str:
    """Return who has probably applied an object, or "" if its owner says nothing about that."""
    if kind == "notifications":
        return state.destinations[id].owner
    if kind not in KINDS_OF_JOBS:
        return ""
    found = state.jobs[JobId(id)] if kind == "services" else state.schedules[id]
    # A user's own sets have a record of their own, so an admin has created this job for them.
    return "" if found.spec.requirements.user else found.owner


def _kind_of(path: str) -> Kind:
    return cast(Kind, path.partition(".")[0])


def stored(members: Mapping[str, SetMember], plans: Mapping[str, PlannedModel]) -> dict[str, SetMember]:
    """Return a record with its models' plans."""
    return {path: replace(each, plan=plans[path]) if path in plans else each for path, each in members.items()}


def without_removed(
    state: ClusterState, members: Mapping[str, SetMember], wanted: Sequence[Wanted]
) -> dict[str, SetMember]:
    paths = {each.path for each in wanted if each.value is not None}
    return {
        path: member
        for path, member in members.items()
        if path in paths or value_of(state, _kind_of(path), member.id) is not None
    }
