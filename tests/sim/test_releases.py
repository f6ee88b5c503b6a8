"""A bad release never stays, a good one is not blamed, and a canary waits. The nodes are modelled."""

import math

import pytest
from msgspec.structs import replace

from gpulayer.api.services import update_plans
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import DrainNode, ParkJob, PromoteCanary, ScaleJob, UpdateJob
from gpulayer.core.gateway.catalog import services_of
from gpulayer.core.views.releases import reason_of_canary, release_problems, rollback_target
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.replicas.replica import Exit, Streaks
from gpulayer.model.jobs.services.check import CheckResult, CheckStatus, HealthCheck
from gpulayer.model.jobs.services.safeguards import default_safeguards
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import batch, service
from tests.sim.pool import EPOCH_UTC, World, model

LOAD_SECONDS = 1.0


def program(name, lasts=math.inf, code=1, loads=LOAD_SECONDS):
    return (name, str(loads), str(lasts), str(code))


class Releases(World):
    """Its nodes restart a run that ends. A command is a `program`."""

    def __init__(self, *sizes, level=SUPPORTED_LEVEL, **options):
        super().__init__(*sizes, level=level)
        self.submit(replace(service("web", **{"gpus": 1} | options), argv=program("good")), 0.001)
        self.run(5)

    def update(self, argv, *, min_healthy=None, canary=0, back_to=0, old_start=None, **changes):
        job = self.job("web")
        spec = replace(job.spec, argv=argv, **changes)
        safeguards = default_safeguards(spec, min_healthy, old_start)
        healthy = 5.0 if min_healthy is None else min_healthy
        update = UpdateJob(job=job.id, spec=spec, revision=job.revision, min_healthy_seconds=healthy, back_to=back_to)
        update = update_plans.with_canary(self.state, job, replace(update, safeguards=safeguards), canary)
        assert not isinstance(self.do(update), Rejected)

    def serving(self):
        job = self.job("web")
        return sorted(job.spec_of(each.copy.revision).argv[0] for each in self._ready(job.id))

    def seconds_of_update(self):
        began = self.now
        while self.job("web").rollout is not None and self.now < began + 3600:
            self.run(0.25)
        return self.now - began

    def crash(self, name, code=1, pause=1.0):
        for instance in self._ready(f"j-{name}"):
            self._exit(instance, instance.status.run, code, pause)

    def _started(self, instance, _=None):
        if instance.drain is not None:
            return
        argv = self.state.jobs[instance.copy.replica.job].spec_of(instance.copy.revision).argv
        loads, lasts, code = map(float, argv[1:] if len(argv) == 4 else program("other")[1:])
        run = instance.status.run + 1
        self._change(instance, state="starting", run=run, restarts=run - 1, started_at_utc=EPOCH_UTC + self.now)
        if loads < lasts:
            self.after(loads, self._listen, instance, run)
        if lasts < math.inf:
            self.after(lasts, self._exit, instance, run, int(code))

    def _listen(self, instance, run):
        if instance.drain is None and (instance.status.run, instance.status.state) == (run, "starting"):
            self._change(instance, state="ready", ready_since_utc=EPOCH_UTC + self.now)
            self._dispatch(instance.copy.replica.job)

    def _exit(self, instance, run, code, pause=1.0):
        if instance.drain is None and instance.status.run == run and instance.status.state != "backing_off":
            now_utc = EPOCH_UTC + self.now
            last = Exit(
                run=run, code=code, ended_at_utc=now_utc, uptime_seconds=now_utc - instance.status.started_at_utc
            )
            why = Reason(code="exit_nonzero" if code else "exit_zero", text=f"exit code {code}")
            self._change(instance, state="backing_off", reason=why, last_exit=last)
            self.after(pause, self._started, instance)

    def _change(self, instance, **fields):
        instance.status = replace(instance.status, **{"reason": None, "ready_since_utc": None} | fields)
        self.after(0, self._report_node, instance.copy.node)


BAD = {
    "crashes at once": (program("bad", lasts=0), 15),
    "crashes after 8 s": (program("bad", lasts=8), 25),
    "crashes after 2 minutes": (program("bad", lasts=120), 265),
    "is never ready": (program("bad", loads=math.inf), 1820),
}


@pytest.mark.parametrize("gpus", [1, 2], ids=["without a spare GPU", "with one"])
@pytest.mark.parametrize("case", BAD)
def test_the_old_revision_serves_again(case, gpus):
    argv, seconds = BAD[case]
    world = Releases(gpus)
    (first,) = world.instances
    world.update(argv)
    world.run(seconds)
    job = world.job("web")
    assert (world.serving(), job.revision, job.rollout, job.revisions.restored_by(3)) == (["good"], 3, None, 1)
    assert (first in world.instances) == (gpus == 2 and case != "crashes after 2 minutes")
    assert len(world.texts("job.rolled_back")) == 1


@pytest.mark.parametrize(
    ("options", "min_healthy", "waits"),
    [({}, None, 10 + 5 + 5), ({"port": False}, None, 60 + 5 + 5), ({"port": False}, 3.0, 3 + 3 + 3)],
)
def test_only_the_first_replica_waits_longer(options, min_healthy, waits):
    world = Releases(2, 2, 2, replicas=3, **options)
    world.update(program("new"), min_healthy=min_healthy)
    assert 0 <= world.seconds_of_update() - waits - 3 * LOAD_SECONDS < 1
    assert world.serving() == ["new"] * 3


@pytest.mark.parametrize(("lasts", "serves"), [(20, "new"), (2, "good")], ids=["after a task", "after its help"])
def test_exit_code_0_is_no_crash_once_a_run_has_worked(lasts, serves):
    world = Releases(2, port=False)
    world.update(program("new", lasts=lasts, code=0))
    world.run(700)
    job = world.job("web")
    assert (job.spec.argv[0], job.rollout, job.probation) == (serves, None, None)


@pytest.mark.parametrize("patience", [{"old_start": 900.0}, {"start_timeout_seconds": 3600.0}])
def test_a_long_start_is_allowed_if_the_old_one_was_long_or_the_user_says_so(patience):
    world = Releases(2)
    world.update(program("new", loads=1900), **patience)
    world.run(1920)
    assert world.serving() == ["new"]


def updated(**changes):
    world = Releases(2, **{"expose": True} | changes.pop("before", {}))
    world.update(program("new"), **changes)
    world.run(30)
    assert world.serving() == ["new"]
    return world


def crash(world, times=1):
    for _ in range(times):
        world.crash("web")
        world.run(20)


def test_a_new_leader_neither_forgets_a_crash_nor_counts_it_again():
    world = updated()
    crash(world)
    world.change_leader()
    world.run(30)
    assert world.serving() == ["new"]
    crash(world)
    assert world.serving() == ["good"]


def test_crashes_after_ten_ready_minutes_or_a_scale_to_zero_restore_nothing():
    proven, parked = updated(), updated()
    proven.run(600)
    parked.do(ParkJob(job="j-web"))
    parked.do(ScaleJob(job="j-web", replicas=1))
    for world in (proven, parked):
        world.run(10)
        crash(world, 3)
        assert (world.serving(), world.job("web").revision) == (["new"], 2)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"private": True}, "other access"),
        ({"env": (("DB_PASSWORD", "new"),)}, "other credentials"),
        ({"before": {"stateful": True}}, "stateful"),
    ],
)
def test_a_late_rollback_that_could_do_harm_is_only_announced(changes, why):
    world = updated(**changes)
    crash(world, 4)
    (text,) = world.texts("job.unstable")
    assert (world.serving(), why in text) == (["new"], True)
    assert [each.code for each in release_problems(world.state)] == ["unstable"]
    world.run(600)
    assert not release_problems(world.state)


@pytest.mark.parametrize("then", ["priority", "a fix that fails at once", "a fix that fails later"])
def test_a_further_update_does_not_make_a_crashing_release_the_good_one(then):
    world = updated()
    crash(world)
    if then == "priority":
        world.update(program("new"), priority=7)
    else:
        world.update(program("fix", lasts=0 if "once" in then else math.inf))
    world.run(30)
    crash(world, 2 if "later" in then else 1)
    assert (world.serving(), rollback_target(world.job("web"))) == (["good"], None)


def test_a_release_that_a_late_rollback_restores_resumes_its_own_probation():
    world = Releases(2)
    world.update(program("bad", lasts=120))
    world.run(30)
    world.update(program("worse", lasts=120))
    world.run(1500)
    assert world.job("web").spec.argv == program("good")


def test_a_restart_that_hangs_is_the_second_crash():
    world = updated()
    world.crash("web", pause=math.inf)
    world.run(3)
    world._change(next(iter(world.instances.values())), state="starting", run=2, restarts=1)
    world.run(1700)
    assert world.job("web").revision == 2
    world.run(200)
    assert world.job("web").spec.argv == program("good")


@pytest.mark.parametrize(("tries", "revision"), [(2, 2), (3, 3)])
@pytest.mark.parametrize("code", ["spawn_failed", "disk_full"])
def test_a_start_that_fails_because_of_its_host_gets_three_tries(code, tries, revision):
    world = Releases(2)
    world.update(program("new", loads=math.inf))
    world.run(3)
    new = max(world.instances.values(), key=lambda each: each.copy.revision)
    world._change(new, state="backing_off", reason=Reason(code=code), streaks=Streaks(failed_starts=tries))
    world.run(10)
    assert (world.job("web").revision, world.serving()) == (revision, ["good"])


def test_a_failure_names_the_unfinished_update_that_it_takes_with_it():
    world = Releases(2)
    world.update(program("good"), env=(("A", "1"),))
    world.run(3)
    world.update(program("bad", lasts=0))
    world.run(10)
    assert world.texts("job.rolled_back")[0].endswith("revision 1 returns, which also undoes revision 2 (changed: env)")


def test_a_plain_rollback_goes_further_back_and_never_forward():
    world = Releases(2)
    for name in ("second", "third"):
        world.update(program(name))
        world.run(20)
    targets = []
    while (target := rollback_target(world.job("web"))) is not None:
        targets.append(target)
        world.update(world.job("web").spec_of(target).argv, back_to=target)
        assert rollback_target(world.job("web")) is None
        world.run(20)
    assert (targets, world.serving()) == ([2, 1], ["good"])


# --- a service that it uses -------------------------------------------------------------------------------------------


def using_redis(*sizes, **options):
    world = Releases(*sizes, **options)
    world.submit(service("redis", stateful=True), 0.001)
    world.run(5)
    world.update(program("good"), uses=("redis",), used_services=(UsedService(name="redis", owner="", kind="tcp"),))
    world.run(700)
    return world


@pytest.mark.parametrize("seconds", [3, 30], ids=["in the rollout", "on probation"])
@pytest.mark.parametrize("news_takes", [0, 5])
def test_crashes_do_not_count_while_a_used_service_is_down(seconds, news_takes):
    world = using_redis(2)
    world.update(program("new"))
    world.run(seconds)
    world.after(news_takes, world.crash, "redis", 1, 40)
    for _ in range(10):
        world.crash("web")
        world.run(4)
    world.run(10)
    world.change_leader()
    world.run(100)
    assert (world.serving(), world.texts("job.rolled_back")) == (["new"], [])


@pytest.mark.parametrize("lasts", [0, 120])
def test_crashes_count_while_the_used_service_is_ready(lasts):
    world = using_redis(2)
    world.update(program("bad", lasts=lasts))
    world.run(2 * lasts + 30)
    assert world.serving() == ["good"]


def test_services_that_use_each_other_do_not_excuse_each_other():
    def using(name):
        return {"uses": (name,), "used_services": (UsedService(name=name, owner="", kind="tcp"),)}

    world = Releases(1, 1)
    world.submit(replace(service("worker", gpus=1), argv=program("good")), 0.001)
    world.run(10)
    world.update(program("bad", lasts=0), **using("worker"))
    worker = world.job("worker")
    bad = replace(worker.spec, argv=program("bad", lasts=0), **using("web"))
    world.do(UpdateJob(job=worker.id, spec=bad, revision=1, safeguards=default_safeguards(bad, None, None)))
    world.run(300)
    assert world.job("web").spec.argv == world.job("worker").spec.argv == program("good")


def test_a_service_without_a_url_stays_private_until_its_update_has_succeeded():
    world = Releases(2, private=True)
    world.update(program("new", loads=math.inf), private=False)
    world.run(20)
    assert [(each.is_private, each.is_closed) for each in services_of(world.state)] == [(True, True)]


def test_a_used_service_that_sleeps_excuses_no_crash():
    world = Releases(2)
    world.submit(model("redis", gpus=0, scale_down_after_seconds=5), 0.001)
    world.run(60)
    assert world.job("redis").is_idle
    world.update(
        program("bad", lasts=0), uses=("redis",), used_services=(UsedService(name="redis", owner="", kind="http"),)
    )
    world.run(15)
    assert world.job("web").spec.argv[0] == "good"


def test_a_check_that_fails_counts_only_once_the_used_service_has_been_back_for_a_while():
    world = using_redis(2, check=HealthCheck(path="/health"))
    world.crash("redis", pause=100)
    world.update(program("new"))
    world.run(3)
    new = max(world._ready("j-web"), key=lambda each: each.copy.attempt)
    failing = CheckStatus(
        revision=3, stage="unhealthy", failures=9, last=CheckResult(passed=False, at_utc=0, latency_seconds=0)
    )
    world._change(new, state="unready", check=failing)
    world.run(150)
    assert not world.texts("job.rolled_back")
    world.run(20)
    assert world.texts("job.rolled_back")


# --- canaries ---------------------------------------------------------------------------------------------------------


def with_canary(*sizes, **options):
    world = Releases(*sizes, **{"replicas": 3, "expose": True} | options)
    world.update(program("new"), canary=1, public=True)
    world.run(60)
    assert (world.serving(), world.job("web").rollout.is_paused) == (["good", "good", "new"], True)
    return world


def is_public(world):
    return any(each.is_public for each in services_of(world.state))


@pytest.mark.parametrize("gpus", [1, 2], ids=["without a spare GPU", "with one"])
def test_a_canary_waits_for_its_promotion_with_its_count_and_the_old_access(gpus):
    world = with_canary(gpus, gpus, gpus)
    world.change_leader()
    world._exit(old := min(world._ready("j-web"), key=lambda each: each.copy.revision), old.status.run, 1, 60)
    world.run(700)
    assert isinstance(world.do(ScaleJob(job="j-web", replicas=2)), Rejected)
    assert (world.serving(), is_public(world)) == (["good", "good", "new"], False)
    assert [each.code for each in release_problems(world.state)] == ["canary"]
    world.do(PromoteCanary(job="j-web", revision=2))
    world.run(60)
    assert (world.serving(), is_public(world), world.job("web").rollout) == (["new"] * 3, True, None)


def test_a_crash_of_the_canary_rolls_it_back():
    world = with_canary(1, 1, 1)
    world._exit(new := max(world._ready("j-web"), key=lambda each: each.copy.revision), new.status.run, 1)
    world.run(30)
    assert (world.serving(), world.job("web").rollout) == (["good"] * 3, None)


def test_a_further_canary_replaces_the_first_one():
    world = with_canary(1, 1, 1)
    world.update(program("newer"), canary=1)
    world.run(60)
    assert (world.serving(), world.job("web").rollout.is_paused) == (["good", "good", "newer"], True)


def drain_an_old_replica(world):
    node = min(world._ready("j-web"), key=lambda each: each.copy.revision).copy.node
    world.do(DrainNode(node=node))
    world.run(30)
    return node


def test_a_drained_replica_keeps_its_revision_and_the_gpus_of_that_revision():
    world = Releases(2, 2, 1, replicas=2)
    world.update(program("new"), canary=1, requirements=replace(world.job("web").spec.requirements, gpus_milli=2000))
    world.run(60)
    node = drain_an_old_replica(world)
    assert node not in {each.copy.node for each in world.instances.values()}
    assert sorted((each.copy.revision, len(each.copy.devices)) for each in world.instances.values()) == [(1, 1), (2, 2)]
    assert reason_of_canary(world.job("web")).text == "paused with a canary: 1 of 2 replicas at revision 2"


def test_the_status_says_so_if_a_drain_spreads_a_canary_before_every_node_is_upgraded():
    world = with_canary(1, 1, 1, 1, level=9)
    drain_an_old_replica(world)
    assert "2 of 3 replicas at revision 2, instead of 1" in reason_of_canary(world.job("web")).text


def test_an_old_replica_that_fits_nowhere_does_not_keep_the_canary_waiting():
    world = Releases(2, 2, 1, gpus=2, replicas=2)
    world.do(DrainNode(node=world.job("web").replicas[1].assignment.node))
    world.update(program("new"), canary=1, requirements=replace(world.job("web").spec.requirements, gpus_milli=1000))
    world.run(60)
    assert (world.serving(), world.job("web").rollout.is_paused) == (["good", "new"], True)


def test_a_patch_that_undoes_the_canary_stops_no_old_replica():
    world = with_canary(1, 1, 1)
    old = {id for id, each in world.instances.items() if each.copy.revision == 1}
    world.update(program("good"), canary=1)
    world.run(60)
    assert (world.serving(), old <= world.instances.keys()) == (["good"] * 3, True)


def test_a_canary_is_refused_if_an_unfinished_update_has_reached_every_replica():
    world = Releases(1, 1, replicas=2)
    world.update(program("new"))
    while any(each.assignment is None or each.assignment.revision == 1 for each in world.job("web").wanted):
        world.run(0.25)
    with pytest.raises(Refused, match="all would be canaries"):
        world.update(program("newer"), canary=1)


def test_a_service_that_returns_with_one_replica_runs_the_old_revision():
    world = with_canary(1, 1, 1)
    world.do(ParkJob(job="j-web"))
    world.do(ScaleJob(job="j-web", replicas=1))
    world.run(60)
    assert (world.serving(), world.job("web").rollout.is_paused) == (["good"], True)


def test_a_service_with_a_canary_gives_up_a_gpu_but_does_not_follow_its_load():
    world = Releases(1, 1, 1, expose=True, min_replicas=1, max_replicas=3, scale_down_after_seconds=100)
    world.do(ScaleJob(job="j-web", replicas=3))
    world.run(5)
    world.update(program("new"), canary=1)
    world.run(300)
    assert world.serving() == ["good", "good", "new"]
    world.submit(batch("train", gpus=1), 1000)
    world.run(120)
    assert (world.running(), world.job("web").rollout.is_paused) == (["train", "web", "web"], True)


def test_parking_does_not_promote_a_canary():
    world = with_canary(1, 1, 1)
    world.do(ParkJob(job="j-web"))
    world.do(ScaleJob(job="j-web", replicas=3))
    world.run(60)
    assert (world.job("web").rollout.is_paused, is_public(world), rollback_target(world.job("web"))) == (True, False, 1)
    assert world.serving() == ["good", "good", "new"]
