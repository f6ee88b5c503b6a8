"""Find the GGUF repository for a name in Ollama's library, such as qwen3:8b. Pure.

Ollama's own files may need its patches to llama.cpp, so they are not fetched. Each repository here belongs to the
model's maker or to ggml-org, and public sources name it.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from gpulayer.model.errors import InvalidRequest


class _Family(NamedTuple):
    template: str
    sizes: str
    """As the repositories spell them. Ollama's default comes first."""
    quantization: str = ""


_GGUF: Mapping[str, _Family] = {
    "embeddinggemma": _Family("ggml-org/embeddinggemma-{}-GGUF", "300M"),
    "gemma3": _Family("ggml-org/gemma-3-{}-it-GGUF", "4b 270m 1b 12b 27b"),
    "gemma4": _Family("ggml-org/gemma-4-{}-it-GGUF", "E4B E2B 12B 26B-A4B 31B"),
    "gpt-oss": _Family("ggml-org/gpt-oss-{}-GGUF", "20b 120b"),
    "llama3.1": _Family("ggml-org/Meta-Llama-3.1-{}-Instruct-Q4_0-GGUF", "8B"),
    "ministral-3": _Family("mistralai/Ministral-3-{}-Instruct-2512-GGUF", "8B 3B 14B"),
    "nomic-embed-text": _Family("nomic-ai/nomic-embed-text-{}-GGUF", "v1.5", "F16"),
    "qwen2.5": _Family("Qwen/Qwen2.5-{}-Instruct-GGUF", "7B 0.5B 1.5B 3B 14B 32B 72B"),
    "qwen2.5-coder": _Family("Qwen/Qwen2.5-Coder-{}-Instruct-GGUF", "7B 0.5B 1.5B 3B 14B 32B"),
    "qwen2.5vl": _Family("ggml-org/Qwen2.5-VL-{}-Instruct-GGUF", "7B 3B 32B 72B"),
    "qwen3": _Family("Qwen/Qwen3-{}-GGUF", "8B 0.6B 1.7B 4B 14B 32B 30B-A3B 235B-A22B"),
    "qwen3-coder": _Family("ggml-org/Qwen3-Coder-{}-Instruct-GGUF", "30B-A3B"),
    "qwen3-embedding": _Family("Qwen/Qwen3-Embedding-{}-GGUF", "8B 0.6B 4B"),
    "qwen3.6": _Family("ggml-org/Qwen3.6-{}-GGUF", "35B-A3B 27B"),
    "qwen3.8": _Family("ggml-org/Qwen3.8-{}-GGUF", "27B"),
    "qwq": _Family("Qwen/QwQ-{}-GGUF", "32B"),
    "smollm2": _Family("HuggingFaceTB/SmolLM2-{}-Instruct-GGUF", "1.7B 360M"),
}
# Ollama has moved some short tags to newer models. With a quantization, as in 4b-q4_K_M, they still mean the first.
_MOVED: Mapping[str, str] = {"qwen3:4b": "qwen3:4b-thinking"}
# These have moved too. But the only official file of the newer model would not fit a GPU of 24 GB, as the first does.
_MOVED_TO_LARGER = dict.fromkeys(("qwen3:30b", "qwen3:30b-a3b"), "qwen3:30b-thinking (32.5 GB)")
# The models of a family that a tag names with one of the words.
_VARIANT_WORDS = frozenset({"instruct", "thinking"})
_VARIANTS: Mapping[str, _Family] = {
    "qwen3": _Family(
        "ggml-org/Qwen3-{}-2507-Q8_0-GGUF", "4B-Thinking 4B-Instruct 30B-A3B-Thinking 30B-A3B-Instruct", "Q8_0"
    ),
}
# Only third parties are known to publish these as GGUF, so the user must choose one.
_OTHERS = ("deepseek-r1", "gemma2", "llama3", "llama3.2", "llama3.3", "mistral", "phi3", "phi4", "qwen3.5")
_QUANTIZATION = re.compile(r"q\d\w*|fp16|bf16|mxfp4")


def is_family(name: str) -> bool:
    return name in _GGUF or name in _OTHERS


def find_gguf(name: str, field: str) -> tuple[str, str]:
    """Return the repository, and the quantization if the name has one. Raises InvalidRequest."""
    return _find(_MOVED.get(name.lower(), name), field)


def former_repository(name: str) -> str:
    """Return the repository that a moved tag means in stored jobs, or else the empty string."""
    return _find(name, "model")[0] if name.lower() in _MOVED else ""


def note_on_newer_model(name: str) -> str:
    """Return how to get the model that Ollama now means by a tag, if that is another one."""
    newer = _MOVED_TO_LARGER.get(name.lower())
    return "" if newer is None else f"in Ollama it now means a newer model, which is {newer} here"


def _find(name: str, field: str) -> tuple[str, str]:
    family_name, _, tag = name.lower().partition(":")
    if (family := _GGUF.get(family_name)) is None:
        raise _not_listed(name, field)
    words = [] if tag in ("", "latest") else tag.split("-")
    if not _VARIANT_WORDS.isdisjoint(words):
        family = _VARIANTS.get(family_name, family)
    quantization = family.quantization
    if words and _QUANTIZATION.fullmatch(words[-1]):
        quantization = words.pop().upper().replace("FP16", "F16")
    for size in family.sizes.split():
        repository = family.template.format(size)
        # A further word, such as `base` or `thinking`, means other weights.
        if set(words) <= set(repository.lower().split("-")):
            return repository, quantization
    raise _not_listed(name, field)


def _not_listed(name: str, field: str) -> InvalidRequest:
    family_name = name.lower().partition(":")[0]
    search = "+".join(re.findall(r"[a-z]+|[0-9][a-z0-9.]*", name[:80].lower().removesuffix(":latest")))
    hint = f"serve a repository from https://huggingface.co/models?library=gguf&search={search} as ORG/NAME"
    if family_name in _GGUF:
        tags = (size.lower().partition("-")[0] for size in _GGUF[family_name].sizes.split())
        hint = f"use one of the tags {', '.join(tags)}; or {hint}"
    message = f"{name!r:.120} looks like a name in Ollama's library, but no official GGUF repository is known for it"
    return InvalidRequest(message, hint=hint, field=field)
