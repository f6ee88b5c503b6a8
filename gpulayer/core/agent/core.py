"""Reconcile this node's attempts with its assignments, and repeat each report until it is committed.

Pure. core/replica/lifecycle.py runs each attempt. The caller provides the assignments whenever they change, the
sandboxes found at startup, and the supervisor's events. An `Order` is an assignment with its job's spec.

Invariants (P4 and P10 are guarantees in docs/contributing/architecture.md):
- Nothing is started, stopped or discarded before both the first OrdersChanged and AttemptsFound. With only one of them,
  the agent could start a duplicate or stop a wanted replica.
- Stale assignments start and stop nothing (P4): a replica may have been rescheduled or reinstated since. Running
  replicas are still adopted, and services restart according to their policy (P10). If no leader is expected soon,
  the caller sends ServeAlone. The agent then also restarts the services that ended with the host.
- Other attempts found at startup are left alone, and their events tracked, until the assignments are current.
- A stop is final. Only a log that has gone back in time, as after a restore, asks for a stopped attempt again. A
  service's attempt is then refused, so the leader places a new one. A batch's is never executed again (P4).
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.replica import drain, life_state, life_status, lifecycle
from gpulayer.core.replica import messages as msg
from gpulayer.core.replica.life_state import Lifecycle
from gpulayer.core.replica.reasons import STOPPED_BEFORE
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Exit, Outcome, ReplicaStatus
from gpulayer.model.reasons.batches import REPLICA_ENDED
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.exits import unkillable
from gpulayer.model.reasons.nodes import NO_CURRENT_ORDERS
from gpulayer.model.units import NEVER, Instant

# A commit takes milliseconds and an election up to two seconds, so a report is lost by then. Repeating it is harmless.
REPORT_AGAIN_AFTER = 5.0

# An unassigned leftover has no spec, so it is stopped with the defaults of `submit`.
LEFTOVER_SIGNAL = "TERM"
LEFTOVER_GRACE_SECONDS = 10.0

# How many histories of finished attempts are kept for `job explain`. Each is about 5 KB.
CLOSED_MAX = 200

_NO_ORDER = CANCELLED.reason("no longer assigned: it was stopped or moved while this node was unreachable")
_END_KNOWN = REPLICA_ENDED.reason("its outcome is already committed")
_NOT_CURRENT = NO_CURRENT_ORDERS.reason("found at daemon startup; waiting for assignments from the leader")


@dataclass(slots=True, kw_only=True)
class _Attempt:
    """One tracked attempt. `is_ordered` means that it is still assigned to this node."""

    order: msg.Order
    life: Lifecycle
    is_ordered: bool = True
    reported: Instant | None = None
    """When its pending report was last sent."""


class _Leftover(Struct, frozen=True, kw_only=True):
    """A live attempt found at startup without an assignment. It is stopped, and has no lifecycle."""

    run: int
    pid: int | None
    pids_unkillable: tuple[int, ...] = ()


class _Closed(Struct, frozen=True, kw_only=True):
    """What is remembered of an attempt that has ended and is no longer assigned."""

    history: tuple[tuple[Instant, str], ...] = ()
    outcome: Outcome | None = None
    """Set if it has ended by itself under this daemon."""
    found: msg.FoundAttempt | None = None
    """Set if it had already ended when this daemon started."""


class _Found(Struct, frozen=True, kw_only=True):
    """An attempt found at startup that has not been reconciled yet, updated with its events since then."""

    attempt: msg.FoundAttempt
    at: Instant
    progress: msg.Saving | msg.SyncingResults | msg.BackgroundWork | None = None
    """The shim reports each of these only once, so the latest is kept for the adoption."""
    progress_at: Instant = NEVER
    port_check: msg.ListenerFound | msg.ListenerMissing | None = None
    """The check reports only changes, so the latest is kept too."""

    def after(self, event: msg.ReplicaEvent, now: Instant) -> _Found:
        last = self.attempt.last
        if last is None:
            return self
        match event:
            case msg.RunExited(exit=exit) if exit.run == last.run:
                return self._with(replace(last, alive=False, exit=exit))
            case msg.TreeGone(run=run) if run == last.run:
                return self._with(replace(last, alive=False, gone=True))
            case msg.ShimDied(run=run, at_utc=at_utc) if run == last.run:
                # The shell is killing the remaining processes, so the exit status is unknown.
                uptime = max(0.0, at_utc - last.started_at_utc)
                exit = Exit(run=run, ended_by="supervisor_killed", ended_at_utc=at_utc, uptime_seconds=uptime)
                dead = replace(self, attempt=replace(self.attempt, shim_alive=False))
                return dead._with(replace(last, alive=False, exit=last.exit or exit))
            case msg.Saving() | msg.SyncingResults() | msg.BackgroundWork():
                return replace(self, progress=event, progress_at=now)
            case msg.ListenerFound() | msg.ListenerMissing():
                return replace(self, port_check=event)
            case _:
                return self

    def at_now(self, now: Instant) -> msg.FoundAttempt:
        last = self.attempt.last
        first = self.attempt.first_started_seconds_ago
        waited = now - self.at
        if last is not None and last.draining_seconds:
            last = replace(last, draining_seconds=last.draining_seconds + waited)
        return replace(
            self.attempt,
            first_started_seconds_ago=first + waited if first is not None else None,
            last=replace(last, started_seconds_ago=last.started_seconds_ago + waited) if last is not None else None,
        )

    def progress_now(self, now: Instant) -> msg.ReplicaEvent | None:
        if self.attempt.last is None or not self.attempt.last.alive:
            return None
        if isinstance(self.progress, msg.Saving):
            return replace(self.progress, seconds=max(0.0, self.progress.seconds - (now - self.progress_at)))
        return self.progress

    def _with(self, last: msg.FoundRun) -> _Found:
        return replace(self, attempt=replace(self.attempt, last=last))


@dataclass(slots=True)
class Agent:
    """The state machine for all attempts on this node. `advertise` is the address in their endpoints."""

    node: NodeId
    advertise: str
    _orders: Mapping[AttemptId, msg.Order] | None = field(default=None, init=False)
    _is_current: bool = field(default=False, init=False)
    _found: dict[AttemptId, _Found] | None = field(default=None, init=False)
    _attempts: dict[AttemptId, _Attempt] = field(default_factory=dict, init=False)
    _leftovers: dict[AttemptId, _Leftover] = field(default_factory=dict, init=False)
    _closed: dict[AttemptId, _Closed] = field(default_factory=dict, init=False)

    @property
    def has_begun(self) -> bool:
        """Whether both the assignments and the existing sandboxes are known."""
        return self._orders is not None and self._found is not None

    @property
    def deadline(self) -> Instant:
        """When the next Tick is due."""
        return min((self._deadline_of(attempt) for attempt in self._attempts.values()), default=NEVER)

    def step(self, event: msg.AgentEvent, now: Instant) -> list[msg.AgentEffect]:
        match event:
            case msg.OrdersChanged(orders=orders, is_current=is_current):
                self._orders = {o.assignment.id: o for o in orders if o.assignment.node == self.node}
                self._is_current = is_current
                return self._follow_orders(now)
            case msg.AttemptsFound(found=found):
                if self._found is not None:
                    return []  # only the first one counts
                self._found = {each.attempt: _Found(attempt=each, at=now) for each in found}
                return self._follow_orders(now)
            case msg.ServeAlone():
                return self._serve_alone(now)
            case msg.AttemptEvent(attempt=attempt_id, event=replica_event):
                return self._attempt_event(attempt_id, replica_event, now)
            case Tick():
                return self._tick(now)
            case _:
                assert_never(event)

    def statuses(self) -> dict[AttemptId, ReplicaStatus]:
        """Return the status of every attempt, for the node's record."""
        emitted = {attempt_id: life_status.status(attempt.life) for attempt_id, attempt in self._attempts.items()}
        for attempt_id, leftover in self._leftovers.items():
            stuck = unkillable(leftover.pids_unkillable) if leftover.pids_unkillable else None
            emitted[attempt_id] = ReplicaStatus(
                attempt=attempt_id, state="stopping", reason=stuck or _NO_ORDER, run=leftover.run, pid=leftover.pid
            )
        for attempt_id, found in (self._found or {}).items() if self.has_begun else ():
            if (last := found.attempt.last) is not None and not last.gone:
                emitted[attempt_id] = ReplicaStatus(
                    attempt=attempt_id,
                    state="stopping" if last.stopping else "unready",
                    reason=_NOT_CURRENT,
                    run=last.run,
                    pid=last.pid if last.alive else None,
                )
        return dict(sorted(emitted.items()))

    def found_here(self) -> tuple[AttemptId, ...] | None:
        """Return the attempts that can go on or have ended by themselves, to reconcile a node that was declared lost.

        Return None until the sandboxes have been scanned.
        """
        if self._found is None:
            return None
        found = [id for id, here in self._found.items() if self._is_worth_reporting(id, here.attempt.last)]
        found += [id for id, attempt in self._attempts.items() if life_status.is_worth_reporting(attempt.life)]
        return tuple(sorted(found))

    def _is_worth_reporting(self, id: AttemptId, last: msg.FoundRun | None) -> bool:
        if last is None:
            return False
        if last.alive or last.exit is None:
            return last.alive
        # After a reboot, a service that has not been replaced meanwhile starts again with its files.
        order = (self._orders or {}).get(id)
        restarts = order is not None and order.spec.kind == "service" and order.spec.restart != "never"
        return last.exit.ended_by == "itself" or (restarts and last.exit.is_by_host)

    def stopped_services(self) -> list[msg.Order]:
        """Return the assignments that ServeAlone would start."""
        orders = self._orders or {}
        assigned = ((orders[id], here.attempt.last) for id, here in sorted((self._found or {}).items()) if id in orders)
        return [order for order, last in assigned if _may_serve_alone(order, last)]

    def history(self, attempt: AttemptId) -> tuple[tuple[Instant, str], ...]:
        """Return an attempt's history, oldest first. It is empty for an unknown attempt."""
        entry = self._attempts.get(attempt)
        return entry.life.history if entry is not None else self._closed.get(attempt, _Closed()).history

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert self.has_begun or not (self._attempts or self._leftovers)
        assert not self._attempts.keys() & self._leftovers.keys()
        assert self._found is None or not self._found.keys() & (self._attempts.keys() | self._leftovers.keys())
        assert not (self.has_begun and self._is_current and self._found), "found attempts remain despite current orders"
        assert len(self._closed) <= CLOSED_MAX
        for attempt_id, attempt in self._attempts.items():
            assert attempt.life.order.assignment.id == attempt.order.assignment.id == attempt_id
            assert attempt.is_ordered or not life_status.is_over(attempt.life), "a finished, unassigned attempt remains"
            attempt.life.check()

    # --- orders -------------------------------------------------------------------------------------------------

    def _follow_orders(self, now: Instant) -> list[msg.AgentEffect]:
        if self._orders is None or self._found is None:
            return []
        if not self._is_current:
            return self._adopt_running(self._orders, self._found, now)
        effects: list[msg.AgentEffect] = []
        for attempt_id in sorted(self._attempts.keys() - self._orders.keys()):
            effects += self._unordered(attempt_id, now)
        for attempt_id in sorted(self._found.keys() - self._orders.keys()):
            effects += self._end_leftover(self._found.pop(attempt_id).at_now(now), now)
        for attempt_id, order in sorted(self._orders.items()):
            attempt = self._attempts.get(attempt_id)
            if attempt is not None and _has_been_given_up(attempt, order):
                effects += self._unordered(attempt_id, now)  # the order is answered once its processes are gone
            elif attempt is not None:
                effects += self._ordered_again(attempt, order, now)
            elif attempt_id in self._leftovers:
                pass  # answered once its processes are gone
            elif attempt_id in self._found:
                effects += self._adopt(order, self._found.pop(attempt_id), now)
            elif attempt_id in self._closed:
                effects += self._answer_closed(order, now)
            else:
                effects += self._enter(order, lifecycle.begin(order, now, advertise=self.advertise), now)
        return effects

    def _adopt_running(
        self, orders: Mapping[AttemptId, msg.Order], found: dict[AttemptId, _Found], now: Instant
    ) -> list[msg.AgentEffect]:
        """Adopt running attempts from stale assignments, without starting or stopping anything."""
        effects: list[msg.AgentEffect] = []
        for attempt_id in sorted(found.keys() & orders.keys()):
            here = found[attempt_id].at_now(now)
            order = orders[attempt_id]
            # Adopt only live runs. An ended one may have been released and rescheduled before this daemon started, and
            # cleaning up after a dead shim would be a stop.
            if here.last is None or not here.last.alive or not here.shim_alive or not _is_wanted(order):
                continue
            if here.last.is_setup:
                continue  # its success would start the command
            # Defer a requested restart, because it would stop the run.
            serial = min(order.assignment.restart_serial, here.last.restart_serial)
            order = replace(order, assignment=replace(order.assignment, restart_serial=serial))
            effects += self._adopt(order, found.pop(attempt_id), now)
        return effects

    def _serve_alone(self, now: Instant) -> list[msg.AgentEffect]:
        effects: list[msg.AgentEffect] = []
        for order in self.stopped_services():
            assert self._found is not None
            effects += self._adopt(order, self._found.pop(order.assignment.id), now)
        return effects

    def _adopt(self, order: msg.Order, found: _Found, now: Instant) -> list[msg.AgentEffect]:
        effects = self._enter(order, lifecycle.adopt(order, found.at_now(now), now, advertise=self.advertise), now)
        for event in (found.port_check, found.progress_now(now)):
            if event is not None:
                effects += self._attempt_event(order.assignment.id, event, now)
        return effects

    def _answer_closed(self, order: msg.Order, now: Instant) -> list[msg.AgentEffect]:
        """Answer the assignment of an attempt that has already ended here, without starting it."""
        closed = self._closed.pop(order.assignment.id)
        last = closed.found.last if closed.found is not None else None
        has_ended_by_itself = last is not None and last.exit is not None and last.exit.ended_by == "itself"
        if order.spec.kind == "service":
            stepped = lifecycle.decline(order, STOPPED_BEFORE, now, advertise=self.advertise)
        elif closed.found is not None and last is not None and has_ended_by_itself and not last.is_setup:
            stepped = lifecycle.adopt(order, closed.found, now, advertise=self.advertise)
        else:
            outcome = closed.outcome or Outcome(result="failed", reason=STOPPED_BEFORE)
            stepped = lifecycle.refuse(order, outcome, now, advertise=self.advertise)
        return self._enter(order, stepped, now)

    def _ordered_again(self, attempt: _Attempt, order: msg.Order, now: Instant) -> list[msg.AgentEffect]:
        """Apply an update to an existing assignment. The lifecycle ignores repeated requests."""
        attempt.order = order
        attempt.is_ordered = True
        effects: list[msg.AgentEffect] = []
        assignment = order.assignment
        effects += self._accepted(attempt, now)
        if assignment.withdrawn is not None or order.outcome_known:
            # A known outcome is usually this node's own report. If not, whatever is still running must stop.
            withdrawn = msg.Withdrawn(
                reason=assignment.withdrawn or _END_KNOWN,
                drain_seconds=drain.timeout_of(order),
                grace_seconds_max=assignment.grace_seconds_max,
                is_first_rank_gone=order.is_first_rank_gone,
            )
            effects += self._deliver(attempt, withdrawn, now)
        else:
            if order != attempt.life.order:  # first, so that the restart request of a hold starts no run
                effects += self._deliver(attempt, msg.OrderAmended(order=order), now)
            effects += self._deliver(attempt, msg.RestartRequested(serial=assignment.restart_serial), now)
        return effects

    def _accepted(self, attempt: _Attempt, now: Instant) -> list[msg.AgentEffect]:
        """Report that a recalled assignment has already started, if that report is due."""
        owed = self._owed(attempt)
        is_news = isinstance(owed, msg.ReportAccepted) and self._report_due(attempt) <= now
        return self._emit(attempt, [owed], now) if owed is not None and is_news else []

    def _unordered(self, attempt_id: AttemptId, now: Instant) -> list[msg.AgentEffect]:
        """Handle a removed assignment: its release was committed, or the node was declared lost."""
        attempt = self._attempts[attempt_id]
        attempt.is_ordered = False
        if life_status.is_over(attempt.life):
            return self._close(attempt_id, _closed(attempt.life), now)
        return self._deliver(attempt, msg.Withdrawn(reason=_NO_ORDER), now)

    # --- attempts -----------------------------------------------------------------------------------------------

    def _enter(self, order: msg.Order, stepped: life_state.Step, now: Instant) -> list[msg.AgentEffect]:
        life, effects = stepped
        attempt = _Attempt(order=order, life=life)
        self._attempts[order.assignment.id] = attempt
        return [*self._emit(attempt, effects, now), *self._accepted(attempt, now)]

    def _attempt_event(self, attempt_id: AttemptId, event: msg.ReplicaEvent, now: Instant) -> list[msg.AgentEffect]:
        attempt = self._attempts.get(attempt_id)
        if attempt is not None:
            return self._deliver(attempt, event, now)
        leftover = self._leftovers.get(attempt_id)
        if leftover is not None:
            return self._leftover_event(attempt_id, leftover, event, now)
        if self._found is not None and attempt_id in self._found:
            self._found[attempt_id] = self._found[attempt_id].after(event, now)
        return []

    def _deliver(self, attempt: _Attempt, event: msg.ReplicaEvent, now: Instant) -> list[msg.AgentEffect]:
        attempt.life, effects = lifecycle.step(attempt.life, event, now)
        emitted = self._emit(attempt, effects, now)
        if not attempt.is_ordered and life_status.is_over(attempt.life):
            emitted += self._close(attempt.life.order.assignment.id, _closed(attempt.life), now)
        return emitted

    def _emit(self, attempt: _Attempt, effects: Iterable[msg.ReplicaEffect], now: Instant) -> list[msg.AgentEffect]:
        attempt_id = attempt.life.order.assignment.id
        emitted: list[msg.AgentEffect] = []
        for effect in effects:
            if isinstance(effect, msg.Report | msg.ReportReleased | msg.ReportRefused | msg.ReportAccepted):
                if not attempt.is_ordered:
                    continue  # no assignment is left to report on
                attempt.reported = now
            emitted.append(
                msg.AttemptEffect(
                    attempt=attempt_id, order=attempt.order if attempt.is_ordered else None, effect=effect
                )
            )
        return emitted

    def _tick(self, now: Instant) -> list[msg.AgentEffect]:
        effects: list[msg.AgentEffect] = []
        for _, attempt in sorted(self._attempts.items()):
            if lifecycle.deadline(attempt.life) <= now:
                effects += self._deliver(attempt, Tick(), now)
            owed = self._owed(attempt)
            if owed is not None and self._report_due(attempt) <= now:
                effects += self._emit(attempt, [owed], now)
        return effects

    def _deadline_of(self, attempt: _Attempt) -> Instant:
        own = lifecycle.deadline(attempt.life)
        return min(own, self._report_due(attempt)) if self._owed(attempt) is not None else own

    def _owed(self, attempt: _Attempt) -> msg.Owed | None:
        if not attempt.is_ordered:
            return None
        assignment = attempt.order.assignment
        is_recalled = assignment.phase == "recalled"
        return life_status.owed(attempt.life, outcome_known=attempt.order.outcome_known, is_recalled=is_recalled)

    @staticmethod
    def _report_due(attempt: _Attempt) -> Instant:
        return Instant(attempt.reported + REPORT_AGAIN_AFTER) if attempt.reported is not None else Instant(-math.inf)

    def _close(self, attempt_id: AttemptId, closed: _Closed, now: Instant) -> list[msg.AgentEffect]:
        """Forget an attempt, and answer an assignment that has appeared while it was being stopped."""
        self._attempts.pop(attempt_id, None)
        self._leftovers.pop(attempt_id, None)
        self._closed[attempt_id] = closed
        while len(self._closed) > CLOSED_MAX:
            del self._closed[next(iter(self._closed))]  # the oldest
        order = (self._orders or {}).get(attempt_id)
        return [] if order is None else self._answer_closed(order, now)

    # --- leftovers ----------------------------------------------------------------------------------------------

    def _end_leftover(self, found: msg.FoundAttempt, now: Instant) -> list[msg.AgentEffect]:
        last = found.last
        if last is None or last.gone:
            answer = [] if last is None else self._close(found.attempt, _Closed(found=found), now)
            return [_unordered_effect(found.attempt, msg.Discard()), *answer]
        self._leftovers[found.attempt] = _Leftover(run=last.run, pid=last.pid if last.alive else None)
        announce = msg.Announce(
            kind="replica.stopping",
            text=f"stopping run {last.run}: {_NO_ORDER.text}",
            data=(("run", str(last.run)), ("reason", _NO_ORDER.code)),
        )
        effects: list[msg.ReplicaEffect] = [announce]
        if not found.shim_alive:
            effects.append(msg.StopRun(run=last.run, signal="KILL", grace_seconds=0.0, why="supervisor_killed"))
        elif last.alive and not last.stopping:
            stop = msg.StopRun(
                run=last.run, signal=LEFTOVER_SIGNAL, grace_seconds=LEFTOVER_GRACE_SECONDS, why=_NO_ORDER.code
            )
            effects.append(stop)
        return [_unordered_effect(found.attempt, effect) for effect in effects]

    def _leftover_event(
        self, attempt_id: AttemptId, leftover: _Leftover, event: msg.ReplicaEvent, now: Instant
    ) -> list[msg.AgentEffect]:
        match event:
            case msg.TreeGone(run=run) if run == leftover.run:
                ended = msg.Announce(
                    kind="replica.ended", text="the unassigned run has stopped", data=(("run", str(run)),)
                )
                effects: list[msg.AgentEffect] = [
                    _unordered_effect(attempt_id, effect) for effect in (ended, msg.Discard())
                ]
                return effects + self._close(attempt_id, _Closed(), now)
            case msg.Unkillable(run=run, pids=pids) if run == leftover.run and pids != leftover.pids_unkillable:
                self._leftovers[attempt_id] = replace(leftover, pids_unkillable=pids)
                return [
                    _unordered_effect(attempt_id, msg.Announce(kind="replica.unkillable", text=unkillable(pids).text))
                ]
            case _:
                return []


def _is_wanted(order: msg.Order) -> bool:
    return order.assignment.withdrawn is None and not order.outcome_known


def _has_been_given_up(attempt: _Attempt, order: msg.Order) -> bool:
    """Return whether `order` asks for an attempt that cannot go on, although it has the same id."""
    if not _is_wanted(order):
        return False
    was_told_to_stop = not attempt.is_ordered or not _is_wanted(attempt.order)
    # A restored log counts attempts again from the backup's number, so it may use this one for another revision.
    before = attempt.order.assignment
    after = order.assignment
    may_have_waited = before.awaits_files or after.awaits_files  # the end of that wait sets the time again
    is_placed_anew = before.placed_at_utc != after.placed_at_utc and not may_have_waited
    return was_told_to_stop or (order.spec.kind == "service" and is_placed_anew)


def _closed(life: Lifecycle) -> _Closed:
    outcome = life.phase.outcome if isinstance(life.phase, life_state.Ended) else None
    is_its_own = outcome is not None and outcome.result in ("succeeded", "failed")
    return _Closed(history=life.history, outcome=outcome if is_its_own else None)


def _may_serve_alone(order: msg.Order, last: msg.FoundRun | None) -> bool:
    """Return whether a service may restart without a leader: it would also have kept running through a partition.

    The ranks of a group start only together, so they wait.
    """
    spec = order.spec
    may_run_twice = spec.kind == "service" and spec.restart != "never" and spec.stop_after_seconds is None
    has_ended_with_host = last is not None and not last.is_setup and last.exit is not None and last.exit.is_by_host
    return _is_wanted(order) and may_run_twice and has_ended_with_host and not spec.has_groups


def _unordered_effect(attempt: AttemptId, effect: msg.ReplicaEffect) -> msg.AttemptEffect:
    return msg.AttemptEffect(attempt=attempt, order=None, effect=effect)
