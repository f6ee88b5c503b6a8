"""A real worker follows routes, finds stored responses, and keeps sessions with their replicas."""

import json
from collections import Counter

import pytest
from msgspec.structs import replace

from gpulayer.model.serving.model_route import ModelRoute
from tests.gateway.engine import CHAT
from tests.gateway.harness import AUTHORIZED, key_of, route
from tests.gateway.sockets import head, read_response, send
from tests.integration.daemon import wait_for
from tests.own_ports import free_port

FALLBACK = ModelRoute(name="chat", targets=(("old", 1),), fallbacks=("new",))


@pytest.fixture
def pair(gateway, make_engine):
    """Provide the services `old` and `new`, and a function that sets routes or changes the first."""
    old, new = make_engine("old"), make_engine("new")

    def serve(*routes, ports=(old.port,), keys=(), **options):
        services = route("old", *ports, models=("m1",), **options), route("new", new.port, models=("m2",))
        gateway.set_routes(*services, model_routes=routes, keys=keys)

    return old, new, serve


def ask(gateway, model="chat", path=CHAT, headers=AUTHORIZED, **body):
    return gateway.request("POST", path, {"model": model} | body, headers)


def test_weights_split_a_name_that_is_served_already_and_an_alias_follows_it(gateway, pair):
    pair[2](ModelRoute(name="m1", targets=(("m1", 3), ("new", 1))), ModelRoute(name="alias", targets=(("m1", 1),)))
    seen = Counter((each["replica"], each["model"]) for each in (ask(gateway, "alias").json for _ in range(200)))
    assert (seen.keys(), 15 < seen["new", "m2"] < 95) == ({("old", "m1"), ("new", "m2")}, True)
    assert [each["id"] for each in gateway.get("/v1/models").json["data"]] == ["alias", "m1", "m2"]


def test_a_fallback_takes_what_fails_before_the_first_byte(gateway, pair):
    old, new, serve = pair
    serve(FALLBACK)
    assert ask(gateway).json["replica"] == "old"
    for old.status, expected in ((500, 200), (429, 200), (400, 400)):
        assert ask(gateway, stream=True).status == expected
    assert [body["model"] for body in new.bodies] == ["m2", "m2"]
    wait_for(lambda: sum(each.errors for each in gateway.totals().by_service.values()) == 1)
    old.status = new.status = 500
    assert ask(gateway).json["error"]["message"] == "new"
    new.status = 200
    for ports, options in (([free_port()], {}), ([], {"is_parked": True})):
        serve(FALLBACK, ports=ports, **options)
        assert ask(gateway).json["replica"] == "new"


def test_a_target_at_zero_is_woken_while_its_fallback_answers(gateway, pair):
    pair[2](FALLBACK, ports=(), is_autoscaled=True, is_idle=True)
    assert ask(gateway).json["replica"] == "new"
    wait_for(lambda: any(load.arrived for status in gateway.statuses for load in status.loads))


@pytest.mark.parametrize(
    ("fallback", "expected"), [("ready", "new"), ("is_behind_long_work", "old"), ("is_parked", "old")]
)
def test_a_model_on_a_cpu_answers_only_if_no_fallback_can(gateway, pair, fallback, expected):
    old, new, _ = pair
    primary = route("old", old.port, models=("m1",), may_use_cpu=True, is_behind_long_work=True)
    primary = replace(primary, targets=(replace(primary.targets[0], is_on_cpu=True),))
    ports, options = ([new.port], {}) if fallback == "ready" else ([], {fallback: True})
    gateway.set_routes(primary, route("new", *ports, models=("m2",), **options), model_routes=[FALLBACK])
    assert ask(gateway).json["replica"] == expected
    assert ask(gateway, "m1").headers["X-Gpulayer-On-Cpu"] == "true"


def test_a_request_waits_for_a_cpu_after_its_fallback_has_refused_it(gateway):
    primary = route("old", models=("m1",), may_use_cpu=True, is_behind_long_work=True, hold_seconds=0.3)
    gateway.set_routes(primary, route("new", models=("m2",), is_behind_long_work=True), model_routes=[FALLBACK])
    assert ask(gateway).status == 503
    assert any(load.held for status in gateway.statuses for load in status.loads if load.job == "j-old")


def test_a_route_leads_only_to_services_that_the_key_opens(gateway, pair):
    old, new, serve = pair
    serve(FALLBACK, keys=[key_of("gpl_old", "old"), key_of("gpl_chat", models=("chat",))])
    old.status = 500
    assert (ask(gateway, headers={"Api-Key": "gpl_old"}).status, new.bodies) == (500, [])
    assert [ask(gateway, model, headers={"Api-Key": "gpl_chat"}).status for model in ("chat", "m2")] == [200, 403]
    serve(FALLBACK, owner="alice", is_private=True)
    old.status = 200
    assert ask(gateway).json["replica"] == "new"


def test_an_alias_renames_the_model_in_a_form_and_in_a_query(gateway, web):
    gateway.set_routes(
        route("web", web.port, models=("org/m",)), model_routes=(ModelRoute(name="a", targets=(("web", 1),)),)
    )
    form = b'--cut\r\nContent-Disposition: form-data; name="model"\r\n\r\na\r\n--cut\r\n\r\n%b\r\n--cut--\r\n' % bytes(
        2**21
    )
    headers = AUTHORIZED | {"Content-Type": "multipart/form-data; boundary=cut"}
    assert gateway.request("POST", "/v1/audio/transcriptions", form, headers).json["size"] == len(form) + 4
    assert gateway.get("/v1/realtime?model=a&x=1").json["path"] == "/v1/realtime?model=org/m&x=1"


def test_another_owner_cannot_take_over_a_route_by_naming_a_model_like_its_target(gateway, make_engine):
    hers = route("llm", make_engine("hers").port, models=("m",), owner="alice")
    his = route("other", make_engine("his").port, models=("llm",), owner="bob")
    routes = (ModelRoute(name="chat", targets=(("llm", 1),), owners=("alice",)),)
    gateway.set_routes(hers, his, model_routes=routes)
    assert ask(gateway).json["replica"] == "hers"
    gateway.set_routes(his, model_routes=routes)
    assert ask(gateway).status == 404


def test_a_route_whose_targets_are_gone_says_so(gateway):
    gateway.set_routes(model_routes=(FALLBACK,))
    assert "none of the targets" in ask(gateway).json["error"]["message"]


def test_a_cookie_or_an_mcp_session_stays_with_its_replica(gateway, make_replica):
    replicas = [make_replica(name) for name in "ab"]
    gateway.set_routes(route("web", *(each.port for each in replicas), policy="session"))
    first = gateway.get("/s/web/")
    cookie, *attributes = first.headers["Set-Cookie"].split("; ")
    again = [gateway.get("/s/web/", AUTHORIZED | {"Cookie": cookie}) for _ in range(4)]
    assert {(each.json["replica"], each.headers["Set-Cookie"]) for each in again} == {(first.json["replica"], None)}
    assert "Path=/s/web" in attributes

    started = gateway.request(
        "POST", "/s/web/raw", b"HTTP/1.1 200 OK\r\nmcp-session-id: abc\r\nContent-Length: 0\r\n\r\n"
    )
    later = [
        gateway.get("/s/web/", AUTHORIZED | {"Mcp-Session-Id": started.headers["Mcp-Session-Id"]}) for _ in range(4)
    ]
    seen = {(each.headers["X-Gpulayer-Replica"], each.seen_headers["mcp-session-id"]) for each in later}
    assert seen == {(started.headers["X-Gpulayer-Replica"], "abc")}

    replicas[int(cookie[-1])].kill()
    moved = gateway.get("/s/web/", AUTHORIZED | {"Cookie": cookie})
    assert (moved.status, moved.headers["Set-Cookie"].startswith(cookie)) == (200, False)


def test_what_an_engine_accepts_is_relayed(gateway, pair):
    old, _, serve = pair
    serve(FALLBACK)
    for path in ("/tokenize", "/rerank", "/v2/rerank", "/generate"):
        assert ask(gateway, "m2", path).json["replica"] == "new"
    for model in ("m1", "chat"):
        assert ask(gateway, model, stream=True, bias={"1": -float("inf")}).status == 200
        assert old.bodies[-1]["bias"] == {"1": -float("inf")}
    assert gateway.get("/readyz?x=1").status == 200
    with send(gateway, head("GET", "http://old.gpu.test/health")) as sock:
        assert read_response(sock).json == {"replica": "old"}


def test_a_page_of_any_origin_can_read_a_public_model(gateway, pair):
    pair[2](is_public=True)
    origin = {"Origin": "https://app.test"}
    for response in (ask(gateway, "m1", headers=origin), gateway.get("/v1/models", origin)):
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, "*")


def test_the_first_list_waits_for_the_context_length_of_every_service(gateway, make_engine):
    gateway.set_routes(*(route(name, make_engine(name).port, models=(name,)) for name in "abc"))
    assert [each.get("max_model_len") for each in gateway.get("/v1/models").json["data"]] == [4096] * 3


def test_the_list_has_hundreds_of_adapters_with_the_engines_context_length(gateway, make_engine):
    names = ("m", *(f"lora-{number}" for number in range(300)))
    gateway.set_routes(route("llm", make_engine("a").port, models=names), route("idle", models=("z",)))
    listed = gateway.get("/v1/models").json
    assert Counter(each.get("max_model_len") for each in listed["data"]) == {4096: 301, None: 1}
    assert json.dumps(listed["data"][-1]).endswith(
        '"type": "model", "display_name": "z", "created_at": "1970-01-01T00:00:00Z", '
        '"gpulayer": {"state": "loading", "expected_wait_seconds": null, "start_seconds": null}}'
    )
    assert (listed["has_more"], listed["last_id"]) == (False, "z")
