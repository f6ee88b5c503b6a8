"""With default options, a job is not killed while it writes a save."""

import time

import pytest

from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.preempting import running
from tests.integration.programs import sh
from tests.integration.slow_saves import SLOW_SAVER, wait_up

pytestmark = pytest.mark.full


def test_a_save_outlasts_the_grace_period_and_a_daemon_restart(daemon):
    # On a busy machine, the restart can take longer than the rest of a short save.
    job = daemon.batch(sh(SLOW_SAVER.replace("14", "30")), name="train", checkpoint="ckpt")
    hurried = daemon.batch(sh(SLOW_SAVER), checkpoint="ckpt", stop_grace_seconds=2)
    wait_up(daemon, job, hurried)
    daemon.call("POST", "/v1/nodes/n1/drain", {})
    daemon.wait_replica(job, lambda replica: "saving" in replica["next"])
    daemon.restart9()
    wait_for(lambda: "saving its checkpoint" in daemon.cli("job", "status", "train").stdout)
    daemon.call("POST", "/v1/nodes/n1/uncordon")
    daemon.wait_ended(job)
    daemon.wait_ended(hurried)
    assert "restored 30" in daemon.output(job)
    assert "restored 14" not in daemon.output(hurried)


def test_a_save_outlasts_the_timeout_also_in_a_job_from_run(daemon, tmp_path):
    saves = tmp_path / "saves"
    done = daemon.cli("run", "--gpus", "0", "--timeout", "1s", "--checkpoint", str(saves), "--", *sh(SLOW_SAVER))
    assert "saved" in done.stdout, done.stderr


def test_a_forced_cancel_and_the_deadline_of_a_drain_end_a_save(daemon):
    endless = sh(SLOW_SAVER.replace("14", "900"))
    forced, drained = (daemon.batch(endless, checkpoint="ckpt") for _ in range(2))
    wait_up(daemon, forced, drained)
    daemon.cancel(forced)
    replica = daemon.wait_replica(forced, lambda replica: "saving" in str(replica["reason"]))
    assert replica["kill_at_utc"] - time.time() == pytest.approx(900, abs=60)
    assert daemon.client().job(forced).cancel(wait=5, force=True)["state"] == "cancelled"
    daemon.call("POST", "/v1/nodes/n1/drain", {"deadline_seconds": 2})
    daemon.wait_nothing_left()


def test_a_rank_that_writes_nothing_lives_as_long_as_rank_0(tmp_path):
    waits = f"trap '' TERM; echo up; while :; do test -e {tmp_path}/late && echo alive; sleep 0.2; done"
    saves = SLOW_SAVER.replace("echo saved", f"touch {tmp_path}/late; sleep 1")
    script = f'if test "$GPULAYER_REPLICA" = 1; then {waits}; fi; {saves}'
    with running(Hosts(tmp_path, 2, config=ONE_GPU)) as hosts:
        node = hosts[1]
        job = node.batch(sh(script), nodes=2, checkpoint="ckpt")
        wait_for(lambda: node.cli("job", "logs", job).stdout.count("up\n") == 2)
        node.cancel(job)
        node.wait_ended(job)
        assert "alive" in node.cli("job", "logs", job).stdout
