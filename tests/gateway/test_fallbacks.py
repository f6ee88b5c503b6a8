"""A real worker decides where a route's request waits, what it wakes, and until when it can still move on."""

import json

import pytest

from gpulayer.model.serving.model_route import ModelRoute
from tests.gateway.engine import CHAT
from tests.gateway.harness import route
from tests.gateway.provider import HANG, STREAM_HEAD, Provider, chunked, url_route, whole
from tests.gateway.sockets import head, read_response, read_until, send
from tests.integration.daemon import wait_for
from tests.own_ports import free_port

FALLBACK = (ModelRoute(name="chat", targets=(("old", 1),), fallbacks=("new",)),)
AT_ZERO = {"is_autoscaled": True, "is_idle": True}
CLOSING_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"


def old(*ports, **options):
    return route("old", *ports, models=("m1",), **options)


def new(*ports, **options):
    return route("new", *ports, models=("m2",), **options)


def begin(gateway, **fields):
    body = json.dumps({"model": "chat"} | fields).encode()
    return send(gateway, head("POST", CHAT, f"Content-Length: {len(body)}") + body)


def loads_of(gateway, name):
    return [load for status in list(gateway.statuses) for load in status.loads if load.job == f"j-{name}"]


@pytest.fixture(autouse=True)
def _without_earlier_reports(gateway):
    del gateway.statuses[:-1]


def test_a_request_that_another_target_answers_wakes_its_own_but_does_not_wait_for_it(gateway, make_engine):
    gateway.set_routes(old(**AT_ZERO), new(make_engine("new").port), model_routes=FALLBACK)
    assert gateway.request("POST", CHAT, {"model": "chat"}).json["replica"] == "new"
    wait_for(lambda: any(load.arrived for load in loads_of(gateway, "old")))
    assert any(load.refused for load in loads_of(gateway, "old")), "which makes the leader find room"
    assert not any(load.held for load in loads_of(gateway, "old"))


def test_only_the_first_of_two_equal_targets_asks_for_room(gateway, make_engine):
    split = (ModelRoute(name="chat", targets=(("new", 1), ("old", 1))),)
    gateway.set_routes(old(**AT_ZERO), new(make_engine("new").port), model_routes=split)
    assert {gateway.request("POST", CHAT, {"model": "chat"}).status for _ in range(30)} == {200}
    wait_for(lambda: any(load.arrived for load in loads_of(gateway, "old")))
    assert not any(load.refused for load in loads_of(gateway, "old"))


def test_a_route_with_every_target_at_zero_starts_its_main_one(gateway):
    split = (ModelRoute(name="chat", targets=(("new", 45), ("old", 55))),)
    gateway.set_routes(old(**AT_ZERO), new(**AT_ZERO), model_routes=split)
    waiting = [begin(gateway) for _ in range(30)]
    wait_for(lambda: gateway.load("old").held + gateway.load("new").held == 30)
    assert (gateway.load("old").held, sum(load.arrived for load in loads_of(gateway, "new"))) == (30, 0)
    for each in waiting:
        each.close()


@pytest.mark.parametrize("trouble", ["failed start", "crash loop", "unreachable"])
def test_a_fallback_at_zero_starts_when_the_primary_keeps_failing(gateway, make_engine, trouble):
    primary = {
        "failed start": old(is_autoscaled=True, failed_start="exit code 1"),
        "crash loop": old(is_starting=True),
        "unreachable": old(free_port()),
    }[trouble]
    gateway.set_routes(primary, new(**AT_ZERO), model_routes=FALLBACK)
    with begin(gateway) as waiting:
        wait_for(lambda: gateway.load("new").held)
        gateway.set_routes(primary, new(make_engine("new").port), model_routes=FALLBACK)
        assert read_response(waiting).json["replica"] == "new"


def test_a_request_that_waits_for_the_fallback_returns_to_a_primary_that_recovers(gateway, make_engine):
    gateway.set_routes(old(is_starting=True), new(**AT_ZERO), model_routes=FALLBACK)
    with begin(gateway) as waiting:
        wait_for(lambda: gateway.load("new").held)
        gateway.set_routes(old(make_engine("old").port), new(**AT_ZERO), model_routes=FALLBACK)
        assert read_response(waiting).json["replica"] == "old"


@pytest.mark.full
def test_a_fallback_is_woken_while_the_primary_finds_no_room(gateway):
    gateway.set_routes(old(is_autoscaled=True), new(**AT_ZERO), model_routes=FALLBACK)
    with begin(gateway):
        wait_for(lambda: any(load.arrived for load in loads_of(gateway, "new")))
        assert (gateway.load("old").held, gateway.load("new").held) == (1, 0)


BROKEN_STARTS = {
    "only the head": [STREAM_HEAD],
    "a comment, and then nothing": [STREAM_HEAD, *chunked(b": loading\n\n")],
    "half an event": [STREAM_HEAD, *chunked(b'data: {"choi')],
    "no event": [STREAM_HEAD, *chunked(b"")],
    "no event until the close": [CLOSING_HEAD],
    "an error": [STREAM_HEAD, *chunked(b'data: {"error": {"message": "engine dead"}}\n\n', b"data: [DONE]\n\n", b"")],
    "an error in parts": [STREAM_HEAD, *chunked(b'data: {"object": "er'), 0.05, *chunked(b'ror"}\r\n\r\n'), HANG],
    "Anthropic's error": [STREAM_HEAD, *chunked(b"event: ping\ndata: {}\n\n", b"event: error\ndata: {}\n\n", b"")],
    "llama.cpp's error": [CLOSING_HEAD, b'error: {"code": 500}\n\n'],
    "an error with the status 200": whole("200 OK", {"error": {"message": "overloaded"}}),
    "half a whole response": [whole("200 OK", {"choices": []})[0], b'{"choi'],
}


@pytest.mark.parametrize("start", BROKEN_STARTS)
def test_the_fallback_answers_when_a_response_fails_before_its_first_event(gateway, make_replica, make_engine, start):
    primary, fallback = make_replica("old", kind=Provider), new(make_engine("new").port)
    primary.script = BROKEN_STARTS[start]
    for others, arguments in (
        ([old(primary.port)], {"model_routes": FALLBACK}),
        ([], url_route(primary.url, then="new")),
    ):
        gateway.set_routes(*others, fallback, **arguments)
        answer = gateway.request("POST", CHAT, {"model": "chat", "stream": True})
        assert (answer.headers["X-Gpulayer-Replica"], answer.body.count(b"data:")) == ("new.0", 4)


def test_a_good_first_event_is_relayed_at_once_and_the_last_targets_error_as_it_is(gateway, make_replica):
    primary, fallback = (make_replica(name, kind=Provider) for name in ("old", "new"))
    gateway.set_routes(old(primary.port), new(fallback.port), model_routes=FALLBACK)
    primary.script = [STREAM_HEAD, *chunked(b": hello\n\n", b'data: {"error": null, "text": "error"}\n\n'), HANG]
    with begin(gateway, stream=True) as stream:
        assert b": hello" in read_until(stream, b'"text": "error"}\n\n')
    primary.script = [b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n", b'{"text": "a"}']
    assert gateway.request("POST", CHAT, {"model": "chat"}).json == {"text": "a"}
    primary.script = fallback.script = BROKEN_STARTS["an error"]
    answer = gateway.request("POST", CHAT, {"model": "chat", "stream": True})
    assert (answer.headers["X-Gpulayer-Replica"], b"engine dead" in answer.body) == ("new.0", True)


@pytest.fixture
def short(make_replica):
    """Provide an engine for which every prompt is too long."""
    engine = make_replica("short", kind=Provider)
    engine.script = whole("400 No", {"error": {"type": "exceed_context_size_error", "message": "hush", "n_ctx": 512}})
    return engine


@pytest.mark.parametrize("stream", [False, True])
def test_a_prompt_that_is_too_long_for_the_fallback_waits_for_the_primary(gateway, make_engine, short, stream):
    gateway.set_routes(old(**AT_ZERO), new(short.port), model_routes=FALLBACK)
    with begin(gateway, stream=stream) as waiting:
        wait_for(lambda: gateway.load("old").held, 5)
        gateway.set_routes(old(make_engine("old").port), new(short.port), model_routes=FALLBACK)
        assert read_response(waiting).headers["X-Gpulayer-Replica"] == "old.0"
    assert len(short.bodies) == 1


def test_a_long_prompt_neither_leaves_the_primary_nor_waits_for_a_broken_one(gateway, make_engine, short):
    for targets in (
        (old(short.port), new(make_engine("new").port)),
        (old(is_autoscaled=True, failed_start="exit code 1"), new(short.port)),
    ):
        gateway.set_routes(*targets, model_routes=FALLBACK)
        answer = gateway.request("POST", CHAT, {"model": "chat"})
        assert (answer.status, answer.json["error"]["message"]) == (400, "hush")
    assert gateway.record_of(answer).reason == "answered 400 (the request exceeds the model's context of 512 tokens)"
