"""Read what the arguments that a user gives an engine say about its memory. Pure.

The engine may not be chosen yet, so the options of all built-in engines are read. A value that is not understood is
ignored here: the engine gets it anyway, and reports it.
"""

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.model.units import MILLI

CONTEXT_OPTIONS = (*filter(None, (each.context_option for each in BUILT_IN.values())), "-c")
# llama.cpp divides the value of these among its slots.
_TOTAL_CONTEXT = ("--ctx-size", "-c")
_SLOTS = ("--parallel", "-np")
_UNIFIED = ("--kv-unified", "-kvu")
_SPLIT = ("--tensor-parallel-size", "-tp", "--tp-size", "--tp")
_SEQUENCES = ("--max-num-seqs", "--max-running-requests")
_BATCH = ("--max-num-batched-tokens", "--ubatch-size", "-ub")
_FRACTION = ("--gpu-memory-utilization",)
_CACHE_SIZE = ("--kv-cache-memory-bytes",)
_KEY_TYPE = ("--kv-cache-dtype", "--cache-type-k", "-ctk")
_VALUE_TYPE = ("--kv-cache-dtype", "--cache-type-v", "-ctv")
_UNDIVIDED_PROMPTS = ("--no-enable-chunked-prefill",)
_WHOLE_WINDOWS = ("--swa-full", "--disable-hybrid-kv-cache-manager", *_UNDIVIDED_PROMPTS)
_QUANTIZATION = ("--quantization", "-q")
_GPU_LAYERS = ("--gpu-layers", "--n-gpu-layers", "-ngl")
_ALL_EXPERTS = ("--cpu-moe", "-cmoe")
_SOME_EXPERTS = ("--n-cpu-moe", "-ncmoe")
_OFFLOAD_GIB = ("--cpu-offload-gb",)
# What these save is not estimated.
_OTHER_OFFLOADS = ("--override-tensor", "-ot", "--no-kv-offload", "-nkvo", "--offload-group-size")
_OTHER_SAVINGS = ("--torchao-config", "--quantization-config")
_OFFLOADS = (*_GPU_LAYERS, *_ALL_EXPERTS, *_SOME_EXPERTS, *_OFFLOAD_GIB, *_OTHER_OFFLOADS)

# By the start of a type's name.
KV_ELEMENT_BYTES: Mapping[str, float] = {
    **{"fp8": 1, "int8": 1, "nvfp4": 9 / 16, "f32": 4, "float32": 4},
    **{"q8_0": 34 / 32, "q5_1": 24 / 32, "q5_0": 22 / 32, "q4_1": 20 / 32, "q4_0": 18 / 32, "iq4_nl": 18 / 32},
}
# Of the methods that convert 16-bit weights as they load, with their scales.
_QUANTIZED_BITS: Mapping[str, float] = {"fp8": 8.25, "mxfp8": 8.25, "int8": 8.25, "bitsandbytes": 4.5, "mxfp4": 4.5}
_UNITS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "K": 2**10, "M": 2**20, "G": 2**30}
_ALL_LAYERS = 2**31


class Offload(NamedTuple):
    """The weights that the user keeps in host memory."""

    gpu_layers: int | None = None
    """The other layers are on the host."""
    expert_layers: int = 0
    """The experts of this many layers are on the host."""
    bytes_per_gpu: int = 0


class Wishes(NamedTuple):
    """What the user has decided."""

    gpus_milli: int | None = None
    context: int | None = None
    """Of one request."""
    element_bytes: float = 2
    """Of the KV cache."""
    nodes: int | None = None
    sequences: int | None = None
    """The requests that the engine runs at a time."""
    batch_tokens: int | None = None
    fraction: float | None = None
    """Of each GPU's memory."""
    cache_bytes: int | None = None
    weight_bits: float = 16
    """To what the engine converts weights of 16 bits."""
    offload: Offload | None = None
    keeps_whole_windows: bool = False
    savings: tuple[str, ...] = ()
    """The options that make the weights on a GPU smaller than the files."""


def wishes_of(arguments: Sequence[str], gpus_milli: int | None, engine: Engine | None) -> Wishes:
    """Read what the engine's arguments say about memory."""
    split = _number(_SPLIT, arguments)
    if gpus_milli is None and split and split < 100:
        gpus_milli = split * MILLI
    context, sequences = _context_and_sequences(arguments, engine)
    is_float32 = value_of(("--dtype",), arguments) in ("float32", "float")
    types = (value_of(options, arguments) for options in (_KEY_TYPE, _VALUE_TYPE))
    element_bytes = sum(_by_prefix(KV_ELEMENT_BYTES, each) or (4 if is_float32 else 2) for each in types) / 2
    fraction = _decimal(_FRACTION, arguments)
    return Wishes(
        gpus_milli=gpus_milli,
        context=context,
        element_bytes=element_bytes,
        sequences=sequences,
        batch_tokens=_number(_BATCH, arguments) or None,
        fraction=fraction if fraction and fraction <= 1 else None,
        cache_bytes=_number(_CACHE_SIZE, arguments) or None,
        weight_bits=_by_prefix(_QUANTIZED_BITS, value_of(_QUANTIZATION, arguments)) or (32 if is_float32 else 16),
        offload=_offload(arguments),
        keeps_whole_windows=bool(_given(_WHOLE_WINDOWS, arguments)),
        savings=_savings(arguments),
    )


def sets_context(arguments: Sequence[str], engine: Engine) -> bool:
    return value_of((*CONTEXT_OPTIONS, engine.context_option), arguments) is not None


def with_context_option_of(engine: Engine, arguments: Sequence[str]) -> list[str]:
    """Respell another built-in engine's option for the context. A user cannot know which engine will be chosen."""
    own = _TOTAL_CONTEXT if engine.has_slots else (engine.context_option,)

    def respelled(word: str) -> str:
        option, equals, value = word.partition("=")
        if option.replace("_", "-") in own or option.replace("_", "-") not in CONTEXT_OPTIONS:
            return word
        return engine.context_option + equals + value

    return [respelled(each) for each in arguments]


def divides_prompts_with(arguments: Sequence[str]) -> bool:
    return not _given(_UNDIVIDED_PROMPTS, arguments)


def _context_and_sequences(arguments: Sequence[str], engine: Engine | None) -> tuple[int | None, int | None]:
    context = _number((*CONTEXT_OPTIONS, engine.context_option if engine else "-c"), arguments) or None
    sequences = _number((*_SLOTS, *_SEQUENCES), arguments) or None
    if _given(_UNIFIED, arguments):
        return context, 1  # only one request at a time is sure of its context
    if _given(_TOTAL_CONTEXT, arguments) and (engine is None or engine.has_slots):
        slots = sequences or 1  # one request gets all that the user has named
        return context and max(1, context // slots), slots
    return context, sequences


def _offload(arguments: Sequence[str]) -> Offload | None:
    if not _given(_OFFLOADS, arguments):
        return None
    return Offload(
        gpu_layers=_number(_GPU_LAYERS, arguments),
        expert_layers=_ALL_LAYERS if _given(_ALL_EXPERTS, arguments) else _number(_SOME_EXPERTS, arguments) or 0,
        bytes_per_gpu=int((_decimal(_OFFLOAD_GIB, arguments) or 0) * _UNITS["G"]),
    )


def _savings(arguments: Sequence[str]) -> tuple[str, ...]:
    return _given((*_QUANTIZATION, *_OTHER_SAVINGS, *_OFFLOADS), arguments)


def value_of(options: Sequence[str], arguments: Sequence[str]) -> str | None:
    """Return the last value of any of these options."""
    words = _words(arguments)
    found = [after for word, after in pairwise(words) if word.replace("_", "-") in options]
    return found[-1] if found else None


def _given(options: Sequence[str], arguments: Sequence[str]) -> tuple[str, ...]:
    words = {word.replace("_", "-") for word in _words(arguments)}
    return tuple(each for each in options if each in words)


def _words(arguments: Sequence[str]) -> list[str]:
    return [word for each in arguments for word in (each.split("=", 1) if each.startswith("-") else [each])]


def _number(options: Sequence[str], arguments: Sequence[str]) -> int | None:
    """As vLLM reads it: 1k is 1,000, and 1K is 1,024."""
    found = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)([kmgKMG]?)", value_of(options, arguments) or "")
    return round(float(found[1]) * _UNITS[found[2]]) if found else None


def _decimal(options: Sequence[str], arguments: Sequence[str]) -> float | None:
    found = re.fullmatch(r"[0-9]{0,6}\.?[0-9]{1,9}", value_of(options, arguments) or "")
    return float(found[0]) if found else None


def _by_prefix(table: Mapping[str, float], name: str | None) -> float | None:
    return next((value for prefix, value in table.items() if (name or "").startswith(prefix)), None)
