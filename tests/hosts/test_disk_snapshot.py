"""The first of two hosts boots from an older copy of its disk."""

import pytest

from tests.hosts.lab import lab_of
from tests.integration.daemon import wait_for

pytestmark = [pytest.mark.root, pytest.mark.production_timing]


@pytest.mark.parametrize("unseen_boots", [0, *(pytest.param(count, marks=pytest.mark.full) for count in (1, 4))])
@pytest.mark.parametrize("lends_vote", [False, pytest.param(True, marks=pytest.mark.full)])
def test_the_training_on_the_other_host_lives(tmp_path, lends_vote, unseen_boots):
    with lab_of(tmp_path, 2) as lab:
        first, second = lab.start().nodes
        first.cut_power()
        snapshot = {path: path.read_bytes() for path in first.data_dir.iterdir() if path.is_file()}
        first.boot().cut_power()
        first.boot()
        job = first.batch(["sleep", "600"], node="n2")
        first.wait_replica(job, lambda replica: replica["pid"])
        training = second.runs_on_host()
        lab.wait_for(lab.has_all_logs)
        if lends_vote:
            first.shut_down()
        else:
            first.cut_power()

        for path in first.data_dir.glob("log.db*"):
            path.unlink()
        for path, content in snapshot.items():
            path.write_bytes(content)
        second.host.deaf_to(first.host)
        for _ in range(unseen_boots):
            first.boot()
            for _ in range(5):
                lab.wait_for(first.accepts_jobs)
            first.cut_power()
        second.host.heal()
        first.boot()

        wait_for(lambda: first.log_events("voter.rolled_back") or not second.runs_on_host(), 20, what=lab.told)
        assert second.runs_on_host() == training
        wait_for(lambda: "restart this daemon" in first.errors(), what=first.errors)
        first.kill9()
        first.up()
        first.wait_until_ready()
        if not lends_vote:
            second.follow_hint("cluster recover", "--yes")
        lab.wait_until_well()
        assert first.replica(job)["pid"] in training & second.runs_on_host()
