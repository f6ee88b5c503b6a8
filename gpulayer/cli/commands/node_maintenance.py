"""gpulayer node cordon, uncordon, block, unblock, drain, remove and start-services.

A *cordon* keeps new replicas off a node. A *block* does so for a limited time, and may cover a single GPU. A *drain*
also moves the running replicas away. The leader carries it out (api/nodes/nodes.py), so it continues if this command
ends.

Most responses are a `NodeCareJson`. Its `marks` are the node's restrictions, such as cordoned. Its `left` lists the
replicas that remain on the node, each with what it `waits_for`.
"""

import time
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.commands.recovery import confirm
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.left_files import note_directories, note_results, note_staying_files
from gpulayer.cli.options import Json, NodeName
from gpulayer.cli.render import note, print_json, print_line, reason_sentence
from gpulayer.cli.transfers.transfer_news import TransferNews
from gpulayer.client.connecting.stream import OUTAGE_REPORTED_AFTER_SECONDS, RECONNECT_SECONDS_MAX
from gpulayer.client.sync import Client
from gpulayer.model.errors import InvalidRequest, Unreachable
from gpulayer.model.nodes.node import BLOCK_SECONDS_MAX
from gpulayer.model.reasons.checkpoints import CHECKPOINT_UNAVAILABLE, SAVING
from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.reasons.services import DRAINING
from gpulayer.model.units import counted, format_duration, format_time, parse_duration
lazy from gpulayer.wire.api.node_types import Block
lazy from gpulayer.wire.api.responses.cluster import NodeCareJson, RemainingReplica

POLL_SECONDS = 0.5


@Help(examples={"Place nothing new on a node.": "gpulayer node cordon gpu2"})
def node_cordon(node: NodeName, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Stop placing new replicas on a node, until gpulayer node uncordon. Running replicas stay."""
    done = connection.client().cordon(node)
    print_json(done) if json else print_line(f"{done['name']}: cordoned; no new replicas are placed on it")


@Help(examples={"Serve while the other hosts are off.": "gpulayer node start-services"})
def node_start_services(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Restart the services that ran on this host before its boot, without waiting for a leader.

    They get the secrets and accept the keys that this host last knew of. A leader that returns stops any service that
    was cancelled meanwhile.
    """
    done = connection.client().start_services()
    if json:
        print_json(done)
    else:
        print_line(f"starting {', '.join(done['services'])}" if done["services"] else "no service waits for a leader")


@Help(examples={"Return a node to service.": "gpulayer node uncordon gpu2"})
def node_uncordon(node: NodeName, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Allow placement on a node again, and end its drain. Replicas that have not moved yet stay."""
    done = connection.client().uncordon(node)
    if json:
        print_json(done)
    else:
        blocked = _blocks_of(done, None)
        print_line(f"{done['name']}: {blocked[0]['text'] if blocked else 'uncordoned; it accepts new replicas'}")


@Help(
    examples={
        "Block a node for a day.": "gpulayer node block gpu2",
        "Block one GPU for a week.": "gpulayer node block gpu2 --gpu GPU-5f3a --for 7d --reason fan",
        "Block the node on which a replica failed.": "gpulayer node block train.3",
    }
)
def node_block(
    node: str,
    /,
    *,
    gpu: str | None = None,
    lasts: Annotated[str, Parameter(name="--for")] = "24h",
    reason: str = "",
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Temporarily exclude a node or one of its GPUs from placement. Running replicas stay.

    Parameters
    ----------
    node
        A node's name, id or unique prefix; or JOB.N for the node on which that replica runs or last ran.
    gpu
        Block only this GPU: its name in gpulayer node status, its UUID, or a prefix of either.
    lasts
        The duration, such as 15m or 7d, up to 30d. Default: 24h.
    reason
        A note that is shown wherever the block keeps a job waiting.
    """
    seconds = parse_duration(lasts, "--for")
    if not 1.0 <= seconds <= BLOCK_SECONDS_MAX:
        raise InvalidRequest(
            f"--for: {lasts} is not between 1s and {format_duration(BLOCK_SECONDS_MAX)}",
            hint="gpulayer node cordon has no time limit",
        )
    done = connection.client().block(node, gpu=gpu, lasts_seconds=seconds, reason=reason)
    if json:
        print_json(done)
        return
    for block in _blocks_of(done, done["gpu"]):
        print_line(f"{done['name']}{' ' + block['gpu'] if block['gpu'] else ''}: {block['text']}")


@Help(
    examples={
        "End all blocks of a node.": "gpulayer node unblock gpu2",
        "End that of one GPU.": "gpulayer node unblock gpu2 --gpu GPU-5f3a",
    }
)
def node_unblock(
    node: NodeName, /, *, gpu: str | None = None, json: Json = False, connection: Connection = LOCAL
) -> None:
    """End the blocks of a node and all of its GPUs early.

    Parameters
    ----------
    gpu
        Unblock only this GPU: its name in gpulayer node status, its UUID, or a prefix of either.
    """
    done = connection.client().unblock(node, gpu=gpu)
    if json:
        print_json(done)
        return
    left = [f"{block['gpu'] or 'the node'} is {block['text']}" for block in done["blocks"]]
    left += [f"it is still {mark}" for mark in done["marks"] if mark != "blocked"]
    print_line("; ".join([f"{done['name']}: unblocked {gpu or ''}".rstrip(), *left]))


def _blocks_of(state: NodeCareJson, gpu: str | None) -> list[Block]:
    """Return the blocks of one GPU, or of the node itself if `gpu` is None."""
    return [each for each in state["blocks"] if each["gpu"] == gpu]


@Help(
    examples={
        "Start moving the replicas.": "gpulayer node drain gpu2",
        "Wait until the node is empty.": "gpulayer node drain gpu2 --wait",
        "Stop what is still there after 15 minutes.": "gpulayer node drain gpu2 --deadline 15m --wait",
    }
)
def node_drain(
    node: NodeName,
    /,
    *,
    deadline: str | None = None,
    wait: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Move all replicas off a node, and keep it empty until gpulayer node uncordon.

    A notebook or another stateful service stops at once, and stays down until the uncordon. Most other services keep
    running until a replacement is ready. A batch job with a checkpoint moves, and any other runs to its end. The
    output says what happens to each replica.

    Parameters
    ----------
    deadline
        After this long, such as 15m or 0s, stop and queue the remaining replicas. A batch keeps only its checkpoint.
        A job from run or with --workdir may fail instead. Default: an earlier drain's deadline, or none.
    wait
        Return only when the node is empty.
    """
    client = connection.client()
    seconds = parse_duration(deadline, "deadline") if deadline is not None else None
    state = client.drain(node, deadline_seconds=seconds)
    effects = state.get("effects", [])
    for each in effects:
        # The others are listed as remaining.
        if each["effect"] in ("stays_down", "restarts") and not json:
            note(f"{each['name']}.{each['replica']} {each['text']}")
    if deadline is not None and not json and any(each["kind"] == "batch" for each in state["left"]):
        restarting = "--retries, --checkpoint or --preemptible"
        note(f"note: at the deadline, a job from run or with --workdir fails, unless it has {restarting}")
    if wait:
        state = {**_wait_until_empty(client, state), "effects": effects}
    if json:
        print_json(state)
    elif state["left"]:
        print_line(f"{state['name']}: {counted(len(state['left']), 'replica')} remaining")
        for line in why_left(state):
            print_line(f"  {line}")
    else:
        print_line(f"{state['name']}: drained; no replicas remain")
    if not json:
        note_directories(state.get("directories", []))
        note_results(state.get("results", []), state["name"])


@Help(
    examples={
        "Remove a dead node.": "gpulayer node remove gpu2",
        "Do not ask for confirmation.": "gpulayer node remove gpu2 --yes",
        "Remove one whose host was reinstalled.": "gpulayer node remove gpu2 --abandon-replicas",
    }
)
def node_remove(
    node: NodeName,
    /,
    *,
    abandon_replicas: bool = False,
    abandon_files: bool = False,
    yes: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Remove a node that is permanently gone. On a node that is up, use gpulayer leave.

    Parameters
    ----------
    abandon_replicas
        Treat its replicas as lost even though its host is up, for example after a reinstall. Any that still run there
        are never stopped, and may run twice.
    abandon_files
        Give up the files that stateful replicas have there. Those replicas start elsewhere, in empty directories.
    yes
        Do not ask for confirmation.
    """
    client = connection.client()
    if abandon_replicas and not yes:
        left = client.drained(node)["left"]
        names = [f"{each['name']}.{each['replica']}" for each in left]
        if names:
            more = f" and {len(names) - 5} more" if len(names) > 5 else ""
            note(f"abandoning on {node}: {', '.join(names[:5])}{more}")
        confirm(
            f"the replicas of {node} will count as lost; any that still run there are never stopped, and may run twice"
        )
    done = client.remove_node(node, abandon_replicas=abandon_replicas, abandon_files=abandon_files)
    print_json(done) if json else print_line(f"{done['name']}: removed from the cluster")
    note_staying_files(done.get("files", []), f"the host of {done['name']}, in its data directory")


def _wait_until_empty(client: Client, state: NodeCareJson) -> NodeCareJson:
    reported: list[str] = []
    transfers = TransferNews()
    while state["left"]:
        lines = why_left(state)
        if lines != reported:
            reported = lines
            note(
                f"{counted(len(lines), 'replica')} remaining: "
                + "; ".join(lines[:5])
                + (" …" if len(lines) > 5 else "")
            )
        if line := transfers.line((left["name"], reason_sentence(left["waits_for"])) for left in state["left"]):
            note(line)
        time.sleep(POLL_SECONDS)
        state = _poll_drain(client, state["id"])
    return state


def _poll_drain(client: Client, node: str) -> NodeCareJson:
    """Poll the drain, retrying through an election or a daemon restart, because a drain may take hours."""
    lost_at = time.monotonic()
    is_reported = False
    while True:
        try:
            state = client.drained(node)
        except Unreachable as error:
            if time.monotonic() - lost_at > RECONNECT_SECONDS_MAX:
                raise
            if not is_reported and time.monotonic() - lost_at > OUTAGE_REPORTED_AFTER_SECONDS:
                is_reported = True
                note(f"{error.message}; retrying (the drain continues; Ctrl-C stops waiting)")
            time.sleep(POLL_SECONDS)
        else:
            return state


def why_left(state: NodeCareJson) -> list[str]:
    """Describe each remaining replica: `web.0 fits nowhere else: 0 of 1 GPU free on n2`."""
    by_utc = state["stops_at_utc"]
    until = format_time(by_utc, seen_from_utc=time.time()) if by_utc is not None else ""
    return [f"{left['name']}.{left['replica']} {_why_left(left, until)}" for left in state["left"]]


def _why_left(left: RemainingReplica, until: str) -> str:
    waits_for = left["waits_for"]
    if waits_for is not None and waits_for["code"] == DRAINING.code:
        return f"is draining: {reason_sentence(waits_for)}"
    if waits_for is not None and waits_for["code"] == CHECKPOINT_UNAVAILABLE.code:
        return "has stopped, and its checkpoint is being copied to another node"
    if waits_for is not None and waits_for["code"] == SAVING.code:
        return "is saving its checkpoint"
    if left["stopping"]:
        return "is stopping"
    if waits_for is not None and waits_for["code"] == QUEUED.code:
        return reason_sentence(waits_for)  # its replacement has been placed
    if waits_for is not None:
        return f"fits nowhere else: {reason_sentence(waits_for)}"
    if left["kind"] == "service":
        return "is moving"
    if not until:
        return "runs to its end"
    return f"runs to its end or until {until}, when it is stopped"
