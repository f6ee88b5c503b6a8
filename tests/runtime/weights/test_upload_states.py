"""An upload is resumed, bounded and verified, into a real store."""

import hashlib
from functools import partial

import pytest
import trio

from gpulayer.core.disk.items import Size
from gpulayer.core.disk.ranks import Cost
from gpulayer.core.weights.eviction import Needed
from gpulayer.model.errors import InvalidRequest, NotFound, Refused
from gpulayer.model.trees.weights import File
from gpulayer.runtime.weights import uploads as uploads_module
from gpulayer.runtime.weights import usage
from gpulayer.runtime.weights.store import WeightStore
from gpulayer.runtime.weights.uploads import WeightUploads, manifest_of_upload

DIGEST = hashlib.sha256(b"12345").hexdigest()
FILES = (File("w", 5, DIGEST),)
ANNS = manifest_of_upload("ann", "model", FILES)


class Fetcher:
    """Works without threads, so that the simulated clock never jumps during a write."""

    def __init__(self, store, nursery):
        self.store = store
        self.start_soon = nursery.start_soon

    async def in_thread(self, function, *arguments):
        return function(*arguments)

    async def make_room(self, _manifest, *, is_required):
        self.store.prepare()

    async def commit(self, manifest):
        self.store.commit(manifest)


@pytest.fixture
def store(tmp_path):
    return WeightStore(tmp_path / "weights")


@pytest.fixture
def uploads(store, nursery, monkeypatch):
    monkeypatch.setattr(uploads_module, "_check", lambda: None)
    return WeightUploads(Fetcher(store, nursery))


async def upload(uploads, content=b"12345"):
    await uploads.state(ANNS, "ann", is_user=True)
    await uploads.append(ANNS.key, "ann", DIGEST, 0, content)
    return await uploads.state(ANNS, "ann", is_user=True)


async def test_an_abandoned_upload_continues_at_its_last_byte(autojump_clock, uploads, store):
    assert await upload(uploads, b"12") == {DIGEST: 2}
    await trio.sleep(121)
    with pytest.raises(NotFound):
        await uploads.append(ANNS.key, "ann", DIGEST, 2, b"345")
    assert await uploads.state(ANNS, "ann", is_user=True) == {DIGEST: 2}
    await uploads.append(ANNS.key, "ann", DIGEST, 2, b"345")
    assert await uploads.state(ANNS, "ann", is_user=True) is None
    assert (store.directory(ANNS.key) / "w").read_bytes() == b"12345"


@pytest.mark.parametrize(
    ("arguments", "kind", "message", "hint"),
    [
        (("bob", DIGEST, 2, b"3"), NotFound, "this node is not receiving that file", "begin the upload again"),
        (("ann", "f" * 64, 0, b"3"), NotFound, "this node is not receiving that file", "begin the upload again"),
        (("ann", DIGEST, 1, b"2"), Refused, "the upload of that file is at byte 2", "ask for its state"),
        (
            ("ann", DIGEST, 2, b"3456"),
            InvalidRequest,
            "the file is larger than it was announced",
            "begin the upload again",
        ),
    ],
    ids=["owner", "file", "offset", "size"],
)
async def test_a_piece_that_does_not_belong_changes_nothing(autojump_clock, uploads, arguments, kind, message, hint):
    await upload(uploads, b"12")
    with pytest.raises(kind, match=message) as caught:
        await uploads.append(ANNS.key, *arguments)
    assert (caught.value.hint, await uploads.state(ANNS, "ann", is_user=True)) == (hint, {DIGEST: 2})


async def test_a_wrong_content_is_reported_once_and_can_be_sent_again(autojump_clock, uploads):
    with pytest.raises(Refused, match="w arrived with the wrong checksum") as caught:
        await upload(uploads, b"12346")
    assert (caught.value.code, caught.value.hint) == (
        "wrong_checksum",
        "check that nothing is writing to it, and retry",
    )
    assert await upload(uploads) is None


@pytest.mark.parametrize(("is_user", "state"), [(True, {DIGEST: 0}), (False, None)])
async def test_a_user_must_send_a_file_that_another_owner_has_stored(autojump_clock, uploads, is_user, state):
    await upload(uploads)
    assert await uploads.state(manifest_of_upload("bob", "model", FILES), "bob", is_user=is_user) == state


async def test_the_uploads_of_one_owner_and_of_all_are_limited(autojump_clock, uploads, monkeypatch):
    monkeypatch.setattr(uploads_module, "UPLOADS_MAX", 5)
    state = partial(uploads.state, is_user=True)
    for owner in ("ann", "bob"):
        for name in "abcd" if owner == "ann" else "a":
            assert await state(manifest_of_upload(owner, name, FILES), owner) == {DIGEST: 0}
        with pytest.raises(Refused, match="too many uploads"):
            await state(manifest_of_upload(owner, "more", FILES), owner)


async def test_a_file_that_is_linked_elsewhere_frees_space_only_within_a_limit(
    autojump_clock, uploads, store, tmp_path
):
    await upload(uploads)
    assert [each.size for each in usage.items(store, Needed())] == [Size(5, 1)]
    (tmp_path / "link").hardlink_to(store.blob(DIGEST))
    assert [each.size for each in usage.items(store, Needed())] == [Size()]
    assert [each.size for each in usage.items(WeightStore(store.root, bytes_max=9), Needed())] == [Size(5, 1)]


def test_a_leftover_is_removed_unless_a_transfer_may_need_it(store):
    store.prepare()
    path = store.partial(f"{ANNS.key}.{DIGEST}")
    path.write_bytes(b"12")
    for needed in (None, Needed(required=frozenset([ANNS.key]))):
        assert [each.cost for each in usage.items(store, needed)] == [Cost.IN_USE]
    (item,) = usage.items(store, Needed())
    assert (item.cost, item.size, round(item.expires_at_utc - item.used_at_utc)) == (Cost.LEFTOVER, Size(2, 1), 86400)
    with store.arriving(ANNS):
        usage.remove(store, item)
        assert [each.cost for each in usage.items(store, Needed())] == [Cost.IN_USE]
    usage.remove(store, item)
    assert not path.exists()
