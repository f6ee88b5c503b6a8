"""A real worker counts the tokens of every API, and the client gets the response that it asked for."""

import gzip
import json
import signal

import pytest

from tests.gateway.engine import CHAT
from tests.gateway.harness import AUTHORIZED, key_of, request, route
from tests.gateway.sockets import head, read_until, send
from tests.integration.daemon import wait_for

ACCOUNT = ("for-every-service", "", "m", "j-llm")


@pytest.fixture(scope="module")
def shared_gateway(shared_gateway):
    """Make each request's counts arrive at once, as those of a key with a budget do."""
    shared_gateway.default_key = key_of("gpl_for-every-service", budget_tokens=10**12)
    return shared_gateway


@pytest.fixture
def engine(gateway, make_engine):
    made = make_engine("a")
    gateway.set_routes(route("llm", made.port, models=("m", "lora"), policy="prefix"))
    gateway.batches.clear()
    return made


def counted(gateway, requests=1, account=ACCOUNT):
    return wait_for(lambda: (row := gateway.counts().get(account)) and row[0] >= requests and row, what=gateway.counts)


def test_each_api_is_counted_exactly_and_relayed_unchanged(gateway, engine):
    cases = [(path, stream) for path in (CHAT, "/v1/completions", "/v1/messages") for stream in (False, True)]
    for count in (3, 3000):
        for path, stream in cases:
            body = {"model": "m", "stream": stream, "max_tokens": count}
            assert gateway.request("POST", path, body).body == request(engine.port, "POST", path, body).body
        for stream in (False, True):
            assert (
                gateway.request("POST", "/v1/responses", {"model": "m", "stream": stream, "max_tokens": count}).status
                == 200
            )
    gateway.request("POST", "/v1/embeddings", {"model": "m"})
    assert counted(gateway, 17) == (17, 170, 64, 8 * 3003, 0)
    wait_for(lambda: [each["m"].output_tokens for each in gateway.totals().by_model.values()] == [8 * 3003])
    assert gateway.totals().by_model["j-llm"]["m"].first_token.count == 8


def test_a_client_that_asks_for_usage_gets_it(gateway, engine):
    body = {"model": "m", "stream": True, "stream_options": {"include_usage": True}}
    assert b'"usage"' in gateway.request("POST", CHAT, body).body
    assert counted(gateway) == (1, 10, 4, 3, 0)


def test_the_services_own_path_is_counted_under_the_model_of_its_body(gateway, engine):
    for model in ("lora", "not served"):
        assert b"usage" not in gateway.request("POST", f"/s/llm{CHAT}", {"model": model, "stream": True}).body
    assert gateway.request("POST", "/tokenize", {"model": "m"}).status == 200
    assert counted(gateway, account=(*ACCOUNT[:2], "lora", "j-llm")) == counted(gateway) == (1, 10, 4, 3, 0)


def test_a_server_that_refuses_the_option_gets_the_original_request_and_an_estimate(gateway, engine):
    engine.is_strict = True
    response = gateway.request("POST", CHAT, {"model": "m", "stream": True, "max_tokens": 50, "prompt": "x" * 400})
    assert (response.status, engine.bodies[-1].keys()) == (200, {"model", "stream", "max_tokens", "prompt"})
    assert counted(gateway) == (1, pytest.approx(100, abs=10), 0, pytest.approx(50, abs=1), 1)


def test_a_client_that_leaves_is_charged_an_estimate(gateway, engine):
    body = json.dumps({"model": "m", "stream": True, "hold": True, "prompt": "x" * 400}).encode()
    with send(gateway, head("POST", CHAT, f"Content-Length: {len(body)}") + body) as sock:
        read_until(sock, b"data:")
    requests, input, _, output, estimated = counted(gateway)
    assert (requests, input, output in (1, 2), estimated) == (1, pytest.approx(100, abs=10), True, 1)


def test_an_uploaded_sound_is_not_estimated_as_text(gateway, make_replica):
    gateway.set_routes(route("llm", make_replica("a").port, models=("m",)))
    gateway.batches.clear()
    gateway.request(
        "POST", "/s/llm/v1/audio/transcriptions", bytes(2**19), AUTHORIZED | {"Content-Type": "multipart/form-data"}
    )
    assert counted(gateway)[1] == 512


def test_an_error_is_not_charged(gateway, engine):
    engine.status = 500
    assert gateway.request("POST", CHAT, {"model": "m"}).status == 500
    engine.status = 200
    gateway.request("POST", CHAT, {"model": "m"})
    assert counted(gateway) == (1, 10, 4, 3, 0)


def test_an_engine_is_not_asked_to_compress_a_response_that_is_counted(gateway, make_replica):
    gateway.set_routes(route("llm", make_replica("a").port, models=("m",)))
    gateway.batches.clear()
    headers = AUTHORIZED | {"aCCept-ENCoding": "gzip"}
    assert "accept-encoding" not in gateway.request("POST", CHAT, {"model": "m"}, headers).seen_headers
    assert "accept-encoding" in gateway.get("/s/llm/docs", headers).seen_headers
    assert counted(gateway)[0] == 1


@pytest.mark.parametrize(
    ("headers", "content"),
    [
        (b"Content-Encoding: gzip\r\n", gzip.compress(b'{"usage":{"prompt_tokens":1}}' * 100)),
        (b"", b'{"usage":{"prompt_tokens":-1,"completion_tokens":"x"}, "usage":{"prompt'),
        (b"", b'{"choices":"' + b"x" * 2**19 + b'"}'),
    ],
    ids=["compressed", "malformed", "huge"],
)
def test_an_unreadable_response_is_relayed_and_estimated(gateway, make_replica, headers, content):
    gateway.set_routes(route("llm", make_replica("a").port, models=("m",)))
    gateway.batches.clear()
    raw = b"HTTP/1.1 200 OK\r\n%bContent-Length: %d\r\n\r\n%b" % (headers, len(content), content)
    assert gateway.request("POST", "/s/llm/raw", raw, AUTHORIZED).body == content
    assert counted(gateway)[4] == 1


def test_a_worker_that_is_told_to_end_waits_until_its_counts_are_acknowledged(make_gateway, make_engine):
    gateway = make_gateway()
    gateway.acknowledges = False
    gateway.set_routes(route("llm", make_engine("a").port, models=("m",)))
    gateway.request("POST", CHAT, {"model": "m"})
    wait_for(gateway.counts)
    gateway.request("POST", CHAT, {"model": "m"})
    gateway.process.send_signal(signal.SIGTERM)
    wait_for(lambda: gateway.statuses[-1].is_retiring)
    gateway.acknowledges = True
    assert (gateway.process.wait(30), gateway.counts()) == (0, {ACCOUNT: (2, 20, 8, 6, 0)})


@pytest.mark.parametrize("chars", [70_000, 3_000_000])
@pytest.mark.parametrize(
    ("path", "stream", "fields", "reason"),
    [
        (CHAT, False, {"finish_reason": "length"}, "length"),
        ("/v1/responses", False, {"incomplete_details": {"reason": "max_output_tokens"}}, "max_output_tokens"),
        ("/v1/responses", True, {"incomplete_details": {"reason": "max_output_tokens"}}, "max_output_tokens"),
    ],
)
def test_a_finish_reason_before_a_long_text_is_recorded(gateway, engine, path, stream, fields, reason, chars):
    """llama.cpp and the Responses API put it there."""
    body = {"model": "m", "stream": stream, "say": "x" * (chars // 10), "max_tokens": 10, "begin_with": fields}
    assert gateway.record_of(gateway.request("POST", path, body)).finish_reason == reason
