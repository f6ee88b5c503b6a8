"""Which model a name in `--uses` means, and what the job's key and variables allow."""

from itertools import product

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.serving.model_access import calling_owners, jobs_keeping, may_call, with_used_models
from gpulayer.core.gateway.catalog import keys_of, services_of
from gpulayer.core.gateway.job_keys import calling_jobs, keys_of_jobs
from gpulayer.core.gateway.key_access import covers, may_manage
from gpulayer.core.job_rights import as_submitted_by
from gpulayer.core.placement.fitting.side_by_side import obstacle_to_use
from gpulayer.core.replica.messages import Order
from gpulayer.model.access.people import Person
from gpulayer.model.errors import InvalidRequest, PermissionDenied
from gpulayer.model.jobs.services.used_models import ModelPin, UsedModel
from gpulayer.model.serving.gateway import Catalog
from gpulayer.runtime.process.start.uses import proxy_exemptions
from gpulayer.wire.api.job_spec import spec_from_json
from tests.core import sketch
from tests.sim.pool import World, model


def job(**options):
    return spec_from_json({"name": "eval", "command": ["true"]} | options)


def serving(*services):
    world = World(2)
    for name, owner, options in services:
        world.submit(replace(model(name, 1), **{"models": (f"org/{name}",)} | options), 30, owner)
    return world


@pytest.mark.parametrize(
    ("owner", "name", "found"),
    [
        ("alice", "tuned", "j-tuned"),
        ("alice", "org/tuned", "j-tuned"),
        ("alice", "j-tuned", "j-tuned"),
        ("alice", "web", None),
        ("carol", "tuned", "j-other"),
        ("carol", "org/tuned", None),
    ],
)
def test_a_name_means_the_owners_own_model_first_and_never_a_closed_one(owner, name, found):
    world = serving(
        ("other", "bob", {"models": ("tuned",), "shared": True}),
        ("tuned", "alice", {}),
        ("web", "alice", {"models": (), "expose": True}),
    )
    spec = with_used_models(world.state, owner, job(uses=name), [name])
    assert (None if isinstance(spec, Rejected) else spec.used_models[0].job) == found


def test_two_names_of_one_service_need_its_room_once():
    world = serving(("tuned", "alice", {"models": ("base", "adapter")}))
    world.submit(job(uses=["base", "adapter"], gpus=1), 60, "alice")
    assert obstacle_to_use(world.state, world.job("eval")) is None
    world.run(600)
    assert world.job("eval").outcome.result == "succeeded"


@pytest.mark.parametrize(
    ("access", "owner", "by_admin", "role"),
    list(product(("expose", "shared", "private"), ("alice", "bob"), (False, True), ("admin", "user"))),
)
def test_the_submit_and_the_gateway_agree_on_who_may_call(access, owner, by_admin, role):
    world = serving(("judge", "alice", {access: True}), ("other", owner, {}))
    world.submit(job(uses="other"), 600, owner)
    world.run(60)
    used = UsedModel(name="judge", job="j-judge", revision=1)
    spec = replace(job(), used_models=(used,), may_use_unshared=by_admin)
    state = replace(world.state, people={owner: Person(subject="1", role=role, keys_lapse_at_utc=7.0)})
    order = Order(assignment=world.job("eval").replicas[0].assignment, spec=spec, job_name="eval", owner=owner)
    (key,) = keys_of_jobs(b"seed", {"j-eval": [order]}, Catalog(keys=keys_of(state)))
    judge, other = services_of(state)
    is_allowed = owner == "alice" or access == "shared" or (access, by_admin, role) == ("expose", True, "admin")
    assert may_call(state, owner, spec, world.job("judge")) == covers(key, judge) == is_allowed
    assert (covers(key, other), may_manage(key, judge), key.expires_at_utc) == (False, False, 7.0)


def test_the_jobs_of_an_owner_have_one_entry_in_the_catalog_and_it_opens_nothing():
    world = serving(("judge", "alice", {"shared": True}))
    for number in range(20):
        world.submit(job(name=f"eval-{number}", uses="judge"), 60, "alice")
    world.run(60)
    (template,) = keys_of(world.state)
    assert not covers(template, services_of(world.state)[0])


@pytest.mark.parametrize("names", [list("abcdefghi"), ["a", "a"], [""]])
def test_invalid_names_are_refused(names):
    with pytest.raises(InvalidRequest, match="uses"):
        job(uses=names)


def test_a_job_passes_on_neither_its_key_nor_further_models():
    child = job(env={"OPENAI_API_KEY": "gpl_x"})
    assert as_submitted_by(sketch.user("eval", "judge").spec, child, has_account=False).env == ()
    assert as_submitted_by(job(), child, has_account=False).env == child.env
    with pytest.raises(PermissionDenied):
        as_submitted_by(job(uses="judge"), job(uses="other"), has_account=False)


@pytest.mark.parametrize(
    ("env", "exempt"),
    [
        ({}, None),
        ({"ALL_PROXY": "p"}, "127.0.0.1"),
        ({"http_proxy": "p", "NO_PROXY": "a.test"}, "a.test,127.0.0.1"),
        ({"http_proxy": "p", "no_proxy": "*"}, "*"),
    ],
)
def test_no_proxy_gets_the_key(env, exempt):
    found = proxy_exemptions(env)
    assert found.get("no_proxy") == found.get("NO_PROXY") == exempt


def test_a_model_names_only_the_jobs_that_pin_it():
    pinned = sketch.model(pin=ModelPin(priority=0), owner="bob", options={"shared": False, "public": True})
    state = sketch.state(
        pinned,
        sketch.user("pins", "chat", on="a0", use_stage="pinned"),
        sketch.user("waits", "chat"),
        sketch.user("other", "judge", use_stage="pinned"),
        sketch.user("removed", "chat", on="a1", use_stage="pinned", owner="eve"),
        removed_people={"eve": 0},
    )
    assert [each.name for each in jobs_keeping(state, pinned)] == ["pins"]
    assert jobs_keeping(state, replace(pinned, pin=None)) == []
    assert calling_owners(state) == ["ann"]


def test_a_job_has_a_key_only_while_it_runs_with_models_and_its_owner_has_a_template():
    calling = sketch.user("eval", "chat", on="a0")
    order = Order(assignment=calling.replicas[0].assignment, spec=calling.spec, job_name="eval")
    assert calling_jobs([order]) == {"j-eval": [order]}
    assert calling_jobs([replace(order, outcome_known=True)]).keys() == {"j-eval"}  # its processes may still run
    assert calling_jobs([replace(order, spec=replace(order.spec, used_models=()))]) == {}
    assert keys_of_jobs(b"seed", {"j-eval": [order]}, Catalog()) == ()
