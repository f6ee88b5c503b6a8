"""A run starts with the image that the leader has committed, which may be another node's choice."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.core.replica.messages import StartRefused
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.image import ImagePin, WantedImage
from gpulayer.model.reasons.containers import PULL_FAILED
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.runtime.containers.images import NoImage
from gpulayer.runtime.process.start.image import RunImage

OWN, OTHERS = ImagePin(id="sha256:own"), ImagePin(id="sha256:others")


class Node:
    """The attempt's context, with a leader that commits `choice` once it has had two reports."""

    def __init__(self, *, pin=None, choice=OWN, failure=None, warning=""):
        self.id = AttemptId(ReplicaId("j-1", 0), 1)
        self.node = SimpleNamespace(name="gpu1")
        self.sources = SimpleNamespace(images=self)
        self.cluster = self
        self.engine = "podman"
        self.reports = []
        self.notes = []
        self._choice = choice
        self._failure = failure
        self._warning = warning
        wanted = WantedImage(reference="train", revision=3, pin=pin)
        spec = SimpleNamespace(image="train", image_pin=pin, wanted_image=lambda _: wanted)
        self.assigned = SimpleNamespace(spec=spec, assignment=SimpleNamespace(revision=3))

    def order(self, _):
        return self.assigned

    def report(self, pulled):
        self.reports.append((round(trio.current_time()), pulled.revision, pulled.pin or pulled.failure))
        if len(self.reports) == 2:
            self.assigned.spec.image_pin = self._choice

    async def resolve(self, image, report):
        if self._failure:
            raise NoImage(self._failure)
        return OWN, OWN.id, self._warning

    async def provide(self, reference, pin, report):
        if self._failure:
            raise NoImage(self._failure)
        return pin.id

    async def until_stopped(self, run, step, _):
        return await step()

    async def write(self, run, text):
        self.notes.append(text)

    def emit(self, _):
        pass


@pytest.mark.parametrize("choice", [OWN, OTHERS])
async def test_the_first_node_repeats_its_proposal_and_then_runs_the_leaders_choice(autojump_clock, choice):
    node = Node(choice=choice, warning="the registry is down")
    image = RunImage(node, node)
    assert await image.require(1, node.assigned, "") is None
    assert (image.local, node.reports) == (choice.id, [(0, 3, OWN), (2, 3, OWN)])
    assert node.notes == ["warning: the registry is down"]


async def test_a_later_node_proposes_nothing():
    node = Node(pin=OTHERS)
    image = RunImage(node, node)
    assert (await image.require(1, node.assigned, ""), image.local, node.reports) == (None, OTHERS.id, [])


async def test_a_node_without_the_image_refuses_the_start_so_that_another_may_try():
    failure = PULL_FAILED.reason("no route")
    node = Node(pin=OTHERS, failure=failure)
    assert await RunImage(node, node).require(4, node.assigned, "") == StartRefused(run=4, reason=failure)


async def test_an_engine_that_has_failed_to_start_the_last_run_also_refuses_it():
    node = Node(pin=OTHERS)
    refused = await RunImage(node, node).require(2, node.assigned, "Error: no runtime")
    assert (refused.run, refused.reason.text) == (2, "the container engine failed: no runtime (on gpu1)")
    assert await RunImage(node, node).require(2, node.assigned, "exec format error") is None


@pytest.mark.parametrize("failure", [None, DISK_FULL.reason("no space")])
async def test_the_next_revisions_pull_is_reported_ever_more_rarely_until_it_is_withdrawn(autojump_clock, failure):
    node = Node(failure=failure)
    image = RunImage(node, node)
    async with trio.open_nursery() as nursery:
        node.start_soon = nursery.start_soon
        image.pull_next(WantedImage(reference="train", revision=4))
        await trio.sleep(200)
        image.pull_next(None)
    assert node.reports == [(at, 4, failure or OWN) for at in (0, 2, 6, 14, 30, 62, 122, 182)]
