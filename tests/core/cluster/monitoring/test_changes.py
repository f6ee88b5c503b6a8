"""What an event says about the settings that a change has replaced, and who may read that."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.monitoring.changes import VALUE_CHARS_MAX, annotated
from gpulayer.core.views.event_access import shown_to
from gpulayer.model.access.keys import KeyRules, Limits
from gpulayer.model.access.people import CLIENT_SECRET_OWNER, Person, Provider, Rule, SignInSettings
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.url_target import UrlTarget
from gpulayer.model.state.cluster import Token
from gpulayer.model.state.event import CHANGES, HOLDER, TOPIC, Event
from tests.core.cluster.states import batch, service
from tests.core.sketch import job, state

KEY = Token(id="t-1", role="invoke", digest="", created_at_utc=0, rules=KeyRules(owner="ann"))
ADMIN = replace(KEY, role="admin", rules=None)
URL = UrlTarget(url="U", model="m")


def event(kind, job="", text="", **data):
    return Event(source="", epoch=0, seq=0, at_utc=0, kind=kind, job=job, text=text, data=tuple(data.items()))


def added(before, after, plain, command=None, by="ann"):
    entry = cmd.LogEntry(index=1, term=1, at_utc=0, command=command, by=by)
    return dict(annotated(before, after, entry, plain).data[len(plain.data) :])


def test_an_update_shows_the_values_of_options_unless_they_may_be_secret():
    before = state(job(service(user="ann")))
    after = state(job(service(user="ann", replicas=2, env=(("KEY", "secret"),))))
    found = added(before, after, event("job.updated", "j-web"))
    assert sorted(found.pop(CHANGES).split("; ")) == ["env: changed", "replicas: 1 -> 2"]
    assert found == {TOPIC: "services", HOLDER: "ann"}
    assert added(before, after, event("job.scaled", "j-web")) == {TOPIC: "services"}
    assert added(state(), after, event("job.updated", "j-web")) == {TOPIC: "services"}


@pytest.mark.parametrize(
    ("spec", "kind", "by"),
    [
        pytest.param(service(), "job.updated", "", id="by the cluster itself"),
        pytest.param(service(), "replica.placed", "ann", id="a consequence"),
        pytest.param(batch("web"), "job.updated", "ann", id="a batch"),
        pytest.param(service("other"), "job.pruned", "ann", id="a job that is gone"),
    ],
)
def test_other_events_of_jobs_get_nothing(spec, kind, by):
    assert added(state(), state(job(spec)), event(kind, "j-web"), by=by) == {}


def route(**fields):
    return state(routes={"r": ModelRoute(name="r", targets=(("a", 1),), **fields)})


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [
        (state(), route(), None),
        (route(), route(fallbacks=("b", "c"), is_shared=True), "fallbacks: none -> b, c; shared: no -> yes"),
        (route(), state(), "targets: a=1 -> none; shared: no -> none"),
        (
            route(urls=(URL,)),
            route(urls=(replace(URL, secret="S", secret_owner="ann", ca_pem="abc"),)),
            "secret of U: none -> S@ann; ca of U: none -> ba7816bf",
        ),
    ],
)
def test_a_route_shows_what_differs(before, after, changes):
    assert added(before, after, event("route.set", route="r")).get(CHANGES) == changes


@pytest.mark.parametrize(("excess", "last"), [(0, "x"), (1, "…")])
def test_a_long_value_is_cut(excess, last):
    after = route(fallbacks=("x" * (VALUE_CHARS_MAX + excess),))
    shown = "x" * (VALUE_CHARS_MAX - 1) + last
    assert added(route(), after, event("route.set", route="r"))[CHANGES] == f"fallbacks: none -> {shown}"


def test_a_policy_shows_only_the_part_that_its_command_sets():
    after = state(policy=ClusterPolicy(idle_timeout_seconds=60.0, is_gateway_only=True), quotas={"ann": 2000})
    commands = (None, cmd.SetGatewayOnly(is_on=True), cmd.SetOwnerLimits(owner="ann", changes={}))
    assert [added(state(), after, event("policy.set"), command) for command in commands] == [
        {TOPIC: "limits", CHANGES: "idle_timeout_seconds: 0 -> 60"},
        {TOPIC: "limits", CHANGES: "gateway_only: no -> yes"},
        {TOPIC: "limits", CHANGES: "max-gpus: none -> 2"},
    ]


def test_sign_in_shows_its_rules_but_not_its_secret():
    provider = Provider(issuer="i", authorization_endpoint="", token_endpoint="", jwks_uri="")
    first = SignInSettings(provider=provider, client_id="c")
    rule = Rule(role="user", kind="group", value="lab")
    second = state(sign_in=replace(first, urls=("u",), scopes=("s",), rules=(rule,)), secrets={CLIENT_SECRET_OWNER: {}})
    at_first = added(state(), state(sign_in=first), event("sign_in.set"))[CHANGES].split("; ")
    names = [line.partition(":")[0] for line in at_first]
    assert names == ["issuer", "client_id", "groups_claim", "token_seconds", "key_seconds"]
    assert added(state(sign_in=first), second, event("sign_in.set"))[CHANGES] == (
        f"page_urls: none -> u; scopes: none -> s; allow {rule}: none -> yes; client secret: changed"
    )
    with_person = state(people={"ann": Person(role="user")})
    assert added(with_person, second, event("person.removed", person="ann"))[CHANGES] == "role: user -> none"


@pytest.mark.parametrize(
    ("kind", "old", "new", "expected"),
    [
        ("token.created", None, KEY, {HOLDER: "ann"}),
        ("token.changed", KEY, replace(KEY, label="x"), {HOLDER: "ann", CHANGES: "label: none -> x"}),
        ("token.changed", ADMIN, ADMIN, {}),
        ("token.revoked", KEY, None, {HOLDER: "ann", CHANGES: "holder: ann -> none; role: invoke -> none"}),
        ("token.revoked", ADMIN, None, {CHANGES: "role: admin -> none"}),
    ],
)
def test_a_token_names_its_holder(kind, old, new, expected):
    before, after = (state(tokens={"t-1": token} if token else {}) for token in (old, new))
    command = cmd.SetLimits(token="t-1", limits=Limits())
    assert added(before, after, event(kind), command) == {TOPIC: "credentials"} | expected


def test_a_spent_budget_names_the_holder_of_its_key():
    with_key = state(tokens={"t-1": KEY})
    assert added(with_key, with_key, event("key.budget_spent", key="t-1")) == {HOLDER: "ann"}


READERS = {"root": "admin", "ci": "submit", "monitor": "read", "ann": "user", "bob": "user"}


@pytest.mark.parametrize(
    ("subject", "readers"),
    [
        (event("secret.set", owner="ann"), "root ann"),
        (event("person.changed", person="ann"), "root ci monitor ann"),
        (event("token.created", holder="ann"), "root ci monitor ann"),
        (event("join_token.created"), "root ci monitor"),
        (event("key.budget_spent", key="t-1", holder="ann"), "root ci monitor ann"),
        (event("key.budget_spent"), "root ci monitor ann bob"),
        (event("cluster.key_rotated", key="1"), "root ci monitor ann bob"),
    ],
)
def test_who_sees_an_event(subject, readers):
    assert [name for name, role in READERS.items() if shown_to(subject, role, name) == subject] == readers.split()


@pytest.mark.parametrize(
    ("kind", "id", "readers"),
    [("sign_in.set", "", "root"), ("route.set", "", "root ci monitor ann bob"), ("job.updated", "j-1", "root ci ann")],
)
@pytest.mark.parametrize(("data", "author"), [({}, ""), ({"by": "eve"}, " (by eve)")])
def test_who_sees_the_changes(kind, id, readers, data, author):
    whole = event(kind, id, f"set{author}", changes="a -> b", holder="ann", **data)
    for name, role in READERS.items():
        if name in readers.split():
            assert shown_to(whole, role, name).text == f"set [a -> b]{author}"
        else:
            assert shown_to(whole, role, name) == event(kind, id, f"set{author}", holder="ann", **data)
