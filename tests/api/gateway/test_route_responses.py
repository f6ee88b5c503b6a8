"""Set, list and remove model routes, show what a caller may use, and wait for the gateways."""

import trio

from gpulayer.core.orders.messages import OrderStamp
from tests.api.lab import HOUR, Lab

OUTSIDE = "http://models.example/v1"


def with_models():
    lab = Lab()
    lab.serve(lab.alice, "small", expose=True, model=["qwen"], shared=True)
    lab.serve(lab.bob, "large", expose=True, model=["llama"], private=True)
    return lab


def route(name, *targets, **more):
    return {"name": name, "targets": [{"name": each} for each in targets], **more}


def test_a_route_is_set_changed_and_removed_by_an_admin(snapshot):
    lab = with_models()
    lab.alice.post("/v1/routes", route("chat", "qwen"))
    lab.ada.post("/v1/routes", route("chat", "qwen", fallbacks=["later"]))
    lab.ada.post("/v1/routes", route("chat", "qwen", shared=True))
    lab.ada.post("/v1/routes/update", {"name": "chat", "fallbacks": ["llama"]}, only=("fallbacks", "shared", "notes"))
    lab.ada.post("/v1/routes", route("chat", "qwen"))
    lab.ada.post("/v1/routes/update", {"name": "none", "shared": True})
    lab.ada.post("/v1/routes", route("other", "llama"), only=("notes",))
    lab.bob.get("/v1/routes?job=large")
    lab.cancel("large")
    lab.ada.get("/v1/routes")
    lab.ada.delete("/v1/routes?name=chat")
    lab.ada.delete("/v1/routes?name=chat")
    assert lab.transcript == snapshot


def test_a_route_to_another_server_warns_of_plain_http_and_checks_its_key(snapshot):
    lab = Lab()
    lab.ada.quietly.post("/v1/secrets/KEY", {"value": "sk-1"})
    lab.ada.quietly.post("/v1/secrets/TEXT", {"value": "line one\nline two"})
    lab.ada.post("/v1/routes", route("plain", OUTSIDE), only=("notes",))
    lab.ada.post("/v1/routes", route("keyed", OUTSIDE, urls=[{"url": OUTSIDE, "secret": "KEY", "model": "big"}]))
    lab.ada.post("/v1/routes", route("wrong", OUTSIDE, urls=[{"url": OUTSIDE, "secret": "TEXT"}]))
    secure = "https://models.example/v1"
    lab.ada.post("/v1/routes", route("secure", secure), only=("notes",))
    broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----"
    lab.ada.post("/v1/routes/update", {"name": "secure", "ca": broken})
    assert lab.transcript == snapshot


def test_the_allowance_lists_the_models_that_the_caller_may_use_with_their_states(snapshot):
    lab = with_models()
    lab.serve(lab.alice, "parked", expose=True, model=["phi"])
    lab.alice.quietly.post("/v1/jobs/parked/scale", {"replicas": 0})
    lab.settle()
    lab.submit(lab.alice, "new", kind="service", expose=True, model=["gemma"])
    lab.ada.quietly.post("/v1/routes", route("outside", OUTSIDE, shared=True))
    lab.alice.get("/v1/allowance")
    lab.carl.at("gpu2").get("/v1/allowance")
    lab.rita.get("/v1/allowance", only=("may_create_keys",))
    assert lab.transcript == snapshot


def test_the_allowance_shows_what_is_left_of_each_budget(snapshot):
    lab = Lab()
    limits = {
        "requests_per_minute": 60,
        "tokens_per_day": 900,
        "outside_tokens_per_month": 50,
        "gpu_hours_per_month": 10,
    }
    lab.ada.quietly.post("/v1/policy", {"limits": limits})
    lab.run(lab.alice, "train", gpus=1)
    lab.wait(9.5 * HOUR)
    for node in lab.nodes.values():
        node.gateway_facts = None
    lab.alice.get("/v1/allowance")
    lab.bob.get("/v1/allowance", only=("gpu_budget",))
    assert lab.transcript == snapshot


class Gateway:
    def __init__(self, seconds):
        self.seconds = seconds

    async def published_stamp(self, index):
        return OrderStamp(generation=1, term=1, index=index)

    async def wait_for_catalog(self, stamp):
        await trio.sleep(self.seconds)


def test_a_new_key_waits_until_the_gateways_know_it_and_names_those_that_are_slow(snapshot):
    lab = Lab(8)
    gateways = {name: Gateway(0.5) for name in lab.nodes}
    for name, node in lab.nodes.items():
        node.more_components["gateway"] = gateways[name]
    lab.shows_peer_requests = False
    lab.serve(lab.alice, "llm", expose=True, model=["qwen"])
    lab.set_node("gpu8", "silent")
    for slow in ((), ("gpu1", "gpu3"), lab.nodes):
        for name in slow:
            gateways[name].seconds = 60
        lab.alice.post("/v1/tokens", {"role": "invoke"}, only=("notes",))
    assert lab.transcript == snapshot
