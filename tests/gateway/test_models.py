"""Requests under /v1/ are routed by their model, and their errors have OpenAI's shape."""

import hashlib

import pytest
from msgspec.structs import replace

from tests.gateway.harness import AUTHORIZED, key_of, route
from tests.gateway.sockets import head, read_response, send

FORM = AUTHORIZED | {"Content-Type": "multipart/form-data; boundary=cut"}
MODEL_PART = b'--cut\r\nContent-Disposition: form-data; name="model"\r\n\r\norg/embed\r\n'
FILE_PART = b'--cut\r\nContent-Disposition: form-data; name="file"; filename="a.wav"\r\n\r\n%b\r\n' % bytes(3 * 2**20)


@pytest.fixture
def models(gateway, make_replica):
    chat, embed = make_replica("chat"), make_replica("embed")
    routes = route("chat", chat.port, models=("big", "alias")), route("embed", embed.port, models=("org/embed",))
    gateway.set_routes(*routes, keys=[key_of("gpl_chat", "chat")])


@pytest.mark.parametrize(("model", "replica"), [("big", "chat"), ("alias", "chat"), ("org/embed", "embed")])
def test_a_request_goes_to_the_service_of_its_model(gateway, models, model, replica):
    seen = gateway.request("POST", "/v1/anything?a=1", {"input": "x" * 2**21, "model": model}).json
    assert (seen["replica"], seen["path"]) == (replica, "/v1/anything?a=1")


def test_a_chunked_request_is_routed_by_its_model(gateway, models):
    assert gateway.request("POST", "/v1/completions", iter([b'{"mod', b'el": "big"}'])).json["size"] == 16


@pytest.mark.parametrize("parts", [MODEL_PART + FILE_PART, FILE_PART + MODEL_PART], ids=["first", "last"])
def test_an_upload_is_routed_by_its_model_field(gateway, models, parts):
    body = parts + b"--cut--\r\n"
    seen = gateway.request("POST", "/v1/audio/transcriptions", body, FORM).json
    assert (seen["replica"], seen["sha256"]) == ("embed", hashlib.sha256(body).hexdigest())


def test_the_list_has_the_models_that_the_key_may_use(gateway, models):
    assert [each["id"] for each in gateway.get("/v1/models").json["data"]] == ["alias", "big", "org/embed"]
    limited = {"Authorization": "Bearer gpl_chat"}
    assert [each["id"] for each in gateway.get("/v1/models", limited).json["data"]] == ["alias", "big"]
    assert gateway.get("/v1/models/org%2Fembed").json["owned_by"] == "embed"
    assert gateway.get("/v1/models/org/embed", limited).status == 403
    assert gateway.get("/v1/models", {}).status == 401


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b'{"model": "nope\\u001b"}', 404, "model_not_found"),
        (b'{"model": 5}', 400, "model_required"),
        (b"[" * 100_000, 400, "model_required"),
        (b"", 400, "model_required"),
    ],
    ids=["unknown", "number", "nested", "empty"],
)
def test_an_error_has_the_shape_that_openai_clients_read(gateway, models, body, status, code):
    response = gateway.request("POST", "/v1/chat/completions", body)
    error = response.json["error"]
    assert (response.status, error["code"], error["type"], error["param"]) == (
        status,
        code,
        "invalid_request_error",
        "model",
    )
    assert error["message"].isprintable()


def test_a_body_too_large_to_search_is_refused_before_it_is_sent(gateway, models):
    with send(gateway, head("POST", "/v1/completions", f"Content-Length: {2**30}")) as sock:
        assert read_response(sock).status == 413


def test_during_an_update_each_model_goes_to_the_revision_that_serves_it(gateway, make_replica):
    both = route("llm", make_replica("old").port, make_replica("new").port, models=("v2",), past_models=((1, ("v1",)),))
    gateway.set_routes(replace(both, targets=(both.targets[0], replace(both.targets[1], revision=2))))
    for model, replica in [("v1", "old"), ("v2", "new")] * 3:
        assert gateway.request("POST", "/v1/completions", {"model": model}).json["replica"] == replica
