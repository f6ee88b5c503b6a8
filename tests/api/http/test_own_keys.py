"""Users manage the keys of their own services, and nothing else."""

import pytest

SERVICE = {"kind": "service", "command": ["true"], "gpus": 64, "expose": True}


@pytest.fixture(scope="module", autouse=True)
def users(daemon):
    for name, more in (("alice", {"lasts_seconds": 3600}), ("bob", {})):
        daemon.tokens[name] = daemon.ask("POST", "/v1/tokens", {"role": "user", "user": name} | more).json["token"]
    assert daemon.ask("POST", "/v1/jobs", SERVICE | {"name": "hers", "private": True}, role="alice").status == 201


def create(daemon, role, **body):
    return daemon.ask("POST", "/v1/tokens", {"role": "invoke"} | body, role=role)


def listed(daemon, role):
    return {each["id"]: each for each in daemon.ask("GET", "/v1/tokens", role=role).json["tokens"]}


def test_a_user_creates_changes_and_revokes_only_their_own_keys(daemon):
    key = create(daemon, "alice", job="hers", requests_per_minute=5).json
    shown, path = listed(daemon, "alice")[key["id"]], f"/v1/tokens/{key['id']}"
    assert (shown["user"], shown["own_services_only"], shown["limits"]["requests_per_minute"]) == ("alice", True, 5)
    assert key["expires_at_utc"] == daemon.ask("GET", "/v1/whoami", role="alice").json["expires_at_utc"]
    assert listed(daemon, "bob") == {}
    assert [create(daemon, "bob", **body).status for body in ({"job": "hers"}, {"user": "alice"})] == [403, 403]
    assert [daemon.ask("POST", path, {"models": ["m"]}, role=role).status for role in ("bob", "alice")] == [403, 200]
    assert listed(daemon, "alice")[key["id"]]["limits"] == shown["limits"] | {"models": ["m"]}
    assert [daemon.ask("DELETE", path, role=role).status for role in ("bob", "alice")] == [403, 204]


def test_a_user_cannot_lift_the_limits_that_an_admin_has_set(daemon):
    key = daemon.ask("POST", "/v1/tokens", {"role": "invoke", "user": "alice", "budget_tokens": 10}).json
    assert daemon.ask("POST", f"/v1/tokens/{key['id']}", {"budget_tokens": 0}, role="alice").status == 403
    assert listed(daemon, "alice")[key["id"]]["limits"]["budget_tokens"] == 10


@pytest.mark.parametrize(
    ("path", "body", "cause"),
    [
        ("/v1/tokens", {"role": "invoke", "job": "hers"}, "hers is private"),
        ("/v1/tokens", {"role": "invoke", "tokens_per_minute": -1}, "tokens_per_minute"),
        ("/v1/tokens", {"role": "read", "budget_tokens": 1}, "only a token with the role invoke"),
        ("/v1/jobs", SERVICE | {"private": True, "public": True}, "cannot be combined"),
        ("/v1/jobs", SERVICE | {"private": True, "expose_port": 9000}, "cannot be combined"),
        ("/v1/routes", {"name": "a", "targets": [{"name": "hers"}]}, "job hers serves no model"),
        ("/v1/routes", {"name": "a", "targets": [{"name": "hers", "weight": 0}]}, "weight is above 0"),
    ],
)
def test_a_contradiction_is_refused_with_its_cause(daemon, path, body, cause):
    assert cause in daemon.ask("POST", path, body).json["message"]


@pytest.mark.parametrize(
    ("role", "body", "differences"),
    [
        (None, {"role": "read", "label": "wall"}, {"label": "wall"}),
        (None, {"role": "consumer", "user": "carol", "max_gpus": 2}, {"user": "carol", "max_gpus": 2}),
        (
            "bob",
            {"role": "invoke", "scope": "own_models"},
            {"user": "bob", "manages": False, "opens": [], "notes": ["this key opens nothing yet"]},
        ),
    ],
)
def test_a_new_token_has_only_the_fields_of_its_role(daemon, role, body, differences):
    new = daemon.ask("POST", "/v1/tokens", body, role=role).json
    assert daemon.ask("DELETE", f"/v1/tokens/{new.pop('id')}").status == 204
    assert new.pop("token").startswith("gpl_")
    unset = dict.fromkeys(("job", "user", "max_gpus", "expires_at_utc", "manages", "opens", "login_url"))
    assert new == unset | {"role": body["role"], "label": "", "notes": []} | differences


def test_a_token_for_a_removed_persons_name_warns_the_admin(daemon):
    body = {"role": "consumer", "user": "erin"}
    assert daemon.ask("POST", "/v1/tokens", body).json["notes"] == []
    assert daemon.ask("DELETE", "/v1/people/erin").status == 200
    assert daemon.ask("POST", "/v1/tokens", body).json["notes"][0] == (
        "erin had been removed, and this token has the jobs, files and secrets of that name; "
        "give a different person another name"
    )
