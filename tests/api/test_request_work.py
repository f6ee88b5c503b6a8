"""The work of a request, counted in function calls, is bounded and linear. tests/bench has the times."""

import cProfile

import pytest

from gpulayer.model.jobs.limits import REPLICAS_MAX
from tests.api import lab as lab_module
from tests.api.lab import Lab

# That many calls take about 0.2 s, and a follower starts an election after 0.55 s.
CALLS_MAX = 1_400_000
EVERYDAY = ("status", "overview", "resources", "jobs", "jobs/web", "jobs/web/explain", "jobs/sweep", "jobs/a0/explain")


@pytest.fixture(autouse=True)
def without_checks_of_the_lab(monkeypatch):
    monkeypatch.setattr(lab_module, "check", lambda state: None)
    monkeypatch.setattr(Lab, "_record", lambda *_: None)


def counted_get(lab, path):
    with cProfile.Profile() as profile:
        response = lab.ada.get(f"/v1/{path}")
    assert "error" not in response, response
    return response, sum(entry.callcount for entry in profile.getstats())


def full_lab(size):
    lab = Lab()
    lab.serve(lab.ada, "web", replicas=size, spread="any", gpus=0.5)
    lab.submit(lab.ada, "sweep", completions=100 * size, gpus=1)
    for number in range(size):
        lab.submit(lab.alice, f"a{number}", gpus=1)
    lab.settle()
    return lab


def test_ten_times_the_jobs_and_replicas_take_at_most_twelve_times_the_work():
    usual, large = full_lab(12), full_lab(120)
    for path in EVERYDAY:
        assert counted_get(large, path)[1] <= 12 * counted_get(usual, path)[1], path


def test_the_largest_job_is_shown_and_explained_within_a_heartbeat():
    lab = Lab(32)
    lab.submit(lab.ada, "wide", kind="service", replicas=REPLICAS_MAX, spread="any")
    status, calls = counted_get(lab, "jobs/wide")
    assert [each["index"] for each in status["replicas"]] == list(range(REPLICAS_MAX))
    assert calls < CALLS_MAX
    for path in ("status", "jobs/wide/explain", f"jobs/wide.{REPLICAS_MAX - 1}/explain"):
        assert counted_get(lab, path)[1] < CALLS_MAX, path


def test_explaining_the_first_replicas_does_not_count_the_others_for_each():
    def calls_with(replicas):
        lab = Lab(4)
        lab.submit(lab.ada, "web", kind="service", replicas=replicas, spread="any")
        lab.settle()
        return counted_get(lab, "jobs/web/explain")[1]

    assert calls_with(500) <= 10 * calls_with(50)


def test_a_job_that_waits_behind_an_equal_one_takes_no_more_work():
    lab = Lab()
    for name in ("first", "second"):
        lab.submit(lab.ada, name, kind="service", replicas=500, spread="any", gpus=64)
    assert counted_get(lab, "jobs/second")[1] <= 2 * counted_get(lab, "jobs/first")[1]
