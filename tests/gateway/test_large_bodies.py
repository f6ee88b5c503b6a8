"""A large body takes little more memory than its size, and is not read for a key that may not send it."""

import hashlib
import json
from pathlib import Path

import pytest

from gpulayer.model.serving.model_route import ModelRoute
from tests.gateway.engine import CHAT
from tests.gateway.harness import AUTHORIZED, key_of, route
from tests.gateway.sockets import read_response, send

SIZE = 12 * 2**20
ALIAS = ModelRoute(name="chat", targets=(("m", 1),))


def peak_bytes(gateway):
    return int(Path(f"/proc/{gateway.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024


@pytest.mark.real_start
def test_a_body_of_many_small_values_is_never_decoded(make_gateway, make_replica):
    gateway = make_gateway()
    gateway.set_routes(route("llm", make_replica("a").port, models=("m",), policy="prefix"), model_routes=(ALIAS,))
    before, values = peak_bytes(gateway), b"[" + b"[]," * (SIZE // 3) + b"NaN]"
    refused = gateway.request("POST", CHAT, b'{"model":"m","stream_options":%b}' % values)
    assert (refused.status, refused.code) == (413, "too_large")
    seen = gateway.request("POST", CHAT, b'{"messages":%b, "model":"chat", "stream":true }' % values).json
    sent = b'{"messages":%b, "model":"m", "stream":true,"stream_options":{"include_usage":true} }' % values
    assert seen["sha256"] == hashlib.sha256(sent).hexdigest()
    # Decoding would take over 20 times the size. How often a growing buffer is copied depends on the reads.
    assert peak_bytes(gateway) - before < 5 * SIZE


def test_a_body_with_too_many_fields_is_refused_only_where_its_model_is_needed(gateway, web):
    body = {f"field {number}": number for number in range(30_000)} | {"model": "m"}
    assert gateway.request("POST", CHAT, body).code == "too_large"
    assert gateway.request("POST", f"/s/web{CHAT}", body).json["size"] == len(json.dumps(body))


@pytest.mark.parametrize("framing", [f"Content-Length: {SIZE}", "Transfer-Encoding: chunked"])
@pytest.mark.parametrize("path", [CHAT, f"/s/llm{CHAT}"])
@pytest.mark.usefixtures("own_counts")
def test_a_spent_or_unknown_key_is_refused_before_its_body_is_sent(gateway, make_engine, path, framing):
    spent = f"gpl_spent{len(path)}{len(framing)}"  # a worker remembers what an earlier key of that id has spent
    keys = [key_of(spent, budget_tokens=1)]
    gateway.set_routes(route("llm", make_engine("a").port, models=("m",)), keys=keys)
    assert gateway.request("POST", CHAT, {"model": "m"}, {"Api-Key": spent}).status == 200
    for key, code in ((spent, "insufficient_quota"), ("gpl_unknown", "invalid_api_key")):
        with send(gateway, f"POST {path} HTTP/1.1\r\nHost: g\r\nApi-Key: {key}\r\n{framing}\r\n\r\n".encode()) as sock:
            assert read_response(sock).code == code


def test_the_rest_of_a_form_follows_the_large_part_that_was_read_for_its_model(gateway, web):
    file = b'--cut\r\nContent-Disposition: form-data; name="file"\r\n\r\n%b\r\n' % (bytes(range(256)) * (SIZE // 256))
    parts = [file, b'--cut\r\nContent-Disposition: form-data; name="model"\r\n\r\nm\r\n', file, b"--cut--\r\n"]
    headers = AUTHORIZED | {"Content-Type": "multipart/form-data; boundary=cut"}
    seen = gateway.request("POST", "/v1/audio/transcriptions", iter(parts), headers).json
    assert seen["sha256"] == hashlib.sha256(b"".join(parts)).hexdigest()
