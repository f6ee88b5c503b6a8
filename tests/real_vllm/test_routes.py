"""The gateway's lists of paths agree with the routes of each pinned vLLM, and with how its server reads a path."""

import re
from contextlib import suppress
from random import Random

import pytest

from gpulayer.core.gateway.engine_paths import needs_management_key, normal_path
from tests import suite
from tests.gateway.spellings import ask, spelling
from tests.integration.daemon import wait_for
from tests.own_ports import free_port

pytestmark = pytest.mark.full
SWITCHES = ("VLLM_SERVER_DEV_MODE", "VLLM_ALLOW_RUNTIME_LORA_UPDATING", "VLLM_ENABLE_COHERE_API")
OPTIONS = (
    *("--enable-fault-tolerance", "--enable-tokenizer-info-endpoint", "--enable-scale-out"),
    *("--profiler-config", '{"profiler": "cuda"}'),
)


def is_closed(method, path, has_built_in_engine=False):
    return needs_management_key(method.encode(), normal_path(path.encode()), has_built_in_engine)


def example(path):
    return re.sub(r"\{.*?\}", "x", path)


def all_routes(vllm):
    return vllm.call("routes", ["serve", "model", *OPTIONS], dict.fromkeys(SWITCHES, "1"), True)


def test_vllm_has_no_management_route_by_default_that_works_without_ray(vllm):
    routes = vllm.call("routes", ["serve", "model"], {}, False)
    closed = {path for method, path in routes if is_closed(method, example(path), True)}
    assert closed == {"/scale_elastic_ep", "/is_scaling_elastic_ep", "/kv_event_sources"}


def test_every_route_is_listed_as_open_or_as_management(vllm):
    routes = all_routes(vllm)
    assert {"/collective_rpc", "/v1/load_lora_adapter", "/v1/embeddings", "/start_profile"} <= {
        path for _, path in routes
    }
    # An unlisted route is closed only for the engines of serve.
    assert [each for each in routes if is_closed(*each, True) != is_closed(*each, False)] == []


@pytest.mark.parametrize(("http", "root_path"), [("httptools", ""), ("h11", ""), ("httptools", "/s/llm")])
def test_no_spelling_that_the_gateway_lets_pass_reaches_a_management_route(vllm, http, root_path):
    routes, port, rng = all_routes(vllm), free_port(), Random(suite.SEED)
    vllm.call("serve_routes", routes, port, http, root_path)

    def is_listening():
        with suppress(ConnectionRefusedError):
            return ask(port, "GET", "/health")

    wait_for(is_listening)
    unusual = 0
    for method, path in rng.choices(routes, k=5000):
        target = spelling(rng, example(path))
        response = ask(port, method, target) if method != "HEAD" else None
        if response and (reached := response.headers["X-Route"]) and is_closed(method, reached):
            assert is_closed(method, target), target
            unusual += target != example(path)
    assert unusual > 10
