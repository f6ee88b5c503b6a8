"""Simulate clients that submit, cancel and read jobs, and record their history for the linearizability check."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.commands import Command, StopJob
from gpulayer.core.consensus.messages import ReadWanted
from gpulayer.core.replicated_state import CommandWanted, Decided, NotDecided, ReplicatedStateEvent
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import batch, submit
from tests.sim.linearizability import Operation
from tests.sim.machines import command
from tests.sim.raft_cluster import LogOf, Together

CALL_SECONDS_MAX = 10.0
PAUSE_SECONDS = 0.3
WORK_SECONDS = (0.1, 1.0, 10.0)
GONE = Reason(code="cancelled", text="cancelled")
PHASES = {None: "live", "succeeded": "ended", "failed": "ended", "cancelled": "cancelled", "lost": "ended"}


class Clients:
    """A set of clients that run until `is_over`."""

    def __init__(self, together: Together, count: int) -> None:
        self.together = together
        self.is_over = False
        self.history: list[Operation] = []
        self.jobs: dict[str, str] = {}
        """The job id for each acknowledged idempotency key."""
        for number in range(count):
            client = Client(self, number)
            together.timeline.after(1.0 + number * 0.01, client.act)


class Client:
    """Sends one request at a time to a random host, which forwards it as a daemon would."""

    def __init__(self, clients: Clients, number: int) -> None:
        self.clients, self.together, self.number = clients, clients.together, number
        self.random = self.together.stream(f"client {number}")
        self.count = 0

    def act(self) -> None:
        if self.clients.is_over:
            return
        known = list(self.clients.jobs.items())
        chance = self.random.random()
        if chance < 0.15 or not known:
            self.count += 1
            self._submit(f"c{self.number}-{self.count}")
            return
        key, id = known[-1 - min(int(self.random.expovariate(0.3)), len(known) - 1)]
        if chance < 0.25:
            self._submit(key)
        elif chance < 0.35:
            self._ask(key, "cancel", id, partial(command_wanted, StopJob(job=submit(batch("x"), id).job, reason=GONE)))
        else:
            self._ask(key, "read", id, lambda id: ReadWanted(id=id))

    def _submit(self, key: str) -> None:
        spec = replace(batch(key, retry_max_attempts=0), argv=command(lasts=self.random.choice(WORK_SECONDS)))
        wanted = submit(spec, f"j-{key}-{self.together.next_id()}", idempotency_key=key, request_digest=key)
        self._ask(key, "submit", None, partial(command_wanted, wanted))

    def _ask(self, key: str, kind: str, argument: str | None, event: Callable[[int], ReplicatedStateEvent]) -> None:
        """Send a write to the leader that some host knows, or a read to any host with the log."""
        together = self.together
        logs = [log for log in together.logs.values() if log.machine is not None]
        log = self.random.choice(logs) if logs else None
        if log is not None and kind != "read":
            assert log.machine is not None
            leader = log.machine.consensus.leader
            log = together.log_on(leader) if leader is not None else None
        if log is None:
            self.later()
            return
        call = _Call(self, key, kind, argument, together.now, log)
        together.timeline.after(CALL_SECONDS_MAX, call.give_up)
        log.ask(event, call.answered)

    def later(self) -> None:
        self.together.timeline.after(self.random.expovariate(1 / PAUSE_SECONDS), self.act)


def command_wanted(command: Command, id: int) -> CommandWanted:
    return CommandWanted(id=id, command=command, at_utc=1000.0)


@dataclass
class _Call:
    client: Client
    key: str
    kind: str
    argument: str | None
    began: float
    log: LogOf
    is_over: bool = False

    def answered(self, answer: object) -> None:
        if self.is_over:
            return
        self.is_over = True
        if isinstance(answer, Decided):
            self._tell(self._result(answer))
        elif isinstance(answer, NotDecided) and answer.code == "unknown":
            self._tell(None, is_known=False)
        self.client.later()

    def give_up(self) -> None:
        """Abandon the request, whose outcome is unknown."""
        if not self.is_over:
            self.is_over = True
            self._tell(None, is_known=False)
            self.client.later()

    def _result(self, answer: Decided) -> object:
        assert self.log.machine is not None
        if self.kind == "submit":
            assert isinstance(answer.result, Accepted), answer
            id = answer.result.job
            assert id is not None
            self.client.clients.jobs[self.key] = id
            return id
        if self.kind == "cancel":
            if isinstance(answer.result, Accepted):
                return True
            return None if answer.result.code == "not_found" else False
        job = self.log.machine.state.jobs.get(self.argument)  # type: ignore[call-overload]
        if job is None:
            return None
        if job.outcome is None:
            return PHASES[job.stopping.result if job.stopping is not None else None]
        return PHASES[job.outcome.result]

    def _tell(self, result: object, *, is_known: bool = True) -> None:
        self.client.clients.history.append(
            Operation(
                process=self.client.number,
                kind=self.kind,
                argument=self.argument,
                invoked_at=self.began,
                returned_at=self.client.together.now if is_known else None,
                result=result,  # type: ignore[arg-type]
                key=self.key,
            )
        )
