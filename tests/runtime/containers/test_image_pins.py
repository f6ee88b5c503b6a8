"""All replicas of a revision get the same image, whatever its tag names later. tests/containers has real engines."""

import pytest
import trio
from msgspec.structs import replace

from gpulayer.model.jobs.image import ImagePin, WantedImage
from gpulayer.runtime.containers import images as module
from gpulayer.runtime.containers.client import EngineFailed, LocalImage
from gpulayer.runtime.containers.commands import Engine
from gpulayer.runtime.containers.images import PULLS_AT_ONCE, Images, NoImage
from gpulayer.runtime.containers.settings import EngineSettings
from gpulayer.runtime.host.detect import ARCH

TAG = "lab/train:latest"


def image(letter):
    digest = f"lab/train@sha256:{letter * 64}"
    return LocalImage(id=f"sha256:{letter * 64}", digests=(digest,), content=f"content-{letter}", arch=ARCH, user="")


OLD, NEW = image("a"), image("b")
OLD_PIN = ImagePin(id=OLD.id, digest=OLD.digests[0], content=OLD.content)


class Store:
    """An engine's images and containers, and what its registry offers."""

    engine = Engine(kind="podman", path="podman", owner="n1", env={})

    def __init__(self):
        self.local = {}
        self.registry = {}
        self.indexes = set()
        self.containers = []
        self.pulled = []
        self.refusal = "manifest unknown"
        self.failure = ""
        self.removals_to_fail = 0

    async def pull(self, name, progress):
        self.pulled.append(name)
        await trio.sleep(1.5)
        if name not in self.registry:
            raise EngineFailed(self.refusal)
        self.local[name] = self.registry[name]

    async def inspect(self, name):
        if self.failure:
            raise EngineFailed(self.failure)
        by_id = {each.id: each for each in self.local.values()}
        return self.local.get(name) or by_id.get(name)

    async def is_index(self, digest):
        return digest in self.indexes

    async def images(self):
        return [[each.id, name] for name, each in self.local.items()]

    async def version(self):
        return "5.8"

    async def detect_features(self):
        pass

    async def own_containers(self):
        return list(self.containers)

    async def remove(self, name):
        if self.removals_to_fail:
            self.removals_to_fail -= 1
            raise EngineFailed("its monitor is gone")
        self.containers.remove(name)


@pytest.fixture
def store():
    return Store()


@pytest.fixture
async def images(store, monkeypatch, nursery):
    async def choose(client, *_):
        return client

    monkeypatch.setattr(module, "find_engine", lambda *_: store.engine)
    monkeypatch.setattr(module, "EngineClient", lambda *_: store)
    monkeypatch.setattr(module, "working_client", choose)
    monkeypatch.setattr(Images, "remove_unused_secrets", lambda _: None)
    made = Images(EngineSettings(), {}, owner="n1", node_name="gpu1")
    await nursery.start(made.run)
    return made


def ignore(_):
    pass


async def refusal_of(call):
    with pytest.raises(NoImage) as raised:
        await call
    return raised.value.reason.code, raised.value.reason.text


@pytest.mark.parametrize(
    ("options", "expected"), [({"revision": 1}, OLD), ({"revision": 2}, NEW), ({"revision": 1, "pull": "always"}, NEW)]
)
async def test_a_moved_tag_is_followed_only_for_an_update_or_on_request(
    autojump_clock, images, store, options, expected
):
    store.local[TAG] = OLD
    store.registry[TAG] = NEW
    pin = ImagePin(id=expected.id, digest=expected.digests[0], content=expected.content)
    assert await images.resolve(WantedImage(reference=TAG, **options), ignore) == (pin, expected, "")


@pytest.mark.parametrize(("reference", "digest"), [(OLD.digests[0], OLD.digests[0]), ("localhost/mine", "")])
async def test_no_registry_is_asked_about_a_digest_or_a_local_build(autojump_clock, images, store, reference, digest):
    store.local[reference] = replace(OLD, digests=(f"localhost/mine@sha256:{'a' * 64}",))
    pin, _, _ = await images.resolve(WantedImage(reference=reference, revision=2, pull="always"), ignore)
    assert (pin.digest, store.pulled) == (digest, [])


async def test_an_update_uses_the_nodes_copy_while_the_registry_is_down(autojump_clock, images, store):
    store.local[TAG] = OLD
    store.refusal = "connection refused"
    warning = f"using the node's copy of the image: cannot pull {TAG} on gpu1: connection refused"
    assert await images.resolve(WantedImage(reference=TAG, revision=2), ignore) == (OLD_PIN, OLD, warning)


@pytest.mark.parametrize(
    ("has_copy", "pull", "refusal", "code"),
    [
        (False, "missing", "manifest unknown", "image_unavailable"),
        (True, "always", "connection refused", "pull_failed"),
        (True, "missing", "no space left on device", "disk_full"),
    ],
)
async def test_a_failed_pull_that_no_copy_may_replace_is_the_reason(
    autojump_clock, images, store, has_copy, pull, refusal, code
):
    store.local = {TAG: OLD} if has_copy else {}
    store.refusal = refusal
    resolving = images.resolve(WantedImage(reference=TAG, revision=2, pull=pull), ignore)
    assert await refusal_of(resolving) == (code, f"cannot pull {TAG} on gpu1: {refusal}")


@pytest.mark.parametrize("index", [None, 0, 1])
async def test_the_pin_has_the_digest_that_serves_every_architecture(autojump_clock, images, store, index):
    own = [f"registry.test/lab/train@sha256:{letter * 64}" for letter in "cd"]
    store.local[TAG] = replace(OLD, digests=(f"other@sha256:{'e' * 64}", *own))
    store.indexes = set() if index is None else {own[index]}
    pin, _, _ = await images.resolve(WantedImage(reference=TAG, revision=1), ignore)
    assert pin.digest == own[index or 0]


OTHER_ID = replace(OLD, id=f"sha256:{'f' * 64}")


@pytest.mark.parametrize(
    ("local", "registry", "pulled", "expected"),
    [
        ({"other": OLD, TAG: NEW}, {}, [], OLD),
        ({OLD_PIN.digest: OTHER_ID}, {}, [], OTHER_ID),
        ({TAG: OTHER_ID}, {}, [], OTHER_ID),
        ({TAG: NEW}, {OLD_PIN.digest: OLD, TAG: NEW}, [OLD_PIN.digest], OLD),
        ({}, {TAG: OTHER_ID}, [OLD_PIN.digest, TAG], OTHER_ID),
        ({}, {TAG: replace(OLD, content="")}, [OLD_PIN.digest, TAG], replace(OLD, content="")),
    ],
    ids=["by id", "by digest", "by content", "pulled by digest", "tag with its content", "tag with its id"],
)
async def test_another_node_finds_the_pinned_content_with_the_fewest_pulls(
    autojump_clock, images, store, local, registry, pulled, expected
):
    store.local = dict(local)
    store.registry = registry
    assert (await images.provide(TAG, OLD_PIN, ignore), store.pulled) == (expected, pulled)
    store.local = {"renamed": expected}
    assert (await images.provide(TAG, OLD_PIN, ignore), store.pulled) == (expected, pulled)


async def test_a_tag_that_has_moved_is_never_run_in_place_of_the_pin(autojump_clock, images, store):
    store.registry[TAG] = NEW
    text = f"{TAG} has changed, and gpu1 cannot pull {OLD_PIN.digest}, which the other replicas run"
    assert await refusal_of(images.provide(TAG, OLD_PIN, ignore)) == ("image_unavailable", text)


@pytest.mark.parametrize(("reference", "refusal"), [(TAG, "connection refused"), (OLD_PIN.digest, "manifest unknown")])
async def test_a_pull_by_tag_is_not_tried_where_it_would_fail_in_the_same_way(
    autojump_clock, images, store, reference, refusal
):
    store.refusal = refusal
    _, text = await refusal_of(images.provide(reference, OLD_PIN, ignore))
    assert (text, store.pulled) == (f"cannot pull {reference} on gpu1: {refusal}", [OLD_PIN.digest])


async def test_what_no_pull_can_mend_is_reported_without_one(autojump_clock, images, store):
    def resolved(reference):
        return refusal_of(images.resolve(WantedImage(reference=reference, revision=1), ignore))

    assert await resolved("localhost/mine") == ("image_unavailable", "gpu1 has no image localhost/mine")
    store.local[TAG] = replace(OLD, arch="s390x")
    assert await resolved(TAG) == ("pull_failed", f"{TAG} is built for s390x, but gpu1 is {ARCH}")
    store.failure = "locked"
    assert await resolved(TAG) == ("engine_failed", "the container engine on gpu1 failed: locked")
    assert store.pulled == []


async def test_replicas_share_one_pull_which_goes_on_until_the_last_has_left(autojump_clock, images, store):
    store.registry[TAG] = OLD
    wanted = WantedImage(reference=TAG, revision=1)
    reports = []

    async def impatient():
        with trio.move_on_after(0.5):
            await images.resolve(wanted, ignore)

    await impatient()
    await trio.sleep(5)
    assert (store.pulled, store.local) == ([TAG], {})

    async with trio.open_nursery() as nursery:
        nursery.start_soon(impatient)
        nursery.start_soon(images.resolve, wanted, reports.append)
    assert (store.pulled, store.local) == ([TAG, TAG], {TAG: OLD})
    assert reports == [f"pulling {TAG} on gpu1: contacting the registry"] * 2


async def test_only_a_few_pulls_run_at_once(autojump_clock, images, store):
    store.registry = {f"image{number}": OLD for number in range(PULLS_AT_ONCE + 1)}
    async with trio.open_nursery() as nursery:
        for name in store.registry:
            nursery.start_soon(images.resolve, WantedImage(reference=name, revision=1), ignore)
        await trio.sleep(1)
        assert len(store.pulled) == PULLS_AT_ONCE
    assert store.local == store.registry


async def test_only_containers_without_a_run_are_removed_and_a_failed_removal_is_repeated(
    autojump_clock, images, store
):
    store.containers = ["owned", "stray"]
    store.removals_to_fail = 1
    await trio.sleep(20)
    assert store.containers == ["owned", "stray"]  # the runs are not yet known

    images.is_in_use = lambda name: name == "owned"
    await trio.sleep(20)
    assert store.containers == ["owned"]
