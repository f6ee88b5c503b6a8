"""Choose a model's files among the GGUF files of a repository, by their names and sizes. Pure."""

import re
from collections.abc import Mapping
from itertools import takewhile
from operator import eq
from typing import NamedTuple

from gpulayer.model.errors import InvalidRequest

PART = re.compile(r"-\d{5}-of-(\d{5})")
_QUANTIZATION = re.compile(
    r"(?:^|[-_./])((?:UD-)?(?:I?Q\d|TQ\d|MXFP4|NVFP4|B?F16|F32)(?:_[A-Z0-9]+){0,16})(?=[-./])", re.IGNORECASE
)
_USUAL_QUANTIZATIONS = ("Q4_K_M", "Q4_K_S", "Q4_0", "MXFP4", "Q5_K_M", "Q8_0", "F16", "BF16")
# Quantization harms an image encoder more than it saves, and not every GPU computes in BF16.
_PROJECTOR_PRECISIONS = ("F16", "BF16", "Q8_0", "F32")
# Draft models for speculative decoding, and importance matrices. Whole models have these words in their names too.
_COMPANION = re.compile(r"(?:^|[-_./])(?:mtp|draft|dflash|dspark|eagle3?|imatrix)(?=[-_./])", re.IGNORECASE)
# Between the largest and the smallest quantization of a model.
_SIZE_RATIO_MAX = 12


class GgufChoice(NamedTuple):
    parts: list[str]
    quantization: str


def gguf_files(sizes: Mapping[str, int]) -> list[str]:
    # macOS writes a file ._NAME beside each file on other systems' disks.
    return sorted(path for path in sizes if path.lower().endswith(".gguf") and not re.search(r"(^|/)\._", path))


def is_projector(path: str) -> bool:
    return "mmproj" in path.lower()


def choose_model(sizes: Mapping[str, int], wanted: str) -> GgufChoice:
    """`wanted` is a quantization, a file's path, or empty for a usual quantization. Raises InvalidRequest."""
    models = _models_in(sizes)
    if (path := PART.sub("", wanted)) in models:
        return GgufChoice(models[path], quantization_of(path))

    candidates: dict[str, list[str]] = {}
    for each in _without_companions({path: sum(sizes[part] for part in parts) for path, parts in models.items()}):
        candidates.setdefault(quantization_of(each) or each.upper(), []).append(each)
    defaults = (*_USUAL_QUANTIZATIONS, *(candidates if len(candidates) == 1 else ()))
    chosen = wanted.upper() or next((each for each in defaults if each in candidates), "")
    if chosen not in candidates:
        names = ", ".join(sorted(candidates))
        hint = f"name one after a colon: {names:.400}" if names else "remove the colon and what follows"
        raise InvalidRequest(f"it has no GGUF file for {wanted or 'a usual quantization':.80}", hint=hint)

    least = min(map(_remoteness, candidates[chosen]))
    best = [each for each in candidates[chosen] if _remoteness(each) == least]
    if len(best) > 1:
        hint = f"name a file after a colon: {', '.join(best):.400}"
        raise InvalidRequest(f"it has {len(best)} models in {chosen:.80}", hint=hint)
    return GgufChoice(models[best[0]], quantization_of(best[0]))


def choose_projector(sizes: Mapping[str, int], model: str) -> str:
    """Return the mmproj file that belongs to a model's file, or an empty string."""

    def rank(path: str) -> tuple[int, bool, int]:
        precision = quantization_of(path)
        order = _PROJECTOR_PRECISIONS.index(precision) if precision in _PROJECTOR_PRECISIONS else 4
        is_elsewhere = path.rpartition("/")[0] != model.rpartition("/")[0]
        common_letters = sum(takewhile(bool, map(eq, _title(path), _title(model), strict=False)))
        return -common_letters, is_elsewhere, order

    return min(filter(is_projector, gguf_files(sizes)), key=rank, default="")


def _models_in(sizes: Mapping[str, int]) -> dict[str, list[str]]:
    """Return each model's parts, by its path without the part's number."""
    models: dict[str, list[str]] = {}
    for path in gguf_files(sizes):
        if not is_projector(path):
            models.setdefault(PART.sub("", path), []).append(path)
    # Some repositories have a model both in one file and in parts.
    return {path: [path] if path in parts else parts for path, parts in models.items()}


def _without_companions(sizes: Mapping[str, int]) -> list[str]:
    """A file with a companion's name is a model if it is larger than another model, or else close to the largest."""
    models = [size for path, size in sizes.items() if not _COMPANION.search(path)]
    companion_bytes_max = min(models, default=max(sizes.values(), default=0) // _SIZE_RATIO_MAX)
    return [path for path, size in sizes.items() if not _COMPANION.search(path) or size > companion_bytes_max]


def _remoteness(path: str) -> tuple[int, int]:
    """Order the files of one quantization, so that the repository's main model is first."""
    return len(_COMPANION.findall(path)), path.count("/")


def quantization_of(path: str) -> str:
    found: list[str] = _QUANTIZATION.findall(path)
    return found[-1].upper() if found else ""


def _title(path: str) -> str:
    """Return what a model's file and its projector's have in common."""
    name = _QUANTIZATION.sub("", path.rpartition("/")[2]).lower()
    return re.sub(r"mmproj|\.gguf$|[-_.]", "", name)
