"""Read a model's task and traits from its configuration files. Pure.

This is only what the files say. The table of families (core/serving/families.toml) has the last word on the task.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from gpulayer.files.serving.gguf_header import TOKENS
from gpulayer.model.serving.model_facts import AdapterTrait, Task, Trait

_GGUF_POOLING_OF_RERANKERS = 4
_TOKENIZER_FILE = re.compile(r"token|vocab|tekken|\.model$")
_STANDARD_TOKENIZER_FILES = frozenset({"tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt"})
# These leave the base model's weights as they are.
_PLAIN_INITIALIZATIONS = ("gaussian", "eva", "orthogonal", "mica", "lora_ga")
_CLASSIFICATION_HEADS = ("classifier", "pre_classifier", "score")
_REPOSITORY = re.compile(r"([A-Za-z0-9][\w.-]{0,95}/[\w.-]{1,96})--[\w.]+", re.ASCII)
# DistributedDataParallel, PEFT and torch.compile add these to the tensors' names, for a whole model or for a layer.
_MODEL_WRAPPER = re.compile(r"(module|base_model\.model|_orig_mod)\.")
_LAYER_WRAPPER = re.compile(r"\.(base_layer|_orig_mod)\.")
_RELEVANCE_LABEL = re.compile(r"label_?0|relevan|score|similar|yes|^[01]$", re.IGNORECASE)


class Documents(NamedTuple):
    """A checkpoint's list of files, and those of them that describe it. A missing one is empty."""

    paths: Collection[str]
    config: Mapping[str, Any]
    tokenizer: Mapping[str, Any]
    """tokenizer_config.json."""
    modules: Sequence[Any]
    """modules.json of sentence-transformers."""
    encoder: Mapping[str, Any]
    """config_sentence_transformers.json."""
    template: str
    tensors: Collection[str] = ()
    """The names in those safetensors files whose headers were read."""

    @property
    def architecture(self) -> str:
        names = self.config.get("architectures")
        first = names[0] if isinstance(names, list) and names else names
        return (first if isinstance(first, str) else self.model_type)[:100]

    @property
    def model_type(self) -> str:
        return str(self.config.get("model_type") or "")[:100]

    @property
    def module_types(self) -> list[str]:
        return [str(each.get("type", "")) for each in self.modules if isinstance(each, dict)]

    @property
    def is_cross_encoder(self) -> bool:
        has_score_module = any(each.endswith(".LogitScore") for each in self.module_types)
        return has_score_module or self.encoder.get("model_type") == "CrossEncoder"


def template_of(tokenizer: Mapping[str, Any]) -> str:
    """Return the chat template of a tokenizer's configuration. Of several, return those that requests get."""
    found = tokenizer.get("chat_template")
    if isinstance(found, list):
        found = {str(each.get("name")): each.get("template") for each in found if isinstance(each, dict)}
    templates = [found.get("tool_use"), found.get("default")] if isinstance(found, dict) else [found]
    return "".join(each for each in templates if isinstance(each, str))


def has_default_template(tokenizer: Mapping[str, Any]) -> bool:
    found = tokenizer.get("chat_template")
    if isinstance(found, list):
        named = (each for each in found if isinstance(each, dict) and each.get("name") == "default")
        found = next(named, {}).get("template")
    return isinstance(found, str) and bool(found)


def is_of_tokenizer(path: str) -> bool:
    return "/" not in path and _TOKENIZER_FILE.search(path) is not None


def adapter_traits(config: Mapping[str, Any]) -> tuple[AdapterTrait, ...]:
    saved = config.get("modules_to_save")
    initialization = config.get("init_lora_weights")
    found: dict[AdapterTrait, object] = {
        "modules_to_save": isinstance(saved, list) and any(each not in _CLASSIFICATION_HEADS for each in saved),
        "use_dora": config.get("use_dora"),
        "bias": config.get("bias") in ("all", "lora_only"),
        "lora_bias": config.get("lora_bias"),
        "init_lora_weights": isinstance(initialization, str) and initialization.lower() not in _PLAIN_INITIALIZATIONS,
        "alora_invocation_tokens": config.get("alora_invocation_tokens"),
        "layer_replication": config.get("layer_replication"),
        "use_bdlora": config.get("use_bdlora"),
        "use_qalora": config.get("use_qalora"),
    }
    return tuple(trait for trait, is_present in found.items() if is_present)


def task_of(documents: Documents) -> Task:
    architecture = documents.architecture
    if architecture.endswith("ForSequenceClassification") or documents.is_cross_encoder:
        return "rerank"
    has_no_head = architecture.endswith(("Model", "ForMaskedLM")) and not re.search("LMHead|Chat|GLM", architecture)
    if documents.modules or has_no_head:
        return "embedding"
    return "chat" if documents.template else "completion"


def traits_of(documents: Documents) -> tuple[Trait, ...]:
    paths = documents.paths
    config = documents.config
    task = task_of(documents)
    is_plain = not documents.modules
    reads_media = has_vision(config) or "sampling_rate" in config or "preprocessor_config.json" in paths
    has_vocabulary = any("vocab_size" in each for each in _sections(config))
    has_token_vectors = documents.encoder.get("model_type") in ("ColBERT", "MultiVectorEncoder", "SparseEncoder")
    # A tokenizer of bytes needs only its class, and a model's own code may get one anywhere.
    needs_tokenizer_files = (
        is_plain and has_vocabulary and not (config.get("tokenizer_class") or config.get("auto_map"))
    )
    found: dict[Trait, bool] = {
        "classifier": documents.architecture.endswith("ForSequenceClassification") and not _scores_relevance(documents),
        "cross-encoder": documents.is_cross_encoder,
        "encoder-decoder": is_plain and bool(config.get("is_encoder_decoder")),
        "media-encoder": is_plain and task == "embedding" and reads_media,
        "no-tokenizer": not has_vocabulary and not any(map(_TOKENIZER_FILE.search, paths)),
        "no-tokenizer-files": needs_tokenizer_files and not any(map(is_of_tokenizer, paths)),
        "token-vectors": has_token_vectors,
        "tokenizer-code": bool(documents.tokenizer.get("auto_map")) and _STANDARD_TOKENIZER_FILES.isdisjoint(paths),
        "wrapped-tensors": not config.get("auto_map") and _is_wrapped(documents.tensors),
    }
    return tuple(trait for trait, is_present in found.items() if is_present)


def _is_wrapped(tensors: Collection[str]) -> bool:
    """A wrapper of the model renames every tensor. transformers ignores a few further ones, such as an extra head."""
    is_whole_model = bool(tensors) and all(map(_MODEL_WRAPPER.match, tensors))
    return is_whole_model or any(map(_LAYER_WRAPPER.search, tensors))


def _scores_relevance(documents: Documents) -> bool:
    """A reranker has one output. transformers omits the labels if there are two with the default names."""
    labels = documents.config.get("id2label")
    if not isinstance(labels, dict):
        return documents.config.get("num_labels") == 1
    return len(labels) == 1 and (documents.is_cross_encoder or bool(_RELEVANCE_LABEL.search(str(*labels.values()))))


def _sections(config: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [config, *(each for each in config.values() if isinstance(each, dict))]


def has_vision(config: Mapping[str, Any]) -> bool:
    keys = ("vision_config", "vision_encoder", "visual", "vit_config", "vision_encoder_args", "img_processor")
    return any(section.get(key) for section in _sections(config) for key in keys)


def own_classes(documents: Documents) -> Iterator[str]:
    """Yield the classes that are the model's own code, as [ORG/NAME--]MODULE.CLASS."""
    for document in (documents.config, documents.tokenizer):
        mapped = document.get("auto_map")
        for value in mapped.values() if isinstance(mapped, dict) else [mapped]:
            # A tokenizer has a slow class and a fast one.
            yield from (each for each in (value if isinstance(value, list) else [value]) if isinstance(each, str))
    yield from (each for each in documents.module_types if each and not each.startswith("sentence_transformers."))


def code_repositories(documents: Documents) -> tuple[str, ...]:
    return tuple(sorted({found[1] for each in own_classes(documents) if (found := _REPOSITORY.fullmatch(each))}))


def quantization_of(config: Mapping[str, Any], side_file: Mapping[str, Any]) -> tuple[str, str]:
    """Return the method and the number format. `side_file` is hf_quant_config.json, which older ModelOpt writes."""
    places = [*(each.get("quantization_config") for each in _sections(config)), side_file.get("quantization")]
    found = next((each for each in places if isinstance(each, dict) and each), {})
    method = found.get("quant_method") or ""
    if not method and "quant_algo" in found:
        method = "modelopt"
    if not method and (found.get("load_in_4bit") or found.get("load_in_8bit")):
        method = "bitsandbytes"
    # MLX names no method, and no engine here reads its packed weights.
    if not method and any(
        isinstance(each, dict) and "group_size" in each for each in (found, config.get("quantization"))
    ):
        method = "mlx"
    return str(method).lower()[:40], str(found.get("quant_algo") or found.get("format") or "").lower()[:40]


def mistral_config(params: Mapping[str, Any]) -> dict[str, Any]:
    """Translate params.json, as far as vLLM's transformers_utils/configs/mistral.py does for the keys that we read."""
    sections = {key: each for key, each in params.items() if isinstance(each, dict)}
    experts = sections.get("moe", {})
    media = sections.get("multimodal", {})
    if "whisper_model_args" in media:
        architecture = "VoxtralForConditionalGeneration"
    elif any("audio" in key for key in media):
        architecture = "VoxtralTTS"
    elif has_vision(params):
        architecture = "PixtralForConditionalGeneration"
    elif experts:
        architecture = "MistralLarge3ForCausalLM" if experts.get("num_shared_experts") else "MixtralForCausalLM"
    else:
        architecture = "MistralForCausalLM"
    renamed = {"num_key_value_heads": params.get("n_kv_heads"), "num_experts": experts.get("num_experts")}
    return {"max_position_embeddings": 128_000, **params, **renamed, "architectures": [architecture]}


def gguf_task(metadata: Mapping[str, Any], path: str) -> tuple[Task, tuple[Trait, ...]]:
    architecture = metadata.get("general.architecture")
    pooling = metadata.get(f"{architecture}.pooling_type")
    labels = metadata.get(f"{architecture}.classifier.output_labels")
    is_encoder = bool(pooling) or metadata.get(f"{architecture}.attention.causal") is False
    if TOKENS not in metadata:
        return "completion", ("no-tokenizer",)
    # The converter gives Qwen3's reranker these two labels, and llama.cpp returns the first.
    if isinstance(labels, list) and len(labels) > 1 and labels != ["yes", "no"]:
        return "rerank", ("classifier",)
    # Older conversions of BERT's rerankers have neither key.
    if pooling == _GGUF_POOLING_OF_RERANKERS or labels is not None or (is_encoder and "rerank" in path.lower()):
        return "rerank", ("cross-encoder",)
    return ("embedding" if is_encoder else "chat"), ()
