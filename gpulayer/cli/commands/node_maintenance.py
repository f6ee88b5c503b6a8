"""gpulayer node cordon, uncordon, block, unblock, drain, remove."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Annotated, Any

from cyclopts import Parameter

from gpulayer.cli.commands.recovery import ask_first
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.render import clean, counted, note, reason_sentence, say, say_json
from gpulayer.client.stream import OUTAGE_REPORTED_AFTER_SECONDS, RECONNECT_SECONDS_MAX
from gpulayer.client.sync import Client
from gpulayer.model.errors import InvalidRequest, Unreachable
from gpulayer.model.node import BLOCK_SECONDS_MAX
from gpulayer.model.units import format_duration, format_moment, parse_duration

LOOKS_SECONDS = 0.5


def node_cordon(node: str, /, *, json: bool = False, connection: Connection = LOCAL) -> None:
    """Place nothing new on a node. What is there stays; gpulayer node uncordon ends it.

    Parameters
    ----------
    node
        A name, an id, or an unambiguous beginning of one.
    json
        One JSON document.
    """
    done = connection.client().cordon(node)
    say_json(done) if json else say(f"{done['name']}: nothing new is placed on it")


def node_uncordon(node: str, /, *, json: bool = False, connection: Connection = LOCAL) -> None:
    """Place on a node again, and end its drain: what has not moved yet stays.

    Parameters
    ----------
    node
        A name, an id, or an unambiguous beginning of one.
    json
        One JSON document.
    """
    done = connection.client().uncordon(node)
    if json:
        say_json(done)
    else:
        blocked = _blocks_of(done, None)
        say(f"{done['name']}: {blocked[0]['text'] if blocked else 'it is placed on again'}")


def node_block(
    node: str,
    /,
    *,
    gpu: str | None = None,
    lasts: Annotated[str, Parameter(name="--for")] = "24h",
    reason: str = "",
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Place nothing new on a node, or on one GPU of it, for a time. What runs there stays.

    Parameters
    ----------
    node
        A name, an id, or an unambiguous beginning of one; or JOB.N, the node on which that replica runs or ran last.
    gpu
        Only this GPU of it, as gpulayer node status names it, or its UUID, or the beginning of one of these.
    lasts
        How long, e.g. 15m or 7d; 30d at most.
    reason
        What others are to know, and see wherever something waits for it.
    json
        One JSON document.
    """
    seconds = parse_duration(lasts, "--for")
    if not 1.0 <= seconds <= BLOCK_SECONDS_MAX:
        raise InvalidRequest(
            f"--for: {lasts} is not between 1s and {format_duration(BLOCK_SECONDS_MAX)}",
            hint="gpulayer node cordon lasts until it is taken back",
        )
    done = connection.client().block(node, gpu=gpu, lasts_seconds=seconds, reason=reason)
    if json:
        say_json(done)
        return
    for block in _blocks_of(done, done["gpu"]):
        say(f"{done['name']}{' ' + block['gpu'] if block['gpu'] else ''}: {clean(block['text'])}")


def node_unblock(node: str, /, *, gpu: str | None = None, json: bool = False, connection: Connection = LOCAL) -> None:
    """Place on a node again before its block is over: on it and all of its GPUs.

    Parameters
    ----------
    node
        A name, an id, or an unambiguous beginning of one.
    gpu
        Only this GPU of it, as gpulayer node status names it, or its UUID, or the beginning of one of these.
    json
        One JSON document.
    """
    done = connection.client().unblock(node, gpu=gpu)
    if json:
        say_json(done)
        return
    left = [f"{block['gpu'] or 'the node'} is {clean(block['text'])}" for block in done["blocks"]]
    left += [f"it is {mark}" for mark in done["marks"] if mark != "blocked"]
    what = gpu or "it"
    say(f"{done['name']}: {what} is not blocked any more" + (f"; {'; '.join(left)}" if left else ""))


def _blocks_of(state: Mapping[str, Any], gpu: str | None) -> list[Mapping[str, Any]]:
    """Of the node itself, or of this GPU."""
    return [each for each in state["blocks"] if each["gpu"] == gpu]


def node_drain(
    node: str,
    /,
    *,
    deadline: str | None = None,
    wait: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Take everything off a node: each service is ready elsewhere before it is stopped there; a batch runs to its end.

    What has no other place stays, and it is said what it waits for. The node stays empty until gpulayer node uncordon.

    Parameters
    ----------
    node
        A name, an id, or an unambiguous beginning of one.
    deadline
        After this long, e.g. 15m or 0s, what is still there is stopped, and waits for a place, where a batch begins
        anew (default: it stays, or as an earlier drain has said).
    wait
        Return when nothing of it runs there any more.
    json
        One JSON document: what is left there.
    """
    client = connection.client()
    seconds = parse_duration(deadline, "deadline") if deadline is not None else None
    state = client.drain(node, deadline_seconds=seconds)
    if wait:
        state = _wait_until_empty(client, state)
    if json:
        say_json(state)
    elif state["left"]:
        say(f"{state['name']}: {counted(len(state['left']), 'replica')} left there")
        for line in why_left(state):
            say(f"  {line}")
    else:
        say(f"{state['name']}: nothing is left there")


def node_remove(
    node: str,
    /,
    *,
    abandon_replicas: bool = False,
    yes: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Forget a node that is gone for good. One that is there leaves by itself: gpulayer leave.

    Parameters
    ----------
    node
        A name, an id, or an unambiguous beginning of one.
    abandon_replicas
        Nothing of it runs any more, though its host is up: it was set up anew. What it had counts as lost, and is
        placed again or ends. What runs there all the same is ended by nobody, and may run twice.
    yes
        Do not ask.
    json
        One JSON document.
    """
    client = connection.client()
    if abandon_replicas and not yes:
        left = client.drained(node)["left"]
        names = [f"{each['name']}.{each['replica']}" for each in left]
        if names:
            note(f"given up with {node}: " + ", ".join(names[:5]) + (f" and {len(names) - 5} more" * (len(names) > 5)))
        ask_first(f"what {node} had counts as lost; if it runs there still nobody ends it, and it may run twice")
    done = client.remove_node(node, abandon_replicas=abandon_replicas)
    say_json(done) if json else say(f"{done['name']}: it is no longer of the cluster")


def _wait_until_empty(client: Client, state: Mapping[str, Any]) -> dict[str, Any]:
    told: list[str] = []
    while state["left"]:
        lines = why_left(state)
        if lines != told:
            told = lines
            note(f"{counted(len(lines), 'replica')} left: " + "; ".join(lines[:5]) + (" …" if len(lines) > 5 else ""))
        time.sleep(LOOKS_SECONDS)
        state = _look_again(client, state["id"])
    return dict(state)


def _look_again(client: Client, node: str) -> Mapping[str, Any]:
    """Also through an election or a restart of the daemon that is asked: a drain may take hours."""
    lost_at = time.monotonic()
    is_told = False
    while True:
        try:
            state = client.drained(node)
        except Unreachable as error:
            if time.monotonic() - lost_at > RECONNECT_SECONDS_MAX:
                raise
            if not is_told and time.monotonic() - lost_at > OUTAGE_REPORTED_AFTER_SECONDS:
                is_told = True
                note(f"{clean(error.message)}; waiting for it to be over (the drain goes on; Ctrl-C leaves it)")
            time.sleep(LOOKS_SECONDS)
        else:
            return state


def why_left(state: Mapping[str, Any]) -> list[str]:
    """For each replica that is there still what becomes of it: `web.0 has no other place: 0 of 1 GPU free on n2`."""
    by_utc = state["stops_at_utc"]
    until = format_moment(by_utc, seen_from_utc=time.time()) if by_utc is not None else ""
    return [f"{left['name']}.{left['replica']} {_why_left(left, until)}" for left in state["left"]]


def _why_left(left: Mapping[str, Any], until: str) -> str:
    waits_for = left["waits_for"]
    if left["stopping"]:
        return "is being stopped"
    if waits_for is not None and waits_for["code"] == "queued":
        return reason_sentence(waits_for)  # it has a place
    if waits_for is not None:
        return f"has no other place: {reason_sentence(waits_for)}"
    if left["kind"] == "service":
        return "is on its way"
    if not until:
        return "runs to its end"
    return f"runs to its end, or until {until}: then it is stopped, and begins anew, elsewhere or later"
