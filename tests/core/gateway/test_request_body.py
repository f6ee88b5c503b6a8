"""What routing reads from a request body."""

import base64
import json
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gpulayer.core.gateway.balancer import NO_HINTS
from gpulayer.core.gateway.form import Form
from gpulayer.core.gateway.large_body import routing_hints
from gpulayer.core.gateway.prefixes import BLOCK_ENDS
from gpulayer.core.gateway.request_body import NO_FIELDS, SMALL_BODY_BYTES, Body, fields_of

FORM = b"multipart/form-data; boundary=xyz"


def model_of_multipart(body, content_type):
    place = Form(content_type).model_in(body)
    return place and body[place].decode()


def prefix(**fields):
    return routing_hints("prefix", json.dumps(fields).encode(), None)


def text(seed, size):
    return "".join(random.Random(seed).choices("abcdé \n", k=size))


def part(name, value, more=b""):
    return b'--xyz\r\nContent-Disposition: form-data; name="%s"%s\r\n\r\n%s\r\n' % (name, more, value)


def test_a_later_turn_extends_the_blocks_whatever_the_key_order_spacing_and_escaping():
    tools, question = [{"name": "f", "description": text(1, 600)}], text(2, 3000)
    first = prefix(model="m", tools=tools, messages=[{"role": "user", "content": question}])
    turns = [{"content": question, "role": "user"}, {"role": "assistant", "content": text(3, 2000)}]
    body = json.dumps({"messages": turns, "seed": 4, "tools": tools}, ensure_ascii=False, indent=1).encode()
    second = routing_hints("prefix", body, None)
    assert 10 < len(first.blocks) < len(second.blocks)
    assert second.blocks[: len(first.blocks)] == first.blocks


@pytest.mark.parametrize("field", ["tools", "system", "instructions", "messages", "prompt", "input"])
@pytest.mark.parametrize("size", [2000, 1_100_000])
def test_blocks_differ_from_the_first_difference_on(field, size):
    one, other = (prefix(**{field: "s" * 600 + middle + " " * size}).blocks for middle in "ab")
    assert one[:2] == other[:2]
    assert one[2:]
    assert not set(one[2:]) & set(other)


def test_hashes_are_the_same_in_every_process_and_release():
    assert prefix(prompt="a" * 600).blocks == (2071842870, 2409107422)
    assert routing_hints("session", b"", b"alice").session == 2807279712608087364


def test_a_huge_prompt_has_few_blocks():
    assert len(prefix(prompt="word " * 4_000_000).blocks) == len(BLOCK_ENDS) - 1 < 300


@pytest.mark.parametrize("shape", ['{"url": "data:image/png;base64,%s"}', '{"format": "wav", "data": "%s"}'])
def test_inline_media_count_as_a_thousand_tokens_and_differ_by_content(shape):
    media = [base64.b64encode(bytes(300_000) + end).decode() for end in (b"a", b"b")]
    one, other = (prefix(messages=[json.loads(shape % data)]) for data in media)
    assert 1000 < one.tokens < 1100
    assert one.blocks[-1] != other.blocks[-1]


@pytest.mark.parametrize("media_bytes", [0, 90_000, 131_072 - 20, 3_000_000])
def test_a_large_body_has_the_blocks_of_a_small_one(media_bytes):
    images = [{"url": "data:image/png;base64," + letter * media_bytes} for letter in "AB"]
    body = json.dumps({"messages": [*images, {"role": "user", "content": text(1, 3000)}]}).encode()
    padded = body[:-1] + b" " * SMALL_BODY_BYTES + b"}"
    assert routing_hints("prefix", padded, None) == Body(body, NO_FIELDS).hints("prefix", None) != NO_HINTS


def test_the_session_is_the_header_then_the_cache_key_then_the_user():
    def session(header, **fields):
        return routing_hints("session", json.dumps(fields).encode(), header).session

    assert (
        session(b"a", prompt_cache_key="b") == session(None, prompt_cache_key="a", user="b") == session(b"", user="a")
    )
    assert session(b"a") != session(b"b")
    assert session(None, user="") is None


@pytest.mark.parametrize("policy", ["least", "round-robin", "gpu"])
def test_other_policies_need_nothing(policy):
    assert routing_hints(policy, b'{"prompt": "a", "user": "b"}', b"c") is NO_HINTS


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"\xff",
        b'{"model": 1}',
        b'{"model": "\xff", "user": "\xff", "prompt": "\xff"}',
        b'{"prompt": 1e999}',
    ],
)
def test_an_unusable_body_has_no_model_blocks_or_session(body):
    assert fields_of(body).model is None
    assert routing_hints("prefix", body, None).blocks == ()
    assert routing_hints("session", body, None) is NO_HINTS


def test_deep_nesting_is_unusable():
    body = b'{"prompt": ' + b"[" * 100_000
    assert (fields_of(body).model, routing_hints("prefix", body, None)) == (None, NO_HINTS)


def test_the_model_is_the_top_level_field_even_beside_half_a_surrogate_pair():
    assert fields_of(rb'{"messages": [{"model": "no", "content": "\ud83d"}], "model": "a\/b"}').model == "a/b"


@settings(max_examples=50)
@given(st.integers(0, 70), st.binary(max_size=4))
def test_a_damaged_body_raises_nothing(at, damage):
    body = b'{"model": "m", "user": "u", "messages": [{"content": "\\u00e9", "n": 1.5}]}'
    body = body[:at] + damage + body[at + 1 :]
    assert routing_hints("prefix", body, None).blocks == routing_hints("session", body, None).blocks == ()
    assert isinstance(fields_of(body).model, str | None)


def test_a_form_field_is_found_after_a_file_and_only_when_it_is_complete():
    decoy = b'\r\nContent-Disposition: form-data; name="model"\r\n\r\nno'
    body = part(b"file", decoy, b'; filename="model"') + part(b"model", b"whisper") + b"--xyz"
    assert model_of_multipart(body, FORM) == "whisper"
    assert {model_of_multipart(body[:end], FORM) for end in range(len(body))} == {None}


def test_a_form_may_have_a_preamble_a_quoted_boundary_and_an_unquoted_name():
    body = (
        b"hello\r\n--a b\r\ncontent-type: text/plain\r\ncontent-disposition: form-data; name=model\r\n\r\nm\r\n--a b--"
    )
    assert model_of_multipart(body, b'multipart/form-data; charset=utf-8; Boundary="a b"') == "m"
    assert model_of_multipart(body, b"multipart/form-data") is None
