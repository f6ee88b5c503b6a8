"""Test creating, listing and pruning sandboxes on a real disk."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.runtime.process.sandboxes import Sandboxes, attempt_id
from gpulayer.shim import notes

NOW = 1_800_000_000.0
DAY = 86400.0


def an_attempt(number: int = 1, job: str = "j-aaaaaaaaaa") -> AttemptId:
    return AttemptId(ReplicaId(JobId(job), 0), number)


def ended(sandboxes: Sandboxes, number: int, *, at_utc: float, megabytes: int = 0, **content: str) -> AttemptId:
    attempt = an_attempt(number)
    path = sandboxes.make(attempt, content)
    runs_fd = os.open(path / "runs", os.O_RDONLY)
    note_fd = notes.create(runs_fd, 1, {"run": 1})
    notes.write_exit(note_fd, {"run": 1, "code": 0, "ended_at_utc": at_utc})
    os.close(note_fd)
    os.close(runs_fd)
    (path / "work" / "model.bin").write_bytes(os.urandom(1024) * 1024 * megabytes)
    return attempt


def test_a_sandbox_is_private_and_says_what_it_is_for(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    path = sandboxes.make(an_attempt(), {"job_name": "llm"})
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    assert stat.S_IMODE((path / "work").stat().st_mode) == 0o700
    assert sandboxes.read_attempt(an_attempt()) == {"format": 1, "job_name": "llm"}
    assert sandboxes.attempts() == [an_attempt()]


def test_making_it_again_brings_back_what_was_removed_by_hand(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    path = sandboxes.make(an_attempt(), {})
    (path / "work").rmdir()
    sandboxes.make(an_attempt(), {"job_name": "llm"})
    assert (path / "work").is_dir()
    assert not list(path.glob(".*.tmp"))


def test_strangers_are_left_alone(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    sandboxes.make(an_attempt(), {})
    for name in ("lost+found", "j-aaaaaaaaaa.0", "j-aaaaaaaaaa.0.0", "j-AAAAAAAAAA.0.1", "j-aaaaaaaaaa.00.1"):
        (sandboxes.root / name).mkdir()
        assert attempt_id(name) is None
    (sandboxes.root / "j-bbbbbbbbbb.0.1").write_text("a file")
    (sandboxes.root / "j-cccccccccc.0.1").symlink_to("/etc")
    assert sandboxes.attempts() == [an_attempt()]
    assert sandboxes.prune((), now_utc=NOW + 1000 * DAY, kept_bytes=0) == [an_attempt()]
    assert (sandboxes.root / "lost+found").is_dir()
    assert os.path.exists("/etc/passwd")


@pytest.mark.parametrize("job", ["../../etc", "j-a/../b", "", "j-aaaaaaaaaa\n", ".."])
def test_no_id_leads_out_of_the_directory(tmp_path: Path, job: str) -> None:
    with pytest.raises(InvalidRequest):
        Sandboxes(tmp_path).path(an_attempt(job=job))


def test_what_cannot_be_read_is_not_there(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    path = sandboxes.make(an_attempt(), {})
    for content in (b"", b"\0" * 100, b"[1]", b'{"job', b"[" * 100_000):
        (path / "attempt.json").write_bytes(content)
        assert sandboxes.read_attempt(an_attempt()) is None
    (path / "shim.json").write_text(json.dumps({"pid": 1}))
    assert sandboxes.read_shim(an_attempt()) == {"pid": 1}
    assert sandboxes.read_shim(an_attempt(2)) is None


def test_the_old_go_and_the_living_stay(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    old, living, young = (
        ended(sandboxes, number, at_utc=NOW - days * DAY) for number, days in ((1, 8), (2, 30), (3, 6))
    )
    assert sandboxes.prune({living}, now_utc=NOW, kept_bytes=2**40) == [old]
    assert sandboxes.attempts() == [living, young]


def test_beyond_the_bound_the_oldest_go_first(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    attempts = [ended(sandboxes, number, at_utc=NOW - (10 - number), megabytes=1) for number in range(1, 5)]
    assert sandboxes.prune((), now_utc=NOW, kept_bytes=int(2.5 * 2**20)) == attempts[:2]
    assert sandboxes.prune((), now_utc=NOW, kept_bytes=int(2.5 * 2**20)) == []


def test_an_oversized_sandbox_does_not_take_the_older_ones_with_it(tmp_path):
    sandboxes = Sandboxes(tmp_path)
    ended(sandboxes, 1, at_utc=NOW - 2)
    huge = ended(sandboxes, 2, at_utc=NOW - 1, megabytes=2)
    assert sandboxes.prune((), now_utc=NOW, kept_bytes=2**20) == [huge]


def test_the_number_of_sandboxes_and_their_inodes_are_bounded(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    attempts = [ended(sandboxes, number, at_utc=NOW - (10 - number)) for number in range(1, 5)]
    files_each = 1 + len(list(sandboxes.path(attempts[0]).rglob("*")))
    assert sandboxes.prune((), now_utc=NOW, kept_count=3) == attempts[:1]
    assert sandboxes.prune((), now_utc=NOW, kept_files=2 * files_each) == attempts[1:2]


def test_the_sandboxes_of_one_job_count_once_against_the_number_of_jobs(tmp_path: Path) -> None:
    """Fault O4."""
    sandboxes = Sandboxes(tmp_path)
    made = [AttemptId(ReplicaId(job, index), 1) for job, index in (("j-a", 0), ("j-a", 1), ("j-b", 0), ("j-c", 0))]
    for age, attempt in enumerate(reversed(made)):
        os.utime(sandboxes.make(attempt, {}), (NOW - age, NOW - age))
    assert sandboxes.prune((), now_utc=NOW, kept_jobs=3) == []
    assert sorted(sandboxes.prune((), now_utc=NOW, kept_jobs=2)) == made[:2]


def test_a_quick_pass_measures_only_the_new_sandboxes(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    old = ended(sandboxes, 1, at_utc=NOW - 2)
    assert sandboxes.prune((), now_utc=NOW, kept_bytes=2**19) == []
    (sandboxes.work(old) / "late").write_bytes(os.urandom(2**20))
    assert sandboxes.prune((), measure_again=False, now_utc=NOW, kept_bytes=2**19) == []
    assert sandboxes.prune((), now_utc=NOW, kept_bytes=2**19) == [old]
    new = ended(sandboxes, 2, at_utc=NOW - 1, megabytes=1)
    assert sandboxes.prune((), measure_again=False, now_utc=NOW, kept_bytes=2**19) == [new]


def test_a_link_in_a_sandbox_is_not_followed(tmp_path: Path) -> None:
    """A replica's symlink must not redirect the daemon, which may be root."""
    sandboxes = Sandboxes(tmp_path)
    precious = tmp_path / "precious"
    precious.mkdir()
    (precious / "file").write_text("keep")
    attempt = ended(sandboxes, 1, at_utc=NOW - 30 * DAY)
    (sandboxes.work(attempt) / "link").symlink_to(precious)
    assert sandboxes.prune((), now_utc=NOW) == [attempt]
    assert (precious / "file").read_text() == "keep"


@pytest.mark.parametrize("limit", [{"kept_count": 2}, {"kept_bytes": 3 * 2**20}])
def test_one_user_cannot_displace_the_sandboxes_of_another(tmp_path: Path, limit: dict[str, int]) -> None:
    sandboxes = Sandboxes(tmp_path)
    ended(sandboxes, 1, at_utc=NOW - 9, megabytes=1, user="ann")
    bobs = [ended(sandboxes, number, at_utc=NOW - 9 + number, megabytes=1, user="bob") for number in (2, 3, 4)]
    assert sandboxes.prune((), now_utc=NOW, **limit) == bobs[:2]
