"""Test the linearizability checker on recorded histories with known verdicts, small ones, and against brute force."""

import json
import os
import time
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from tests.sim.linearizability import (
    JobOfAKey,
    Linearizable,
    NotLinearizable,
    Operation,
    Register,
    Unknown,
    Verdict,
    check,
)

ROOT = Path(__file__).parents[2]
# Jepsen's etcd register histories, from the test data of github.com/anishathalye/porcupine. verdicts.json says which
# are linearizable.
RECORDED = Path(os.environ.get("GPULAYER_TEST_HISTORIES", ROOT.parent / "shared" / "data" / "jepsen"))
NEVER_WRITTEN = 99


# --- recorded histories -------------------------------------------------------------------------------------------


def recorded(text: str) -> list[Operation]:
    """Parse lines of process, type (:invoke :ok :fail :info), kind and value. The line number is the instant."""
    history, called = [], {}
    for number, line in enumerate(text.splitlines()):
        process, what, kind, value = line.partition(" - ")[2].split("\t")
        if what == ":invoke":
            called[process] = (number, None if kind == ":read" else recorded_value(value))
            continue
        # The only failures are those of a compare-and-set that saw another value.
        assert what in (":ok", ":info") or (what, kind) == (":fail", ":cas"), line
        invoked_at, argument = called.pop(process)
        history.append(
            Operation(
                process=int(process),
                kind=kind[1:],
                argument=argument,
                invoked_at=invoked_at,
                returned_at=None if what == ":info" else number,
                result=recorded_value(value) if (what, kind) == (":ok", ":read") else what == ":ok",
            )
        )
    assert not called
    return history


def recorded_value(word: str) -> Hashable:
    if word.startswith("["):
        return tuple(int(part) for part in word.strip("[]").split())
    return None if word == "nil" else int(word)


def test_recorded_histories_get_their_known_verdicts() -> None:
    verdicts = RECORDED / "verdicts.json"
    if not verdicts.is_file():
        pytest.skip(f"no recorded histories in {RECORDED}: GPULAYER_TEST_HISTORIES says where they are")
    known: dict[str, bool] = json.loads(verdicts.read_text())
    histories = {name: recorded((RECORDED / name).read_text()) for name in known}
    began = time.process_time()
    found = {name: check(history, Register()) for name, history in histories.items()}
    print(f"{len(found)} histories judged in {time.process_time() - began:.2f} s of CPU")
    assert {name for name, verdict in found.items() if isinstance(verdict, Unknown)} == set()
    assert {name: isinstance(verdict, Linearizable) for name, verdict in found.items()} == known
    for name, verdict in found.items():
        if isinstance(verdict, Linearizable):
            assert is_explained(histories[name], verdict.orders[None]), name


# --- reference checks ---------------------------------------------------------------------------------------------


def precedes(one: Operation, other: Operation) -> bool:
    return one.returned_at is not None and one.returned_at < other.invoked_at


def is_explained(history: Sequence[Operation], order: Sequence[Operation]) -> bool:
    """Return whether a register would give the history's results in this order."""
    state, model, left = Register.initial, Register(), list(history)
    for operation in order:
        is_possible, state = model.step(state, operation)
        left.remove(operation)
        if not is_possible or any(precedes(other, operation) for other in left):
            return False
    return all(operation.is_open for operation in left)


def has_an_order(left: Sequence[Operation], state: Hashable = Register.initial) -> bool:
    """Search all orders by brute force."""
    if all(operation.is_open for operation in left):
        return True
    for chosen in left:
        others = [other for other in left if other is not chosen]
        is_possible, after = Register().step(state, chosen)
        if is_possible and not any(precedes(other, chosen) for other in others) and has_an_order(others, after):
            return True
    return False


# --- small histories ----------------------------------------------------------------------------------------------


def read(result: Hashable, begin: float, end: float | None, key: Hashable = None) -> Operation:
    return Operation(process=0, kind="read", invoked_at=begin, returned_at=end, result=result, key=key)


def write(value: Hashable, begin: float, end: float | None, key: Hashable = None) -> Operation:
    return Operation(process=1, kind="write", argument=value, invoked_at=begin, returned_at=end, key=key)


def cas(before: Hashable, after: Hashable, is_met: bool, begin: float, end: float | None) -> Operation:
    return Operation(process=2, kind="cas", argument=(before, after), invoked_at=begin, returned_at=end, result=is_met)


def judged(*history: Operation) -> Verdict[Hashable]:
    return check(history, Register())


def is_linearizable(*history: Operation) -> bool:
    verdict = judged(*history)
    assert not isinstance(verdict, Unknown), verdict.told()
    return isinstance(verdict, Linearizable)


def test_a_history_of_nothing_is_linearizable() -> None:
    assert is_linearizable()


def test_one_after_the_other_each_sees_what_the_one_before_did() -> None:
    first = (read(None, 0, 1), write(1, 2, 3), read(1, 4, 5), cas(1, 2, True, 6, 7), cas(1, 3, False, 8, 9))
    assert is_linearizable(*first, read(2, 10, 11))
    assert not is_linearizable(*first, read(3, 10, 11))
    assert not is_linearizable(*first, cas(2, 4, False, 10, 11))


def test_a_read_beside_a_write_may_see_either_value() -> None:
    assert is_linearizable(write(1, 0, 1), write(2, 2, 9), read(1, 3, 4), read(2, 5, 6))
    assert is_linearizable(write(1, 0, 1), write(2, 2, 9), read(2, 3, 4))


def test_a_value_that_was_seen_does_not_vanish_again() -> None:
    assert not is_linearizable(write(1, 0, 1), write(2, 2, 9), read(2, 3, 4), read(1, 5, 6))


def test_a_stale_read_is_found() -> None:
    assert not is_linearizable(write(1, 0, 1), write(2, 2, 3), read(1, 4, 5))


def test_a_lost_write_is_found() -> None:
    assert not is_linearizable(write(1, 0, 1), read(None, 2, 3))


def test_what_returned_at_the_instant_of_the_next_call_is_concurrent_with_it() -> None:
    assert is_linearizable(write(1, 0, 1), write(2, 2, 3), read(1, 3, 4))
    assert is_linearizable(read(1, 0, 1), write(1, 1, None))


def test_an_open_write_may_take_effect_long_after_its_call() -> None:
    history = (write(1, 0, None), write(2, 1, 2), read(2, 3, 4), read(2, 5, 6), read(1, 7, 8))
    assert is_linearizable(*history)
    assert not is_linearizable(*history, read(2, 9, 10)), "it takes effect once"


def test_an_open_write_may_never_take_effect() -> None:
    verdict = judged(write(1, 0, 1), write(2, 2, None), read(1, 3, 4))
    assert isinstance(verdict, Linearizable)
    assert len(verdict.orders[None]) == 2


def test_an_open_write_does_not_take_effect_before_its_call() -> None:
    assert not is_linearizable(read(1, 0, 1), write(1, 2, None))


def test_the_result_of_what_is_open_says_nothing() -> None:
    assert is_linearizable(write(1, 0, 1), read(5, 2, None), cas(7, 8, True, 3, None), read(1, 4, 5))


def test_a_compare_and_set_that_was_met_once_is_not_met_twice() -> None:
    assert is_linearizable(write(1, 0, 1), cas(1, 2, True, 2, 5), cas(1, 2, False, 3, 4))
    assert not is_linearizable(write(1, 0, 1), cas(1, 2, True, 2, 5), cas(1, 2, True, 3, 4))


def test_open_operations_that_are_alike_take_effect_once_each() -> None:
    alike = (write(1, 0, None), write(1, 1, None))
    seen_twice = (read(1, 2, 3), write(2, 4, 5), read(1, 6, 7))
    assert is_linearizable(*alike, *seen_twice)
    assert not is_linearizable(*alike, *seen_twice, write(2, 8, 9), read(1, 10, 11))


def test_each_key_is_an_object_of_its_own() -> None:
    assert is_linearizable(write(1, 0, 1, "a"), write(2, 2, 3, "b"), read(1, 4, 5, "a"), read(2, 6, 7, "b"))
    verdict = judged(write(1, 0, 1, "a"), write(2, 2, 3, "b"), read(1, 4, 5, "a"), read(1, 6, 7, "b"))
    assert isinstance(verdict, NotLinearizable)
    assert verdict.key == "b"


def test_an_operation_that_returned_before_its_call_is_refused() -> None:
    with pytest.raises(ValueError, match="before it was called"):
        read(1, 2, 1)


def test_what_is_not_linearizable_is_told_with_what_stands_in_its_way() -> None:
    verdict = judged(write(1, 0, 1), write(2, 2, 3), write(4, 4, None), read(3, 5, 6), read(4, 7, 8))
    assert isinstance(verdict, NotLinearizable)
    assert (verdict.due, set(verdict.states)) == (read(3, 5, 6), {2, 4})
    assert (verdict.prefix, verdict.pending) == ((write(1, 0, 1), write(2, 2, 3)), (write(4, 4, None),))
    assert verdict.told().splitlines() == [
        "not linearizable: no order of what came before explains",
        "  process 0: read -> 3, from 5 to 6",
        "since the state can then only be 2 or 4, for instance after",
        "  process 1: write 1 -> None, from 0 to 1",
        "  process 1: write 2 -> None, from 2 to 3",
        "and these in between do not help:",
        "  process 1: write 4, from 4 on, outcome unknown",
    ]


# --- bounds -------------------------------------------------------------------------------------------------------

# Sixteen operations have many orders, and none is valid.
SIXTEEN_AT_ONCE = [*(write(value, 0, 1) for value in range(16)), read(NEVER_WRITTEN, 2, 3)]


@pytest.mark.parametrize("bound", [{"states_max": 1000}, {"steps_max": 10_000}])
def test_a_search_beyond_its_bound_is_given_up(bound: dict[str, int]) -> None:
    verdict = check(SIXTEEN_AT_ONCE, Register(), **bound)
    assert isinstance(verdict, Unknown)
    assert verdict.states < 2000
    assert "given up" in verdict.told()


def test_a_key_that_is_wrong_counts_more_than_one_that_is_unknown() -> None:
    history = [*SIXTEEN_AT_ONCE, read(1, 0, 1, "wrong"), read(None, 0, 1, "right")]
    verdict = check(history, Register(), states_max=1000)
    assert isinstance(verdict, NotLinearizable)
    assert verdict.key == "wrong"


def test_many_open_operations_cost_little() -> None:
    """There are 2^60 subsets, but one is pruned if a smaller one reached the same value."""
    history = [write(value, value, None) for value in range(60)]
    history += [read(value, 100 + value, 100.5 + value) for value in (3, 1, 4, 5, 9, 2, 6)]
    assert isinstance(check(history, Register(), states_max=2000), Linearizable)
    history.append(read(3, 200, 201))
    assert isinstance(check(history, Register(), states_max=2000), NotLinearizable)


# --- properties ---------------------------------------------------------------------------------------------------

VALUES = st.integers(0, 2)
CALLS = st.one_of(
    st.just(("read", None)), st.tuples(st.just("write"), VALUES), st.tuples(st.just("cas"), st.tuples(VALUES, VALUES))
)


@dataclass(slots=True)
class Call:
    kind: str
    argument: Hashable
    invoked_at: int
    took_effect: bool = False
    result: Hashable = None

    def ended(self, process: int, at: int | None) -> Operation:
        return Operation(
            process=process,
            kind=self.kind,
            argument=self.argument,
            invoked_at=self.invoked_at,
            returned_at=at,
            result=self.result,
        )


class RightRegister:
    value: Hashable = None

    def do(self, call: Call) -> None:
        call.took_effect = True
        match call.kind, call.argument:
            case "write", value:
                self.value = value
            case "cas", (before, after):
                call.result = self.value == before
                self.value = after if call.result else self.value
            case _:
                call.result = self.value


@st.composite
def runs(draw: st.DrawFn) -> list[Operation]:
    """Draw a history of a correct register with up to five concurrent callers. A lost operation stays open."""
    calls, chance = draw(st.lists(CALLS, max_size=40)), draw(st.randoms(use_true_random=False))
    register, busy, history = RightRegister(), list[Call](), list[Operation]()
    now = 0
    while calls or busy:
        now += 1
        if calls and (not busy or (len(busy) < 5 and chance.random() < 0.5)):
            kind, argument = calls.pop()
            busy.append(Call(kind, argument, now))
            continue
        call = chance.choice(busy)
        is_lost = chance.random() < 0.1
        if is_lost or call.took_effect:
            busy.remove(call)
            history.append(call.ended(len(history), None if is_lost else now))
        else:
            register.do(call)
    return chance.sample(history, len(history))


@pytest.mark.full
@settings(deadline=None)
@given(runs())
def test_what_a_register_really_did_is_linearizable(history: list[Operation]) -> None:
    verdict = judged(*history)
    assert isinstance(verdict, Linearizable), verdict.told()
    assert is_explained(history, verdict.orders.get(None, ()))


@pytest.mark.full
@settings(deadline=None)
@given(runs(), st.randoms(use_true_random=False))
def test_a_read_of_what_was_never_written_is_not(history: list[Operation], chance) -> None:  # type: ignore[no-untyped-def]
    answered = [number for number, each in enumerate(history) if each.kind == "read" and not each.is_open]
    assume(answered)
    wrong = chance.choice(answered)
    right = history[wrong]
    history[wrong] = read(NEVER_WRITTEN, right.invoked_at, right.returned_at)
    verdict = judged(*history)
    assert isinstance(verdict, NotLinearizable)
    assert verdict.due.returned_at is not None
    assert right.returned_at is not None
    # Only an operation that returned no later than the read can be blamed.
    assert verdict.due.returned_at <= right.returned_at


@st.composite
def any_operation(draw: st.DrawFn) -> Operation:
    kind, argument = draw(CALLS)
    begin = draw(st.integers(0, 8))
    result = {"read": st.none() | VALUES, "write": st.none(), "cas": st.booleans()}[kind]
    return Operation(
        process=draw(st.integers(0, 9)),
        kind=kind,
        argument=argument,
        invoked_at=begin,
        returned_at=draw(st.none() | st.integers(begin, 9)),
        result=draw(result),
    )


@settings(deadline=None)
@given(st.lists(any_operation(), max_size=6))
def test_the_verdict_is_that_of_trying_all_orders(history: list[Operation]) -> None:
    verdict = judged(*history)
    assert isinstance(verdict, Linearizable) == has_an_order(history)
    if isinstance(verdict, Linearizable):
        assert is_explained(history, verdict.orders.get(None, ()))
    else:
        assert isinstance(verdict, NotLinearizable)


# --- jobs ---------------------------------------------------------------------------------------------------------


def submit(job: str | None, begin: float, end: float | None) -> Operation:
    return Operation(process=0, kind="submit", invoked_at=begin, returned_at=end, result=job, key="k")


def cancel(job: str, result: bool | None, begin: float, end: float | None) -> Operation:
    return Operation(process=1, kind="cancel", argument=job, invoked_at=begin, returned_at=end, result=result, key="k")


def look(job: str, phase: str | None, begin: float, end: float) -> Operation:
    return Operation(process=2, kind="read", argument=job, invoked_at=begin, returned_at=end, result=phase, key="k")


@pytest.mark.parametrize(
    "history",
    [
        (submit("j", 0, 1), submit("j", 2, 3), look("j", "live", 4, 5)),
        (submit(None, 0, None), submit("j", 1, 2), look("j", "live", 3, 4)),
        (look("j", None, 0, 1), submit("j", 2, 3), cancel("j", True, 4, 5), look("j", "cancelled", 6, 7)),
        (submit("j", 0, 1), cancel("j", True, 2, 5), look("j", "live", 3, 4)),
        (submit("j", 0, 1), cancel("j", None, 2, None), look("j", "live", 3, 4), look("j", "cancelled", 5, 6)),
        (submit("j", 0, 1), look("j", "ended", 2, 3), cancel("j", False, 4, 5), submit("j", 6, 7)),
        (submit("j", 0, 1), cancel("j", False, 2, 3), look("j", "ended", 4, 5)),
        (submit("j", 0, 1), cancel("j", True, 2, 3), cancel("j", True, 4, 5), cancel("j", False, 6, 7)),
        (submit(None, 0, None), cancel("j", True, 1, 2), submit("j", 3, 4), look("j", "cancelled", 5, 6)),
        (submit("j", 0, 1), look("other", None, 2, 3), cancel("other", None, 4, 5)),
    ],
)
def test_what_a_cluster_may_answer_about_a_job_is_linearizable(history: tuple[Operation, ...]) -> None:
    verdict = check(history, JobOfAKey())
    assert isinstance(verdict, Linearizable), verdict.told()


@pytest.mark.parametrize(
    "history",
    [
        (submit("j", 0, 1), submit("other", 2, 3)),  # one key made two jobs
        (submit(None, 0, None), submit("j", 1, 4), submit("other", 2, 3)),
        (submit("j", 0, 1), look("j", None, 2, 3)),  # an acknowledged job is gone
        (look("j", "live", 0, 1), submit("j", 2, 3)),
        (submit("j", 0, 1), cancel("j", True, 2, 3), look("j", "live", 4, 5)),  # a cancel is lost
        (submit("j", 0, 1), look("j", "cancelled", 2, 3)),  # nobody cancelled it
        (submit("j", 0, 1), look("j", "ended", 2, 3), look("j", "live", 4, 5)),  # an ended job came back
        (submit("j", 0, 1), look("j", "ended", 2, 3), cancel("j", True, 4, 5)),
        (submit("j", 0, 1), cancel("j", None, 2, 3)),
        (submit(None, 0, None), look("j", "live", 1, 2), submit("other", 3, 4)),
    ],
)
def test_what_a_cluster_must_not_answer_about_a_job_is_found(history: tuple[Operation, ...]) -> None:
    verdict = check(history, JobOfAKey())
    assert isinstance(verdict, NotLinearizable), verdict.told()
