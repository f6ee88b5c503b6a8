"""A move to a node without disk space leaves a stateful service running where it was."""

import pytest

from tests.integration.commands import run
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.small_disks import leave_free
from tests.integration.small_disks import small_disks as small_disks

pytestmark = pytest.mark.root


def start_on_n1(n1, *options):
    run(n1, "node", "cordon", "n2")
    run(n1, "submit", "--service", "--no-port", "--stateful", "--name", "nb", *options, "--", "sleep", "300")
    run(n1, "node", "uncordon", "n2")
    run(n1, "job", "exec", "nb", "--", "sh", "-c", "head -c 30M /dev/zero > data")


def test_a_move_is_refused_if_the_files_do_not_fit(small_disks):
    n1, n2 = small_disks(2).all
    start_on_n1(n1)
    pid = n1.replica("nb")["pid"]
    leave_free(n2, 26)
    refused = n1.cli("job", "move", "nb", "n2", "--wait", "10s")
    assert (refused.returncode, "30.0 MiB" in refused.stderr) == (5, True), refused.stderr
    assert n1.replica("nb")["pid"] == pid


@pytest.mark.full
def test_a_replica_whose_copy_fails_runs_where_it_was_before_any_queued_job(small_disks, tmp_path):
    n1, n2 = small_disks(2, config=ONE_GPU).all
    go = tmp_path / "go"
    setup = f'test "$GPULAYER_NODE" = n1 || until test -e {go}; do sleep 0.1; done'
    start_on_n1(n1, "--gpus", "1", "--setup", setup)
    queued = n1.batch(["sleep", "300"], node="n1", gpus=1)
    run(n1, "job", "move", "nb", "n2", "--detach")
    n1.wait_replica("nb", lambda each: (each["node"], (each["reason"] or {}).get("code")) == ("n2", "setting_up"))
    leave_free(n2, 26)
    go.touch()

    back = n1.wait_replica("nb", lambda each: each["state"] == "ready")
    assert (back["node"], back["warning"]["code"], "no room" in back["warning"]["text"]) == ("n1", "move_failed", True)
    assert n1.job(queued)["replicas"][0]["attempt"] == 0
    assert "31457280" in n1.cli("job", "exec", "nb", "--", "wc", "-c", "data").stdout

    (n2.data_dir / "foreign").unlink()
    run(n1, "job", "move", "nb", "n2")
    assert (n1.replica("nb")["node"], n1.replica("nb")["warning"]) == ("n2", None)
    wait_for(lambda: n1.job(queued)["state"] == "running")


@pytest.mark.full
def test_job_move_fails_if_the_replica_has_had_to_go_back(small_disks):
    n1, _ = small_disks(2).all
    start_on_n1(n1)
    # More levels than a copy may have.
    run(n1, "job", "exec", "nb", "--", "sh", "-c", "for n in $(seq 300); do mkdir d && cd d; done")
    failed = n1.cli("job", "move", "nb", "n2", "--wait", "30s")
    assert (failed.returncode, "the move to n2 has failed" in failed.stderr) == (1, True), failed.stderr
    assert n1.wait_replica("nb", lambda each: each["state"] == "ready")["node"] == "n1"
