"""The text, the severity and the next step of each kind of problem, and when one is announced."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.monitoring.troubles import crash_loop_of, standstill_of
from gpulayer.core.leader.monitoring.standstills import Standstills, may_announce
from gpulayer.core.views.problems import job_problems, node_problems, outage_problems
from gpulayer.core.views.status_types import ReplicaView
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus, Streaks
from gpulayer.model.nodes.node import Block
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.notification import Destination, Outbox
from gpulayer.model.state.problem import Problem
from tests.core.cluster.states import batch, capabilities, gpu, service, succeeded
from tests.core.sketch import facts, job, node, seen, state, table

ISOLATED = seen("a", is_self=True, conditions=("isolated", "disk_low"))
FULL = Reason(code="disk_full", text="full", hint="free space")
NO_ROOM = Reason(code="no_capacity")
FAILED = {"attempts": 1, "last_failure": FULL}


@pytest.mark.parametrize(
    ("nodes", "codes"),
    [
        ([seen("a", facts=None, conditions=("restarting",)), seen("b", "left", conditions=("disk_low",))], []),
        ([seen("a", facts=facts(capabilities=capabilities(gpu("0"), gpu("1", unhealthy="hot"))))], ["gpu_fault"]),
        ([seen("a", blocks=tuple(Block(since_utc=0, until_utc=1, times=times) for times in (0, 1)))], ["blocked"]),
        ([ISOLATED, seen("b", "lost")], ["lost", "isolated", "disk_low"]),
        ([ISOLATED, seen("b", "silent", conditions=("shut_down",))], ["shut_down", "disk_low"]),
        ([ISOLATED, seen("b", "unsupervised")], ["unsupervised", "disk_low"]),
    ],
)
def test_the_problems_of_nodes(nodes, codes):
    assert [each.code for each in node_problems(table(*nodes))] == codes


@pytest.mark.parametrize("leader", ["a", None])
def test_a_removal_is_suggested_only_with_a_leader(leader):
    (problem,) = node_problems(table(seen("b", "lost"), leader=leader))
    assert ("node remove" in problem.hint) == bool(leader)


def test_an_outage_always_has_a_next_step():
    assert [each.hint for each in outage_problems("a", [FULL, NO_ROOM])] == ["free space", "run gpulayer doctor on a"]


def shown(state="waiting", reason=None, index=0, **fields):
    return ReplicaView(index=index, state=state, reason=reason, **fields)


def problems_of(subject, *replicas, crash_loop=None, statuses=()):
    view = SimpleNamespace(replicas=replicas, crash_loop=crash_loop)
    nodes = table(seen("a"), seen("b", "silent"))
    return job_problems(state(node("a"), node("b"), subject), nodes, dict(statuses), lambda _: view, 0)


@pytest.mark.parametrize(
    ("subject", "is_examined"),
    [
        (job(service(), replica=FAILED), True),
        (job(service(), replica=FAILED, stopping=succeeded()), False),
        (job(service(), replica=FAILED | {"retired": True}), False),
        (job(service(), replica=FAILED | {"attempts": 0}), False),
        (job(service(), replica=FAILED | {"outcome": succeeded()}), False),
        (job(service(replicas=2), "a b"), True),
        (job(batch(replicas=2), "a b"), False),
        (job(service(), replica={"attempts": 1, "losses": 1, "last_node": "removed"}), True),
        (job(service(), replica={"attempts": 1, "losses": 1, "last_node": "a"}), True),
        (job(service(), replica={"attempts": 1, "last_node": "a"}), False),
        (job(service(), replica={"attempts": 1, "last_node": "removed"}), False),
        (job(service(nodes=2), "a", replica={"retries": 3}), True),
        (job(service(nodes=2), "a", replica={"retries": 2}), False),
        (job(batch(), "a", replica={"retries": 3}), False),
    ],
)
def test_only_a_job_with_a_sign_of_trouble_is_examined(subject, is_examined):
    assert bool(problems_of(subject, shown(reason=FULL))) == is_examined


@pytest.mark.parametrize("hint", ["", "add memory"])
def test_one_short_run_of_one_replica_may_be_a_crash_loop(hint):
    id = AttemptId(ReplicaId("j-web", 1), 1)
    statuses = {id: ReplicaStatus(attempt=id, state="starting", streaks=Streaks(short_runs=1))}
    loop = Reason(code="crash_loop", hint=hint)
    (problem,) = problems_of(job(service(replicas=2), "a a"), crash_loop=loop, statuses=statuses)
    assert problem.hint == (hint or "see `gpulayer job logs web`")


@pytest.mark.parametrize(
    ("spec", "losses", "replicas", "text"),
    [
        (batch(), 0, [shown(reason=FULL), shown(reason=Reason(code="spawn_failed"), index=1)], "train waits: full"),
        (batch(), 0, [shown(reason=NO_ROOM, node_id="b")], None),
        (service(), 0, [shown(reason=FULL), shown("ready", index=1)], "web is degraded: full"),
        (service(), 0, [shown(reason=FULL), shown("ready", index=1, rank=1)], "web has no ready replica: full"),
        (service(), 0, [shown(reason=FULL), shown("starting", index=1)], "web has no ready replica: full"),
        (service(), 0, [shown("stopping", FULL)], None),
        (service(), 0, [shown(node_id="b")], None),
        (service(), 0, [shown(reason=Reason(code="quota"), node_id="b")], None),
        (service(), 0, [shown(reason=NO_ROOM)], None),
        (
            service(),
            1,
            [shown(reason=NO_ROOM)],
            "web has no ready replica: its node was removed, and no other has room",
        ),
    ],
)
def test_what_a_fault_means_for_its_job(spec, losses, replicas, text):
    found = problems_of(job(spec, replica=FAILED | {"losses": losses}), *replicas)
    assert [each.text for each in found] == ([text] if text else [])


@pytest.mark.parametrize("hint", ["", "free space"])
def test_a_fault_always_has_a_next_step(hint):
    (problem,) = problems_of(job(service(), replica=FAILED), shown(reason=replace(FULL, hint=hint)))
    assert problem.hint == (hint or "see `gpulayer job status web`")


WEB = job(service())
STALL = Problem(code="disk_full", text="", hint="", severity="error", job=WEB)
WORKING = SimpleNamespace(kind="service", replicas=[shown(), shown("ready")])


def told_of(*troubles):
    return state(WEB, outboxes={"ops": Outbox(troubles=troubles)})


@pytest.mark.parametrize(
    ("problem", "cluster", "seconds"),
    [
        (STALL, told_of(), [60]),
        (replace(STALL, code="node_shut_down"), told_of(), [300]),
        (replace(STALL, code="node_unreachable"), told_of(), []),
        (replace(STALL, severity="warning"), told_of(), []),
        (replace(STALL, job=None), told_of(standstill_of("j-pruned")), []),
        (STALL, told_of(crash_loop_of("j-web")), []),
        (STALL, told_of(standstill_of("j-web")), []),
    ],
)
def test_a_standstill_is_announced_after_a_while_unless_it_is_known(problem, cluster, seconds):
    rule = Standstills()
    assert [age for age in range(400) if rule.due(cluster, [problem], lambda _: WORKING, 1000 + age)] == seconds


@pytest.mark.parametrize(
    ("trouble", "view", "resumes"),
    [
        (standstill_of, WORKING, True),
        (crash_loop_of, WORKING, False),
        (standstill_of, SimpleNamespace(kind="service", replicas=[shown("ready", is_verified=False)]), False),
        (standstill_of, SimpleNamespace(kind="batch", state="running"), True),
        (standstill_of, SimpleNamespace(kind="batch", state="waiting"), False),
    ],
)
def test_a_recovery_is_announced_once_the_job_is_known_to_work(trouble, view, resumes):
    assert bool(Standstills().due(told_of(trouble("j-web")), [], lambda _: view, 0)) == resumes


def test_nothing_is_announced_without_a_destination():
    assert not may_announce(state())
    assert may_announce(state(destinations={"ops": Destination(name="ops", webhook="http://a")}, feature_level=5))
