"""A real worker understands how each provider reports a spent account, takes a key, and counts tokens."""

import json

import pytest

from tests.gateway.engine import CHAT, EngineHandler
from tests.gateway.harness import route
from tests.gateway.provider import HANG, PROVIDER_KEY, STREAM_HEAD, Provider, chunked, url_route, whole
from tests.integration.daemon import wait_for


def stream(*events):
    return [STREAM_HEAD, *chunked(*(f"data: {json.dumps(each)}\n\n".encode() for each in events), b"")]


def bad_request(**error):
    return whole("400 Bad Request", {"error": error})


CREATED = {"type": "response.created", "response": {"error": None, "instructions": "long " * 20_000}}
NO_QUOTA = {"type": "response.failed", "response": {"error": {"code": "insufficient_quota", "message": "hush"}}}
# Each response, and a part of the reason in the record.
FAILURES = {
    "OpenAI's stream": (stream(CREATED, CREATED | {"type": "response.in_progress"}, NO_QUOTA), "insufficient_quota"),
    "OpenAI's 429": (whole("429 No", {"error": {"code": "insufficient_quota"}}), "429 (insufficient_quota)"),
    "OpenAI's images": (bad_request(code="billing_hard_limit_reached"), "billing_hard_limit_reached"),
    "Anthropic's credit": (bad_request(message="Your credit balance is too low to access hush"), "credit balance"),
    "Anthropic's stream": (
        stream({"type": "message_start"}, {"type": "error", "error": {"type": "overloaded_error"}}),
        "overloaded_error",
    ),
    "an error after the role": (
        stream(
            {"choices": []}, {"choices": [{"delta": {"role": "assistant", "content": ""}}]}, {"error": {"code": "busy"}}
        ),
        "busy",
    ),
    "Gemini": (whole("400 No", [{"error": {"code": 400, "message": "API key not valid. hush"}}]), "key not valid"),
    "xAI": (whole("400 No", {"error": "Incorrect API key provided: hush"}), "Incorrect API key"),
    "a body that never comes": ([whole("503 No", {})[0], HANG], "503"),
    "a body that is cut off": (whole("503 No", {})[:1], "503"),
}


@pytest.fixture
def provider(make_replica):
    return make_replica("provider", kind=Provider)


def ask(gateway, path=CHAT):
    return gateway.request("POST", path, {"model": "chat"})


def test_a_spent_account_or_a_bad_key_falls_back_and_its_reason_is_recorded(gateway, provider, make_engine):
    local = route("llm", make_engine("local").port, models=("m",))
    answers = {}
    for number, (name, (provider.script, _)) in enumerate(FAILURES.items()):
        gateway.set_routes(local, **url_route(f"{provider.url}/{number}", then="llm"))
        answers[name] = ask(gateway)
    assert [name for name, answer in answers.items() if answer.headers["X-Gpulayer-Replica"] != "llm.0"] == []
    for name, answer in answers.items():
        ((_, reason),) = gateway.record_of(answer).moves
        assert (FAILURES[name][1] in reason, "hush" in reason) == (True, False), reason


def test_a_callers_own_mistake_is_relayed_whatever_it_quotes(gateway, provider, make_engine):
    gateway.set_routes(route("llm", make_engine("local").port, models=("m",)), **url_route(provider.url, then="llm"))
    provider.script = bad_request(message="Unknown role: API key not valid")
    assert ask(gateway).json == {"error": {"message": "Unknown role: API key not valid"}}


@pytest.mark.full
def test_an_error_in_the_last_providers_stream_is_recorded_as_a_failure(gateway, provider):
    gateway.set_routes(**url_route(provider.url))
    provider.script = stream(CREATED, NO_QUOTA)
    record = gateway.record_of(ask(gateway))
    assert (record.status, record.outcome, record.reason) == (200, "failed", "sent an error (insufficient_quota)")


def test_thinking_that_is_only_in_the_total_counts_as_output(gateway, provider):
    routes = url_route(provider.url)
    gateway.set_routes(**routes)
    usage = {"usage": {"prompt_tokens": 10, "completion_tokens": 20, "total_tokens": 2030}}
    for provider.script in (whole("200 OK", usage), stream(usage)):
        assert ask(gateway).status == 200
    (id,) = routes["url_keys"]
    counts = wait_for(lambda: [each for row, each in gateway.counts().items() if row[3] == id and each[0] == 2])
    assert counts == [(2, 20, 0, 4040, 0)]


@pytest.mark.parametrize("wanted", ["Authorization", "X-Api-Key"])
def test_anthropics_api_gets_the_one_key_header_that_the_server_reads(gateway, provider, wanted):
    seen = []

    class Strict(EngineHandler):
        def answer(self, document, status=200):
            seen.append([name for name, value in self.headers.items() if PROVIDER_KEY in value])
            super().answer(document, 200 if seen[-1] == [wanted] else 401)

    provider.RequestHandlerClass = Strict
    gateway.set_routes(**url_route(provider.url))
    assert [ask(gateway, "/v1/messages").status for _ in range(3)] == [200] * 3
    assert seen[-3:] == [[wanted]] * 3


@pytest.mark.parametrize(
    "error",
    [
        {"code": 403, "message": "m requires moderation", "metadata": {"reasons": ["hush"], "flagged_input": "hush"}},
        "Content violates usage guidelines. hush",
    ],
)
def test_a_flagged_prompt_is_no_fault_of_the_key_or_the_server(gateway, provider, make_engine, error):
    provider.script = whole("403 No", {"error": error})
    gateway.set_routes(route("llm", make_engine("local").port, models=("m",)), **url_route(provider.url, then="llm"))
    assert [ask(gateway, "/v1/messages").status for _ in range(8)] == [200] * 8
    assert len(provider.bodies) == 8
    gateway.set_routes(**url_route(provider.url))
    answer = ask(gateway)
    assert (answer.status, answer.json) == (403, {"error": error})
    assert gateway.record_of(answer).reason == "answered 403 (a content filter flagged the prompt)"
