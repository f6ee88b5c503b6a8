"""What a sign-in gives a person on real daemons, and how a lower role, time and an admin take it away."""

import os
import re
import subprocess

import httpx
import pytest

import gpulayer as gl
from gpulayer.api.http.application import CLIENT_OPERATIONS
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.traffic import SERVER
from tests.sign_in.provider import RULES, ask, finish

FOR_CONSUMERS = {
    "whoami",
    "allowance",
    "tokens",
    "create_token",
    "update_token",
    "revoke_token",
    "suspend_key",
    "restore_key",
    "token_usage",
    "recent_requests",
    "chat",
}


@pytest.fixture(scope="module")
def urls(daemon_of_module):
    """The URLs of a service that is shared with all users, and of one that is not."""
    jobs = {
        name: daemon_of_module.submit(SERVER, name=name, expose=True, shared=name == "team") for name in ("team", "own")
    }
    for job in jobs.values():
        daemon_of_module.wait_ready(job)
    return {name: daemon_of_module.cli("job", "url", name).stdout.strip() for name in jobs}


def new_key(daemon, token):
    return ask(daemon, "POST", "/v1/tokens", {"role": "invoke"}, token).raise_for_status().json()["token"]


def wait_for_status(url, key, status):
    def answered():
        return httpx.get(url, headers={"Authorization": f"Bearer {key}"}, timeout=SECONDS_MAX, trust_env=False)

    wait_for(lambda: answered().status_code == status, what=lambda: answered().text)


def status_of(daemon, token):
    return ask(daemon, "GET", "/v1/whoami", token=token).status_code


def schedule_as(daemon, token):
    gl.connect(daemon.url, token=token).schedule(gl.batch(["true"], name="nightly"), "@yearly")


def schedules_of(daemon, owner):
    return [each["paused"] for each in daemon.client().schedules() if each["owner"] == owner]


def test_keys_outlive_the_token_then_lapse_and_return_with_a_sign_in(daemon, provider, urls):
    key = new_key(daemon, provider.sign_in(daemon, provider.account("lapse"))["token"])
    provider.serve(daemon, token_seconds=1)
    token = provider.sign_in(daemon, "lapse")["token"]
    with provider.fault({"/token": "fail", "/jwks": "fail", "/me": "fail"}):
        wait_for(lambda: status_of(daemon, token) == 401)
        wait_for_status(urls["team"], key, 200)
    provider.serve(daemon, key_seconds=1)
    provider.sign_in(daemon, "lapse")
    wait_for_status(urls["team"], key, 401)
    refused = httpx.get(urls["team"], headers={"Api-Key": key}, timeout=SECONDS_MAX, trust_env=False)
    assert refused.json()["hint"].startswith(f"sign in at {daemon.url}")
    provider.serve(daemon, key_seconds=3600)
    provider.sign_in(daemon, "lapse")
    wait_for_status(urls["team"], key, 200)


def test_a_lower_role_also_holds_for_older_tokens_keys_and_schedules(daemon, provider, urls):
    admin = provider.sign_in(daemon, provider.account("demoted", groups=["ops", "research"]))
    key = new_key(daemon, admin["token"])
    schedule_as(daemon, admin["token"])
    wait_for_status(urls["own"], key, 200)

    lower = provider.sign_in(daemon, provider.account("demoted", groups=["research"]))
    assert (admin["role"], lower["role"], status_of(daemon, admin["token"])) == ("admin", "user", 401)
    assert schedules_of(daemon, "demoted@sso") == [True]
    wait_for_status(urls["own"], key, 403)
    wait_for_status(urls["team"], key, 200)

    assert provider.attempt(daemon, provider.account("demoted", email="demoted@example.org")).status_code == 403
    assert status_of(daemon, lower["token"]) == 401
    wait_for_status(urls["team"], key, 401)


def test_a_person_with_the_role_read_uses_shared_models_too(daemon, provider, urls):
    rules = daemon.client().sign_in_settings()["allow"]
    daemon.client().set_sign_in(allow=[*rules, "read=group:auditors"])
    person = provider.sign_in(daemon, provider.account("auditor", groups=["auditors"]))
    assert person["role"] == "read"
    wait_for_status(urls["team"], new_key(daemon, person["token"]), 200)
    monitor = daemon.client().create_token("read", user="monitor")["token"]
    assert ask(daemon, "POST", "/v1/tokens", {"role": "invoke"}, monitor).status_code == 403


def test_a_removed_person_loses_everything_and_stays_out_until_restored(daemon, provider, urls):
    token = provider.sign_in(daemon, provider.account("leaver", groups=["research"]))["token"]
    key = new_key(daemon, token)
    schedule_as(daemon, token)
    wait_for_status(urls["team"], key, 200)

    assert re.search(r"leaver@example\.com .* \d{4}-\d\d-\d\d\n", daemon.cli("cluster", "people").stdout)
    by_email = daemon.cli("cluster", "remove-person", "leaver@example.com")
    assert (by_email.returncode, "leaver@sso" in by_email.stderr) == (4, True)
    assert daemon.cli_json("cluster", "remove-person", "leaver@sso")["live_jobs"] == 0
    assert (status_of(daemon, token), schedules_of(daemon, "leaver@sso")) == (401, [])
    wait_for_status(urls["team"], key, 401)
    assert "was removed" in provider.attempt(daemon, "leaver").json()["message"]
    heir = provider.account("heir", email="leaver@example.com")
    assert provider.sign_in(daemon, heir)["name"] == "leaver-2@sso"

    assert daemon.cli("cluster", "restore-person", "leaver@sso").returncode == 0
    assert provider.sign_in(daemon, "leaver")["name"] == "leaver@sso"


def test_a_token_that_an_admin_makes_for_no_name_ends_with_their_removal(daemon, provider):
    admin = provider.sign_in(daemon, provider.account("leaver", groups=["ops"]))
    token = ask(daemon, "POST", "/v1/tokens", {"role": "admin"}, admin["token"]).json()["token"]
    assert status_of(daemon, token) == 200
    daemon.client().remove_person(admin["name"])
    assert status_of(daemon, token) == 401


def test_limits_can_be_set_before_a_persons_first_sign_in_but_tokens_cannot(daemon, provider):
    assert daemon.cli("policy", "set", "--owner", "awaited@sso", "--daily-budget", "50k").returncode == 0
    assert "signed in" in daemon.cli("token", "create", "--role", "invoke", "--user", "awaited@sso").stderr
    person = provider.sign_in(daemon, provider.account("awaited", groups=["research"]))
    allowance = ask(daemon, "GET", "/v1/allowance", token=person["token"]).json()
    assert (allowance["name"], allowance["budget_left"]) == ("awaited@sso", 50_000)
    assert "awaited@sso" in daemon.cli("policy", "set", "--owner", "awaited", "--rpm", "5").stderr


def test_a_user_who_has_only_a_token_can_be_removed_too(daemon):
    token = daemon.client().create_token("user", user="by-token")["token"]
    new_key(daemon, token)
    schedule_as(daemon, token)
    daemon.client().remove_person("by-token")
    assert not [each for each in daemon.client().tokens() if each["user"] == "by-token"]
    assert schedules_of(daemon, "by-token") == []
    with pytest.raises(gl.NotFound):
        daemon.client().remove_person("by-token")


def test_only_an_admins_link_gives_a_person_an_existing_owners_name(daemon, provider):
    owner = gl.connect(daemon.url, token=daemon.client().create_token("user", user="veteran")["token"])
    owner.set_secret("KEY", "value")
    first = provider.sign_in(daemon, provider.account("veteran", groups=["research"]))
    assert gl.connect(daemon.url, token=first["token"]).secrets() == []
    assert provider.sign_in(daemon, provider.account("root"))["name"] == "root@sso"
    with pytest.raises(gl.Refused):
        daemon.client().link_person("root@sso", "root")

    assert daemon.cli_json("cluster", "link-person", "veteran@sso", "veteran")["name"] == "veteran"
    assert status_of(daemon, first["token"]) == 401
    linked = gl.connect(daemon.url, token=provider.sign_in(daemon, "veteran")["token"])
    assert [each["name"] for each in linked.secrets()] == ["KEY"]


def test_any_node_signs_a_consumer_in_and_refuses_every_undeclared_operation(cluster, provider):
    hosts = cluster(2)
    leader, other = hosts[1], hosts[2]
    wait_for(lambda: len(provider.serve(other)["redirect_uris"]) == 2)
    wait_for(lambda: ask(other, "GET", "/v1/sign-in").json()["issuer"])
    assert finish(leader, provider.begin(other, provider.account("anywhere"))).status_code == 201
    body = provider.begin(leader, "anywhere")
    token = finish(other, body).raise_for_status().json()["token"]
    assert (finish(other, body).status_code, status_of(other, token)) == (403, 200)

    assert {each.id for each in CLIENT_OPERATIONS if each.consumers} == FOR_CONSUMERS
    closed = [each for each in CLIENT_OPERATIONS if each.role != "public" and not each.consumers]
    for node in (leader, other):
        with httpx.Client(base_url=node.url, headers={"Authorization": f"Bearer {token}"}, trust_env=False) as client:
            paths = {each.id: each.path.replace("{", "").replace("}", "") for each in closed}
            answers = {each.id: client.request(each.method, paths[each.id], timeout=SECONDS_MAX) for each in closed}
        assert {id: each.status_code for id, each in answers.items()} == dict.fromkeys(answers, 403)

    # What it may call is forwarded, and the leader still limits it to its own.
    others = leader.client().create_token("invoke")["id"]
    new_key(other, token)
    assert [each["user"] for each in ask(other, "GET", "/v1/tokens", token=token).json()["tokens"]] == ["anywhere@sso"]
    assert ask(other, "DELETE", f"/v1/tokens/{others}", token=token).status_code == 403
    assert ask(other, "POST", "/v1/tokens", {"role": "consumer", "user": "anywhere@sso"}, token).status_code == 403


def test_the_hint_adds_a_rule_and_a_replacement_names_what_it_drops(daemon, provider):
    refusal = provider.attempt(daemon, provider.account("guest", email="guest@other.org")).text
    option = re.search(r"cluster sign-in (--[a-z-]+)", refusal)[1]
    rule = "consumer=domain:other.org"
    assert daemon.cli_json("cluster", "sign-in", option, rule)["allow"] == [*RULES, rule]
    assert "admin=group:ops" in daemon.cli("cluster", "sign-in", "--allow", rule).stderr

    assert "allow admin=group:ops: yes -> none" in list(daemon.client().events())[-1]["text"]
    reader = gl.connect(daemon.url, daemon.client().create_token("read")["token"])
    assert "group:ops" not in str(list(reader.events()))


@pytest.mark.full
@pytest.mark.parametrize(("answer", "rules"), [(b"\n", RULES), (b"y\n", RULES[:1])])
def test_a_terminal_is_asked_before_rules_are_dropped(daemon, answer, rules):
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, answer)
        command = [*daemon.command, "cluster", "sign-in", "--allow", RULES[0]]
        env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
        subprocess.run(command, env=env, stdin=terminal, stderr=terminal, timeout=SECONDS_MAX, check=False)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert daemon.client().sign_in_settings()["allow"] == rules


def test_a_role_that_is_lower_for_want_of_a_claim_is_logged(daemon, provider):
    with provider.fault({"token": {"claims": {"_claim_names": {"groups": "src1"}}}}):
        assert provider.sign_in(daemon, provider.account("entra"))["role"] == "consumer"
    wait_for(lambda: re.search(r"sign_in.rules_skipped.*too many groups", daemon.log_tail()), 5)

    provider.account("okta", email_verified=False, groups=["Everyone"])
    assert "only rules for groups" in provider.attempt(daemon, "okta").text
    provider.serve(daemon, allow=["consumer=group:Everyone", "admin=email:okta@example.com"])
    assert provider.sign_in(daemon, "okta")["role"] == "consumer"
