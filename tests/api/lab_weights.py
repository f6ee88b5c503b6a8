"""A model hub and the nodes' stores of weights, for lab.py."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from gpulayer.model.errors import GpulayerError
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.trees.weights import File, Manifest, Reference
from gpulayer.runtime.weights.hub import Listing
from tests.api.lab import Lab
from tests.api.lab_nodes import LabNode

COMMIT = "c" * 40
FILES = (File("model.safetensors", 1000, "d" * 64),)


def manifest(reference: str, *, is_private: bool = False) -> Manifest:
    return Manifest(reference=reference, files=FILES, is_private=is_private)


@dataclass
class Hub:
    """Every repository exists at COMMIT, and those of the organisation `closed` are private."""

    lab: Lab
    failure: GpulayerError | None = None
    facts: ModelFacts | None = None

    async def get(self, reference: Reference, token: str | None, describe: object = None) -> Any:
        self.lab.effects.append((f"asks the hub for {reference.name} with the token {token!r}", None))
        if self.failure is not None:
            raise self.failure
        is_private = reference.name.startswith("closed/")
        return Listing(commit=reference.revision or COMMIT, files=FILES, is_private=is_private, facts=self.facts)


@dataclass
class Store:
    node: LabNode
    listings: Hub
    sets: dict[str, Any] = field(default_factory=dict)

    @property
    def store(self) -> Store:
        return self

    def add(self, reference: str, *, is_private: bool = False) -> None:
        stored = manifest(reference, is_private=is_private)
        self.sets[stored.key] = SimpleNamespace(manifest=stored, blobs=stored.blobs)
        self.node.lab.set_capabilities(self.node.name, weights=tuple(sorted(self.sets)))

    async def remove(self, key: str) -> None:
        self.node.did("removes", self.sets.pop(key).manifest.reference)
        self.node.lab.set_capabilities(self.node.name, weights=tuple(sorted(self.sets)))


def with_weights(lab: Lab) -> tuple[Hub, dict[str, Store]]:
    """Give each node a store. Call this before the first request."""
    hub = Hub(lab)
    stores = {name: Store(node, hub) for name, node in lab.nodes.items()}
    for name, store in stores.items():
        lab.nodes[name].more_components["weights"] = store
    return hub, stores
