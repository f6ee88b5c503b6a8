"""A real worker gives each request an id, and reports what became of it."""

from gpulayer.model.serving.model_route import ModelRoute
from tests.gateway.engine import CHAT
from tests.gateway.harness import AUTHORIZED, route

ID = "X-Request-Id"


def test_the_response_and_the_replica_share_an_id(gateway, web):
    ids = []
    for given in ({}, {}, {ID: "has spaces"}, {ID: "gpl_0123456789abcdefgh"}, {ID: "x" * 200}, {ID: "trace-1"}):
        answer = gateway.get("/s/web/", AUTHORIZED | given)
        assert answer.headers.get_all(ID) == [answer.seen_headers["x-request-id"]]
        ids.append(answer.headers[ID])
    assert (len(set(ids)), {id[:4] for id in ids[:-1]}, ids[-1]) == (6, {"req_"}, "trace-1")


def test_a_request_that_skips_a_sleeping_model_is_no_error_and_no_text_is_kept(gateway, make_engine):
    gateway.set_routes(
        route("old", models=("m1",), is_autoscaled=True, is_idle=True),
        route("new", make_engine("new").port, models=("m2",)),
        model_routes=(ModelRoute(name="chat", targets=(("old", 1),), fallbacks=("new",)),),
    )
    moved = gateway.request("POST", f"{CHAT}?hush", {"model": "chat", "say": "hush", "pause": 0.05})
    refused = gateway.request("POST", CHAT, {"model": "hush hush"})
    gateway.load("old")
    assert "j-old" not in gateway.totals().by_service
    record = gateway.record_of(moved)
    assert (record.outcome, record.model, record.target, record.replica) == ("moved", "chat", "new", 0)
    assert (record.tokens[:3], record.moves) == ((10, 4, 3), (("old", "old has no ready replica"),))
    assert record.held_seconds < 0.05 <= record.first_token_seconds <= record.seconds
    assert (gateway.record_of(refused).reason, "hush" in repr(gateway.statuses)) == ("model_not_found", False)


def test_an_error_in_the_middle_of_a_stream_is_a_failure(gateway, make_engine):
    gateway.set_routes(route("llm", make_engine("llm").port, models=("m",)))
    chat = {"model": "m", "stream": True, "pause": 0.01}
    assert gateway.record_of(gateway.request("POST", CHAT, chat | {"say": '\nerror: {"error": {'})).outcome == "ok"
    record = gateway.record_of(gateway.request("POST", CHAT, chat | {"fails_late": True}))
    assert (record.outcome, record.status, record.reason) == ("failed", 200, "sent an error event")


def test_a_record_keeps_only_a_models_name_and_an_address_of_the_callers_text(gateway):
    gateway.set_routes()
    given = [("org/m:8b", "hush, 192.0.2.7"), ("gpl_hush", "::1%hush"), ("sk-hush", "hush"), ("hush" * 40, "\xff")]
    answers = [
        gateway.request("POST", CHAT, {"model": model}, AUTHORIZED | {"X-Forwarded-For": via}) for model, via in given
    ]
    kept = [(each.model, each.address, each.forwarded_for) for each in map(gateway.record_of, answers)]
    assert kept == [("org/m:8b", "127.0.0.1", "192.0.2.7"), ("", "127.0.0.1", "::1"), *[("", "127.0.0.1", "")] * 2]
