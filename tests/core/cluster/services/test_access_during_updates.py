"""An update that opens a service leaves it closed until the update has succeeded."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.services import rollbacks
from gpulayer.core.cluster.services.resumed_services import proven_revision
from gpulayer.model.state.stored_job import PastRevision, Rollout
from tests.core.cluster.states import service
from tests.core.sketch import NOW, job, node, state

PLAIN = service(port=True)
KEYED = service(expose=True)
PUBLIC = service(expose=True, public=True)
MODEL = service(models=("m",))


def updating(*specs, back_to=1):
    """Return a service with these revisions, whose replica still has the first one."""
    *earlier, spec = specs
    past = tuple(PastRevision(number=number, spec=each, since_utc=NOW) for number, each in enumerate(earlier, 1))
    return job(spec, "a", revision=len(specs), past=past, rollout=Rollout(since_utc=NOW, back_to=back_to))


def in_force(web, *others):
    return rollbacks.with_access_in_force(state(node("a"), web, *others), web).spec


@pytest.mark.parametrize(
    ("web", "spec"),
    [
        (updating(KEYED, PLAIN), KEYED),
        (updating(KEYED, service(port=False)), KEYED),
        (updating(KEYED, PLAIN, PLAIN, back_to=2), PLAIN),
        (updating(KEYED, PLAIN, back_to=None), PLAIN),
        (updating(service(expose=True, expose_port=7000), PLAIN), KEYED),
        (
            updating(service(expose=True, expose_port=7000), service(expose_port=7000)),
            service(expose=True, expose_port=7000),
        ),
    ],
    ids=["opened", "without a port", "opened earlier", "in a rollback", "no longer relayed", "still relayed"],
)
def test_a_port_that_needed_a_key_stays_closed_during_an_update(web, spec):
    assert in_force(web) == spec


def test_the_old_replicas_keep_their_options_while_an_update_removes_the_port():
    assert in_force(updating(service(expose=True, priority=60), service(port=False))).priority == 60


def test_a_rollback_of_weights_restores_the_names_that_the_earlier_engine_answers_to():
    assert rollbacks.with_access_and_scaling(service(models=("new",), shared=True), MODEL) == service(
        models=("m",), shared=True
    )


def test_a_service_whose_name_another_has_taken_stays_closed_as_private():
    assert in_force(updating(MODEL, PLAIN), job(service("other", models=("m",)), "a")) == service(private=True)


def test_a_new_relayed_port_applies_at_once_if_another_service_has_taken_the_old_one():
    web = updating(service(expose_port=7000), service(expose_port=7001))
    assert in_force(web).expose_port == 7000
    assert in_force(web, job(service("other", expose_port=7000), "a")).expose_port == 7001


@pytest.mark.parametrize(
    ("specs", "keeps"),
    [((KEYED, PLAIN), True), ((PLAIN, PLAIN), False), ((KEYED, KEYED), False), ((KEYED, service(port=False)), False)],
)
def test_an_update_keeps_a_port_closed_only_if_it_would_open_it(specs, keeps):
    web = updating(*specs)
    assert rollbacks.keeps_port_closed(state(node("a"), web), web) == keeps


@pytest.mark.parametrize(
    ("spec", "other", "narrowed"),
    [(PUBLIC, MODEL, KEYED), (KEYED, PUBLIC, KEYED), (PUBLIC, PLAIN, PUBLIC), (PLAIN, KEYED, PLAIN)],
)
def test_an_audience_is_narrowed_only_between_two_urls(spec, other, narrowed):
    assert rollbacks.with_narrower_audience(spec, other) == narrowed


@pytest.mark.parametrize("back_to", [1, None])
def test_a_requested_rollback_during_an_update_does_not_open_a_service(back_to):
    web = updating(PUBLIC, KEYED, back_to=back_to)
    assert rollbacks.restored_spec(state(node("a"), web), web, PUBLIC) == KEYED


def test_an_update_that_has_adopted_only_some_instances_opens_nothing_yet():
    web = updating(replace(KEYED, replicas=2), replace(PUBLIC, replicas=2))
    adopted, new = job(web.spec, "a a", instance={"revision": 2}).replicas
    adopted = replace(adopted, assignment=replace(adopted.assignment, was_adopted=True))
    assert not in_force(replace(web, replicas=(adopted, new))).public


@pytest.mark.parametrize(
    ("web", "revision"), [(job(PLAIN), 1), (updating(KEYED, PLAIN), 1), (updating(KEYED, PLAIN, back_to=None), 2)]
)
def test_a_service_is_resumed_without_an_update_that_had_not_succeeded(web, revision):
    assert proven_revision(web) == revision
