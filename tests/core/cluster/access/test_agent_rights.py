"""What an agent's job may have, and who may run it again."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.access.agent_rights import as_rerun_by, end_of, within_bounds
from gpulayer.model.access.people import Person
from gpulayer.model.errors import PermissionDenied, Refused
from gpulayer.model.ids import NAME_LENGTH_MAX
from gpulayer.model.jobs.files.save_time import SAVE_SECONDS_MAX
from gpulayer.model.serving.model_route import Binding, ModelRoute
from tests.core.cluster.access.agent_token import ID, at
from tests.core.cluster.states import Cluster, batch, service, submit, succeeded

STATE = at(1)
TOO_LONG = SAVE_SECONDS_MAX + 1


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"priority": 51}, "priority"),
        ({"secrets": ("KEY",)}, "secrets"),
        ({"stop_grace_seconds": TOO_LONG}, "stop_grace_seconds"),
        ({"drain_timeout_seconds": TOO_LONG}, "drain_timeout_seconds"),
    ],
)
def test_an_agent_may_keep_what_it_cannot_set(options, field):
    spec = service(expose=True, **options)
    for before in (None, service(expose=True)):
        with pytest.raises(PermissionDenied) as refusal:
            within_bounds(STATE, ID, spec, before)
        assert refusal.value.field == field
    assert within_bounds(STATE, ID, spec, spec) == spec
    assert within_bounds(STATE, None, spec) == spec


def test_the_bounds_themselves_are_allowed():
    state = replace(STATE, agents={ID: replace(STATE.agents[ID], secret_names=("KEY",))})
    spec = service(priority=50, secrets=("KEY",), stop_grace_seconds=SAVE_SECONDS_MAX)
    assert within_bounds(state, ID, spec) == spec
    with pytest.raises(Refused, match="can start nothing more"):
        within_bounds(at(100), ID, service())


def test_an_agent_reuses_only_its_own_directories():
    own = within_bounds(STATE, ID, batch(reuse="cache"))
    assert own.reuse == f"cache-{ID}"
    assert within_bounds(STATE, ID, own) == own
    longest = "k" * (NAME_LENGTH_MAX - len(ID) - 1)
    assert len(within_bounds(STATE, ID, batch(reuse=longest)).reuse) == NAME_LENGTH_MAX
    with pytest.raises(PermissionDenied, match=f"may have {len(longest)} characters"):
        within_bounds(STATE, ID, batch(reuse=f"{longest}k"))


def job_of(agent, name="train", **fields):
    return replace(Cluster(submit(batch(name))).job(f"j-{name}"), agent=agent, owner="alice", **fields)


def test_a_persons_rerun_leaves_the_agents_directory_alone():
    spec = batch(reuse=f"cache-{ID}")
    assert as_rerun_by(STATE, None, job_of(ID), spec, continues=False).reuse == "cache-rerun"
    assert as_rerun_by(STATE, ID, job_of(ID), spec, continues=False) == spec
    assert as_rerun_by(STATE, None, job_of(None), spec, continues=False) == spec
    assert as_rerun_by(STATE, None, job_of(ID), batch(), continues=False) == batch()


@pytest.mark.parametrize(
    ("caller", "other", "is_live", "refusal"),
    [
        (None, ID, True, "alice's agent has already run"),
        (None, ID, False, None),
        (ID, None, False, "alice has already run"),
        (ID, ID, True, None),
        (None, None, True, None),
    ],
)
def test_a_person_and_an_agent_never_continue_the_same_work(caller, other, is_live, refusal):
    job = job_of(ID, first_run="j-first")
    end = {} if is_live else {"stopping": succeeded(), "outcome": succeeded()}
    rerun = job_of(other, "again", first_run="j-first", **end)
    state = replace(STATE, jobs={rerun.id: rerun})
    assert as_rerun_by(state, caller, job, job.spec, continues=False) == job.spec
    assert as_rerun_by(state, caller, job_of(ID), job.spec, continues=True) == job.spec
    if refusal is None:
        assert as_rerun_by(state, caller, job, job.spec, continues=True) == job.spec
    else:
        with pytest.raises(Refused, match=refusal):
            as_rerun_by(state, caller, job, job.spec, continues=True)


@pytest.mark.parametrize("options", [{"name": "chat", "models": ("m",)}, {"models": ("chat",)}, {"models": ("llama",)}])
def test_an_agent_cannot_serve_a_model_under_a_name_that_a_route_uses(options):
    binding = Binding(target="llama", name="llama", owner="alice", is_service=False)
    routed = replace(STATE, routes={"chat": ModelRoute(name="chat", targets=(("llama", 1),), bindings=(binding,))})
    spec = service(**options)
    with pytest.raises(PermissionDenied, match="the route chat uses the name") as refusal:
        within_bounds(routed, ID, spec, service(options.get("name", "web")))
    assert refusal.value.hint == "choose another name with --model and --name"

    for allowed, before in ((spec, spec), (service(models=("other",)), None), (service("chat"), None)):
        assert within_bounds(routed, ID, allowed, before) == allowed


def test_a_refusal_names_the_secrets_that_an_agent_may_use():
    with pytest.raises(PermissionDenied, match="only these secrets: OLD "):
        within_bounds(STATE, ID, service(secrets=("NEW",)), service(secrets=("OLD",)))


def test_an_agent_ends_with_the_access_of_its_person():
    assert end_of(replace(STATE, people={"alice": Person(end_date_utc=1.0, has_ended=True)}), ID, 1.0) == "time"
