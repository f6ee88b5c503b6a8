"""Find stored weights by the name that `model list` shows, or by the one that `serve` has printed. Pure."""

from collections.abc import Sequence

from gpulayer.core.views.resolve import job_of_model
from gpulayer.core.weights.protection import older_weights
from gpulayer.files.serving.gguf_choice import is_projector, quantization_of
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.ollama_names import find_gguf
from gpulayer.model.serving.plan_record import engine_of
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.trees.weights import Reference, key_of, parse_reference


def references_named(state: ClusterState, stored: Sequence[str], name: str, owner: str) -> list[str]:
    """Return those of the `stored` references that `owner` means. A short name never means another owner's upload."""
    parsed = {text: parse_reference(text) for text in stored}
    if listed := [text for text, found in parsed.items() if name in _names_of(text, found)]:
        return listed
    if quantized := [text for text, found in parsed.items() if _is_quantization(found, name)]:
        return quantized
    if served := [text for text in _weights_of_model(state, name, owner) if text in parsed]:
        return served
    try:
        repository, quantization = find_gguf(name, "name")
    except InvalidRequest:
        return []
    pulled = references_named(state, stored, repository + (quantization and f":{quantization}"), owner)
    return pulled if len(pulled) == 1 else []  # a name in Ollama's library means one file


def _names_of(text: str, reference: Reference) -> tuple[str, ...]:
    """The advice for a full disk uses the key (core/weights/eviction.py)."""
    return text, reference.name, f"hf://{reference.name}", key_of(text)


def _is_quantization(reference: Reference, name: str) -> bool:
    """Return whether a reference has only the files of ORG/NAME:QUANTIZATION."""
    repository, _, wanted = name.partition(":")
    if not wanted or (reference.scheme, reference.name) != ("hf", repository):
        return False
    return {quantization_of(path) for path in reference.patterns if not is_projector(path)} == {wanted.upper()}


def _weights_of_model(state: ClusterState, name: str, owner: str) -> list[str]:
    """Only a model's job knows a name from --model. Its weights are the model, then the adapters, then the engine."""
    job = job_of_model(state, name, Principal(owner=owner))
    if job is None or job.owner != owner:
        return []
    older = sorted(each for each in older_weights(job) if job.is_live and not each.startswith("env://"))
    # A service with a GGUF adapter is named after the adapter, and that name must not delete the base model.
    if engine_of(job.spec) == "llama.cpp" and any(" --lora " in word for word in job.spec.argv):
        return [*job.spec.requirements.weights[1:2], *older]
    return [*job.spec.requirements.weights[:1], *older]
