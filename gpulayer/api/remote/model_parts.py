"""On the leader: find the files and the facts of a model that is to be served."""

import re
from typing import Annotated, Any
from urllib.parse import unquote

import msgspec
from msgspec import Meta, Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.remote.weight_sets import listing_of, pinned_reference, token_of
from gpulayer.core.serving.command import Part
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.weights import REFERENCE_CHARS_MAX, parse_reference
from gpulayer.wire.api.schema import doc


class ModelSource(Struct, frozen=True):
    model: Annotated[
        str, Meta(min_length=1, max_length=REFERENCE_CHARS_MAX), doc("ORG/NAME[@REVISION][:QUANTIZATION].")
    ]
    name: Annotated[str | None, doc("The name in requests. Default: `model` without its revision.")] = None
    facts: Annotated[dict[str, Any] | None, doc("For a client's directory, given as file://: its description.")] = None


async def part_of(node: NodeFacade, caller: Caller, source: ModelSource, *, with_code: bool = False) -> Part:
    text, quantization = source.model, ""
    if not text.startswith("file://"):
        name, _, quantization = text.removeprefix("hf://").partition(":")
        try:
            reference = parse_reference(f"hf://{name}")
        except InvalidRequest:
            hint = "use ORG/NAME[@REVISION][:QUANTIZATION], or the path of a directory or a GGUF file"
            raise InvalidRequest(f"{text!r:.120} is not the name of a model", hint=hint, field="model") from None
        token = token_of(node, caller.name, is_user=caller.user is not None)
        listing = await listing_of(node, reference, token, quantization)
        reference, facts = reference._replace(revision=listing.commit), listing.facts
        assert facts is not None
        name = reference.name + (quantization and f":{quantization}")
    else:
        reference = parse_reference(text)
        try:
            facts = msgspec.convert(source.facts, ModelFacts)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"facts: {error}", hint="use the CLI or the Python client", field="facts") from None
        name = (facts.main_file or unquote(reference.name)).rpartition("/")[2].removesuffix(".gguf")
    reference = reference._replace(patterns=(*facts.patterns, *["*.py"] * (with_code and facts.has_code)))
    if reference.scheme == "hf":
        # The submit that follows then need not ask the hub again.
        node.weight_directory.remember(listing.manifest(reference))
    return Part(source.name or re.sub(r"\s", "-", name), str(reference), facts)


async def code_of(node: NodeFacade, caller: Caller, name: str) -> str:
    """Return a pinned reference to the Python files of a repository."""
    return await pinned_reference(node, f"hf://{name}#*.py", caller.name, is_user=caller.user is not None)
