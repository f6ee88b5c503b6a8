"""What each pinned release of vLLM can load, from its own registries. Pure, but for reading the package's table."""

import re
import tomllib
from collections.abc import Mapping
from functools import cache
from importlib.resources import files

import msgspec
from msgspec import Struct

# vLLM puts another head on an architecture that it has (`_SUFFIX_TO_DEFAULTS` in config/model.py).
_HEAD = re.compile("(ForCausalLM|ForConditionalGeneration|ForSequenceClassification|(Chat|LMHead|Embedding)?Model)$")


class Release(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    architectures: frozenset[str]
    fallback_types: frozenset[str]
    """The model types that it can run with the classes of transformers."""
    fallback_classes: frozenset[str]
    """Those classes without their heads, if it looks them up by the architecture. Empty if it does by the type."""
    other_types: frozenset[str]
    """The other model types whose configuration it reads."""
    quantizations: frozenset[str]
    tool_parsers: frozenset[str]
    reasoning_parsers: frozenset[str]

    def reads(self, model_type: str) -> bool:
        return model_type in self.fallback_types or model_type in self.other_types

    def runs(self, architecture: str, model_type: str) -> bool:
        """Follow `inspect_model_cls` in model_executor/models/registry.py."""
        body = _HEAD.sub("", architecture)
        if any(_HEAD.sub("", each) == body for each in self.architectures):
            return True
        finds_class = not self.fallback_classes or body in self.fallback_classes
        return finds_class and model_type in self.fallback_types


@cache
def releases() -> Mapping[str, Release]:
    text = files("gpulayer.core.serving").joinpath("vllm_releases.toml").read_text(encoding="utf-8")
    return msgspec.convert(tomllib.loads(text), dict[str, Release])


def release_of(version: str) -> Release | None:
    """Return None for a release of which nothing is known. A suffix such as +cu129 names only the build."""
    return releases().get(version.partition("+")[0])
