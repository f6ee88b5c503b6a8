"""Read what the arguments that a user gives an engine say about its memory. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.memory import KV_ELEMENT_BYTES
from gpulayer.core.serving.sizing import Wishes
from gpulayer.model.units import MILLI

_SPLIT_OPTIONS = ("--tensor-parallel-size", "-tp", "--tp-size", "--tp")
CONTEXT_OPTIONS = (*filter(None, (each.context_option for each in BUILT_IN.values())), "-c")
_CACHE_OPTIONS = ("--kv-cache-dtype", "--cache-type-v", "-ctv")


def value_of(options: Sequence[str], arguments: Sequence[str]) -> str | None:
    words = [word for each in arguments for word in (each.split("=", 1) if each.startswith("-") else [each])]
    found = [after for word, after in zip(words, words[1:], strict=False) if word.replace("_", "-") in options]  # noqa: RUF007
    return found[-1] if found else None


def wishes_of(arguments: Sequence[str], gpus_milli: int | None, engine: Engine | None) -> Wishes:
    """Read what the engine's arguments say about memory."""
    split = value_of(_SPLIT_OPTIONS, arguments) or ""
    if gpus_milli is None and re.fullmatch("[1-9][0-9]?", split):
        gpus_milli = int(split) * MILLI
    given = value_of((*CONTEXT_OPTIONS, engine.context_option if engine else "-c"), arguments) or ""
    found = re.fullmatch("([1-9][0-9]{0,8})([kK]?)", given)
    context = int(found[1]) * {"": 1, "k": 1000, "K": 1024}[found[2]] if found else None
    cache = value_of(_CACHE_OPTIONS, arguments) or ""
    return Wishes(gpus_milli, context, KV_ELEMENT_BYTES.get(cache) or KV_ELEMENT_BYTES.get(cache[:3], 2))
