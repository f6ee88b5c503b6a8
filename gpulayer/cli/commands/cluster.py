"""gpulayer cluster status, rotate-keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.render import Row, clean, fitted_table, note, pairs, say, say_json, say_wrapped, utc
from gpulayer.model.units import format_duration

# Of the nodes without the log, which are all but seven: as many as fit a screen with the rest.
OTHERS_MAX = 5
NAMES_PER_VERSION_MAX = 10


def cluster_status(*, json: bool = False, connection: Connection = LOCAL) -> None:
    """Who leads, votes and stands by, how far each one's log is, and the gossip keys by their ids.

    Any node answers; without a leader, by its own copy of the log.

    Parameters
    ----------
    json
        One JSON document.
    """
    found = connection.client().cluster()
    if json:
        say_json(found)
        return
    keys = found["keys"]
    say_wrapped(
        pairs(
            cluster=found["cluster_id"],
            leader=found["leader"] or "none",
            term=found["term"],
            index=found["index"],
            generation=found["generation"] if found["generation"] > 1 else None,
            nodes=found["nodes"],
            feature_level=found.get("feature_level"),
        ),
        indent="  ",
        first="",
    )
    if found["log_unknown"]:
        say_wrapped(f"by this node's own copy of the log: {clean(found['log_unknown'])}", indent="  ", first="")
        if found["log"] is None:
            say("it has none; gpulayer node list shows which nodes vote")
    if found["authority"] is not None:
        say(f"authority {found['authority']}")
    for group in found.get("versions", ()):  # a daemon of release 0.1.0 reports none
        say_wrapped(_version_line(group), indent="  ", first="")
    if found["members"]:
        say()
        fitted_table(
            ("NODE", "PART", "STATE", "LOG", "ANSWERED"), [_member(each) for each in found["members"]], names=("NODE",)
        )
    for name, text in list(found["others"].items())[:OTHERS_MAX]:
        say_wrapped(f"{name} has no log: {clean(text)}", indent="  ", first="")
    if found["log"] is not None:
        _say_disk(found["log"])
    if keys["ring"]:
        say()
        rows = [Row((key["id"], "seals" if key["seals"] else _why_kept(keys), utc(key["installed_at_utc"])))
                for key in keys["ring"]]  # fmt: skip
        fitted_table(("KEY", "STATE", "INSTALLED"), rows)


def _version_line(group: Mapping[str, Any]) -> str:
    """Format one version as `version 0.2.0 (supports level 1): gpu1, gpu2`."""
    names, more = ", ".join(group["nodes"][:NAMES_PER_VERSION_MAX]), len(group["nodes"]) - NAMES_PER_VERSION_MAX
    level = "" if group["supported_level"] is None else f" (supports level {group['supported_level']})"
    version = group["gpulayer_version"] or "unknown"
    return clean(f"version {version}{level}: {names}") + (f" and {more} more" if more > 0 else "")


def _member(found: Mapping[str, Any]) -> Row:
    """A line of who has the log."""
    log = f"{found['lag']} behind" if found["lag"] else "" if found["match"] is None else "all"
    silence = found["answered_seconds_ago"]
    answered = "" if silence is None else "now" if silence < 1 else f"{format_duration(round(silence))} ago"
    remark = [clean(found["remark"])] if found["remark"] else []
    return Row((found["name"], found["part"], found["state"], log, answered), remark)


def _say_disk(log: Mapping[str, Any]) -> None:
    """Of the node that has answered."""
    waits = log["waiting_write_seconds"]
    disk = f"its disk took {log['last_write_seconds'] * 1000:.1f} ms for the last write"
    if waits >= 1:
        disk = f"its disk has not answered for {format_duration(round(waits))}"
    say_wrapped(
        f"log of {log['node']}: {log['last_index']} entries, snapshot at {log['snapshot_index']}; {disk}",
        indent="  ",
        first="",
    )


def _why_kept(keys: dict[str, object]) -> str:
    """Of a key that does not seal."""
    return "waits until all have it" if keys["rotation"] == "installing" else "opens still"


def cluster_rotate_keys(*, json: bool = False, connection: Connection = LOCAL) -> None:
    """Replace the key that gossip is sealed with. No node stops for it, and one that is away gets the new one later.

    Parameters
    ----------
    json
        The keys, as one JSON document.
    """
    keys = connection.client().rotate_keys()
    if json:
        say_json(keys)
        return
    newest = max(keys["ring"], key=lambda key: str(key["installed_at_utc"]))["id"]  # it may be in use by now
    note(
        f"key {newest} is given to every node, and used once all that are alive have it; the old one opens for a day "
        "more, or until the next rotation. gpulayer cluster status tells how far it is"
    )
