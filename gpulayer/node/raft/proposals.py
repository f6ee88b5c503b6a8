"""Track commands on their way into the Raft log, and turn their outcomes into errors."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import (
    Command,
    ForgetJobs,
    KeepCopy,
    MarkLost,
    Reconcile,
    RemoveNode,
    ReplicaAccepted,
    ReplicaEnded,
    ReplicaRefused,
    ReplicaReleased,
    RevokeToken,
    StopDrained,
    StopJob,
)
from gpulayer.core.replicated_state import (
    Decided,
    NotDecided,
)
from gpulayer.model import errors
from gpulayer.model.errors import BY_CODE, GpulayerError, InvalidRequest, NotFound, Refused

# Commands that are accepted on a full disk too: with them people and nodes get rid of what fills it.
ENDING = (
    StopJob,
    ReplicaEnded,
    ReplicaReleased,
    ReplicaRefused,
    ReplicaAccepted,
    MarkLost,
    Reconcile,
    KeepCopy,
    StopDrained,
    RemoveNode,
    ForgetJobs,
    RevokeToken,
)
# An election takes one second, and what an old leader has left is decided by the next one at once.
DECIDED_SECONDS_MAX = 10.0


@dataclass(slots=True, eq=False)
class Proposal:
    """A command on its way into the log."""

    command: Command
    _done: trio.Event = field(default_factory=trio.Event)
    _answer: Accepted | GpulayerError | None = None

    def resolve(self, answer: Accepted | GpulayerError) -> None:
        self._answer = answer
        self._done.set()

    async def wait(self) -> Accepted:
        """The answer, or its error; NotKnown where there is none in time. A caller that is cancelled loses the answer,
        not the commit."""
        with trio.move_on_after(DECIDED_SECONDS_MAX):
            await self._done.wait()
        if self._answer is None:
            raise NotKnown(
                f"no majority of the voters has answered for {DECIDED_SECONDS_MAX:g} s",
                hint="it may still be done; look before you ask again. gpulayer cluster status shows who is missing",
            )
        if isinstance(self._answer, GpulayerError):
            raise self._answer
        return self._answer


class NotKnown(errors.Unreachable):
    """It was asked for, and may be done or not."""

    default_code = "no_answer"


class NotLeader(errors.Unreachable):
    """This node cannot commit anything; nothing was done."""

    default_code = "no_leader"


class PendingProposals:
    """The proposals that wait for a result, by request id."""

    def __init__(self) -> None:
        self._waiting: dict[int, Proposal] = {}
        self._id = 0

    def next_id(self) -> int:
        self._id += 1
        return self._id

    def add(self, proposal: Proposal) -> int:
        self._waiting[self.next_id()] = proposal
        return self._id

    def resolve(self, outcome: Decided | NotDecided) -> None:
        proposal = self._waiting.pop(outcome.id, None)
        if proposal is None:
            return
        if isinstance(outcome, NotDecided):
            proposal.resolve(_not_decided(outcome))
        else:
            proposal.resolve(error_of(outcome.result) if isinstance(outcome.result, Rejected) else outcome.result)

    def fail_all(self, error: GpulayerError) -> None:
        waiting, self._waiting = self._waiting, {}
        for proposal in waiting.values():
            proposal.resolve(type(error)(error.message, hint=error.hint, code=error.code))


def _not_decided(answer: NotDecided) -> GpulayerError:
    match answer.code:
        case "unknown":
            return NotKnown(answer.text, hint="look whether it is done before you ask again")
        case "refused":
            return Refused(answer.text, hint="try again later")
        case "too_much":
            return NotLeader(answer.text, hint="try again in a moment", code="busy")
        case _:
            return NotLeader(answer.text, hint="ask again")


def error_of(rejected: Rejected) -> GpulayerError:
    kinds = {"not_found": NotFound, "invalid_request": InvalidRequest}
    kind = kinds.get(rejected.code, BY_CODE.get(rejected.code, Refused))
    return kind(rejected.message, hint=rejected.hint, code=rejected.code)
