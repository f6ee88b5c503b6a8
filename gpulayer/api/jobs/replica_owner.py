"""Query the node that runs or ran a replica for its output, history and sandbox.

An unreachable node becomes a note in the result and does not fail the request.
"""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.to_leader import ask_node
from gpulayer.api.logs.tail import last_outputs
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import SandboxState
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.runtime.process.sandbox.sandboxes import revision_in
from gpulayer.wire.api.fields import Json, dump
from gpulayer.wire.peer.messages import RequestHead

# Served by api/nodes/internal.py.
LOCAL_PREFIX = "/v1/local/"
ATTEMPTS_PATH = LOCAL_PREFIX + "attempts"
KEPT_PATH = LOCAL_PREFIX + "kept"
LOGS_PATH = LOCAL_PREFIX + "logs"

# A user is waiting for the status.
STATUS_SECONDS_MAX = 2.0
# A suspect node is probably down, so a user waits only this long for it.
SUSPECT_SECONDS_MAX = 0.4
NODES_AT_A_TIME_MAX = 32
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
        by_owner: dict[NodeId, dict[AttemptId, int | None]] = {}
        for attempt, (owner, run) in wanted.items():
            by_owner.setdefault(owner, {})[attempt] = run
        found: dict[AttemptId, AttemptDetails] = {}
        limit = trio.CapacityLimiter(NODES_AT_A_TIME_MAX)

        async def ask(owner: NodeId, of: dict[AttemptId, int | None]) -> None:
            async with limit:
                found.update(await self._details(owner, of))

        async with trio.open_nursery() as nursery:
            for owner, of in sorted(by_owner.items()):
                nursery.start_soon(ask, owner, of)
        return found

    async def kept(self, wanted: Mapping[NodeId, Sequence[AttemptId]]) -> tuple[dict[AttemptId, KeptLog], set[NodeId]]:
        """Return the attempts whose logs still exist, with their nodes, and the nodes that responded."""
        found: dict[AttemptId, KeptLog] = {}
        responded: set[NodeId] = set()
        limit = trio.CapacityLimiter(NODES_AT_A_TIME_MAX)

        async def ask(owner: NodeId, attempts: Sequence[AttemptId]) -> None:
            async with limit:
                revisions = await self._kept(owner, attempts)
            if revisions is not None:
                responded.add(owner)
                found.update({attempt: KeptLog(owner, revision) for attempt, revision in revisions.items()})

        async with trio.open_nursery() as nursery:
            for owner, attempts in sorted(wanted.items()):
                nursery.start_soon(ask, owner, attempts)
        return found, responded

    async def _details(self, owner: NodeId, of: Mapping[AttemptId, int | None]) -> dict[AttemptId, AttemptDetails]:
        if owner == self._node.node_id:
            return await self._own_details(of)
        try:
            answer = await self.ask(
                owner, ATTEMPTS_PATH, [[str(each), run] for each, run in of.items()], STATUS_SECONDS_MAX
            )
            found = {each: _details_from(answer.get(str(each))) for each in of}
        except GpulayerError as error:
            return {each: AttemptDetails(missing=self.describe_failure(owner, error)) for each in of}
        for attempt, details in found.items():
            if details.sandbox:
                self._note_root(owner, attempt, details.sandbox)
                break  # all have the same prefix
        return found

    async def _own_details(self, of: Mapping[AttemptId, int | None]) -> dict[AttemptId, AttemptDetails]:
        node = self._node
        logs_of = {each: (node.replicas.supervisor.log_dir(each), run) for each, run in of.items() if run is not None}
        lines: dict[AttemptId, list[str]] = {}
        if logs_of:
            # A hung disk must not block the daemon. The thread is abandoned if the client disconnects.
            lines = await trio.to_thread.run_sync(
                partial(last_outputs, logs_of), limiter=_threads, abandon_on_cancel=True
            )
        return {
            each: AttemptDetails(
                sandbox=str(node.replicas.supervisor.sandbox_path(each)),
                sandbox_state=node.replicas.supervisor.sandbox_state(each),
                history=tuple(node.replicas.history(each)),
                lines=tuple(lines.get(each, ())),
                check=node.replicas.supervisor.check_status(each),
            )
            for each in of
        }

    async def _kept(self, owner: NodeId, attempts: Sequence[AttemptId]) -> Mapping[AttemptId, int | None] | None:
        if owner == self._node.node_id:
            places = {each: self._node.replicas.supervisor.log_dir(each) for each in attempts}
            return await trio.to_thread.run_sync(
                partial(revisions_kept, places), limiter=_threads, abandon_on_cancel=True
            )
        try:
            answer = await self.ask(owner, KEPT_PATH, [str(each) for each in attempts], STATUS_SECONDS_MAX)
        except GpulayerError:
            return None  # the reader of the newest attempt's log is told why
        kept = answer.get("kept")
        return {each: kept[str(each)] for each in attempts if isinstance(kept, dict) and str(each) in kept}

    async def ask(self, owner: NodeId, path: str, of: object, seconds: float, *, is_patient: bool = False) -> Json:
        """Send a peer request and return its response.

        Raises Unreachable on a timeout, and unless `is_patient`, soon after the node becomes suspect.
        """
        self._check_there(owner)
        head = RequestHead(
            method="POST",
            path=path,
            query="",
            headers=(("content-type", "application/json"),),
            role="node",
            body=dump({"of": of}),
        )
        result: bytes | GpulayerError = Unreachable(f"no response within {seconds:g}s", hint="see its daemon's log")

        async def give_up_if_suspect() -> None:
            nonlocal result
            while True:
                await trio.sleep(SUSPECT_SECONDS_MAX)
                seen = self._node.peers.table().nodes.get(owner)
                if seen is not None and seen.state != "alive":
                    result = Unreachable(f"it is {seen.state_text}", hint="see gpulayer node list")
                    nursery.cancel_scope.cancel()

        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                if not is_patient:
                    nursery.start_soon(give_up_if_suspect)
                try:
                    result = await ask_node(self._node.peers, owner, head)
                except GpulayerError as error:
                    result = error  # raised below, outside the nursery's exception group
                nursery.cancel_scope.cancel()
        if isinstance(result, GpulayerError):
            raise result
        found: Any = json.loads(result)
        if not isinstance(found, dict):
            raise Unreachable("its response is malformed", hint="upgrade the older node")
        return found

    def _check_there(self, owner: NodeId) -> None:
        """Raise Unreachable at once if the node is known to be down."""
        seen = self._node.peers.table().nodes.get(owner)
        if seen is None:
            raise Unreachable("it is no longer a member of the cluster", hint="gpulayer node list shows the nodes")
        if seen.state not in ("alive", "suspect"):
            why = "it has left" if seen.state == "left" else f"it is {seen.state_text}"
            raise Unreachable(why, hint="see gpulayer node list")

    def name_of(self, owner: NodeId) -> str:
        seen = self._node.peers.table().nodes.get(owner)
        return seen.name if seen is not None and seen.name else str(owner)

    def describe_failure(self, owner: NodeId, error: GpulayerError) -> str:
        return f"cannot reach {self.name_of(owner)}: {error.message}"

    def _root(self, owner: NodeId) -> str | None:
        return self._roots.get((owner, self._epoch(owner)))

    def _note_root(self, owner: NodeId, attempt: AttemptId, sandbox: str) -> None:
        if len(self._roots) >= ROOTS_MAX:
            del self._roots[next(iter(self._roots))]  # the oldest
        self._roots[owner, self._epoch(owner)] = sandbox.removesuffix(str(attempt))

    def _epoch(self, owner: NodeId) -> int:
        seen = self._node.peers.table().nodes.get(owner)
        return seen.epoch if seen is not None else 0


def _details_from(answer: Any) -> AttemptDetails:
    try:
        return AttemptDetails(
            sandbox=str(answer["sandbox"]),
            sandbox_state=msgspec.convert(answer.get("sandbox_state"), SandboxState | None),
            history=tuple((float(ago), str(text)) for ago, text in answer["history"]),
            lines=tuple(str(line) for line in answer["lines"]),
            check=msgspec.convert(answer.get("check"), CheckStatus | None),
        )
    except (LookupError, TypeError, ValueError) as error:
        raise Unreachable("its response is malformed", hint="upgrade the older node") from error


def revisions_kept[T](places: Mapping[T, Path]) -> dict[T, int | None]:
    """Return the revision that wrote each of these logs, for those that exist."""
    return {each: revision_in(path.parent) for each, path in places.items() if path.is_dir()}
