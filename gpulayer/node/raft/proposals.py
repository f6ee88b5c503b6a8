"""Track commands on their way into the Raft log, and turn their outcomes into errors."""

from dataclasses import dataclass, field

import trio

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted, Rejected, error_of
from gpulayer.core.replicated_state import Decided, NotDecided
from gpulayer.model import errors
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.serving.histogram import Recorder

# Commands that are accepted on a nearly full disk, because they help to free it.
ENDING = (
    cmd.StopJob,
    cmd.StopJobs,
    cmd.ReplicaEnded,
    cmd.ReplicaReleased,
    cmd.ReplicaRefused,
    cmd.ReplicaAccepted,
    cmd.ImagePulled,
    cmd.ReplicaPrepared,
    cmd.CheckpointCopied,
    cmd.FilesFound,
    cmd.FilesArrived,
    cmd.WarnJob,
    cmd.NoteShutdown,
    cmd.RefundDowntime,  # it must precede the ends of the attempts
    cmd.MarkLost,
    cmd.Reconcile,
    cmd.KeepInstance,
    cmd.StopDrained,
    cmd.RemoveNode,
    cmd.ForgetJobs,
    cmd.KeepResults,
    cmd.RemoveResults,
    cmd.SetRetention,
    cmd.EndProtection,
    cmd.NoteLeftFiles,
    cmd.ReleaseLeftFiles,
    cmd.NoteDirectories,
    cmd.EndRestoreWait,
    cmd.RevokeToken,
    cmd.AnnounceDisk,
    cmd.NoticesDelivered,
)
# An election takes a second, and the new leader settles pending entries at once.
DECIDED_SECONDS_MAX = 10.0
RETRY_HINT = "the request may still commit; check its result before retrying"


@dataclass(slots=True, eq=False)
class Proposal:
    """A command that waits to be committed."""

    command: cmd.Command
    proposed_at: float | None = None
    """None for a read or a configuration change."""
    _done: trio.Event = field(default_factory=trio.Event)
    _answer: Accepted | GpulayerError | None = None

    def resolve(self, answer: Accepted | GpulayerError) -> None:
        self._answer = answer
        self._done.set()

    async def wait(self) -> Accepted:
        """Return the result or raise its error; OutcomeUnknown on timeout. Cancelling does not withdraw the command."""
        with trio.move_on_after(DECIDED_SECONDS_MAX):
            await self._done.wait()
        if self._answer is None:
            raise OutcomeUnknown(
                f"no quorum of voters has responded for {DECIDED_SECONDS_MAX:g} s",
                hint=f"{RETRY_HINT} (gpulayer cluster status shows the missing voters)",
            )
        if isinstance(self._answer, GpulayerError):
            raise self._answer
        return self._answer


class OutcomeUnknown(errors.Unreachable):
    """The request may or may not commit."""

    default_code = "no_answer"


class NotLeader(errors.Unreachable):
    """This node cannot commit the request, and nothing was changed."""

    default_code = "no_leader"


class PendingProposals:
    """The proposals that wait for a result, by request id."""

    def __init__(self, durations: Recorder) -> None:
        """`durations` receives the time that each command took until it was decided."""
        self._durations = durations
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
            if proposal.proposed_at is not None:
                self._durations.observe(trio.current_time() - proposal.proposed_at)
            proposal.resolve(error_of(outcome.result) if isinstance(outcome.result, Rejected) else outcome.result)

    def fail_all(self, error: GpulayerError) -> None:
        waiting = self._waiting
        self._waiting = {}
        for proposal in waiting.values():
            proposal.resolve(type(error)(error.message, hint=error.hint, code=error.code))


def _not_decided(answer: NotDecided) -> GpulayerError:
    match answer.code:
        case "unknown":
            return OutcomeUnknown(answer.text, hint=RETRY_HINT)
        case "refused":
            return Refused(answer.text, hint="retry later")
        case "too_much":
            return NotLeader(answer.text, hint="retry in a moment", code="busy")
        case _:
            return NotLeader(answer.text, hint="retry the request")
