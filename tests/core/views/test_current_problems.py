"""What is a problem, what is none, and when a standstill is announced."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import HoldReplica, MarkLost, SetDestination
from gpulayer.core.diagnosis.backups import needs_backup
from gpulayer.core.leader.monitoring.standstills import Standstills
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.core.views.job_status import job_view
from gpulayer.core.views.problems import (
    LOST_SERVICE_SECONDS,
    PROBLEMS_MAX,
    flapping_problems,
    job_problems,
    lost_service_problems,
    node_problems,
)
from gpulayer.model.jobs.replicas.replica import Exit, ReplicaStatus, Saved, Streaks
from gpulayer.model.nodes.node import FLAPPING_SECONDS
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.reasons.health import TOO_BUSY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.model.state.notification import Destination
from gpulayer.model.state.stored_job import Rollout
from gpulayer.optional.doctor.cluster import check_cluster
from gpulayer.wire.api.current_problems import problem_to_json, problems_for_user
from tests.core import sketch
from tests.core.cluster.states import Cluster, admit, batch, gpu, service, submit

OFF = {"state": "silent", "reason": "shut down at 18:02", "conditions": ("shut_down",)}
SERVICE = service("web", gpus=1)


def seen(name, state="alive", **more):
    return NodeView(id=f"n-{name}", name=name, state=state, age_seconds=0, facts=None, **more)


def table(*nodes):
    return Table(seen_by="n-n2", nodes={node.id: node for node in nodes}, leader="n-n2")


class Lab(Cluster):
    """One job on the only GPU, which n1 has."""

    def __init__(self, spec, **host):
        super().__init__(admit("n1", gpu("g1")), admit("n2"))
        self.state = replace(self.state, feature_level=SUPPORTED_LEVEL)
        self.do(submit(spec, "j-web"))
        self.plan()
        self.table = table(seen("n1", **host), seen("n2"))
        self.id = self.job().replicas[0].assignment.id
        self.says("ready")

    def says(self, state, code="", runs=0):
        reason = Reason(code=code) if code else None
        status = ReplicaStatus(attempt=self.id, state=state, reason=reason, streaks=Streaks(short_runs=runs))
        self.statuses = {self.id: status}

    def lose(self):
        self.do(MarkLost(node="n-n1", generation=1, attempts=(self.id,), reason=Reason(code="node_lost")))

    def view(self, job):
        nodes = {"node_names": {"n-n1": "n1"}, "nodes": self.state.nodes, "seen": self.table.nodes}
        return job_view(job, self.statuses, waiting_reasons(self.state, {}), now_utc=0, **nodes)

    def problems(self, seconds_later=0):
        return job_problems(self.state, self.table, self.statuses, self.view, self.state.time_utc + seconds_later)


@pytest.mark.parametrize(
    ("spec", "host", "status", "expected"),
    [
        (SERVICE, "alive", ("starting",), []),
        (SERVICE, "alive", ("backing_off", "exit_nonzero", 1), []),
        (SERVICE, "alive", ("backing_off", "exit_nonzero", 3), ["warning"]),
        (SERVICE, "alive", ("backing_off", "disk_full"), ["error"]),
        (SERVICE, "unsupervised", ("ready",), []),
        (SERVICE, "silent", ("ready",), ["error"]),
        (batch("web", gpus=1), "silent", ("ready",), []),
    ],
)
def test_only_a_fault_of_the_cluster_is_an_error(spec, host, status, expected):
    lab = Lab(spec, state=host)
    lab.says(*status)
    assert [problem.severity for problem in lab.problems()] == expected


@pytest.mark.parametrize(
    ("spec", "code"), [(SERVICE, "no_room"), (batch("web", gpus=1, retry_max_attempts=0), "node_unreachable")]
)
def test_work_that_waits_for_a_lost_host_names_it(spec, code):
    lab = Lab(spec, **OFF)
    lab.lose()
    (problem,) = lab.problems()
    assert (problem.code, problem.severity, "n1" in problem.text) == (code, "error", True)


CRASH = Exit(run=1, code=1, uptime_seconds=600)


@pytest.mark.parametrize(
    ("status", "rollout", "is_listed"),
    [
        ({"state": "starting"}, None, False),
        ({"state": "starting", "last_exit": CRASH}, None, True),
        ({"state": "starting", "last_exit": CRASH}, Rollout(since_utc=0, back_to=1), False),
        ({"state": "starting", "last_exit": CRASH, "start_failed": "exit_nonzero"}, None, False),
        ({"state": "starting", "last_exit": replace(CRASH, code=0)}, None, False),
        ({"state": "unready", "reason": Reason(code="check_failed")}, None, True),
        ({"state": "unready", "reason": TOO_BUSY.reason()}, None, False),
    ],
    ids=["a start", "a crash", "an update", "never ready", "a task's end", "a failing check", "busy"],
)
def test_a_service_without_a_ready_replica_is_a_problem_only_if_it_has_stopped_serving(status, rollout, is_listed):
    lab = Lab(SERVICE)
    lab.state = replace(lab.state, jobs=lab.state.job_table.with_jobs([replace(lab.job(), rollout=rollout)]))
    lab.statuses = {lab.id: ReplicaStatus(attempt=lab.id, **{"reason": Reason(code="starting")} | status)}
    assert [problem.text.startswith("web has no ready replica") for problem in lab.problems()] == [True] * is_listed


def test_a_service_is_a_problem_until_it_is_ready_on_the_host_that_replaces_a_lost_one():
    lab = Lab(SERVICE, **OFF)
    lab.do(admit("n3", gpu("g3")))
    lab.lose()
    lab.plan()
    lab.id = lab.job().replicas[0].assignment.id
    lab.says("starting", "starting")
    assert [problem.severity for problem in lab.problems()] == ["warning"]
    lab.says("ready")
    assert lab.problems() == []


def test_a_requeued_batch_is_a_problem_only_if_its_checkpoint_is_away():
    lab = Lab(batch("web", gpus=1, retry_max_attempts=1), **OFF)
    lab.lose()
    assert lab.problems() == []
    replica = replace(lab.job().replicas[0], retry_at_utc=1.0, checkpoints=(Saved(node="n-n1", attempt=1),))
    lab.state = replace(lab.state, jobs=lab.state.job_table.with_jobs([replace(lab.job(), replicas=(replica,))]))
    (problem,) = lab.problems()
    assert (problem.code, "n1" in problem.text) == ("checkpoint_unavailable", True)


def test_a_healthy_job_and_a_queue_cost_no_view():
    lab = Lab(SERVICE)
    lab.do(submit(service("second", gpus=1), "j-second"))
    assert job_problems(lab.state, lab.table, lab.statuses, view_of=None, now_utc=0) == []


def test_hosts_that_are_off_are_listed_within_a_bound():
    found = node_problems(table(*(seen(f"n{number}", **OFF) for number in range(200))))
    assert (len(found), found[0].text, found[0].hint) == (PROBLEMS_MAX, "n0 was shut down at 18:02", "switch on n0")


@pytest.mark.parametrize("user", ["ann", "bob"])
def test_a_user_reads_only_the_hints_of_their_own_jobs(user):
    problem = problem_to_json(Lab(SERVICE, **OFF).problems()[0]) | {"user": "ann"}
    assert (problems_for_user([problem], user) == [problem]) == (user == "ann")


def test_a_standstill_is_announced_once_across_leaders_and_recovers_only_when_the_job_works():
    lab = Lab(SERVICE)
    lab.do(SetDestination(destination=Destination(name="ops", format="slack", webhook="http://a")))

    def notices_after_leading(seconds):
        standstills = Standstills()
        for now in range(0, seconds, 10):
            for command in standstills.due(lab.state, lab.problems(), lab.view, now):
                lab.do(command)
        return [notice.kind for outbox in lab.state.outboxes.values() for notice in outbox.notices]

    lab.says("starting", "bundle_unavailable")
    assert notices_after_leading(50) == []
    assert notices_after_leading(200) == notices_after_leading(200) == ["job.stalled"]
    lab.says("starting")
    assert notices_after_leading(50) == ["job.stalled"]
    lab.says("ready")
    assert notices_after_leading(50) == ["job.stalled", "job.recovered"]


@pytest.mark.parametrize(
    ("nodes", "spec", "hours", "warns"),
    [(1, SERVICE, 25, True), (1, SERVICE, 1, False), (2, SERVICE, 25, False), (1, batch("web"), 25, False)],
)
def test_only_a_settled_lone_host_is_asked_for_a_backup(nodes, spec, hours, warns):
    state = Cluster(*(admit(f"n{number}") for number in range(nodes)), submit(spec, "j-web")).state
    report = {"node": "n0", "leader": "n0", "outages": [], "peers": []}
    report["lacks_backup"] = needs_backup(state, state.time_utc + hours * 3600)
    findings = check_cluster(report, {"nodes": [], "problems": []})
    assert any(finding.check == "backup" for finding in findings) == warns


@pytest.mark.parametrize(
    ("losses", "seconds_ago", "marks", "is_listed"),
    [(5, 1, (), True), (4, 1, (), False), (5, FLAPPING_SECONDS, (), False), (5, 1, ("draining",), False)],
)
def test_a_host_that_keeps_flapping_is_a_problem_until_it_is_drained(losses, seconds_ago, marks, is_listed):
    host = sketch.node("a", losses_at_utc=(sketch.NOW - seconds_ago,) * losses, marks=marks)
    hints = [each.hint for each in flapping_problems(sketch.state(host), sketch.NOW)]
    assert ["`gpulayer node drain a`" in hint for hint in hints] == [True] * is_listed


def test_a_service_that_has_ended_by_losses_is_a_problem_until_it_runs_again():
    lab = Lab(service("web", gpus=1, retry_max_attempts=0))
    lab.lose()
    (problem,) = lost_service_problems(lab.state, lab.state.time_utc)
    assert (problem.code, "`gpulayer job rerun j-web`" in problem.hint) == ("node_lost", True)
    assert lost_service_problems(lab.state, lab.state.time_utc + LOST_SERVICE_SECONDS) == []
    lab.do(submit(SERVICE, "j-again"))
    assert lost_service_problems(lab.state, lab.state.time_utc) == []


@pytest.mark.parametrize(
    ("status", "restarts", "seconds_later", "expected"),
    [
        (("ready",), 1, 600, []),
        (("starting", "setting_up"), 0, 600, []),
        (("starting", "not_listening"), 1, 10, []),
        (("starting", "not_listening"), 1, 600, ["warning"]),
        (("stopping", "restart_requested"), 0, 600, []),
        (("backing_off", "exit_nonzero", 1), 0, 600, []),
        (("unready", "check_failed"), 0, 600, ["warning"]),
        (("starting", "awaits_restore"), 0, 0, ["warning"]),
        (("waiting", "device_unavailable"), 0, 0, ["error"]),
    ],
)
@pytest.mark.parametrize("stateful", [True, False])
def test_a_stateful_service_that_is_down_is_a_problem(stateful, status, restarts, seconds_later, expected):
    lab = Lab(service("web", gpus=1, stateful=stateful))
    lab.says(*status)
    lab.statuses[lab.id] = replace(lab.statuses[lab.id], restarts=restarts)
    found = lab.problems(seconds_later)
    assert [each.severity for each in found] == (expected if stateful or status[0] == "unready" else [])
    assert all(each.code == status[1] and each.hint for each in found)
    lab.do(HoldReplica(job="j-web", replica=0, held=True))
    assert lab.problems(seconds_later) == []


@pytest.mark.parametrize(
    ("fields", "is_listed"),
    [({}, True), ({"rollout": Rollout(since_utc=0, back_to=1)}, True), ({"is_parked": True}, False)],
)
def test_a_stateful_service_without_a_place_shows_why_also_in_an_update(fields, is_listed):
    replica = {"attempts": 1, "retired": "is_parked" in fields}
    state = sketch.state(sketch.node("a"), sketch.job(service(stateful=True), replica=replica, **fields))
    why = Reason(code="no_capacity", text="a is low on disk", hint="free some space")

    def view(job):
        return job_view(job, {}, lambda *_: why, node_names={}, nodes=state.nodes, seen={}, now_utc=0)

    found = job_problems(state, sketch.table(sketch.seen("a")), {}, view, sketch.NOW)
    assert [why.text in each.text and why.hint in each.hint for each in found] == [True] * is_listed


def test_a_crash_loop_on_a_full_disk_does_not_blame_the_program():
    lab = Lab(SERVICE)
    lab.says("backing_off", "disk_full", 3)
    assert lab.view(lab.job()).crash_loop.hint == "free space in the node's data directory"
