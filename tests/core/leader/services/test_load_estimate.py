"""Test the estimate of needed replicas with simulated servers, and the benchmark's arithmetic."""

import pytest

from gpulayer.core.leader.services.load_estimate import LoadEstimate, Sample
from tests.bench.bench_autoscaling import cost_at, generate
from tests.bench.scaling_sim import Gpulayer, Knative, Model, RayServe, Request, Result, simulate


def fed(estimate: LoadEstimate, seconds: int, *, ready: int, in_flight: int, rate: int) -> int:
    for _ in range(seconds):
        sample = Sample(seconds=1.0, arrived=rate, completed=rate, request_seconds=in_flight)
        estimate.add(sample, ready=ready, target=4, start_seconds=10.0)
    return estimate.needed(in_flight, ready=ready, target=4, start_seconds=10.0)


def test_the_throughput_is_that_of_a_replica_at_its_target() -> None:
    estimate = LoadEstimate(None)
    fed(estimate, 30, ready=5, in_flight=6, rate=3)
    assert estimate.throughput == pytest.approx(2.0)


def test_the_headroom_is_the_square_root_of_the_load() -> None:
    estimate = LoadEstimate(None)
    fed(estimate, 200, ready=12, in_flight=36, rate=18)
    assert estimate.needed(60, ready=12, target=4, start_seconds=10.0) == 9 + 3


def test_the_throughput_follows_a_change_in_the_length_of_requests() -> None:
    estimate = LoadEstimate(None)
    fed(estimate, 300, ready=5, in_flight=16, rate=8)
    fed(estimate, 150, ready=5, in_flight=16, rate=4)
    assert estimate.throughput == pytest.approx(1.0, rel=0.05)


def test_long_streams_count_although_the_service_used_to_answer_quickly() -> None:
    assert fed(LoadEstimate(100.0), 5, ready=1, in_flight=12, rate=0) == 3


def test_the_target_is_honoured_for_a_server_that_could_take_more() -> None:
    estimate, ready = LoadEstimate(2.0), 1
    for _ in range(5):
        ready = fed(estimate, 10, ready=ready, in_flight=22, rate=2)
    assert ready == 6


def test_a_server_with_fewer_slots_than_the_target_keeps_up() -> None:
    model = Model(start_seconds=15, slots=1)
    result = simulate([Request(at / 2, 2.0) for at in range(1200)], model, Gpulayer(model, None, None))
    assert result.p95_wait < 4 * model.start_seconds
    assert result.gpu_seconds < 2 * 1200 * 2.0


def test_a_slow_start_does_not_cause_the_overshoot_of_concurrency_formulas() -> None:
    model, requests = Model(start_seconds=180), generate("steady", 1, seconds=600)
    ours, *others = (simulate(requests, model, each(model, 8, None)) for each in (Gpulayer, Knative, RayServe))
    assert all(ours.gpu_seconds < 0.7 * other.gpu_seconds for other in others)


class Scripted:
    """Stop the only replica, and then order one and two more five seconds apart."""

    target = 1

    def count(self, now: int, *_: object) -> int:
        return 0 if now < 2 else 1 if now < 7 else 3


def test_the_benchmark_keeps_held_requests_for_replicas_that_are_starting() -> None:
    result = simulate([Request(1.5, 20.0)] * 3, Model(start_seconds=10, slots=1), Scripted())
    assert result.p95_wait == 17 - 1.5


def test_the_frontier_ignores_dominated_runs_and_does_not_extrapolate() -> None:
    runs = [Result(2.0, 100.0, 0), Result(3.0, 500.0, 0), Result(4.0, 50.0, 0)]
    assert [cost_at(runs, wait) for wait in (1.0, 3.0, 9.0)] == [None, 75.0, 50.0]
