"""Test passing working directories between sandboxes on a real disk."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gpulayer.model.ids import AttemptId
from gpulayer.runtime.process.sandbox import reused_directories
from gpulayer.runtime.process.sandbox.sandbox_usage import SandboxUsage
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from tests.runtime.process.attempts import DAY, an_attempt, remove_ended

A, B, C, D = (an_attempt(number) for number in range(1, 5))


@pytest.fixture
def sandboxes(tmp_path: Path) -> Sandboxes:
    return Sandboxes(tmp_path)


def start(sandboxes: Sandboxes, attempt: AttemptId, *live: AttemptId, key: str | None = "k", age: float = 0) -> Path:
    """Make a sandbox that stopped `age` seconds ago, and return the real path of its working directory."""
    path = sandboxes.make(attempt, {}, reuse=key, live=(attempt, *live))
    os.utime(path, (time.time() - age,) * 2)
    return sandboxes.work(attempt).resolve()


def test_the_most_recently_stopped_directory_is_reused_under_the_same_path(sandboxes: Sandboxes) -> None:
    newer, older = start(sandboxes, A, age=10), start(sandboxes, B, A, age=20)
    (newer / "model").write_text("weights")
    assert start(sandboxes, C) == newer != older
    assert (sandboxes.work(C) / "model").read_text() == "weights"
    assert not os.path.lexists(sandboxes.work(A))
    assert sandboxes.states == {A: "fresh", B: "fresh", C: "reused"}
    assert sandboxes.reused.keys == (("k", 2),)


def test_a_directory_above_the_sandbox_limit_is_not_reused(sandboxes: Sandboxes) -> None:
    (start(sandboxes, A) / "cache").write_bytes(os.urandom(2**20))
    sandboxes.make(B, {}, reuse="k", live=(B,), bytes_max=2**21)
    sandboxes.make(C, {}, reuse="k", live=(C,), bytes_max=2**19)
    assert sandboxes.states == {A: "fresh", B: "reused", C: "fresh"}


def test_a_directory_of_any_age_is_reused_only_with_its_key(sandboxes: Sandboxes) -> None:
    first = start(sandboxes, A, age=6 * DAY)
    assert first not in (start(sandboxes, B, key="other", age=8 * DAY), start(sandboxes, C, key=None))
    start(sandboxes, D, key="other")
    assert sandboxes.states == {A: "fresh", B: "fresh", D: "reused"}


def test_replicas_that_start_at_once_never_share_a_directory(sandboxes: Sandboxes) -> None:
    start(sandboxes, A)
    live = [an_attempt(number) for number in range(10, 18)]
    with ThreadPoolExecutor(len(live)) as pool:
        assert len(set(pool.map(lambda attempt: start(sandboxes, attempt, *live), live))) == len(live)
    assert [sandboxes.states[attempt] for attempt in live].count("reused") == 1


def test_a_crash_right_after_the_takeover_keeps_the_new_owner(sandboxes: Sandboxes, tmp_path: Path) -> None:
    first = start(sandboxes, A)
    start(sandboxes, B)
    (sandboxes.path(B) / "attempt.json").unlink()
    again = Sandboxes(tmp_path)
    assert start(again, C, B) != first
    assert start(again, B, C) == first
    assert again.states[B] == "reused"


def test_a_directory_is_not_taken_during_a_copy(sandboxes: Sandboxes) -> None:
    first = start(sandboxes, A)
    with sandboxes.transfers.holding([str(A)]):
        assert start(sandboxes, B) != first
    assert start(sandboxes, C, B) == first


@pytest.mark.parametrize("keeps_logs", [False, True])
def test_a_directory_counts_towards_its_last_sandbox_and_goes_with_it(sandboxes: Sandboxes, keeps_logs: bool) -> None:
    work, usage = start(sandboxes, A), SandboxUsage(sandboxes)
    (work / "model").write_bytes(os.urandom(2**20))
    assert [each.size.bytes // 2**20 for each in usage.survey(())[0]] == [1]
    start(sandboxes, B)
    assert {each.name: each.size.bytes // 2**20 for each in usage.survey(())[0]} == {str(A): 0, str(B): 1}
    assert (remove_ended(sandboxes, {B}), (work / "model").exists()) == ([A], True)
    assert remove_ended(sandboxes, keeps_logs=keeps_logs) == [B]
    assert (work.exists(), sandboxes.reused.keys, B in sandboxes.states) == (False, (), keeps_logs)


def test_a_link_that_a_job_redirected_is_neither_reused_nor_followed(sandboxes: Sandboxes, tmp_path: Path) -> None:
    start(sandboxes, A)
    (outside := tmp_path / "outside").mkdir()
    sandboxes.work(A).unlink()
    sandboxes.work(A).symlink_to(outside)
    assert start(sandboxes, B) != outside
    remove_ended(sandboxes, keeps_logs=True)
    remove_ended(sandboxes)
    assert outside.is_dir()


def test_only_the_most_recent_keys_are_reported(sandboxes: Sandboxes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reused_directories, "KEYS_REPORTED_MAX", 2)
    for attempt, key, age in ((A, "c", 10), (B, "b", 20), (C, "a", 0)):
        start(sandboxes, attempt, key=key, age=age)
    assert sandboxes.reused.keys == (("a", 1), ("c", 1))
