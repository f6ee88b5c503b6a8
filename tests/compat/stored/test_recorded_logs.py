"""Today's code replays the recorded logs, snapshots and backups of every release as the reference release does."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.apply import apply, check
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.populating import assert_contains
from tests.compat.release import COMMITS, LEVELS, extract
from tests.compat.stored import replay
from tests.compat.stored.logs import REFERENCE, read_logs

DIFFERENCES_SHOWN_MAX = 20


@pytest.fixture(scope="module")
def expected():
    """What the reference makes of each release's logs."""
    return replay.by_release(extract(REFERENCE), {each: read_logs(each) for each in COMMITS})


def test_each_entry_does_what_it_does_in_the_reference(version, expected):
    differences = []
    for log, reference in zip(read_logs(version), expected[version], strict=True):
        differences += replay.differences(reference, replay.replayed(log, LEVELS[REFERENCE]), log.name)
    # A new rule belongs before the log, or into a new command or field (docs/contributing/formats.md).
    assert not differences, "\n".join(differences[:DIFFERENCES_SHOWN_MAX])


def test_no_recorded_entry_is_refused(version, expected):
    """After a refusal, the rest of a log would test little. Replacing its keys could cause one."""
    results = [step.get("result") for log in expected[version] for step in log["steps"].values()]
    assert [result for result in results if isinstance(result, str)] == []


def test_the_raise_to_todays_level_only_adds_to_the_state(version):
    for log in read_logs(version):
        *_, (_, last, _) = replay.walk(log)
        # No time passes, or a budget could run out meanwhile.
        raises = (replay.raise_after(last, level) for level in (LEVELS[REFERENCE], SUPPORTED_LEVEL))
        before, after = (apply(last, replace(entry, at_utc=last.time_utc)).state for entry in raises)
        check(after)
        assert after.feature_level == SUPPORTED_LEVEL
        assert_contains(replay.stored(after), replay.stored(replace(before, feature_level=SUPPORTED_LEVEL)), log.name)
