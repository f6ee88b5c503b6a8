"""What a name in `--uses` or `--backlog` means beside a route, and beside other changes of the same request."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.services.used_services import service_for, source_of_backlog, with_used
from gpulayer.core.cluster.serving.model_access import calling_owners
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.serving.model_route import Binding, ModelRoute
from gpulayer.model.state.stored_job import PastRevision
from tests.core.cluster.states import service
from tests.core.sketch import job, model, node, state

AS_ROUTE = UsedService(name="chat", owner="", kind="route")
AS_MODEL = UsedService(name="chat", owner="ann", kind="model")
QUEUE = job(service("queue", expose=True), "a")
AS_QUEUE = UsedService(name="queue", owner="ann", kind="http", prefix="QUEUE")
WORKER = service("worker", backlog="queue:/length", min_replicas=0, max_replicas=2)


@pytest.mark.parametrize(
    ("owner", "route", "options", "used"),
    [
        ("bob", {"is_shared": True}, {}, AS_ROUTE),
        ("bob", {}, {"may_use_unshared": True}, AS_ROUTE),
        ("cat", {}, {}, AS_ROUTE),
        ("bob", {}, {}, AS_MODEL),
        ("ann", {"is_shared": True}, {}, AS_MODEL),
    ],
    ids=["shared", "for an admin", "for the owner of a target", "closed", "the own model comes first"],
)
def test_a_route_that_the_owner_may_use_takes_the_place_of_another_owners_model(owner, route, options, used):
    bindings = tuple(Binding(target=name, name=name, owner=name, is_service=False) for name in ("cat", "dan"))
    routes = {"chat": ModelRoute(name="chat", targets=(("cat", 1), ("dan", 1)), bindings=bindings, **route)}
    spec = service(uses=("chat",), **options)
    assert with_used(state(node("a"), model(gpus=0, on="a"), routes=routes), owner, spec).used_services == (used,)


def test_a_route_needs_no_model_of_its_name():
    routes = {"chat": ModelRoute(name="chat", targets=(("m", 1),), is_shared=True)}
    assert with_used(state(routes=routes), "bob", service(uses=("chat",))).used_services == (AS_ROUTE,)


def test_a_request_cannot_remove_a_service_that_it_still_uses():
    before = service(uses=("queue",), used_services=(AS_QUEUE,))
    coming = {QUEUE.id: None, "j-gone": None}
    assert with_used(state(node("a"), QUEUE), "ann", before, before=before, coming=coming) == Rejected(
        code="refused",
        message="uses: after this change, ann would have no service queue with a port",
        hint="keep queue, or remove it from uses",
        field="uses",
    )


def test_a_backlog_keeps_its_source_unless_the_request_changes_that():
    before = replace(WORKER, backlog_source=AS_QUEUE)
    assert with_used(state(), "ann", WORKER, before=before) == before

    renamed = with_used(state(), "ann", replace(WORKER, backlog="other:/length"), before=before)
    removed = with_used(state(node("a"), QUEUE), "ann", WORKER, before=before, coming={QUEUE.id: None})
    assert (renamed.field, removed.field) == ("backlog", "backlog")


@pytest.mark.parametrize("options", [{"port": True}, {"expose": True, "models": ("m",)}])
def test_a_source_that_has_lost_its_url_or_become_a_model_is_not_polled(options):
    worker = job(replace(WORKER, backlog_source=AS_QUEUE))
    assert source_of_backlog(state(node("a"), job(service("queue", **options), "a"), worker), worker) is None


def test_a_model_is_found_under_another_name_than_its_service():
    serving = job(service("engine", models=("chat",)), "a")
    assert service_for(state(node("a"), QUEUE, serving), AS_MODEL) == serving


def test_an_owner_needs_keys_while_an_earlier_revision_uses_a_service():
    first = PastRevision(number=1, spec=service(uses=("queue",), used_services=(AS_QUEUE,)), since_utc=0.0)
    updated = job(service(), "a", owner="bob", revision=2, past=(first,))
    assert calling_owners(state(node("a"), QUEUE, updated)) == ["bob"]
