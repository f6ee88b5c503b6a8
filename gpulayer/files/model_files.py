"""Describe a model from its list of files and a few of their bytes, and select the files that an engine needs."""

from __future__ import annotations

import glob
import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from gpulayer.files.gguf_header import HEADER_BYTES_MAX, read_metadata
from gpulayer.files.model_shapes import shape_of_config, shape_of_gguf
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.model_facts import Format, ModelFacts, Task

Read = Callable[[str, int, int], bytes]

_PART = re.compile(r"-\d{5}-of-(\d{5})")
_QUANTIZATION = re.compile(
    r"(?:^|[-_./])((?:UD-)?(?:I?Q\d|TQ\d|MXFP4|B?F16|F32)(?:_[A-Z0-9]+)*)(?=[-./])", re.IGNORECASE
)
_USUAL_QUANTIZATIONS = ("Q4_K_M", "Q4_K_S", "Q4_0", "MXFP4", "Q5_K_M", "Q8_0", "F16", "BF16")
# Configurations, tokenizers and chat templates.
_SMALL = (".json", ".txt", ".model", ".jinja", ".tiktoken")
_WEIGHTS: Mapping[Format, tuple[str, str]] = {
    "safetensors": ("model", ".safetensors"),
    "pytorch": ("pytorch_model", ".bin"),
}
_GGUF_POOLING_OF_RERANKERS = 4
_LFS_POINTER = b"version https://git-lfs"
_LFS_POINTER_BYTES_MAX = 1024


def describe(sizes: Mapping[str, int], read: Read, quantization: str = "", *, is_filtered: bool = False) -> ModelFacts:
    """`read` returns a file's bytes from a start to an end. A `quantization` selects GGUF. Raises InvalidRequest.

    `is_filtered` means that there are further files, which a pattern such as *.json might match.
    """
    files = _Files(sizes, read, is_filtered)
    # macOS writes a file ._NAME beside each file on other systems' disks.
    ggufs = [path for path in sizes if path.lower().endswith(".gguf") and not re.search(r"(?i)mmproj|(^|/)\._", path)]
    if quantization or (ggufs and not files.weights()[1]):
        return files.gguf(ggufs, quantization)
    return files.adapter() if "adapter_config.json" in sizes and "config.json" not in sizes else files.checkpoint()


def _malformed(path: str, problem: object) -> InvalidRequest:
    return InvalidRequest(f"{path!r:.200} is malformed: {problem}", hint="replace the file, or use another revision")


def _incomplete(problem: str) -> InvalidRequest:
    return InvalidRequest(f"its weights are incomplete: {problem}", hint="finish the download or the copy, and retry")


def _require_all_parts(paths: Sequence[str]) -> None:
    if (part := _PART.search(paths[0])) and len(paths) < int(part[1]):
        raise _incomplete(f"{paths[0]!r:.200} is one of {int(part[1])} parts, of which it has {len(paths)}")


class _Files:
    def __init__(self, sizes: Mapping[str, int], read: Read, is_filtered: bool) -> None:
        self._sizes, self._read, self._is_filtered = sizes, read, is_filtered
        self._indexes: dict[str, set[str]] = {}

    def gguf(self, paths: list[str], wanted: str) -> ModelFacts:
        parts: dict[str, list[str]] = {}
        for path in sorted(paths):
            parts.setdefault(_PART.sub("", path), []).append(path)
        named = {(_QUANTIZATION.findall(each) or [each])[-1].upper(): each for each in reversed(parts)}
        usual = (each for each in (*_USUAL_QUANTIZATIONS, *(named if len(named) == 1 else ())) if each in named)
        chosen = wanted.upper() or next(usual, "")
        if (stem := named.get(chosen) or (wanted if wanted in parts else None)) is None:
            hint = (
                f"name one after a colon: {', '.join(sorted(named)):.400}"
                if named
                else "remove the colon and what follows"
            )
            raise InvalidRequest(f"it has no GGUF file for {wanted or 'a usual quantization':.80}", hint=hint)
        _require_all_parts(parts[stem])
        self._refuse_pointers(parts[stem])
        main = parts[stem][0]
        try:
            metadata = read_metadata(partial(self._read, main), self._sizes[main])
        except ValueError as error:
            raise _malformed(main, f"its header is unusable: {error}") from None
        architecture = str(metadata.get("general.architecture", ""))[:100]
        pooling = metadata.get(f"{architecture}.pooling_type")
        is_ranker = pooling == _GGUF_POOLING_OF_RERANKERS or f"{architecture}.classifier.output_labels" in metadata
        is_encoder = bool(pooling) or metadata.get(f"{architecture}.attention.causal") is False
        return ModelFacts(
            format="gguf",
            task="rerank"
            if is_ranker or (is_encoder and "rerank" in main.lower())
            else "embedding"
            if is_encoder
            else "chat",
            architecture=architecture,
            shape=shape_of_gguf(metadata),
            quantization=chosen if len(chosen) < 20 else "",
            weight_bytes=sum(self._sizes[each] for each in parts[stem]),
            patterns=self._patterns(parts[stem]),
            main_file=main,
            adapter_of="" if metadata.get("general.type") == "adapter" else None,
        )

    def adapter(self) -> ModelFacts:
        config, (format, weights) = self._document("adapter_config.json"), self.weights("adapter_model")
        rank = config.get("r")
        if not weights or not isinstance(rank, int) or not 0 < rank < 2**16:
            raise InvalidRequest(
                "it is not a LoRA adapter with weights and a rank", hint="merge it into its base model"
            )
        return ModelFacts(
            format=format,
            weight_bytes=sum(self._sizes[each] for each in weights),
            patterns=self._patterns(["adapter_config.json", *weights]),
            adapter_of=str(config.get("base_model_name_or_path") or "")[:200],
            adapter_rank=rank,
        )

    def checkpoint(self) -> ModelFacts:
        config, (format, weights) = self._document("config.json"), self.weights()
        if not config or not weights:
            hint = "name a model with config.json and weights, or a GGUF file; for other files, use submit --weights"
            raise InvalidRequest(f"it has no {'weights' if config else 'config.json'}", hint=hint)
        self._require_complete(format, weights)
        self._refuse_pointers(weights)
        # Each header costs two requests to a hub. A part that was cut off is likely the smallest before the last.
        smallest = min(weights[:-1] or weights, key=self._sizes.__getitem__)
        for path in sorted({weights[0], smallest, weights[-1]}) if format == "safetensors" else ():
            self._check_safetensors(path)
        # sentence-transformers keeps its pooling and projection in directories.
        modules = self._document("modules.json", list)
        directories = tuple(f"{each.get('path')}/" for each in modules if isinstance(each, dict) and each.get("path"))
        small = [path for path in self._sizes if "/" not in path and path.endswith(_SMALL)]
        nested = [
            path
            for path in self._sizes
            if path.startswith(directories) and path.endswith((*_SMALL, _WEIGHTS[format][1]))
        ]
        names, quantization = config.get("architectures"), config.get("quantization_config")
        architecture = str(names[0] if isinstance(names, list) and names else config.get("model_type", ""))[:100]
        return ModelFacts(
            format=format,
            task=self._task(architecture, has_modules=bool(modules)),
            architecture=architecture,
            shape=shape_of_config(config),
            quantization=str(quantization.get("quant_method", ""))[:40] if isinstance(quantization, dict) else "",
            weight_bytes=sum(self._sizes[each] for each in weights),
            patterns=self._patterns([*small, *nested, *weights]),
            has_code="auto_map" in config,
        )

    def weights(self, stem: str = "") -> tuple[Format, list[str]]:
        """Return one copy of the weights, in the safest format."""
        for format, (usual, suffix) in _WEIGHTS.items():
            found = sorted(path for path in self._sizes if "/" not in path and path.endswith(suffix))
            if main := [path for path in found if path.startswith(stem or usual)]:
                # A repository may have variants, such as model.fp16.safetensors, or the same weights in other parts.
                whole = f"{stem or usual}{suffix}"
                listed = () if whole in main else self._listed(whole)
                return format, [whole] if whole in main else [path for path in found if path in listed] or main
            if found and format == "safetensors" and not stem:
                return format, found
        return "safetensors", []

    def _listed(self, whole: str) -> set[str]:
        """Return the parts that the index of a file names."""
        if whole not in self._indexes:
            index = self._document(f"{whole}.index.json").get("weight_map")
            self._indexes[whole] = set(map(str, index.values())) if isinstance(index, dict) else set()
        return self._indexes[whole]

    def _require_complete(self, format: Format, weights: Sequence[str]) -> None:
        if (whole := "".join(_WEIGHTS[format])) in weights:
            return
        # Converted models may still have the index of their source.
        if (listed := self._listed(whole)).isdisjoint(weights):
            _require_all_parts(weights)
        elif missing := sorted(listed - self._sizes.keys()):
            raise _incomplete(f"it lacks {len(missing)} of {len(listed)} parts, such as {missing[0]!r:.200}")

    def _refuse_pointers(self, paths: Sequence[str]) -> None:
        path = min(paths, key=self._sizes.__getitem__)
        size = self._sizes[path]
        if 0 < size <= _LFS_POINTER_BYTES_MAX and self._read(path, 0, size).startswith(_LFS_POINTER):
            hint = "run git lfs pull in its directory, or use the model's name on the hub"
            raise InvalidRequest(f"{path!r:.200} is a Git LFS pointer, not the weights", hint=hint)

    def _task(self, architecture: str, *, has_modules: bool) -> Task:
        if architecture.endswith("ForSequenceClassification"):
            return "rerank"
        if self._document("config_sentence_transformers.json").get("model_type") == "CrossEncoder":
            return "rerank"
        if has_modules or (
            architecture.endswith(("Model", "ForMaskedLM")) and not re.search("LMHead|Chat|GLM", architecture)
        ):
            return "embedding"
        is_chat = self._sizes.keys() & {"chat_template.jinja", "chat_template.json"}
        return "chat" if is_chat or self._document("tokenizer_config.json").get("chat_template") else "completion"

    def _document(self, path: str, kind: type = dict) -> Any:
        size = self._sizes.get(path)
        return kind() if size is None else self._json(path, 0, size, kind)

    def _json(self, path: str, start: int, end: int, kind: type = dict) -> Any:
        if end - start > HEADER_BYTES_MAX:
            raise _malformed(path, f"it declares {end - start} bytes of JSON, and the limit is {HEADER_BYTES_MAX}")
        content = self._read(path, start, end) if start < end <= self._sizes[path] else b""
        try:
            found = json.loads(content)
        except (ValueError, RecursionError) as error:
            raise _malformed(path, f"its JSON is invalid: {error}") from None
        if not isinstance(found, kind):
            raise _malformed(path, f"its JSON is not {'an object' if kind is dict else 'an array'}")
        return found

    def _check_safetensors(self, path: str) -> None:
        size = self._sizes[path]
        start = 8 + int.from_bytes(self._read(path, 0, 8), "little") if size >= 8 else 8
        if size < start <= HEADER_BYTES_MAX:
            raise _malformed(path, f"it ends inside its header, after {size} bytes")
        for name, tensor in self._json(path, 8, start).items():
            match tensor:
                case {"data_offsets": [int(first), int(last)]} if 0 <= first <= last <= size - start:
                    pass
                case _ if name != "__metadata__":
                    raise _malformed(path, f"the tensor {name!r:.80} is not inside the file")

    def _patterns(self, paths: Collection[str]) -> tuple[str, ...]:
        """Return few patterns that select these files, and no other."""
        others = self._sizes.keys() - set(paths)
        taken = {path.rpartition(".")[2] for path in others}
        parted = {_PART.sub("-*", path) for path in others}

        def pattern(path: str) -> str:
            suffix, escaped = path.rpartition(".")[2], re.sub(",|^!", "?", glob.escape(path))
            if not self._is_filtered and suffix not in taken and suffix.isalnum() and "." in path:
                return f"*.{suffix}"
            if self._is_filtered or _PART.sub("-*", path) in parted:
                return re.sub(r"-\d{5}-of-", "-?????-of-", escaped)
            return re.sub(r"\d{3,6}-of-\d{3,6}", "*-of-*", escaped)

        return tuple(sorted(set(map(pattern, paths))))
