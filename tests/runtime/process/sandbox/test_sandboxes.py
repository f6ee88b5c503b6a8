"""Test creating, listing, measuring and removing sandboxes on a real disk."""

import json
import os
import stat
import subprocess
from pathlib import Path

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.process.sandbox import sandbox_usage
from gpulayer.runtime.process.sandbox.sandbox_usage import SandboxUsage
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id
from gpulayer.runtime.storage.own_files import has_left_no_files
from gpulayer.shim import notes
from tests.runtime.process.attempts import DAY, an_attempt, remove_ended

NOW = 1_800_000_000.0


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
    assert remove_ended(sandboxes) == [an_attempt()]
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


def test_a_survey_has_the_ended_sandboxes_with_their_files_and_logs_apart(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    old, living = ended(sandboxes, 1, at_utc=NOW - 5, megabytes=2, user="ann"), ended(sandboxes, 2, at_utc=NOW)
    sandboxes.logs(old).mkdir()
    (sandboxes.logs(old) / "output").write_bytes(os.urandom(2**20))
    (found,), others = SandboxUsage(sandboxes).survey({living})
    assert (found.name, found.user, found.ended_at_utc, others) == (str(old), "ann", NOW - 5, [living])
    assert (found.size.bytes // 2**20, found.logs.bytes // 2**20) == (3, 1)
    assert found.size.inodes == 1 + len(list(sandboxes.path(old).rglob("*")))

    remove_ended(sandboxes, {living}, keeps_logs=True)
    (left,), _ = SandboxUsage(sandboxes).survey({living})
    assert (left.size, left.ended_at_utc, sandboxes.work(old).exists()) == (found.logs, NOW - 5, False)


def test_a_sandbox_is_measured_again_only_after_a_while(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = SandboxUsage(sandboxes := Sandboxes(tmp_path))
    old = ended(sandboxes, 1, at_utc=NOW - 2)
    (first,), _ = usage.survey(())
    (sandboxes.work(old) / "late").write_bytes(os.urandom(2**20))
    assert usage.survey(())[0] == [first]
    monkeypatch.setattr(sandbox_usage, "MEASURE_AGAIN_SECONDS", 0)
    assert usage.survey(())[0][0].size.bytes >= first.size.bytes + 2**20


def test_a_link_in_a_sandbox_is_not_followed(tmp_path: Path) -> None:
    """A replica's symlink must not redirect the daemon, which may be root."""
    sandboxes = Sandboxes(tmp_path)
    precious = tmp_path / "precious"
    precious.mkdir()
    (precious / "file").write_text("keep")
    attempt = ended(sandboxes, 1, at_utc=NOW - 30 * DAY)
    (sandboxes.work(attempt) / "link").symlink_to(precious)
    assert remove_ended(sandboxes) == [attempt]
    assert (precious / "file").read_text() == "keep"


@pytest.mark.root
def test_a_sandbox_that_cannot_be_removed_is_not_offered_again(tmp_path: Path) -> None:
    usage = SandboxUsage(sandboxes := Sandboxes(tmp_path))
    attempt = ended(sandboxes, 1, at_utc=NOW)
    if subprocess.run(["mount", "-t", "tmpfs", "tmpfs", sandboxes.work(attempt)], check=False).returncode:
        pytest.skip("cannot mount a file system")
    try:
        usage.remove(attempt, keeps_logs=False)
        assert (sandboxes.path(attempt).exists(), usage.survey(())) == (True, ([], []))
    finally:
        subprocess.run(["umount", sandboxes.work(attempt)], check=True)


PACKAGES = "lib/python3.12/site-packages"


def install(environment: Path) -> Path:
    packages = environment / PACKAGES
    packages.mkdir(parents=True)
    (environment / "pyvenv.cfg").touch()
    for number in range(20):
        (packages / f"{number}.py").write_bytes(os.urandom(2**16))
    return packages


def test_a_restarted_daemon_walks_a_sandbox_again_only_before_a_removal(tmp_path: Path) -> None:
    sandboxes = Sandboxes(tmp_path)
    attempt = an_attempt()
    packages = install(sandboxes.make(attempt, {}) / "work/.venv")
    os.utime(sandboxes.path(attempt), (5, 5))
    (first,), _ = SandboxUsage(sandboxes).survey(())
    assert first.ended_at_utc == 5
    (packages / "0.py").unlink()
    usage = SandboxUsage(sandboxes)
    assert usage.survey(())[0] == [first]
    assert (usage.is_as_surveyed(attempt), usage.is_as_surveyed(attempt)) == (False, True)
    for damaged in (b"", b"\0\xff", b'{"stamp": 1}'):
        (sandboxes.path(attempt) / "usage.json").write_bytes(damaged)
        assert SandboxUsage(sandboxes).survey(())[0][0].size.inodes == first.size.inodes - 1


def test_only_installed_packages_go_with_an_environment(tmp_path: Path) -> None:
    usage = SandboxUsage(sandboxes := Sandboxes(tmp_path))
    work = sandboxes.work(attempt := ended(sandboxes, 1, at_utc=NOW))
    packages = install(work / "project/.venv")
    (cache := work / ".cache/uv").mkdir(parents=True)
    for file in packages.iterdir():
        os.link(file, cache / file.name)
    staying = [install(tmp_path / "outside"), install(work / "layer"), work / "project/.venv/lib/model.pt"]
    staying[-1].touch()
    (work / "layer/pyvenv.cfg").unlink()
    (work / "link").symlink_to(tmp_path / "outside")
    (work / "hollow").mkdir()
    (work / "hollow/pyvenv.cfg").touch()
    (work / "hollow/lib").symlink_to(tmp_path / "outside/lib")
    assert usage.survey(())[0][0].packages.bytes == 20 * 2**16

    with sandboxes.transfers.holding([str(attempt)]):
        usage.remove_environments(attempt)
    assert packages.exists()
    usage.remove_environments(attempt)
    assert [each for each in (packages, cache, *staying) if each.exists()] == staying
    assert SandboxUsage(sandboxes).survey(())[0][0].packages == (0, 0)


@pytest.mark.parametrize(("where", "reuse"), [(".", None), (".venv", "key")])
def test_an_environment_stays_if_it_is_the_working_directory_or_reused(
    tmp_path: Path, where: str, reuse: str | None
) -> None:
    sandboxes = Sandboxes(tmp_path)
    packages = install(sandboxes.make(an_attempt(), {}, reuse=reuse) / "work" / where)
    SandboxUsage(sandboxes).remove_environments(an_attempt())
    assert packages.exists()


def test_a_batch_has_left_files_even_if_they_look_like_logs_or_a_cache(tmp_path: Path) -> None:
    (tmp_path / "work").symlink_to("/")
    assert not has_left_no_files(tmp_path)
    (tmp_path / "work").unlink()
    install(tmp_path / "work/.venv")
    (tmp_path / "work/logs").mkdir()
    assert has_left_no_files(tmp_path)
    (tmp_path / "work/logs/model.pt").touch()
    assert not has_left_no_files(tmp_path)
    (tmp_path / "work/logs").rename(tmp_path / "work/cache")
    assert not has_left_no_files(tmp_path)
