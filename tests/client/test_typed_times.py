"""Read the times that a user types."""

from datetime import UTC, datetime

import pytest

from gpulayer.client import times
from tests.core.case_texts import check_cases, tried

NOON = 1_800_014_400  # 2027-01-15 12:00 UTC


class Noon(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.fromtimestamp(NOON, tz)


@pytest.mark.parametrize(
    ("text", "hours"),
    [
        ("+2h", 2),
        ("now+30m", 0.5),
        ("13:30", 1.5),
        ("12:00:00", 24),
        ("9:00", 21),
        ("2027-01-15T15:00", 3),
        ("2027-01-15T15:00+02:00", 1),
    ],
)
def test_a_time_of_day_means_its_next_occurrence(text, hours, monkeypatch):
    monkeypatch.setattr(times, "datetime", Noon)
    assert times.utc_of(text, "UTC") == NOON + hours * 3600


def test_a_datetime_keeps_its_own_zone():
    assert times.utc_of(datetime(2027, 1, 15, 12, tzinfo=UTC)) == NOON


def test_an_end_date_includes_that_day():
    assert times.end_utc_of("2027-01-15", "until") == times.utc_of("2027-01-15T23:59:59")
    assert times.end_utc_of("2027-01-15T12:00+00:00", "until") == NOON


def test_a_wrong_time_is_quoted_as_typed(snapshot):
    cases = {repr(each): tried(times.utc_of, each) for each in ("25:00", "1999-12-31", "2200-01-01", "+soon", 5)}
    cases["zone"] = tried(times.utc_of, "12:00", "Mars/Base")
    cases["end date"] = tried(times.end_utc_of, "2027-02-30", "until")
    check_cases(snapshot, cases)
