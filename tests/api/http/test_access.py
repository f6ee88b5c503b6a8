"""The rules for roles and owners. test_access_matrix.py checks that a daemon applies them to every operation."""

import pytest
from msgspec.structs import replace

from gpulayer.api.http.access import check_role, job_for_caller, may_hold_keys
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import Operation
from gpulayer.core.cluster.commands import CreateCluster
from gpulayer.model.access.people import Person
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, PermissionDenied
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.state.cluster import ROLES
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import Cluster, batch, service, submit

CALLERS = {role: Caller(role=role, name="ann") for role in ROLES} | {
    "node": Caller(role="admin", is_node=True),
    "job": Caller(role="user", name="ann", job=AttemptId(ReplicaId("j-own", 0), 1)),
}


def operation(method="POST", role="submit", **more):
    return Operation(method=method, path="/v1/x", role=role, handler=print, **more)


def outcome_of(rule, *arguments):
    try:
        return rule(*arguments)
    except GpulayerError as error:
        return type(error)


@pytest.fixture(scope="module")
def state():
    return Cluster(
        CreateCluster(cluster_id="c-1", feature_level=SUPPORTED_LEVEL),
        submit(batch("own", user="ann"), owner="ann"),
        submit(batch("sweep", user="ann", completions=3), owner="ann"),
        submit(batch("privileged"), owner="ann"),
        submit(batch("foreign", user="bob"), owner="bob"),
        submit(batch("own", user="bob"), "j-namesake", owner="bob"),
        submit(service("foreign", expose=True), "j-admins", owner="root"),
    ).state


@pytest.mark.parametrize(
    ("declared", "admitted"),
    [
        ({"role": "public"}, " ".join(CALLERS)),
        ({"role": "peer"}, "node"),
        ({"role": "job", "jobs": "self"}, "job"),
        ({"role": "admin"}, "admin node"),
        ({"role": "submit"}, "admin submit node"),
        ({"role": "read"}, "admin submit read node"),
        ({"users": "own"}, "admin submit user node"),
        ({"users": "all", "jobs": "siblings"}, "admin submit user node job"),
        ({"users": "all", "consumers": True}, "admin submit read user consumer agent node"),
    ],
)
def test_an_operation_admits_only_the_callers_that_it_declares(declared, admitted):
    refusal = NotFound if declared.get("role") == "peer" else PermissionDenied
    found = {name: outcome_of(check_role, caller, operation(**declared)) for name, caller in CALLERS.items()}
    assert found == {name: None if name in admitted.split() else refusal for name in CALLERS}


@pytest.mark.parametrize(
    ("caller", "declared", "text", "expected"),
    [
        ("user", {"users": "own"}, "own.0", "j-own.0"),
        ("user", {"users": "own"}, "j-foreign", PermissionDenied),
        ("user", {"users": "own"}, "privileged", PermissionDenied),
        ("user", {"users": "all"}, "j-foreign", "j-foreign"),
        ("user", {"users": "own"}, "missing", "missing"),
        ("consumer", {"users": "own"}, "privileged", PermissionDenied),
        ("admin", {"users": "own"}, "j-foreign", "j-foreign"),
        ("admin", {"method": "GET"}, "foreign", "j-admins"),
        ("admin", {}, "foreign", InvalidRequest),
        ("job", {"jobs": "self"}, "own", "j-own"),
        ("job", {"jobs": "self"}, "sweep", PermissionDenied),
        ("job", {"jobs": "siblings"}, "sweep", "j-sweep"),
        ("job", {"jobs": "siblings"}, "privileged", PermissionDenied),
        ("job", {"jobs": "siblings"}, "missing", NotFound),
    ],
)
def test_a_caller_gets_the_job_that_it_means_if_it_may_reach_it(state, caller, declared, text, expected):
    assert outcome_of(job_for_caller, state, CALLERS[caller], operation(**declared), text) == expected


def test_the_number_of_a_task_does_not_become_its_whole_array(state):
    number = state.jobs["j-sweep"].number
    assert job_for_caller(state, CALLERS["user"], operation(), str(number + 2)) == f"{number}_2"


def test_a_reader_holds_keys_only_as_a_person(state):
    assert [role for role in ROLES if not may_hold_keys(state, CALLERS[role])] == ["read"]
    assert may_hold_keys(replace(state, people={"ann": Person(subject="1")}), CALLERS["read"])
    assert not may_hold_keys(replace(state, people={"ann": Person()}), CALLERS["read"])


def test_only_users_and_consumers_are_limited_to_their_own():
    assert [role for role in ROLES if CALLERS[role].is_limited_to_own] == ["user", "consumer"]


@pytest.mark.parametrize(
    ("caller", "cause"),
    [
        (CALLERS["consumer"], "can only use models"),
        (CALLERS["read"], "the account ann has read"),
        (Caller(role="read", token="t-1"), "this token has read"),
    ],
)
def test_a_refusal_names_what_lacks_the_role(caller, cause):
    with pytest.raises(PermissionDenied, match=cause):
        check_role(caller, operation())


@pytest.mark.parametrize(("job", "cause"), [("privileged", "a role other than user"), ("j-foreign", "belongs to bob")])
def test_a_refusal_says_why_a_job_is_not_the_users_own(state, job, cause):
    with pytest.raises(PermissionDenied, match=cause):
        job_for_caller(state, CALLERS["user"], operation(users="own"), job)
