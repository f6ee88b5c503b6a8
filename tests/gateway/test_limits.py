"""A real worker enforces the keys' scopes and limits, and queues fairly between keys."""

import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpulayer.model.access.calendar import day_of
from gpulayer.model.access.keys import KeyLevel, UseUpdate
from gpulayer.model.access.token_counts import Spent
from tests.gateway.engine import CHAT
from tests.gateway.harness import key_of, route
from tests.gateway.sockets import read_all, read_until, send
from tests.integration.daemon import wait_for


def ask(gateway, key, path=CHAT, **body):
    return gateway.request("POST", path, {"model": "m"} | body, {"Authorization": f"Bearer gpl_{key}"})


@pytest.fixture
def serve(gateway, make_engine):
    def start(*keys, **options):
        engine = make_engine("a")
        gateway.set_routes(route("llm", engine.port, **{"models": ("m",), "is_autoscaled": True} | options), keys=keys)
        return engine

    return start


def test_requests_per_minute(gateway, serve):
    serve(key_of("gpl_rpm", requests_per_minute=2))
    first, _, refused = (ask(gateway, "rpm") for _ in range(3))
    assert (first.headers["X-Ratelimit-Limit-Requests"], first.headers["X-Ratelimit-Remaining-Requests"]) == ("2", "1")
    assert (refused.status, refused.code, refused.headers["X-Ratelimit-Remaining-Requests"]) == (
        429,
        "rate_limit_exceeded",
        "0",
    )
    assert 0 < int(refused.headers["Retry-After"]) <= 30
    assert ask(gateway, "rpm", f"/s/llm{CHAT}").status == 429


def test_the_use_of_a_valid_key_is_reported_once_also_for_a_web_app(gateway, serve):
    keys = key_of("gpl_app"), key_of("gpl_unused"), key_of("gpl_expired", expires_at_utc=1.0)
    serve(*keys, models=())
    assert [ask(gateway, key, f"/s/llm{CHAT}").status for key in ("expired", "app", "app")] == [401, 200, 200]
    serve(*keys, key_of("gpl_model"))  # new keys lose no use, and a model's counts take it along
    assert ask(gateway, "model").status == 200
    wait_for(lambda: "model" in gateway.used_keys)
    assert [id for id in gateway.used_keys if id in ("app", "unused", "expired", "model")] == ["app", "model"]


def test_tokens_per_minute_are_a_debt(gateway, serve):
    serve(key_of("gpl_tpm", tokens_per_minute=100))
    assert ask(gateway, "tpm", max_tokens=290).status == 200
    refused = ask(gateway, "tpm")
    assert (refused.status, refused.headers["X-Ratelimit-Remaining-Tokens"]) == (429, "0")
    assert 60 < int(refused.headers["Retry-After"]) <= 121
    assert ask(gateway, "tpm", "/tokenize").status == 200


def test_concurrent_requests_here_and_at_other_gateways(gateway, serve):
    engine = serve(key_of("gpl_one", concurrent_requests=1))
    with ThreadPoolExecutor(1) as clients:
        first = clients.submit(ask, gateway, "one", hold=True)
        wait_for(lambda: engine.bodies)
        assert ask(gateway, "one").status == 429
        engine.gate.set()
    assert (first.result().status, ask(gateway, "one").status) == (200, 200)
    gateway.give(UseUpdate(keys={"one": KeyLevel(in_flight={"another": 1})}))
    wait_for(lambda: ask(gateway, "one").status == 429)


def test_a_budget_counts_the_leaders_figure_and_what_it_lacks(gateway, serve):
    gateway.acknowledges = False
    serve(key_of("gpl_poor", budget_tokens=100))
    gateway.give(UseUpdate(keys={"poor": KeyLevel(spent=Spent(day_of(time.time()), 80, 80))}))
    serve(key_of("gpl_poor", budget_tokens=100))
    responses = [ask(gateway, "poor") for _ in range(3)]
    gateway.acknowledges = True
    assert [each.status for each in responses] == [200, 200, 429]
    assert (responses[2].code, responses[2].headers["X-Should-Retry"]) == ("insufficient_quota", "false")


def test_a_key_is_limited_to_its_models_on_every_path(gateway, serve):
    serve(key_of("gpl_base", models=("m",)), key_of("gpl_both", models=("m", "lora")), models=("m", "lora"))
    assert (ask(gateway, "base").status, ask(gateway, "base", model="lora").code) == (200, "model_not_allowed")
    assert (ask(gateway, "base", f"/s/llm{CHAT}").status, ask(gateway, "both", f"/s/llm{CHAT}").status) == (403, 200)
    assert [each["id"] for each in gateway.get("/v1/models", {"Api-Key": "gpl_base"}).json["data"]] == ["m"]


@pytest.mark.parametrize(("is_private", "allowed"), [(False, "alice own admin"), (True, "alice own")])
def test_owners_decide_which_keys_open_a_service(gateway, serve, is_private, allowed):
    keys = [key_of("gpl_alice", owner="alice"), key_of("gpl_own", owner="alice", is_own_only=True)]
    keys += [key_of("gpl_admin", owner="root"), key_of("gpl_bob", owner="bob", is_own_only=True)]
    serve(*keys, owner="alice", is_private=is_private)
    for path in (CHAT, f"/s/llm{CHAT}"):
        assert [key.id for key in keys if ask(gateway, key.id, path).status == 200] == allowed.split()


def test_a_key_that_expires_ends_its_stream(gateway, web):
    expiry = time.time() + 1.5
    gateway.set_routes(route("web", web.port), keys=[key_of("gpl_brief", expires_at_utc=expiry)])
    with send(gateway, b"GET /s/web/gate HTTP/1.1\r\nHost: a\r\nApi-Key: gpl_brief\r\n\r\n") as sock:
        if b" 200 " in read_until(sock, b"\r\n\r\n"):  # unless the host has stalled until the expiry
            assert b"a 1" not in read_all(sock)
    assert gateway.get("/s/web/", {"Api-Key": "gpl_brief"}).json["message"] == "this key has expired"


def test_a_key_in_basic_authentication_or_api_key_is_accepted_and_removed(gateway, web):
    def basic(text):
        return {"Authorization": f"Basic {b64encode(text.encode()).decode()}"}

    key = "gpl_for-every-service"
    for headers in (basic(f"x:{key}"), basic(f"{key}:"), {"api-key": key}):
        assert not {"authorization", "api-key"} & gateway.get("/s/web/", headers).seen_headers.keys()
    own = basic("me:password") | {"api-key": "own"}
    seen = gateway.get("/s/web/", own | {"X-Gpulayer-Key": key}).seen_headers
    assert (seen["authorization"], seen["api-key"]) == tuple(own.values())


def test_keys_take_turns_at_a_saturated_model_and_a_background_key_comes_last(gateway, serve):
    keys = key_of("gpl_flood"), key_of("gpl_light"), key_of("gpl_spare", background=True)
    engine = serve(*keys, slots=1, is_shared=True)
    with ThreadPoolExecutor(8) as clients:
        results = [clients.submit(ask, gateway, "flood", hold=True, who="flood")]
        wait_for(lambda: engine.bodies)
        try:
            results += [clients.submit(ask, gateway, who, who=who) for who in ("spare", "flood", "flood", "flood")]
            wait_for(lambda: gateway.load("llm").held == 3)
            assert ask(gateway, "light", who="only").status == 200
            results.append(clients.submit(ask, gateway, "light", hold=True, who="first"))
            wait_for(lambda: len(engine.bodies) == 3)
            results.append(clients.submit(ask, gateway, "light", who="light"))
            wait_for(lambda: gateway.load("llm").held == 4)
            assert len(engine.bodies) == 3
        finally:
            engine.gate.set()
    order = [body["who"] for body in engine.bodies]
    assert ({each.result().status for each in results}, order.index("light") <= 4, order[-1]) == ({200}, True, "spare")


def test_demand_at_other_gateways_leaves_a_share_of_the_slots_and_none_to_spare(gateway, serve):
    keys, options = (key_of("gpl_flood"), key_of("gpl_spare", background=True)), {"slots": 2, "is_shared": True}
    engine = serve(*keys, **options)

    def is_waiting():
        gateway.give(UseUpdate(demand={"j-llm": {"another": 100}}))
        return gateway.load("llm").held == 1

    is_waiting()
    with ThreadPoolExecutor(3) as clients:
        results = [clients.submit(ask, gateway, who, hold=True, who=who) for who in ("spare", "flood", "flood")]
        try:
            wait_for(is_waiting)
            assert [body["who"] for body in engine.bodies] == ["flood"]
        finally:
            engine.gate.set()
            gateway.give(UseUpdate(demand={"j-llm": {"another": 0}}))
    assert {each.result().status for each in results} == {200}


def test_one_key_alone_is_not_queued(gateway, serve):
    engine = serve(key_of("gpl_only"), slots=1)
    with ThreadPoolExecutor(3) as clients:
        results = [clients.submit(ask, gateway, "only", hold=True) for _ in range(3)]
        try:
            wait_for(lambda: len(engine.bodies) == 3)
        finally:
            engine.gate.set()
    assert {each.result().status for each in results} == {200}


def test_a_background_key_starts_no_replica(gateway):
    idle = route("llm", models=("m",), is_autoscaled=True, is_idle=True)
    gateway.set_routes(idle, keys=[key_of("gpl_spare", background=True)])
    count = len(gateway.statuses)
    assert ask(gateway, "spare").code == "no_spare_capacity"
    gateway.load("llm")
    assert not any(load.arrived or load.refused for status in gateway.statuses[count:] for load in status.loads)


def test_the_metrics_have_no_series_for_each_of_many_keys(gateway, serve):
    serve(*(key_of(f"gpl_{number}", requests_per_minute=10) for number in range(10_000)))
    assert {ask(gateway, number).status for number in range(0, 10_000, 200)} == {200}
    wait_for(lambda: sum(account[0].isdigit() for account in gateway.counts()) == 50)
    assert list(gateway.totals().by_model["j-llm"]) == ["m"]
