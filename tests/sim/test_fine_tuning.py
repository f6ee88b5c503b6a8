"""Every evaluation names the weights that it got, and none gets older ones than its owner has asked for."""

from collections import Counter

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.weights.renewed_updates import placeholders_to_submit
from gpulayer.model.jobs.schedule import Schedule
from tests.core.cluster.states import CANCELLED, batch, submit
from tests.sim.fine_tuning import DAY, OWNER, Study, placeholder
from tests.suite import simulator_seeds

SCORE = batch("score", uses=("tuned",), may_use_unshared=True)
SCHEDULE = Schedule(owner=OWNER, spec=SCORE, cron="0 0 * * *", timezone="UTC", next_utc=2e9)


@pytest.fixture(autouse=True)
def rare_polls(monkeypatch):
    """The leader's polls make up for lost reports, and none is lost here."""
    monkeypatch.setattr("gpulayer.core.leader.scheduling.planning.TRAFFIC_POLL_SECONDS", 3600)


@pytest.mark.randomized
def test_random_orders_of_training_serving_and_evaluating():
    counts = Counter()
    for seed in simulator_seeds(gate=8, full=400):
        print("seed", seed)
        study = Study(seed)
        study.play(60)
        study.check()
        counts += study.counts
    print(counts)
    assert {"scores", "refused", "renewed", "warned"} <= counts.keys()


def after_failure():
    study = Study(1)
    for fate in ("good", "fails"):
        study.fates[study.train()] = fate
        study.serve()
        study.run(1000)
    return study


def test_the_refusal_ends_after_a_day_and_the_warning_stays():
    study = after_failure()
    assert isinstance(study.do(submit(SCORE, study._new_id(1), owner=OWNER)), Rejected)
    study.now += DAY
    job = study.do(submit(SCORE, study._new_id(1), owner=OWNER)).job
    study.run(1000)
    assert study.state.jobs[job].outcome.result == "succeeded"
    assert [each.code for each in study.state.jobs[job].warnings] == ["old_weights"]


def test_the_run_of_a_schedule_gets_the_old_weights_with_a_warning():
    study = after_failure()
    study.do(cmd.SetSchedule(schedule=SCHEDULE))
    job = study.do(cmd.RunSchedule(key=SCHEDULE.key, job=study._new_id(1))).job
    assert [each.code for each in study.state.jobs[job].warnings] == ["old_weights"]


@pytest.mark.parametrize(("account", "is_submitted"), [(OWNER, True), (None, False)])
def test_a_users_rerun_submits_no_model_that_runs_as_the_daemon(account, is_submitted):
    """Its owner may have lost the role with which they have served it."""

    def submitted(spec, user, **options):
        spec = replace(spec, requirements=replace(spec.requirements, user=user))
        return study.do(submit(spec, study._new_id(5), owner=OWNER, **options)).job

    study = Study(1)
    training = submitted(batch("train"), OWNER)
    model = submitted(placeholder(training), account)
    study.do(cmd.StopJob(job=training, reason=CANCELLED))
    study.run(100)
    assert ("job rerun" in study.state.jobs[model].outcome.reason.hint) == is_submitted
    rerun = submitted(batch("train"), OWNER, rerun_of=training)
    assert bool(placeholders_to_submit(study.state, study.state.jobs[rerun])) == is_submitted
