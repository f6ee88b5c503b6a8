"""Check whether a history is linearizable: whether each operation took effect at one instant within its duration.

The input is any number of Operations in any order, and a Model of their effects. The Verdict is Linearizable with an
order that explains every result, NotLinearizable with the operation that no order explains, or Unknown if the search
hit its bounds. `told()` formats a verdict.

An operation with an unknown outcome stays open: it may take effect at any time after its call, or never. Omit refused
requests, unless the refusal reveals state, as a failed compare-and-set does. Instants are only compared, so line
numbers will do. Operations that touch at one instant count as concurrent.

Keys are checked separately, because a history is linearizable if and only if each object's part is (Herlihy & Wing
1990, "Linearizability: a correctness condition for concurrent objects"; Horn & Kroening 2015, "Faster linearizability
checking via P-compositionality").

The search per key is the depth-first search of Wing & Gong 1993 ("Testing and verifying concurrent objects"), with two
ideas from Lowe 2017 ("Testing for linearizability"): it memoises (applied operations, state), and applies an operation
just in time, when the next result needs it. Applied open operations are tracked separately: a path that used a subset
of them dominates an otherwise equal path, which is pruned.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

State = TypeVar("State", bound=Hashable)
# Keeps a report to one screen.
OPERATIONS_TOLD = 8
STATES_TOLD = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    process: int
    """The caller; used only in reports."""
    kind: str
    argument: Hashable = None
    invoked_at: float
    returned_at: float | None
    """None if the outcome is unknown."""
    result: Hashable = None
    """Meaningless if the outcome is unknown."""
    key: Hashable = None
    """The object that the operation acts on."""

    def __post_init__(self) -> None:
        if self.returned_at is not None and self.returned_at < self.invoked_at:
            raise ValueError(f"{self.told()}: it returned before it was called")

    @property
    def is_open(self) -> bool:
        return self.returned_at is None

    def told(self) -> str:
        call = self.kind if self.argument is None else f"{self.kind} {self.argument!r}"
        if self.is_open:
            return f"process {self.process}: {call}, from {self.invoked_at:g} on, outcome unknown"
        return f"process {self.process}: {call} -> {self.result!r}, from {self.invoked_at:g} to {self.returned_at:g}"


class Model(Protocol[State]):
    """The sequential specification of an object."""

    @property
    def initial(self) -> State: ...

    def step(self, state: State, operation: Operation) -> tuple[bool, State]:
        """Return whether the result is possible in this state, and the next state.

        Must be pure, and may read only kind, argument, is_open, and the result of a closed operation.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class Linearizable:
    orders: dict[Hashable, tuple[Operation, ...]]
    """The order for each key. An open operation that is missing never had a visible effect."""

    def told(self) -> str:
        return f"linearizable: {sum(map(len, self.orders.values()))} operations in order"


@dataclass(frozen=True, slots=True, kw_only=True)
class NotLinearizable[State: Hashable]:
    key: Hashable
    due: Operation
    """The operation whose result no order explains."""
    prefix: tuple[Operation, ...]
    """One order that reaches it."""
    states: tuple[State, ...]
    """The final states of all such orders."""
    pending: tuple[Operation, ...]
    """The operations that could come between the prefix and `due`, none of which helps."""

    def told(self) -> str:
        states = [repr(state) for state in self.states[:STATES_TOLD]] + ["…"] * (len(self.states) > STATES_TOLD)
        lines = [f"not linearizable{_of(self.key)}: no order of what came before explains", f"  {self.due.told()}"]
        lines.append(f"since the state can then only be {' or '.join(states)}, for instance after")
        if hidden := len(self.prefix[:-OPERATIONS_TOLD]):
            lines.append(f"  … {hidden} earlier operations")
        lines += [f"  {operation.told()}" for operation in self.prefix[-OPERATIONS_TOLD:]] or ["  nothing"]
        if self.pending:
            lines.append("and these in between do not help:")
        lines += [f"  {operation.told()}" for operation in self.pending[:OPERATIONS_TOLD]]
        if hidden := len(self.pending[OPERATIONS_TOLD:]):
            lines.append(f"  … {hidden} more")
        return "\n".join(lines)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unknown:
    key: Hashable
    states: int
    steps: int

    def told(self) -> str:
        return (
            f"unknown{_of(self.key)}: given up after {self.states} states and {self.steps} steps; "
            f"record fewer operations of one key, or raise states_max and steps_max"
        )


def _of(key: Hashable) -> str:
    return "" if key is None else f", key {key!r}"


Verdict: TypeAlias = Linearizable | NotLinearizable[State] | Unknown


def check[State: Hashable](
    history: Iterable[Operation], model: Model[State], *, states_max: int = 200_000, steps_max: int = 5_000_000
) -> Verdict[State]:
    """Check each key, and return the first NotLinearizable verdict, else the first Unknown one.

    Per key, `states_max` bounds memory (about 200 bytes per visited state), and `steps_max` bounds time (model steps
    and comparisons, about a million per second).
    """
    by_key: dict[Hashable, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    orders: dict[Hashable, tuple[Operation, ...]] = {}
    unknown: Unknown | None = None
    for key, operations in by_key.items():
        match _search(key, _Calls(operations), model, states_max, steps_max):
            case NotLinearizable() as verdict:
                return verdict
            case Unknown() as verdict:
                unknown = unknown or verdict
            case Linearizable() as verdict:
                orders |= verdict.orders
    return unknown or Linearizable(orders=orders)


# --- the search of one key ----------------------------------------------------------------------------------------


class _Calls:
    """One key's operations, and which of them may take effect next."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.closed = sorted((each for each in operations if not each.is_open), key=_returned_at)
        """In order of return. The first that has not taken effect is due, and is bit 1."""
        self.open = sorted((each for each in operations if each.is_open), key=lambda each: each.invoked_at)
        returns = [_returned_at(each) for each in self.closed]
        self.pending: list[list[int]] = [[] for _ in self.closed]
        """For each due operation, the operations that were in progress when it returned."""
        for number, each in enumerate(self.closed):
            for due in range(bisect_left(returns, each.invoked_at), number + 1):
                self.pending[due].append(number)
        called = [each.invoked_at for each in self.open]
        self.open_called = [bisect_right(called, at) for at in returns]
        # Among identical open operations, it is enough to try the earliest first.
        self.first_goes: list[int] = []
        twins: dict[Hashable, int] = {}
        for number, each in enumerate(self.open):
            self.first_goes.append(twins.get((each.kind, each.argument), 0))
            twins[each.kind, each.argument] = 1 << number

    def next[State: Hashable](self, place: _Place[State]) -> Iterator[tuple[Operation, int, int]]:
        """Yield each operation that may take effect, with the resulting `done` and `used`.

        The due one comes last, so that the search tries it first and applies nothing else before it must.
        """
        due, done, used, *_ = place
        for number in range(self.open_called[due]):
            bit, first = 1 << number, self.first_goes[number]
            if not used & bit and used & first == first:
                yield self.open[number], done, used | bit
        for number in reversed(self.pending[due]):
            bit = 1 << (number - due)
            if not done & bit:
                yield self.closed[number], done | bit, used


def _returned_at(operation: Operation) -> float:
    assert operation.returned_at is not None
    return operation.returned_at


class _Way(NamedTuple):
    """An operation and its predecessors."""

    operation: Operation
    before: _Way | None


def _order(way: _Way | None) -> tuple[Operation, ...]:
    order = []
    while way is not None:
        order.append(way.operation)
        way = way.before
    return tuple(reversed(order))


class _Place[State: Hashable](NamedTuple):
    due: int
    """All closed operations before this one have taken effect."""
    done: int
    """The closed operations from `due` on that have taken effect."""
    used: int
    """The open operations that have taken effect."""
    state: State
    way: _Way | None


def _search[State: Hashable](
    key: Hashable, calls: _Calls, model: Model[State], states_max: int, steps_max: int
) -> Linearizable | NotLinearizable[State] | Unknown:
    furthest = _Place(0, 0, 0, model.initial, None)
    stack = [furthest]
    # The minimal sets of open operations that reach each position.
    reached: dict[tuple[int, int, State], tuple[int, ...]] = {(0, 0, model.initial): (0,)}
    states, steps = 1, 0
    while stack:
        place = stack.pop()
        if place.due == len(calls.closed):
            return Linearizable(orders={key: _order(place.way)})
        if place.due > furthest.due:
            furthest = place
        for operation, done, used in calls.next(place):
            steps += 1
            is_possible, state = model.step(place.state, operation)
            if not is_possible:
                continue
            due = place.due
            while done & 1:
                due, done = due + 1, done >> 1
            sets = reached.get((due, done, state), ())
            steps += len(sets)
            if any(used & fewer == fewer for fewer in sets):
                continue
            states += 1
            reached[due, done, state] = (*(more for more in sets if more & used != used), used)
            stack.append(_Place(due, done, used, state, _Way(operation, place.way)))
        if states > states_max or steps > steps_max:
            return Unknown(key=key, states=states, steps=steps)
    due_operation = calls.closed[furthest.due]
    return NotLinearizable(
        key=key,
        due=due_operation,
        prefix=_order(furthest.way),
        states=tuple(dict.fromkeys(state for due, _, state in reached if due == furthest.due)),
        pending=tuple(operation for operation, *_ in calls.next(furthest) if operation is not due_operation),
    )


# --- models -------------------------------------------------------------------------------------------------------


class Register:
    """A register, initially None, with `read`, `write` and `cas` (from, to), which returns whether it swapped."""

    initial: Hashable = None

    def step(self, state: Hashable, operation: Operation) -> tuple[bool, Hashable]:
        match operation.kind, operation.argument:
            case "read", None:
                return operation.is_open or operation.result == state, state
            case "write", value:
                return True, value
            case "cas", (before, after):
                is_met = state == before
                is_possible = operation.is_open or operation.result == is_met
                return is_possible, after if is_met else state
            case _:
                raise ValueError(f"{operation.told()}: not an operation of a register")


class Job(NamedTuple):
    id: str | None
    """None if an open submit created the job, until a result names it."""
    phase: str
    """live, cancelled (from the moment of the request) or ended (by itself)."""


class JobOfAKey:
    """The job of one idempotency key, or None before it is submitted.

    `submit` always returns the same job id. `cancel` and `read` take the id and return None if there is no such job.
    Otherwise `cancel` returns whether the job was still live, and `read` returns its phase. A live job may end at any
    time.
    """

    initial: Job | None = None

    def step(self, state: Job | None, operation: Operation) -> tuple[bool, Job | None]:
        result, named = operation.result, operation.argument
        if operation.kind == "submit":
            assert result is None or isinstance(result, str)
            if state is None or state.id is None:
                return True, Job(None if operation.is_open else result, state.phase if state else "live")
            return operation.is_open or result == state.id, state
        assert isinstance(named, str)
        if state is None or state.id not in (None, named):
            return operation.is_open or result is None, state
        if result is None and not operation.is_open:
            return state.id is None, state  # the job may then have another id
        if operation.kind == "read":
            could_be = (state.phase, "ended") if state.phase == "live" else (state.phase,)
            return (True, state) if operation.is_open else (result in could_be, Job(named, str(result)))
        if operation.kind != "cancel":
            raise ValueError(f"{operation.told()}: not an operation of a job")
        if operation.is_open or result:
            return state.phase != "ended", Job(named, "cancelled")
        return True, Job(named, "ended" if state.phase == "live" else state.phase)
