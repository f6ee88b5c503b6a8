"""What a model's files say about it, as far as serving it depends on that."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from gpulayer.model.serving.model_shape import Shape

Format: TypeAlias = Literal["safetensors", "pytorch", "gguf"]
Task: TypeAlias = Literal["chat", "completion", "embedding", "rerank", "transcription"]
TemplateFile: TypeAlias = Literal["chat_template.jinja", "chat_template.json", "tokenizer_config.json"]
Trait: TypeAlias = Literal[
    "classifier",
    "cross-encoder",
    "encoder-decoder",
    "media-encoder",
    "mistral-format",
    "no-tokenizer",
    "no-tokenizer-files",
    "token-vectors",
    "tokenizer-code",
    "wrapped-tensors",
]
"""What the files show besides the architecture. docs/reference/models.md explains each."""
AdapterTrait: TypeAlias = Literal[
    "alora_invocation_tokens",
    "bias",
    "init_lora_weights",
    "layer_replication",
    "lora_bias",
    "modules_to_save",
    "use_bdlora",
    "use_dora",
    "use_qalora",
]
"""The keys of adapter_config.json by which an adapter is more than a plain LoRA."""

TEMPLATE_CHARS_MAX = 2**16
CODE_REPOSITORIES_MAX = 4
_ONLY_FOR_NOTES = ("declared_tokens", "end_tokens")

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**31)]
_Bytes: TypeAlias = Annotated[int, Meta(ge=0, le=2**50)]
_Text: TypeAlias = Annotated[str, Meta(max_length=1024)]


class ModelFacts(Struct, frozen=True, kw_only=True):
    format: Format
    task: Task = "completion"
    architecture: _Text = ""
    model_type: _Text = ""
    """The key by which transformers finds the class of the configuration."""
    traits: Annotated[tuple[_Text, ...], Meta(max_length=64)] = ()
    """Values of `Trait` or `AdapterTrait`. Those of a newer client are ignored."""
    template: Annotated[str, Meta(max_length=TEMPLATE_CHARS_MAX)] = ""
    """The chat template. It is not read from GGUF, where llama.cpp interprets it."""
    name: _Text = ""
    """It only breaks ties between families."""
    shape: Shape | None = None
    """None for an architecture that is not understood."""
    quantization: _Text = ""
    number_format: _Text = ""
    """For a quantization that has several, the format of the weights, such as `nvfp4`."""
    weight_bytes: _Bytes
    patterns: Annotated[tuple[_Text, ...], Meta(max_length=1000)]
    """They select the files that an engine reads."""
    main_file: _Text = ""
    """The GGUF file, or the first of its parts."""
    projector_file: _Text = ""
    """The GGUF file that encodes images for the model (mmproj). `weight_bytes` includes it."""
    has_vision: bool = False
    has_code: bool = False
    code_repositories: Annotated[tuple[_Text, ...], Meta(max_length=CODE_REPOSITORIES_MAX)] = ()
    """The other repositories, as ORG/NAME, from which the model loads code."""
    adapter_of: _Text | None = None
    """For a LoRA adapter, its base model."""
    adapter_rank: _Count = 0
    # A repeated `serve` keeps its plan only if a local model's facts are the same, so a new field is usually absent.
    template_file: TemplateFile | UnsetType = UNSET
    """For an adapter, the file that has its chat template."""
    declared_tokens: _Count | UnsetType = UNSET
    """For an embedding model, the length at which sentence-transformers cuts an input."""
    end_tokens: tuple[_Text, _Text] | UnsetType = UNSET
    """The end token of the tokenizer and that of generation_config.json, if the latter lacks the former."""


def deciding_facts(facts: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return a local model's facts without those that only lead to a note. A new plan might choose another engine."""
    return None if facts is None else {key: value for key, value in facts.items() if key not in _ONLY_FOR_NOTES}
