"""Declare the reasons that come from the state of a replica's node."""

from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind, Situation, codes_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import WHEN_HOST_IS_BACK
from gpulayer.model.units import format_duration, format_time

TITLE = "Nodes"
_WHEN_LEADER_RESPONDS = "starts when its node has reached the leader"


def _end_of_outage(replica: Situation) -> str:
    limit = format_time(replica.retry_at_utc, seen_from_utc=replica.now_utc)
    return f"ends as lost unless its node returns before {limit}"


def _when_node_is_back(replica: Situation) -> str:
    return f"starts again with its files when {replica.node} is back"


NODE_SUSPECT = ReasonKind(
    code="node_suspect",
    headline="Its node is slow to respond",
    meaning="The replica's node missed a probe; the endpoint stays listed.",
    states=("assigned", "warning"),
    hint=NO_ACTION,
)

NODE_UNSUPERVISED = ReasonKind(
    code="node_unsupervised",
    headline="Its node's daemon is down",
    meaning="The node's daemon is down, so the replica is not restarted if it crashes.",
    states=("assigned", "unready", "warning"),
    hint="the replica keeps running; check `journalctl -u gpulayer` on the node and restart its daemon",
    needs_admin=True,
)

NODE_SILENT = ReasonKind(
    code="node_silent",
    headline="Its node does not respond",
    meaning="The replica's node does not respond at all.",
    states=("assigned", "unready", "warning"),
    hint="check the node's host and network; its replicas are rescheduled only once it is declared lost",
    needs_admin=True,
)

NODE_UNREACHABLE = ReasonKind(
    code="node_unreachable",
    headline="Its node cannot be reached",
    meaning="A batch job's node cannot be reached. The cluster waits, because the job may still be running there.",
    states=("unready", "warning"),
    hint=(
        "check the node's host and network: the replica goes on if the node returns; `gpulayer job cancel JOB` ends it"
    ),
    next_steps={"unready": _end_of_outage},
)


def node_unreachable(node: str) -> Reason:
    return NODE_UNREACHABLE.reason(f"{node} is unreachable; the replica may still be running there")


NODE_LOST = ReasonKind(
    code="node_lost",
    headline="Its node was lost",
    meaning="The replica's node was lost, and `--retry-max-attempts` is used up.",
    states=("stopping", "ended"),
    hint="check the host and its daemon; use --retry-max-attempts to reschedule after a node loss",
)

NODE_SHUT_DOWN = ReasonKind(
    code="node_shut_down",
    headline="Its node is switched off",
    meaning="The replica [waits for the host](reference/lost-hosts.md#a-reboot) that has its files.",
    states=("unready",),
    hint="switch the host on",
    next_steps={"unready": _when_node_is_back},
)


def node_shut_down(node: str, *, how: str, wait_seconds: float) -> Reason:
    """`how` continues `the node was`."""
    return NODE_SHUT_DOWN.reason(
        f"waits up to {format_duration(wait_seconds)} for {node}, which has its files and was {how}",
        hint=(
            f"switch on {node}; to start elsewhere without the files, run `gpulayer node drain {node}`, "
            "and uncordon it when it is back"
        ),
    )


SHUTDOWN = ReasonKind(
    code="shutdown",
    headline="Its node is shutting down",
    meaning="The replica is stopping, because its host shuts down.",
    states=("stopping",),
    hint="a service starts again after the boot, and a job with --checkpoint resumes",
)

NODE_DRAINED = ReasonKind(
    code="node_drained",
    headline="Its node is under maintenance",
    meaning="A drain's deadline stopped the replica.",
    states=("waiting", "unready", "stopping", "ended", "job"),
    hint="a batch job starts over on another node; `gpulayer node uncordon NODE` reopens this one",
    next_steps={"waiting": WHEN_HOST_IS_BACK, "unready": WHEN_HOST_IS_BACK},
)


def awaits_end_of_maintenance(host: str, *, hint: str) -> Reason:
    return NODE_DRAINED.reason(f"waits for the end of the maintenance of {host}, which has its files", hint=hint)


ADDRESS_LOST = ReasonKind(
    code="address_lost",
    headline="Its node has lost its address",
    meaning="The replica's host no longer has the node's advertised address.",
    states=("unready",),
    hint="if bind or advertise names the old address, change that and restart the daemon; else wait",
    needs_admin=True,
    next_steps={"unready": "listed again when its node has an address"},
)


def address_lost(node: str, address: str) -> Reason:
    return ADDRESS_LOST.reason(
        f"the host of {node} no longer has its advertised address {address}",
        hint=(
            f"check the host's network; {node} takes a new address by itself, but one on another interface only with "
            "--advertise; if bind or advertise names the old address, change that and restart the daemon"
        ),
    )


NO_CURRENT_ORDERS = ReasonKind(
    code="no_current_orders",
    headline="Its node is waiting for the leader",
    meaning=(
        "The replica's node has not reached the leader since the node restarted, or for as long as the job's "
        "`--stop-after`."
    ),
    states=("assigned", "starting", "backing_off", "stopping"),
    hint="if the leader stays unreachable, check `gpulayer status` and the node's log",
    needs_admin=True,
    next_steps={"assigned": _WHEN_LEADER_RESPONDS, "starting": _WHEN_LEADER_RESPONDS},
)

# The warnings of a replica that cannot be stopped or killed, because its node's daemon does not respond.
NODE_AWAY_REASONS = codes_of(NODE_UNSUPERVISED, NODE_SILENT)
