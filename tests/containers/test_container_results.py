"""A container sees its inputs and its cached setup."""

import pytest

pytestmark = pytest.mark.full


def test_a_container_reads_the_results_of_another_and_skips_a_cached_setup(site):
    node = site.node()
    image = node.engine.build("localhost/box:1")
    options = {"image": image, "setup": "echo $GPULAYER_RUN_ID >> $GPULAYER_SETUP_CACHE/runs"}
    node.batch(["sh", "-c", "cp $GPULAYER_SETUP_CACHE/runs ."], name="first", **options)
    script = 'test "$(cat $GPULAYER_INPUTS/first/runs)" = "$(cat $GPULAYER_SETUP_CACHE/runs)"'
    job = node.batch(["sh", "-ec", f"test -s $GPULAYER_INPUTS/first/runs; {script}"], after=["first:runs"], **options)
    assert node.wait_ended(job)["state"] == "succeeded", (node.job(job)["reason"], node.output(job))
