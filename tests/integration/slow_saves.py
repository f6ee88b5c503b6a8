"""A job whose save takes longer than the default grace period."""

from tests.integration.daemon import wait_for

SLOW_SAVER = """
cd "$GPULAYER_CHECKPOINT"
test -e model && exec echo "restored $(tail -n 1 model)"
trap 'trap "" TERM; for n in $(seq 14); do echo $n >> model; sleep 1; done; echo saved; exit 1' TERM
echo up
while :; do sleep 0.1; done
"""


def wait_up(daemon, *jobs):
    wait_for(lambda: all("up" in daemon.output(job) for job in jobs))
