"""gpulayer cluster status and rotate-keys."""

import time

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, pairs, print_json, print_line, print_table, print_wrapped, utc
from gpulayer.model.errors import GpulayerError
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.node_types import VersionGroup
lazy from gpulayer.wire.api.responses.cluster import CaRotationJson, GossipKey, LogMemberState, LogState

# All but seven nodes have no log, so only a few are explained.
_QUIET_SECONDS = 8.0
OTHERS_MAX = 5
NAMES_PER_VERSION_MAX = 10


@Help(examples={"Show the leader and the voters.": "gpulayer cluster status"})
def cluster_status(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show the leader, the voters and standbys, their log positions, and the gossip keys.

    Without a leader, the node reports its own log replica.
    """
    found = connection.client().cluster()
    if json:
        print_json(found)
        return
    keys = found["keys"]
    print_wrapped(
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
        print_wrapped(f"from this node's log replica: {found['log_unknown']}", indent="  ", first="")
        if found["log"] is None:
            print_line("this node has no log; gpulayer node list --json shows the voters")
    if found["authority"] is not None:
        print_line(f"authority {found['authority']}")
    if rotation := found.get("ca_rotation"):
        print_wrapped(f"rotation to {rotation['new_authority']}: {_progress(rotation)}", indent="  ", first="")
    for group in found.get("versions", ()):  # an upgrade needs this to work with every older daemon
        print_wrapped(_version_line(group), indent="  ", first="")
    if found["members"]:
        print_line()
        print_table(
            ("NODE", "ROLE", "STATE", "LOG", "LAST SEEN"), [_member(each) for each in found["members"]], names=("NODE",)
        )
    for name, text in list(found["others"].items())[:OTHERS_MAX]:
        print_wrapped(f"{name} has no log: {text}", indent="  ", first="")
    if found["log"] is not None:
        _print_disk(found["log"])
    if keys["ring"]:
        print_line()
        print_table(("KEY", "STATE", "INSTALLED"), [_key(key, keys["rotation"]) for key in keys["ring"]])


def _version_line(group: VersionGroup) -> str:
    """Format one version as `version VERSION (supports level LEVEL): gpu1, gpu2`."""
    names = ", ".join(group["nodes"][:NAMES_PER_VERSION_MAX])
    more = len(group["nodes"]) - NAMES_PER_VERSION_MAX
    level = "" if group["supported_level"] is None else f" (supports level {group['supported_level']})"
    version = group["gpulayer_version"] or "unknown"
    return f"version {version}{level}: {names}" + (f" and {more} more" if more > 0 else "")


def _member(found: LogMemberState) -> Row:
    """Return the row for a voter or standby."""
    log = _log_state(found)
    last_seen = _last_seen(found["answered_seconds_ago"])
    remark = [found["remark"]] if found["remark"] else []
    return Row((found["name"], found["part"], found["state"], log, last_seen), remark)


def _log_state(found: LogMemberState) -> str:
    if found["lag"]:
        return f"{found['lag']} behind"
    return "" if found["match"] is None else "current"


def _last_seen(seconds_ago: float | None) -> str:
    if seconds_ago is None:
        return ""
    if seconds_ago < 1:
        return "now"
    return f"{format_duration(round(seconds_ago))} ago"


def _print_disk(log: LogState) -> None:
    """Describe the responding node's log and disk."""
    waits = log["waiting_write_seconds"]
    disk = f"the last disk write took {log['last_write_seconds'] * 1000:.1f} ms"
    if waits >= 1:
        disk = f"a disk write has been pending for {format_duration(round(waits))}"
    print_wrapped(
        f"log of {log['node']}: {log['last_index']} entries, snapshot at {log['snapshot_index']}; {disk}",
        indent="  ",
        first="",
    )


def _key(key: GossipKey, rotation: str | None) -> Row:
    plan = "replaced automatically"
    if key["seals"]:
        state = "active"
    elif rotation == "installing":
        state = "being distributed"
    else:
        state = "decrypts only"
        plan = "retired once all live nodes use the new key"
    remark = [f"known to a removed host; will be {plan}"] if key.get("exposed") else []
    return Row((key["id"], state, utc(key["installed_at_utc"])), remark)


@Help(examples={"Replace the key.": "gpulayer cluster rotate-keys"})
def cluster_rotate_keys(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Replace the gossip encryption key without downtime.

    A node that is down gets the new key when it returns. Removing a node replaces the key without this command.
    """
    keys = connection.client().rotate_keys()
    if json:
        print_json(keys)
        return
    newest = max(keys["ring"], key=lambda key: key["installed_at_utc"])["id"]  # it may already be in use
    note(
        f"distributing key {newest}, which is used once all live nodes have it; the old key still decrypts for a "
        "day, or until the next rotation. gpulayer cluster status shows the progress"
    )


@Help(
    examples={
        "Add a new CA.": "gpulayer cluster rotate-ca",
        "Retire the old one, once all clients have the new one.": "gpulayer cluster rotate-ca --finish",
    }
)
def cluster_rotate_ca(*, finish: bool = False, json: Json = False, connection: Connection = LOCAL) -> None:
    """Replace the certificate authority without an outage, for example after removing a voter that had its key.

    First run it alone: every node then also trusts a new CA. Give that to the remote clients, and run it again with
    --finish. It waits for every node, so start or remove those that are down. Ctrl-C does not stop the rotation.

    Parameters
    ----------
    finish
        Switch to the new CA, and retire the old one. Clients that know only the old one stop working.
    """
    client = connection.client()
    shown = ""
    rotation: CaRotationJson | None = client.rotate_ca(finish=finish)
    assert rotation is not None
    for node in client.nodes():
        if node["state"] not in ("alive", "suspect", "left"):
            note(f"{node['name']} is {node['state']}: start it, or run gpulayer node remove {node['name']}")
    new = rotation["new_authority"]
    since = time.monotonic()
    while rotation is not None and (rotation["finishes"] or rotation["waiting_for"]):
        if (text := _progress(rotation)) != shown and time.monotonic() - since > _QUIET_SECONDS:
            note(shown := text)
        time.sleep(0.2)
        try:
            found = client.cluster()
        except GpulayerError as error:
            if error.code != "wrong_authority":
                raise
            note("this login knows only the old CA; the rotation continues, and gpulayer cluster status shows it")
            break
        rotation = rotation if found["log_unknown"] else found["ca_rotation"]
    if json:
        print_json({"authority": new, "finished": rotation is None})
    elif rotation is None:
        note(f"the CA is now {new}; make a new backup, and have remote users log in again")
    elif not rotation["finishes"]:
        note(f"every node also trusts {new}; have remote users log in again, and then run this with --finish")


def _progress(rotation: CaRotationJson) -> str:
    if not (names := rotation["waiting_for"]):
        return "continuing" if rotation["finishes"] else "waiting for gpulayer cluster rotate-ca --finish"
    what = {"trusting": "trust the new CA", "issuing": "get a new certificate", "retiring": "drop the old CA"}
    more = f" and {len(names) - 5} more" if len(names) > 5 else ""
    return f"waiting for {', '.join(names[:5])}{more} to {what[rotation['step']]}"
