"""An import runs while the leader repeats its order, and reports why it has failed."""

import os

import pytest
import trio

from gpulayer.model.errors import InvalidRequest, StorageFailed, Unreachable
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.weights.imports import WeightImports, remove_stray_links
from gpulayer.wire.peer.weights import ImportOrder, ImportReport

ORDER = ImportOrder(reference="job://j-1/out", name="out", owner="ann", user=None, waiting_job="j-2", is_model=False)
DONE = ImportReport(upload="upload://1")


@pytest.mark.parametrize(("kind", "may_pass"), [(InvalidRequest, False), (Unreachable, True), (StorageFailed, True)])
async def test_only_a_failure_of_the_network_or_the_disk_may_pass(autojump_clock, nursery, kind, may_pass):
    async def work():
        raise kind("no", hint="retry", code="failed")

    failure = Reason(code="failed", text="no", hint="retry")
    assert await WeightImports(nursery).follow(ORDER, work) == ImportReport(failure=failure, may_pass=may_pass)
    assert trio.current_time() == 0


async def test_an_unexpected_error_fails_the_import_and_not_the_daemon(autojump_clock, nursery):
    async def work():
        raise KeyError

    failure = (await WeightImports(nursery).follow(ORDER, work)).failure
    assert (failure.text, failure.hint) == ("the files are unusable", "see the daemon's log")


@pytest.mark.parametrize(
    ("pause", "started_at", "reports"),
    [
        (50, [0, 155], [ImportReport(), ImportReport(), DONE, ImportReport()]),
        (70, [0, 72, 144, 216], [ImportReport()] * 4),
    ],
)
async def test_an_import_lasts_until_it_is_reported_or_abandoned(autojump_clock, nursery, pause, started_at, reports):
    starts = []

    async def work():
        starts.append(trio.current_time())
        await trio.sleep(105)
        return DONE

    imports = WeightImports(nursery)
    for expected in reports:
        assert await imports.follow(ORDER, work) == expected
        await trio.sleep(pause)
    assert starts == started_at


def test_only_links_to_files_of_the_copy_stay(tmp_path):
    copy = tmp_path / "copy"
    (copy / "below").mkdir(parents=True)
    (copy / "below/w").touch()
    (tmp_path / "other").touch()
    for name, target in {"good": "below/w", "directory": "below", "outside": "../other", "broken": "gone"}.items():
        (copy / name).symlink_to(target)
    copy.chmod(0o500)
    remove_stray_links(copy)
    assert (sorted(os.listdir(copy)), copy.stat().st_mode & 0o777) == (["below", "good"], 0o700)
