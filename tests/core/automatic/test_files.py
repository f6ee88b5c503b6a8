"""Which files go without a command. A table begins with the cases that act, and each other row prevents that."""

import os
from contextlib import closing

import pytest
from msgspec.structs import replace

from gpulayer.core.agent.sandbox_guard import SandboxGuard
from gpulayer.core.cluster.commands import KeepResults
from gpulayer.core.disk import results
from gpulayer.core.disk.budget import choose, expired
from gpulayer.core.disk.items import Size
from gpulayer.core.disk.left_sandboxes import RevisionFiles, ServiceFiles
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.needs import Need, Place
from gpulayer.core.disk.ranks import FOR_A_JOB
from gpulayer.core.disk.results import Standing, Standings, result_of
from gpulayer.core.leader.jobs import forgetting
from gpulayer.model.jobs.files.inputs import Input
from gpulayer.runtime.process.sandbox import replica_logs
from gpulayer.runtime.storage.local_results import keep_results
from gpulayer.shim.log_format import STDOUT
from gpulayer.shim.log_writer import SEGMENT_BYTES_MIN, LogWriter
from tests.core.cluster.batches import Batches
from tests.core.cluster.states import batch
from tests.core.disk.items import MIB, sandbox
from tests.core.replica.story import order

DAY = 86400
GIB = 1024 * MIB


def is_killed(*, free=1100, lost=200, grown=200, reserved=0, freeable=0, grown_by_another=0):
    """Watch two sandboxes for a tenth of a second. The sizes are in MiB, and the floor is 1000."""
    mine = replace(order(batch()).assignment, disk_mib=reserved)
    other = replace(mine, attempt=2)
    live = {mine.id: mine, other.id: other}
    guard = SandboxGuard(1000 * MIB)
    guard.to_measure(live, (free + lost) * MIB, 0)
    guard.to_stop(live, dict.fromkeys(live, 0), 0)
    guard.to_measure(live, free * MIB, 0.1)
    return mine.id in guard.to_stop(live, {mine.id: grown * MIB, other.id: grown_by_another * MIB}, 0.1, freeable * MIB)


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ({}, True),
        ({"free": 1750}, False),
        ({"freeable": 650}, False),
        ({"reserved": 200}, False),
        ({"grown": 40}, False),
        ({"free": 900, "lost": 15, "grown": 15}, False),
        ({"grown": 90, "grown_by_another": 110}, False),
    ],
)
def test_only_the_job_that_is_about_to_fill_the_disk_is_killed(case, expected):
    assert is_killed(**case) == expected


def result(*, days=2, gib=5, is_listed=True, has_leader=True, is_being_read=False, is_empty=False, **standing):
    standings = Standings({"mine": Standing(owner="ann", **standing)} if is_listed else {})
    ended = replace(
        sandbox("mine", int(gib * GIB), at=-days * DAY), is_being_read=is_being_read, has_left_nothing=is_empty
    )
    return result_of(ended, standings if has_leader else None, 0)


HERE, ELSEWHERE = (Place("n-a", 0, 0),), (Place("n-a", 0, 2),)
LEFT = Need("left", places=HERE)


@pytest.mark.parametrize(
    ("needs", "changes", "is_being_read", "is_removed"),
    [
        ([LEFT, Need("directory", places=ELSEWHERE)], {}, False, True),
        ([Need("unreported", places=HERE)], {}, False, True),
        ([], {}, False, True),
        ([], {"service_files": None}, False, True),
        ([LEFT], {}, True, False),
        ([LEFT], {"kept_at_utc": 0}, False, False),
        ([LEFT], {"service_files": ServiceFiles(is_stateful=True)}, False, False),
        ([LEFT, Need("input")], {}, False, False),
        ([Need("directory", places=HERE)], {}, False, False),
        ([Need("lost", places=HERE)], {}, False, False),
        ([Need("requeue", places=HERE)], {}, False, False),
        ([Need("of a later release")], {}, False, False),
    ],
)
def test_only_a_directory_that_a_service_has_left_loses_its_packages(needs, changes, is_being_read, is_removed):
    files = ServiceFiles(current=RevisionFiles(may_own_files=True))
    standing = Standing(is_live_service=True, needs=tuple(needs), service_files=files)
    left = replace(sandbox("web", 5 * GIB), packages=Size(4 * GIB, 1), is_being_read=is_being_read)
    items = results.items_of_sandbox(left, Standings({"web": replace(standing, **changes)}), 0)
    space = Space(total_bytes=100 * GIB, free_bytes=GIB // 2, free_min_bytes=0)
    victims = choose([*items, result()], space.shortages(), FOR_A_JOB).victims
    assert [each.store for each in victims] == (["environments"] if is_removed else [])


@pytest.mark.parametrize(
    ("stored", "is_removed"),
    [
        (result(days=7.1, is_listed=False, is_empty=True), True),
        (result(days=6.9, is_listed=False, is_empty=True), False),
        (result(days=400, is_listed=False), False),
        (result(days=400), False),
        (result(days=400, is_listed=False, is_empty=True, has_leader=False), False),
        (result(days=400, is_listed=False, is_empty=True, is_being_read=True), False),
    ],
)
def test_only_the_log_of_an_unlisted_job_without_files_expires(stored, is_removed):
    assert bool(expired([stored], 0)) == is_removed


READER = replace(batch("live"), after=("j-oldest",), inputs=(Input(name="oldest", path="out", job="j-oldest"),))


@pytest.mark.parametrize(
    ("most", "is_kept", "live", "forgotten"),
    [
        (2, False, batch("live"), ["j-oldest"]),
        (3, False, batch("live"), []),
        (1, True, batch("live"), ["j-middle"]),
        (2, False, READER, ["j-middle"]),
        (0, False, READER, ["j-middle", "j-newest"]),
        (2, False, batch("live", workdir="/data/sandboxes/j-oldest.0.1/work"), ["j-middle"]),
    ],
)
def test_the_oldest_of_too_many_jobs_goes_unless_it_is_needed(monkeypatch, most, is_kept, live, forgotten):
    monkeypatch.setattr(forgetting, "ENDED_JOBS_MAX", most)
    cluster = Batches(1)
    cluster.state = replace(cluster.state, feature_level=5)
    for name in ("oldest", "middle", "newest"):
        cluster.start(batch(name))
        cluster.end(name)
    cluster.do(KeepResults(job="j-oldest", kept=is_kept))
    cluster.start(live)
    assert list(forgetting.overdue(cluster.state).jobs) == forgotten


@pytest.mark.parametrize(
    ("most", "value_bytes", "has_ended", "is_kept", "is_shortened"),
    [
        (0, 100_000, True, False, True),
        (2**20, 100_000, True, False, False),
        (0, 60_000, True, False, False),
        (0, 100_000, False, False, False),
        (0, 100_000, True, True, False),
    ],
)
def test_only_a_large_ended_job_loses_its_variables(monkeypatch, most, value_bytes, has_ended, is_kept, is_shortened):
    monkeypatch.setattr(forgetting, "ENDED_BYTES_MAX", most)
    cluster = Batches(1)
    cluster.state = replace(cluster.state, feature_level=9)
    cluster.start(batch("small"))
    cluster.end("small")
    cluster.start(batch("large", env=(("V", "x" * value_bytes),)))
    if has_ended:
        cluster.end("large")
    cluster.do(KeepResults(job="j-large", kept=is_kept))
    assert forgetting.overdue(cluster.state).shortened == (("j-large",) if is_shortened else ())


@pytest.mark.parametrize(
    ("written", "is_removed"),
    [
        ([], True),
        (["__pycache__/a.pyc"], True),
        (["env/pyvenv.cfg", "env/bin/python", "env/lib/torch.py"], True),
        (["model.pt"], False),
        ([".hidden/deep/model.pt"], False),
        (["lib/model.pt"], False),
        (["env/pyvenv.cfg", "env/bin/python", "env/model.pt"], False),
        (["../bundle.done"], False),  # what the bundle had is unknown
    ],
)
def test_the_directory_of_a_local_run_goes_only_without_new_files(tmp_path, written, is_removed):
    run = tmp_path / "local" / "0123abcd"
    work = run / "sandboxes" / "j-aaaaaaaaaa.0.1" / "work"
    work.mkdir(parents=True)
    for name in ("../runs/000001", *written):
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text("{}")
    keep_results(run)
    assert any(tmp_path.glob("local-results/*/0")) != is_removed


@pytest.mark.parametrize(
    ("before", "after", "end", "is_dropped"),
    [(2, 4, "\n", True), (1, 1, "\n", False), (0, 6, "\n", False), (6, 0, "\n", False), (2, 4, "\r", False)],
    ids=["in the middle", "a short log", "at the start", "at the end", "among redraws"],
)
def test_a_log_loses_only_lines_in_its_middle(tmp_path, before, after, end, is_dropped):
    segment = ["." * 199 + end] * (SEGMENT_BYTES_MIN // 200)
    with closing(LogWriter(os.open(tmp_path, os.O_RDONLY), max_bytes=SEGMENT_BYTES_MIN, keep=3)) as writer:
        for text in [*segment * before, "\nloss 0.3\n", *segment * after]:
            writer.output(STDOUT, 1, memoryview(text.encode()))
    os.close(writer.logs_fd)
    assert ("loss 0.3" not in [line.text for line in replica_logs.read(tmp_path)]) == is_dropped
