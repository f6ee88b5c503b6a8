"""On the leader: find the files and the facts of a model that is to be served."""

import re
from typing import Annotated, Any, NamedTuple
from urllib.parse import unquote

import msgspec
from msgspec import Meta, Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.serving.stored_models import stored_model
from gpulayer.api.weights.weight_sets import cannot_wait, listing_of, pinned_reference, token_of
from gpulayer.core.serving.command import Part
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.serving.model_names import ModelName, parse_model_name
from gpulayer.model.serving.ollama_names import note_on_newer_model
from gpulayer.model.trees.weights import REFERENCE_CHARS_MAX, Reference, parse_reference
from gpulayer.runtime.weights.hub import OUTAGES
from gpulayer.wire.api.schema import doc


class ModelSource(Struct, frozen=True):
    model: Annotated[
        str,
        Meta(min_length=1, max_length=REFERENCE_CHARS_MAX),
        doc("ORG/NAME[@REVISION][:QUANTIZATION], its address on the hub, or JOB:PATH."),
    ]
    name: Annotated[str | None, doc("The name in requests. Default: `model` without its revision.")] = None
    facts: Annotated[dict[str, Any] | None, doc("For a client's directory, given as file://: its description.")] = None

    @property
    def is_on_client(self) -> bool:
        return self.model.startswith("file://")

    @property
    def is_local(self) -> bool:
        """Whether `facts` describe it. The leader adds those of a job's files."""
        return self.model.startswith(("file://", "job://"))


class Found(NamedTuple):
    part: Part
    note: str = ""


async def part_of(
    node: NodeFacade, caller: Caller, source: ModelSource, *, with_code: bool = False, commit: str = ""
) -> Found:
    """`commit` takes the place of the revision in the model's name."""
    if source.is_local:
        return Found(local_part(source, with_code=with_code))
    name = parse_model_name(source.model)
    note = ""
    if commit:
        name = name._replace(revision=commit)
    try:
        reference, facts = await _from_hub(node, caller, name, with_code=with_code)
    except Refused as error:
        stored = await stored_model(node, caller, name, with_code=with_code) if error.code in OUTAGES else None
        if stored is None:
            raise
        reference, facts = stored
        note = (
            f"{error.message}; using the stored commit {parse_reference(reference).revision[:8]} of {name.repository}"
        )
    # The address of a file names its quantization by the file's whole path.
    quantization = facts.quantization if name.quantization.endswith(".gguf") else name.quantization
    served = name.repository + (quantization and f":{quantization}")
    if name.alias:
        served = name.alias
        meaning = f"{name.alias} is {name.repository}:{facts.quantization} on the hub"
        note = "; ".join(filter(None, (meaning, note_on_newer_model(name.alias), note)))
    return Found(Part(source.name or re.sub(r"\s", "-", served), reference, facts), note)


async def _from_hub(node: NodeFacade, caller: Caller, name: ModelName, *, with_code: bool) -> tuple[str, ModelFacts]:
    token = token_of(node, caller.name, is_user=caller.user is not None)
    listing = await listing_of(node, name.reference, token, name.quantization)
    assert listing.facts is not None
    reference = _with_patterns(name.reference._replace(revision=listing.commit), listing.facts, with_code=with_code)
    # The submit that follows then need not ask the hub again.
    node.weight_directory.remember(listing.manifest(reference))
    return str(reference), listing.facts


def local_part(source: ModelSource, *, with_code: bool = False) -> Part:
    """Return a model that the client has described, and will upload."""
    reference = parse_reference(source.model)
    if reference.scheme == "job" and source.facts is None:
        raise cannot_wait()
    try:
        facts = msgspec.convert(source.facts, ModelFacts)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"facts: {error}", hint="use the CLI or the Python client", field="facts") from None
    name = (facts.main_file or unquote(reference.name)).rpartition("/")[2].removesuffix(".gguf")
    return Part(
        source.name or re.sub(r"\s", "-", name), str(_with_patterns(reference, facts, with_code=with_code)), facts
    )


def _with_patterns(reference: Reference, facts: ModelFacts, *, with_code: bool) -> Reference:
    code = ("*.py",) if with_code and facts.has_code else ()
    return reference._replace(patterns=(*facts.patterns, *code))


async def code_of(node: NodeFacade, caller: Caller, name: str, earlier: JobSpec | None) -> str:
    """Return a pinned reference to the Python files of a repository: the one in `earlier`, if it has one."""
    for reference in earlier.requirements.weights if earlier else ():
        if parse_reference(reference)._replace(revision="") == Reference("hf", name, "", ("*.py",)):
            return reference
    return await pinned_reference(node, f"hf://{name}#*.py", caller.name, is_user=caller.user is not None)
