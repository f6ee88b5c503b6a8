"""Print what an apply changes, and what it leaves alone."""

import json
from collections.abc import Sequence

from gpulayer.cli.render import note, print_line
from gpulayer.model.units import counted
from gpulayer.optional.apply.cli.files import Files
lazy from gpulayer.wire.api.responses.administration import AppliedJson, ChangeJson, HandoverJson

_SIGNS = {"create": "+", "update": "~", "remove": "-"}
_NAMED_MAX = 5


def print_changes(found: AppliedJson, files: Files, *, dry_run: bool) -> None:
    handovers = {path: each for each in found["handovers"] for path in each["old"]}
    for change in found["changes"]:
        path = files.label_of(change["path"])
        print_line(f"{_SIGNS[change['action']]} {path}{_effect(change, handovers.get(change['path']), files)}")
        differences = change["differences"]
        if {"model", "expose_port"} & {each["key"] for each in differences}:
            # These keys imply it. A service has it by itself while it waits for another's name.
            differences = [each for each in differences if each["key"] != "expose"]
        for each in differences if dry_run or change["action"] == "update" else ():
            before, after = (
                "(default)" if value is None else json.dumps(value, ensure_ascii=False)
                for value in (each["before"], each["after"])
            )
            print_line(f"    {each['key']}: " + (after if change["action"] == "create" else f"{before} -> {after}"))
        if change["warning"]:
            note(f"warning: {path}: {change['warning']}")
        for text in change["notes"]:
            note(f"note: {text}")


def _effect(change: ChangeJson, handover: HandoverJson | None, files: Files) -> str:
    if not change["path"].startswith("services.") or change["action"] == "create":
        return ""
    keys = {each["key"] for each in change["differences"]}
    is_stop = change["action"] == "remove" or keys <= {"replicas", "paused"}
    what = counted(change["restarts"], "replica") if change["restarts"] else "nothing"
    if handover is not None and handover["stops_first"]:
        what += f" first, because {listed(handover['new'], files)} cannot start beside it"
    elif handover is not None:
        what += f" once {listed(handover['new'], files)} is ready"
    return f"  ({'stops' if is_stop else 'restarts'} {what})"


def print_summary(found: AppliedJson, files: Files, *, dry_run: bool, prune: bool) -> None:
    if found["leftovers"]:
        note(f"note: the files no longer have {listed(found['leftovers'], files)}; --prune removes that")
    by_reason: dict[str, list[str]] = {}
    for each in found["spared"] if prune else ():
        by_reason.setdefault(each["reason"], []).append(each["path"])
    for reason, paths in by_reason.items():
        note(f"note: {listed(paths, files)}: not pruned, because {reason}")
    if found["adoptable"]:
        paths_text = listed(found["adoptable"], files)
        note(f"note: this set has not created {paths_text}, and will not prune that; --adopt takes it over")
    for owner, paths in strangers_changes(found).items():
        note(f"note: {listed(paths, files)}: created by {owner}'s set {found['set']}; {sharing_hint(owner)}")
    if found["adopted"]:
        note(f"{'to adopt' if dry_run else 'adopted'}: {listed(found['adopted'], files)}")
    if found["paused"]:
        note(f"note: still paused: {listed(found['paused'], files)}; paused = false in its table resumes it")
    count = counted(len({each["path"] for each in found["changes"]}), "change") + (" to make" if dry_run else " made")
    note(f"set {found['set']}: {count if found['changes'] else 'no changes'}, {found['unchanged']} unchanged")


def strangers_changes(found: AppliedJson) -> dict[str, list[str]]:
    """Return the changed objects that another person's set of the same name has created, by that person."""
    by_owner: dict[str, list[str]] = {}
    for change in found["changes"]:
        if owner := change.get("set_owner"):
            by_owner.setdefault(owner, []).append(change["path"])
    return by_owner


def sharing_hint(owner: str) -> str:
    return f'if these are the same files, begin one with owner = "{owner}"; otherwise with set = "ANOTHER-NAME"'


def listed(paths: Sequence[str], files: Files) -> str:
    more = f" and {len(paths) - _NAMED_MAX} more" if len(paths) > _NAMED_MAX else ""
    return ", ".join(map(files.label_of, paths[:_NAMED_MAX])) + more
