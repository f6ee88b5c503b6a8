"""Whatever succeeds with one of the two latest releases succeeds with this code, and no file is lost that they keep."""

import pytest

from tests.against_releases.comparison import CHANGES, TRADES, can_make_hosts, comparison, report
from tests.against_releases.sequences import draw
from tests.compat.release import ROOT
from tests.suite import SEED

# Short draws in which release 0.7.0 loses a result, overwrites a file and stops serving.
SEEDS_IN_GATE = (3699, 38)
STEPS_IN_GATE = 6
SEQUENCES_IN_FULL = 24


@pytest.fixture(scope="module")
def compare():
    if not can_make_hosts():
        pytest.skip("needs user namespaces, and unshare 2.38 and ip (packages util-linux, iproute2)")
    with comparison() as compare:
        yield compare


def assert_nothing_is_lost(compare, steps):
    lost, records = compare(steps)
    assert not lost, report(lost, records)
    return records[None]


@pytest.mark.parametrize("seed", SEEDS_IN_GATE)
def test_a_short_sequence_goes_right_as_far_as_in_any_earlier_release(compare, seed):
    record = assert_nothing_is_lost(compare, draw(seed, STEPS_IN_GATE))
    # A fault of the test's own host would fail in every release alike, and thus be no difference.
    assert not [line for line in record.transcript if line.startswith("NO: ")], "\n".join(record.transcript)


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize("number", range(1, SEQUENCES_IN_FULL + 1))
def test_a_long_sequence_loses_nothing_of_any_earlier_release(compare, number):
    assert_nothing_is_lost(compare, draw((SEED - 1) * SEQUENCES_IN_FULL + number))


@pytest.mark.full
@pytest.mark.usefixtures("compare")
def test_a_full_disk_spares_a_live_services_files_unlike_in_0_6():
    with comparison(["0.6.0"]) as compare:
        lost, records = compare(draw(117416, 7))
    assert not lost, report(lost, records)
    assert "the file note-web-1 survives" in records[None].facts - records["0.6.0"].facts


def test_each_intended_change_is_in_the_release_notes():
    notes = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    assert [change for change in (*CHANGES, *TRADES) if change.release_note not in notes] == []


def test_the_seeds_of_the_gate_still_draw_what_they_were_chosen_for():
    actions = {action for seed in SEEDS_IN_GATE for action, _ in draw(seed, STEPS_IN_GATE)}
    assert {"update", "fill_disk", "copy", "follow", "maintain"} <= actions
