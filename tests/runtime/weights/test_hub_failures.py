"""What a user learns from each response of the process that asks the hub. A script stands in for that process."""

import json
from pathlib import Path

import pytest
import trio

from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.trees.weights import File, parse_reference
from gpulayer.runtime.weights.hub import Hub, Listing

MODEL = parse_reference("hf://org/model@v2")
LISTING = {"commit": "c" * 40, "files": [], "is_private": True}
SCRIPT = """
read -r line
printf '%s\\n' "$line" >> "$0.requests"
printf '%s' "$RESPONSES"
"""


@pytest.fixture
def hub_that_sends(tmp_path, monkeypatch):
    open_process = trio.lowlevel.open_process
    script = ["/bin/sh", "-c", SCRIPT, str(tmp_path / "child")]
    monkeypatch.setattr(trio.lowlevel, "open_process", lambda _, **keys: open_process(script, **keys))

    def make(*responses):
        lines = "".join(f"{json.dumps(each)}\n" for each in responses)
        return Hub({"HF_ENDPOINT": "https://ann:password@hub.invalid", "RESPONSES": lines})

    return make


def requests_in(directory):
    return [json.loads(line) for line in (directory / "child.requests").read_text().splitlines()]


async def test_each_failure_has_its_own_message_without_the_token_or_the_password(mock_clock, hub_that_sends, snapshot):
    kinds = "invalid gated denied no_revision no_model storage_failed malformed hub_failed hub_unreachable"
    cases = [(MODEL, [{"error": kind, "text": "no for hf_secret", "hint": "name a file"}]) for kind in kinds.split()]
    for name in ("hf://datasets/org/set", "hf://model"):
        cases.append((parse_reference(name), [{"error": "no_model", "text": ""}]))
    cases += [(MODEL, [LISTING | {"commit": 1}]), (MODEL, [])]
    lines = []
    for reference, responses in cases:
        with pytest.raises(GpulayerError) as caught:
            await hub_that_sends(*responses).list(reference, "hf_secret")
        lines += [f"{caught.typename} {caught.value.code}: {caught.value.message}", f"  hint: {caught.value.hint}"]
    assert "\n".join(lines) == snapshot


@pytest.mark.parametrize(("token", "sent"), [("t", "t"), ("", False), (None, None)])
async def test_a_listing_follows_its_progress_reports(mock_clock, hub_that_sends, tmp_path, token, sent):
    listing = await hub_that_sends({"progress": 1}, LISTING).list(MODEL, token, describe="q4")
    assert requests_in(tmp_path) == [{"describe": "q4", "reference": "hf://org/model@v2", "token": sent}]
    assert listing == Listing(commit="c" * 40, files=(), is_private=True)


async def test_a_rate_limit_holds_back_only_that_tokens_listings_until_it_ends(hub_that_sends, tmp_path, mock_clock):
    hub = hub_that_sends({"error": "rate_limited", "text": "slow down", "seconds": 20})
    for token, pause, left in (("t1", 0, 20), ("t1", 15, 5), ("t2", 0, 20), ("t1", 5, 20)):
        mock_clock.jump(pause)
        with pytest.raises(Refused) as caught:
            await hub.list(MODEL, token)
        assert caught.value.message == f"the hub refuses requests for {left}s: slow down"
        assert (caught.value.code, caught.value.hint[:5]) == ("hub_rate_limited", "wait;")
    with pytest.raises(Refused):
        await hub.download(MODEL, "t1", [], None)
    assert [each["token"] for each in requests_in(tmp_path)] == ["t1", "t2", "t1", "t1"]


async def test_a_download_ends_with_its_last_file(mock_clock, hub_that_sends, tmp_path):
    first, second = File("a", 1, "da"), File("b", 2, "db")
    done = []

    async def on_done(file, digest):
        await trio.lowlevel.checkpoint()
        done.append((file, digest))

    hub = hub_that_sends({"progress": 1}, {"done": "db", "digest": None}, {"done": "da", "digest": "da"})
    await hub.download(MODEL, None, [(first, Path("/p/a")), (second, Path("/p/b"))], on_done)
    assert done == [(second, None), (first, "da")]
    assert requests_in(tmp_path)[0]["download"] == [["da", "a", 1, "/p/a"], ["db", "b", 2, "/p/b"]]


@pytest.mark.parametrize(
    ("env", "cache"),
    [
        ({"HOME": "/h"}, "/h/.cache/huggingface/hub"),
        ({"HOME": "/h", "XDG_CACHE_HOME": "/x"}, "/x/huggingface/hub"),
        ({"XDG_CACHE_HOME": "/x", "HF_HOME": "/hf"}, "/hf/hub"),
        ({"HF_HOME": "/hf", "HF_HUB_CACHE": "/c"}, "/c"),
    ],
)
def test_the_cache_is_where_huggingface_hub_has_it(env, cache):
    assert Hub(env).cache == Path(cache)
