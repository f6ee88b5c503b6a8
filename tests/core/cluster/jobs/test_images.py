"""Test how revisions are pinned to an image, and what follows when a node cannot provide one."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import DrainNode, EndBackoff, ParkJob, ScaleJob, UpdateJob
from gpulayer.core.cluster.services.updates import update_job
from gpulayer.core.leader.jobs.backoffs import Backoffs
from gpulayer.core.orders.changes import all_orders, bytes_of, order_changes
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.plan import Planner, plan
from gpulayer.core.views.job_status import job_view
from gpulayer.model.jobs.image import REFERENCE_CHARS_MAX, ImagePin
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import decode, encode
from tests.core import sketch
from tests.core.cluster.engines import UNKNOWN, UNREACHABLE, A, B, cluster_of, node, pulled, refusal, update
from tests.core.cluster.states import batch, service, submit

SHAPES = {
    "service": service(image="app", gpus=1, replicas=2),
    "together": service(image="app", gpus=1, replicas=2, on_worker_loss="service"),
    "batch": batch("web", image="app", gpus=1, replicas=2, retries=2),
    "array": batch("web", image="app", gpus=1, completions=500, parallelism=2, spread="any"),
    "gang": batch("web", image="app", gpus=1, nodes=2, replicas=2),
}


def placed(spec=None, *nodes, pin=None):
    cluster = cluster_of(*(nodes or (node("n1"), node("n2"))), submit(spec or service(image="app", gpus=1)))
    cluster.plan()
    if pin is not None:
        cluster.do(pulled(own(cluster), pin))
    return cluster


def own(cluster, index=0):
    return cluster.job().replica(index).assignment


def refuse_all(cluster, reason):
    for copy in list(cluster.state.instances()):
        cluster.do(refusal(copy, reason), seconds_later=0.01)


def end_backoffs(cluster):
    cluster.do(EndBackoff(job="j-web", until_utc=cluster.state.time_utc + 30))


def view(cluster, *statuses):
    reasons = Explainer(Planner()).waiting_reasons(cluster.state, {})
    by_id = {status.attempt: status for status in statuses}
    return job_view(cluster.job(), by_id, reasons, node_names={}, now_utc=cluster.state.time_utc)


# --- pins ---------------------------------------------------------------------------------------------------------


def test_the_first_report_pins_the_revision_and_every_node_is_told():
    cluster = placed(SHAPES["service"])
    before = cluster.state
    cluster.do(pulled(own(cluster, 1), A))
    assert cluster.kinds == ["job.image_pinned"]
    assert cluster.do(pulled(own(cluster), B)).events == ()
    changes = order_changes(before, cluster.state).values()
    assert [order.spec.image_pin for each in changes for order in each.changed.values()] == [A, A]


def test_a_late_report_pins_only_its_own_revision():
    cluster = placed()
    cluster.do(update(cluster.job(), image="app:2"))
    before = cluster.state
    cluster.do(pulled(own(cluster), A), pulled(own(cluster), B, revision=9))
    assert (cluster.job().spec_of(1).image_pin, cluster.job().spec.image_pin) == (A, None)
    assert order_changes(before, cluster.state)["n-n1"].changed[own(cluster).id].spec.image_pin == A


def test_the_order_of_an_old_instance_names_the_next_image_until_the_update_ends():
    cluster, seen = placed(pin=A), []
    for command in (
        update(cluster.job(), image="app:2"),
        pulled(own(cluster), B, revision=2),
        UpdateJob(job="j-web", spec=cluster.job().spec, revision=2, back_to=1),
    ):
        before = cluster.state
        cluster.do(command)
        image = order_changes(before, cluster.state)["n-n1"].changed[own(cluster).id].next_image
        seen.append(image and (image.reference, image.pin))
    assert seen == [("app:2", None), ("app:2", B), None]


def test_the_size_of_an_order_with_the_longest_references_is_not_underestimated():
    first, second = (letter * REFERENCE_CHARS_MAX for letter in "xy")
    cluster = placed(service(image=first), pin=ImagePin(id=A.id, digest=first))
    cluster.do(update(cluster.job(), image=second), pulled(own(cluster), ImagePin(id=B.id, digest=second), revision=2))
    (order,) = all_orders(cluster.state)["n-n1"].values()
    assert len(encode(order)) <= bytes_of(order)


def test_a_snapshot_keeps_pins_engines_and_failed_pulls():
    cluster = placed(SHAPES["service"], pin=A)
    cluster.do(update(cluster.job(), image="app:2"), pulled(own(cluster), B, revision=2))
    cluster.do(pulled(own(cluster, 1), revision=2, failure=UNREACHABLE))
    assert decode(ClusterState, encode(cluster.state)) == cluster.state


# --- refusals -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shape", SHAPES)
def test_an_unknown_image_fails_a_new_job_and_its_dependents(shape):
    cluster = placed(SHAPES[shape])
    cluster.do(submit(batch("next", after=("j-web",))))
    refuse_all(cluster, UNKNOWN)
    assert (cluster.job().outcome.result, view(cluster).reason.code) == ("failed", "image_unavailable")
    assert cluster.job().spec.kind == "service" or cluster.job("j-next").outcome.reason.code == "dependency_failed"
    assert not list(cluster.state.instances())


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("pin", "reason"), [(A, UNKNOWN), (None, UNREACHABLE)])
def test_other_refusals_requeue_after_a_growing_delay_without_using_a_retry(shape, pin, reason):
    cluster, delays = placed(SHAPES[shape], pin=pin), []
    for _ in range(4):
        refuse_all(cluster, reason)
        assert not list(cluster.state.instances())
        assert not plan(cluster.state, {}).placements
        shown = view(cluster)
        assert (shown.state, shown.reason.code, shown.replicas[0].retries) == ("waiting", reason.code, 0)
        delays.append(shown.replicas[0].next.split()[-2])
        end_backoffs(cluster)
        cluster.plan()
        assert len(list(cluster.state.instances())) == 2
    assert delays == ["1", "10", "30", "30"]


def test_replicas_that_start_together_wait_for_the_last_backoff():
    cluster = placed(SHAPES["together"], pin=A)
    refuse_all(cluster, UNREACHABLE)
    cluster.do(EndBackoff(job="j-web", until_utc=cluster.job().replicas[0].retry_at_utc))
    assert not plan(cluster.state, {}).placements


def test_an_array_keeps_starting_tasks_on_the_nodes_that_have_not_refused_one():
    cluster = placed(replace(SHAPES["array"], parallelism=50), pin=A)
    cluster.do(refusal(own(cluster), UNREACHABLE), node("n3"), submit(batch("later", image="app", gpus=1)))
    assert [(each.job, each.node) for each in plan(cluster.state, {}).placements] == [
        ("j-web", "n-n3"),
        ("j-later", "n-n1"),
    ]


def test_a_replica_finds_the_only_node_with_its_image_once_that_has_room():
    others = [node(f"n{number}") for number in range(1, 7)]
    cluster = placed(service(image="localhost/app", gpus=1), *others, node("n9", "localhost/app", gpus=0))
    refuse_all(cluster, UNKNOWN)
    end_backoffs(cluster)
    cluster.do(node("n9", "localhost/app"))
    cluster.plan()
    assert own(cluster).node == "n-n9"


@pytest.mark.parametrize("holders", [1, 2, 6])
def test_an_unknown_image_fails_although_nodes_have_one_of_that_name_from_another_registry(holders):
    nodes = [node(f"n{number}", "example.org/app") for number in range(holders)]
    cluster = placed(service(image="exampel.org/app"), *nodes)
    for _ in range(min(holders, 4)):
        assert cluster.job().is_live
        refuse_all(cluster, UNKNOWN)
        end_backoffs(cluster)
        cluster.plan()
    assert cluster.job().outcome.result == "failed"


def test_a_refused_replacement_in_a_drain_waits_while_the_old_instance_serves():
    cluster = placed(pin=A)
    cluster.do(DrainNode(node="n-n1"))
    cluster.plan()
    cluster.do(refusal(cluster.job().replicas[0].others[0], UNREACHABLE))
    assert (own(cluster).withdrawn, plan(cluster.state, {}).placements) == (None, ())
    end_backoffs(cluster)
    assert [each.node for each in plan(cluster.state, {}).placements] == ["n-n2"]


@pytest.mark.parametrize("commands", [(), (ParkJob(job="j-web"), ScaleJob(job="j-web", replicas=1))])
def test_a_new_leader_ends_the_backoff_of_a_service(commands):
    cluster, backoffs = placed(pin=A), Backoffs()
    cluster.do(refusal(own(cluster), UNREACHABLE), *commands, seconds_later=0.0)
    backoffs.follow(ClusterState(), cluster.state, 100.0)
    assert backoffs.due(100.9) == []
    cluster.do(*backoffs.due(101.0))
    assert cluster.job().queueing.waiting_replicas() == [0]


def test_the_status_of_an_update_says_that_it_waits_for_the_pull():
    cluster = placed(pin=A)
    cluster.do(update(cluster.job(), image="app:2"))
    shown = view(cluster, ReplicaStatus(attempt=own(cluster).id, state="ready", next_pull="pulling app:2: 1 of 3"))
    assert "pulling app:2: 1 of 3" in shown.reason.text
    assert "placement" not in shown.replicas[0].next


@pytest.mark.parametrize(("keys", "is_pinned"), [({}, True), ({"renews": True}, False), ({"back_to": 1}, False)])
def test_only_an_ordinary_update_keeps_the_digest_of_its_image(keys, is_pinned):
    spec = service(image="example.org/web:1")
    pinned = ImagePin(id="sha256:" + "a" * 64)
    before = sketch.state(sketch.job(replace(spec, image_pin=pinned)))
    command = UpdateJob(job="j-web", spec=replace(spec, argv=("new",)), revision=1, **keys)
    assert update_job(before, command).state.jobs["j-web"].spec.image_pin == (pinned if is_pinned else None)
