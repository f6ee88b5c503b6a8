"""Create, list, change and revoke tokens, keys and secrets, as an admin, as their owner and as another user."""

from hashlib import sha256

from tests.api.lab import DAY, HOUR, START_UTC, Client, Lab

NEW = ("role", "user", "expires_at_utc", "max_gpus", "opens", "notes")


def test_an_admin_creates_tokens_for_the_api_and_each_identifies_its_holder(snapshot):
    lab = Lab()
    lab.nodes["gpu1"].more_components["proxy_url"] = "https://gpus.example"
    for body in (
        {"role": "user", "user": "dora", "label": "laptop", "lasts_seconds": 30 * DAY, "max_gpus": 1.5},
        {"role": "submit"},
        {"role": "read", "max_gpus": 0},
        {"role": "consumer", "user": "erik"},
    ):
        created = lab.ada.post("/v1/tokens", body)
        Client(lab, "holder", created["token"]).at("gpu2").get("/v1/whoami")
    lab.nodes["gpu1"].accounts.has_run_as = True
    lab.ada.post("/v1/tokens", {"role": "submit"}, only=("notes",))
    assert lab.transcript == snapshot


def test_a_token_that_cannot_be_created_is_refused_with_the_field_to_fix(snapshot):
    lab = Lab()
    id = lab.serve(lab.alice, "web", expose=True)
    lab.alice.post("/v1/tokens", {"role": "user", "user": "alice"})
    lab.alice.post("/v1/tokens", {"role": "invoke", "user": "bob"})
    lab.rita.post("/v1/tokens", {"role": "invoke"})
    lab.carl.post("/v1/tokens", {"role": "agent", "lasts_seconds": 60})
    for body in (
        {"role": "user"},
        {"role": "user", "user": "root"},
        {"role": "read", "job": "web"},
        {"role": "read", "manages": True},
        {"role": "read", "gpu_hours": 1},
        {"role": "invoke", "max_gpus": 1},
        {"role": "invoke", "job": id},
        {"role": "invoke", "job": "web", "scope": "own_models"},
        {"role": "agent"},
        {"role": "agent", "lasts_seconds": 8 * DAY},
        {"role": "agent", "lasts_seconds": 60, "user": "bob"},
    ):
        lab.ada.post("/v1/tokens", body)
    assert lab.transcript == snapshot


def test_a_new_token_comes_with_notes_about_its_holder(snapshot):
    lab = Lab(3)
    lab.serve(lab.alice, "web")
    lab.ada.quietly.delete("/v1/people/alice")
    lab.ada.quietly.post("/v1/people/bob/suspend")
    lab.ada.quietly.post("/v1/people/carl/end-date", {"end_date_utc": START_UTC + DAY})
    for node in lab.nodes.values():
        node.accounts.missing = {"dora"}
    lab.set_node("gpu3", "silent")
    for body in (
        {"role": "user", "user": "alice"},
        {"role": "invoke", "user": "bob"},
        {"role": "consumer", "user": "carl"},
        {"role": "consumer", "user": "carl", "lasts_seconds": HOUR},
        {"role": "user", "user": "dora"},
    ):
        lab.ada.post("/v1/tokens", body, only=("notes",))
    assert lab.transcript == snapshot


def test_a_key_for_the_service_of_another_owner_needs_sharing_or_an_admin(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", expose=True)
    lab.serve(lab.alice, "llm", expose=True, model=["qwen"], shared=True)
    lab.serve(lab.alice, "diary", expose=True, private=True)
    lab.alice.post("/v1/tokens", {"role": "invoke", "job": "web", "manages": True})
    lab.bob.post("/v1/tokens", {"role": "invoke", "job": "web"})
    lab.bob.post("/v1/tokens", {"role": "invoke", "job": "llm"}, only=NEW)
    lab.bob.post("/v1/tokens", {"role": "invoke", "job": "llm", "manages": True})
    lab.bob.post("/v1/tokens", {"role": "invoke", "job": "later"}, only=NEW)
    lab.ada.post("/v1/tokens", {"role": "invoke", "job": "diary"})
    lab.ada.post("/v1/tokens", {"role": "invoke", "job": "diary", "user": "alice"}, only=NEW)
    lab.ada.post("/v1/tokens", {"role": "invoke", "scope": "own_models", "requests_per_minute": 5}, only=NEW)
    assert lab.transcript == snapshot


def test_only_the_key_of_an_admin_outlasts_the_login_that_created_it(snapshot):
    lab = Lab()
    dora = lab.login("dora", "user", expires_at_utc=START_UTC + HOUR)
    erik = lab.login("erik", "admin", expires_at_utc=START_UTC + HOUR)
    for client, lasts in ((dora, None), (dora, 60), (dora, DAY), (erik, DAY)):
        client.post("/v1/tokens", {"role": "invoke", "lasts_seconds": lasts}, only=("expires_at_utc",))
    assert lab.transcript == snapshot


def test_users_list_only_their_own_keys(snapshot):
    lab = Lab()
    for name in ("sam", "rita"):
        lab.ada.quietly.delete(f"/v1/tokens/t-{name}")
    lab.wait(1)
    lab.alice.quietly.post("/v1/tokens", {"role": "invoke", "label": "app", "job": "web", "budget_tokens": 1000})
    lab.wait(1)
    agent = lab.agent_of(lab.alice, gpu_hours=2)
    lab.wait(1)
    agent.quietly.post("/v1/tokens", {"role": "invoke"})
    lab.wait(1)
    lab.ada.quietly.post("/v1/join-tokens", {"node": "gpu2"})
    for client in (lab.ada, lab.alice, agent, lab.bob, lab.carl):
        client.get("/v1/tokens")
    assert lab.transcript == snapshot


def test_a_key_is_changed_suspended_and_revoked_by_its_owner_or_an_admin(snapshot):
    lab = Lab()
    own = lab.alice.quietly.post("/v1/tokens", {"role": "invoke", "label": "app", "tokens_per_minute": 9})["id"]
    given = lab.ada.quietly.post("/v1/tokens", {"role": "invoke", "user": "alice"})["id"]
    lab.alice.post(f"/v1/tokens/{own}", {"requests_per_minute": 60, "label": "app"})
    lab.ada.post(f"/v1/tokens/{own}", {"label": "shop"}, only=("label", "limits"))
    lab.alice.post(f"/v1/tokens/{given}", {"requests_per_minute": 60})
    lab.alice.post(f"/v1/tokens/{own}/suspend", only=("suspended_by", "notes"))
    lab.alice.post(f"/v1/tokens/{own}/restore", only=("suspended_by",))
    lab.ada.post(f"/v1/tokens/{own}/suspend", only=("suspended_by",))
    lab.alice.post(f"/v1/tokens/{own}/restore")
    for client, id in ((lab.bob, own), (lab.rita, own), (lab.alice, "t-none"), (lab.ada, "t-none"), (lab.ada, "t-bob")):
        client.post(f"/v1/tokens/{id}", {"label": "x"})
        client.post(f"/v1/tokens/{id}/suspend")
        client.delete(f"/v1/tokens/{id}")
    lab.alice.delete(f"/v1/tokens/{own}")
    lab.bob.get("/v1/whoami")
    assert lab.transcript == snapshot


def test_the_digest_of_a_browsers_key_lets_anybody_revoke_it_and_no_other_digest_does(snapshot):
    lab = Lab()
    for label, client in (("notebook link", lab.bob), ("web page", lab.rita), ("for the class", lab.bob)):
        key = lab.alice.quietly.post("/v1/tokens", {"role": "invoke", "label": label})
        client.delete(f"/v1/tokens/{key['id']}")
        client.delete(f"/v1/tokens/{sha256(key['token'].encode()).hexdigest()}")
    assert [key["label"] for key in lab.alice.quietly.get("/v1/tokens")["tokens"]] == ["for the class"]
    assert lab.transcript == snapshot


def test_an_agent_gets_at_most_the_access_and_the_secrets_of_its_person(snapshot):
    lab = Lab()
    dora = lab.login("dora", "user", expires_at_utc=START_UTC + HOUR)
    lab.alice.post("/v1/tokens", {"role": "agent", "lasts_seconds": HOUR, "secrets": ["KEY"]})
    for name in ("KEY", "OTHER"):
        lab.alice.quietly.post(f"/v1/secrets/{name}", {"value": "v"})
    lab.alice.post("/v1/tokens", {"role": "agent", "lasts_seconds": HOUR, "secrets": ["THIRD"]})
    created = lab.alice.post("/v1/tokens", {"role": "agent", "lasts_seconds": HOUR, "secrets": ["KEY"], "label": "a"})
    lab.sam.post("/v1/tokens", {"role": "agent", "lasts_seconds": HOUR, "gpu_hours": 3}, only=NEW)
    dora.post("/v1/tokens", {"role": "agent", "lasts_seconds": DAY}, only=NEW)
    agent = Client(lab, "agent", created["token"])
    agent.get("/v1/whoami")
    agent.get("/v1/secrets")
    agent.post("/v1/tokens", {"role": "read"})
    lab.wait(HOUR)
    agent.get("/v1/whoami")
    dora.get("/v1/whoami")
    assert lab.transcript == snapshot


def test_the_key_of_an_agent_opens_only_models_and_its_own_services(snapshot):
    lab = Lab()
    agent = lab.agent_of(lab.alice)
    lab.serve(agent, "own", expose=True)
    lab.serve(lab.alice, "web", expose=True)
    lab.serve(lab.alice, "llm", expose=True, model=["qwen"])
    for more in (
        {},
        {"models": ["qwen"]},
        {"manages": True},
        {"job": "own", "manages": True},
        {"job": "llm"},
        {"job": "web"},
        {"job": "later"},
    ):
        agent.post("/v1/tokens", {"role": "invoke", **more}, only=("opens",))
    assert lab.transcript == snapshot


def test_only_its_person_extends_an_agent_and_only_upwards(snapshot):
    lab = Lab()
    dora = lab.login("dora", "user", expires_at_utc=START_UTC + DAY)
    limited = dora.quietly.post("/v1/tokens", {"role": "agent", "lasts_seconds": 3 * HOUR, "gpu_hours": 1})
    unlimited = dora.quietly.post("/v1/tokens", {"role": "agent", "lasts_seconds": HOUR})["id"]
    lab.run(Client(lab, "agent", limited["token"]), "train", gpus=1)
    lab.wait(2 * HOUR)
    path = f"/v1/tokens/{limited['id']}/extend"
    keys = ("expires_at_utc", "agent", "notes")
    lab.ada.post(path, {"gpu_hours": 5})
    lab.bob.post(path, {"gpu_hours": 5})
    for body in ({"gpu_hours": 0.5}, {"gpu_hours": 1.5}, {"gpu_hours": 5}, {"lasts_seconds": 60}):
        dora.post(path, body, only=keys)
    dora.post(path, {"lasts_seconds": 2 * HOUR}, only=keys)
    dora.post(path, {"lasts_seconds": 2 * DAY}, only=keys)
    dora.post(f"/v1/tokens/{unlimited}/extend", {"gpu_hours": 5})
    dora.post("/v1/tokens/t-dora/extend", {"gpu_hours": 5})
    dora.post("/v1/tokens/t-none/extend", {"gpu_hours": 5})
    assert lab.transcript == snapshot


def test_secrets_are_listed_with_the_versions_that_jobs_use_and_never_with_values(snapshot):
    lab = Lab()
    lab.alice.post("/v1/jobs", {"name": "web", "command": ["work"], "secrets": ["KEY"]})
    lab.alice.post("/v1/secrets/KEY", {"value": "first"})
    lab.serve(lab.alice, "web", secrets=["KEY"])
    lab.wait(10)
    lab.alice.post("/v1/secrets/KEY", {"value": "second"})
    lab.bob.quietly.post("/v1/secrets/OWN", {"value": "third"})
    lab.bob.get("/v1/secrets?owner=bob")
    lab.bob.get("/v1/secrets?owner=alice")
    lab.bob.get("/v1/secrets?all=true")
    lab.ada.get("/v1/secrets")
    lab.ada.get("/v1/secrets?all=true")
    lab.ada.get("/v1/secrets?all=true&owner=bob")
    lab.bob.delete("/v1/secrets/KEY?owner=alice")
    lab.alice.delete("/v1/secrets/KEY")
    lab.ada.delete("/v1/secrets/OWN?owner=bob")
    lab.bob.post("/v1/secrets/two%20words", {"value": "v"})
    assert lab.transcript == snapshot
