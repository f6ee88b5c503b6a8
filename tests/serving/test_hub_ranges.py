"""A large file comes over several connections, from wherever the hub keeps it."""

import hashlib
import os
import random
from contextlib import closing
from functools import partial

import pytest
import trio
import trio.lowlevel

from gpulayer.model.trees.weights import File, parse_reference
from gpulayer.runtime.weights.hub import Hub
from gpulayer.runtime.weights.hub_ranges import CONNECTIONS, WINDOW_BYTES
from tests.fakes.hub import FakeHub, chat_model


async def download(hub, target):
    client = Hub(os.environ | hub.env(target.parent))
    reference = parse_reference("hf://org/m@main")
    (file,) = (await client.list(reference, "secret")).files

    async def on_done(done, digest):
        assert (done, digest) == (file, file.digest)

    await client.download(reference, "secret", [(file, target)], on_done)


@pytest.mark.parametrize("has_ranges", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_download_resumes_in_ranges_and_keeps_the_token_from_the_storage(tmp_path, has_ranges):
    content = random.Random(1).randbytes(WINDOW_BYTES + 5000)
    (target := tmp_path / "part").write_bytes(content[:1234])
    with closing(FakeHub()) as hub, closing(FakeHub("127.0.0.2")) as storage:
        for each in (hub, storage):
            each.add("org/m", {"weights.bin": content})
        hub.storage, storage.has_ranges = storage, has_ranges
        trio.run(download, hub, target)
    is_intact = target.read_bytes() == content
    assert (is_intact, storage.tokens_seen, hub.requests <= 5) == (True, {None}, True)
    if has_ranges:
        assert (storage.requests, storage.bytes_of("org/m")) == (CONNECTIONS + 2, len(content) - 1234)


@pytest.mark.full
@pytest.mark.parametrize("uses", [1, CONNECTIONS + 4])
def test_a_download_outlasts_its_signed_addresses(tmp_path, uses):
    content = random.Random(1).randbytes(3 * WINDOW_BYTES)
    with closing(FakeHub()) as hub, closing(FakeHub("127.0.0.2")) as storage:
        hub.add("org/m", {"weights.bin": content}, token="secret")
        storage.add("org/m", {"weights.bin": content})
        hub.storage, storage.signature_uses = storage, uses
        trio.run(download, hub, tmp_path / "part")
    is_intact = (tmp_path / "part").read_bytes() == content
    assert (is_intact, storage.tokens_seen) == (True, {None})
    assert 2 <= len(storage.signatures) <= 4


@pytest.mark.full
def test_the_hub_is_asked_once_for_all_reads_of_a_header(tmp_path):
    with closing(FakeHub()) as hub, closing(FakeHub("127.0.0.2")) as storage:
        storage.add("org/m", hub.add("org/m", chat_model()).files)
        hub.storage = storage
        client = Hub(os.environ | hub.env(tmp_path))
        trio.run(partial(client.list, parse_reference("hf://org/m@main"), "secret", describe=""))
    assert (len(storage.signatures), storage.requests, storage.tokens_seen) == (3, 4, {None})


@pytest.mark.parametrize("refusal", [None, (400, {})])
def test_a_huge_file_needs_xet_only_if_the_hub_refuses_it(tmp_path, monkeypatch, refusal):
    from gpulayer.runtime.weights import hub_child

    content = bytes(5000)
    file = File("weights.bin", len(content), hashlib.sha256(content).hexdigest())
    through_xet = []
    with closing(FakeHub()) as hub:
        hub.add("org/m", {file.path: content})
        hub.refusal = refusal
        monkeypatch.setattr(hub_child.constants, "MAX_HTTP_DOWNLOAD_SIZE", 10)
        monkeypatch.setattr(hub_child, "build_hf_headers", lambda token: {})
        monkeypatch.setattr(hub_child, "_url_of", lambda _, path: f"{hub.url}/org/m/resolve/main/{path}")
        monkeypatch.setattr(hub_child, "_download_with_xet", lambda *arguments: through_xet.append(arguments))
        digest = hub_child.download(parse_reference("hf://org/m@main"), False, file, str(tmp_path / "part"))
    assert (digest, len(through_xet)) == ((None, 1) if refusal else (file.digest, 0))
