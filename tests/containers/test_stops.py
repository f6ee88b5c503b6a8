"""A container's processes get the stop signal, the grace period and the deadline as they do without an image."""

import time

import pytest

from tests.containers.stopping import stopped
from tests.integration.slow_saves import SLOW_SAVER

pytestmark = pytest.mark.full


@pytest.mark.parametrize("target", ["all", "top"])
def test_the_child_of_a_wrapper_script_gets_its_grace_period(node, image, target):
    """The wrapper died at once, and the kernel then killed the whole container."""
    exit, output = stopped(node, image, 'sh -c "$SAVER"; echo next', stop_target=target, stop_grace_seconds=600)
    assert (exit["signal"], "saved" in output, "next" in output) == (15, True, False)


def test_a_process_that_ignores_the_signal_does_not_change_the_exit_code(node, image):
    line = "trap 'exit 4' TERM; (trap '' TERM; echo up; sleep 1000) & wait"
    assert stopped(node, image, line, stop_grace_seconds=1)[0]["code"] == 4


def test_a_container_reads_its_deadline(node, image):
    line = "echo $GPULAYER_DEADLINE; cat $GPULAYER_DEADLINE_FILE"
    first, second = node.cli("submit", "--image", image, "--timeout", "1h", "--", "sh", "-c", line).stdout.split()
    assert time.time() < int(first) == int(second) <= time.time() + 3600


def test_a_save_outlasts_the_default_grace_period(node, image):
    assert "saved" in stopped(node, image, SLOW_SAVER, checkpoint="ckpt")[1]
