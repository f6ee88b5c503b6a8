"""How GPU utilization is averaged and reported."""

from gpulayer.core.gateway.gpu_load import GpuLoadMeter


def report(meter, *samples):
    changes = [meter.sample({"a": values}) for values in samples]
    assert not any(changes[:-1])
    return changes[-1], meter.percents


def test_the_mean_of_all_gpus_is_reported_in_steps_after_three_samples():
    assert report(GpuLoadMeter(), [100, 0], [100, None], [8, 0]) == (True, {"a": 40})


def test_a_value_that_hovers_between_two_steps_is_reported_once():
    meter = GpuLoadMeter()
    assert report(meter, [44], [44], [44]) == (True, {"a": 40})
    assert report(meter, [47], [47], [47]) == (False, {"a": 40})
    assert report(meter, [52], [52], [52]) == (True, {"a": 50})


def test_the_figure_is_withdrawn_when_the_driver_stops_reporting():
    meter = GpuLoadMeter()
    report(meter, [90], [90], [90])
    assert report(meter, [None], [None], []) == (True, {})
