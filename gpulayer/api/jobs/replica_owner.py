"""Query the node that runs or ran a replica for its output, history and sandbox.

An unreachable node becomes a note in the result and does not fail the request.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated, NamedTuple

import trio
from msgspec import Meta, Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.logs.tail import last_outputs
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.jobs.replicas.replica import SandboxState
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id, revision_in

# A user is waiting for the status.
STATUS_SECONDS_MAX = 2.0
ROOTS_MAX = 4096


_threads = trio.CapacityLimiter(4)


class AttemptDetails(Struct, frozen=True, kw_only=True):
    """A node's report about one attempt."""

    sandbox: str | None = None
    sandbox_state: SandboxState | None = None
    history: tuple[tuple[float, str], ...] = ()
    lines: tuple[str, ...] = ()
    check: CheckStatus | None = None
    missing: str = ""
    """Why the other fields are empty."""


class KeptLog(NamedTuple):
    """The node that still has a log, and the revision that wrote it (None if unknown)."""

    node: NodeId
    revision: int | None


class ReplicaOwners:
    """Queries other nodes, and caches their sandbox directories."""

    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._roots: dict[tuple[NodeId, int], str] = {}
        """The prefix of sandbox paths, by node and epoch."""

    async def sandboxes(self, wanted: Mapping[AttemptId, NodeId]) -> dict[AttemptId, str | None]:
        """Return each attempt's sandbox path on its node, or None if the node is unreachable."""
        others = {each: owner for each, owner in wanted.items() if owner != self._node.node_id}
        # One attempt per node reveals the prefix for all.
        one_of = {owner: each for each, owner in others.items()}
        if first := {owner: each for owner, each in one_of.items() if self._root(owner) is None}:
            await self.details({each: (owner, None) for owner, each in first.items()})
        roots = {owner: self._root(owner) for owner in one_of}  # each builds the table of nodes
        found: dict[AttemptId, str | None] = {
            each: str(self._node.replicas.supervisor.sandbox_path(each)) for each in wanted.keys() - others.keys()
        }
        for each, owner in others.items():
            root = roots[owner]
            found[each] = None if root is None else f"{root}{each}"
        return found

    async def details(self, wanted: Mapping[AttemptId, tuple[NodeId, int | None]]) -> dict[AttemptId, AttemptDetails]:
        """Return details by attempt. `wanted` gives each attempt's node, and the run whose output is needed, if any."""
        by_owner = defaultdict[NodeId, list[tuple[str, int | None]]](list)
        for attempt, (owner, run) in wanted.items():
            by_owner[owner].append((str(attempt), run))
        answers = await attempt_details.on_each(self._node, by_owner)
        for owner, details in answers.found.items():
            name, _ = by_owner[owner][0]
            if sandbox := details[name].sandbox:
                self._note_root(owner, sandbox.removesuffix(name))
        failures = {owner: self.describe_failure(owner, error) for owner, error in answers.errors.items()}
        return {
            attempt: AttemptDetails(missing=failures[owner])
            if owner in failures
            else answers.found[owner][str(attempt)]
            for attempt, (owner, _) in wanted.items()
        }

    async def kept(self, wanted: Mapping[NodeId, Sequence[AttemptId]]) -> tuple[dict[AttemptId, KeptLog], set[NodeId]]:
        """Return the attempts whose logs still exist, with their nodes, and the nodes that responded."""
        names = {owner: [str(each) for each in attempts] for owner, attempts in wanted.items()}
        # The reader of the newest attempt's log is told why a node has not responded.
        responded = (await kept_logs.on_each(self._node, names)).found
        found = {
            attempt_named(name): KeptLog(owner, revision)
            for owner, revisions in responded.items()
            for name, revision in revisions.items()
        }
        return found, set(responded)

    def name_of(self, owner: NodeId) -> str:
        seen = self._node.peers.table().nodes.get(owner)
        return seen.name if seen is not None and seen.name else str(owner)

    def describe_failure(self, owner: NodeId, error: GpulayerError) -> str:
        return f"cannot reach {self.name_of(owner)}: {error.message}"

    def _root(self, owner: NodeId) -> str | None:
        return self._roots.get((owner, self._epoch(owner)))

    def _note_root(self, owner: NodeId, root: str) -> None:
        if len(self._roots) >= ROOTS_MAX:
            del self._roots[next(iter(self._roots))]  # the oldest
        self._roots[owner, self._epoch(owner)] = root

    def _epoch(self, owner: NodeId) -> int:
        seen = self._node.peers.table().nodes.get(owner)
        return seen.epoch if seen is not None else 0


@urgent_call("attempts", seconds=STATUS_SECONDS_MAX)
async def attempt_details(
    node: NodeFacade, asked: Annotated[list[tuple[str, int | None]], Meta(max_length=REPLICAS_MAX)]
) -> dict[str, AttemptDetails]:
    """Describe some attempts. Each is named with the run whose last output is needed, if any."""
    supervisor = node.replicas.supervisor
    runs = {attempt_named(name): run for name, run in asked}
    logs_of = {each: (supervisor.log_dir(each), run) for each, run in runs.items() if run is not None}
    lines: dict[AttemptId, list[str]] = {}
    if logs_of:
        # A hung disk must not block the daemon. The thread is abandoned if the client disconnects.
        lines = await trio.to_thread.run_sync(partial(last_outputs, logs_of), limiter=_threads, abandon_on_cancel=True)
    return {
        str(each): AttemptDetails(
            sandbox=str(supervisor.sandbox_path(each)),
            sandbox_state=supervisor.sandbox_state(each),
            history=tuple((round(ago, 3), text) for ago, text in node.replicas.history(each)),
            lines=tuple(lines.get(each, ())),
            check=supervisor.check_status(each),
        )
        for each in runs
    }


@urgent_call("kept", seconds=STATUS_SECONDS_MAX, response_key="kept")
async def kept_logs(
    node: NodeFacade, names: Annotated[list[str], Meta(max_length=REPLICAS_MAX)]
) -> dict[str, int | None]:
    """Return the revision that wrote the log of each of these attempts, for those whose log is on this node."""
    places = {name: node.replicas.supervisor.log_dir(attempt_named(name)) for name in names}

    def read() -> dict[str, int | None]:
        return {name: revision_in(path.parent) for name, path in places.items() if path.is_dir()}

    return await trio.to_thread.run_sync(read, limiter=_threads, abandon_on_cancel=True)


def attempt_named(name: str) -> AttemptId:
    """Parse a name from a peer, which becomes part of a path."""
    if (attempt := attempt_id(name)) is None:
        raise InvalidRequest("malformed peer request: not an attempt", hint="upgrade the older node")
    return attempt
