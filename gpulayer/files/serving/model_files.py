"""Describe a model from its list of files and a few of their bytes, and select the files that an engine needs."""

import glob
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gpulayer.files.serving import model_traits
from gpulayer.files.serving.gguf_choice import PART, choose_model, choose_projector, gguf_files, is_projector
from gpulayer.files.serving.gguf_header import HEADER_BYTES_MAX, MAGIC, read_metadata
from gpulayer.files.serving.model_shapes import shape_of_config, shape_of_gguf
from gpulayer.files.text import decode_text, parse_json
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.model_facts import (
    CODE_REPOSITORIES_MAX,
    TEMPLATE_CHARS_MAX,
    Format,
    ModelFacts,
    TemplateFile,
)

Read = Callable[[str, int, int], bytes]

# Configurations, tokenizers and chat templates.
_SMALL = (".json", ".txt", ".model", ".jinja", ".tiktoken")
_WEIGHTS: Mapping[Format, tuple[str, str]] = {
    "safetensors": ("model", ".safetensors"),
    "pytorch": ("pytorch_model", ".bin"),
}
_MISTRAL_TOKENIZER = re.compile(r"tekken\.json|tokenizer\.model\.v\w+")
_OLLAMA_BLOB = re.compile(r"(^|/)sha256-[0-9a-f]{64}$")
_LFS_POINTER = b"version https://git-lfs"
_LFS_POINTER_BYTES_MAX = 1024
_ADDED_TOKEN = re.compile(r'"id":\s*(\d+),\s*"content":\s*"([^"]*)"')
_ADDED_TOKENS_BYTES_MAX = 2**18


def describe(sizes: Mapping[str, int], read: Read, quantization: str = "", *, is_filtered: bool = False) -> ModelFacts:
    """`read` returns a file's bytes from a start to an end. A `quantization` selects GGUF. Raises InvalidRequest.

    `is_filtered` means that there are further files, which a pattern such as *.json might match.
    """
    files = _Files(sizes, read, is_filtered)
    has_gguf = not all(map(is_projector, gguf_files(sizes)))
    if quantization or (has_gguf and not files.weights()[1]):
        return files.gguf(*choose_model(sizes, quantization))
    if not gguf_files(sizes) and files.is_one_gguf_file():
        return files.gguf(list(sizes), "")
    if any(map(_OLLAMA_BLOB.search, sizes)) and not files.weights()[1]:
        hint = "name the file that `ollama show --modelfile NAME` prints after FROM"
        raise InvalidRequest("it is part of Ollama's store, but not a model's GGUF file", hint=hint)
    if files.is_adapter():
        return files.adapter()
    if "model_index.json" in sizes:
        hint = "run your own server for it with gpulayer submit --weights"
        raise InvalidRequest("it is a diffusion pipeline, which no built-in engine serves", hint=hint)
    return files.mistral_checkpoint() if files.needs_mistral_format() else files.checkpoint()


def _malformed(path: str, problem: object) -> InvalidRequest:
    return InvalidRequest(f"{path!r:.200} is malformed: {problem}", hint="replace the file, or use another revision")


def _incomplete(problem: str) -> InvalidRequest:
    return InvalidRequest(f"its weights are incomplete: {problem}", hint="finish the download or the copy, and retry")


def _require_all_parts(paths: Sequence[str]) -> None:
    if (part := PART.search(paths[0])) and len(paths) < int(part[1]):
        raise _incomplete(f"{paths[0]!r:.200} is one of {int(part[1])} parts, of which it has {len(paths)}")


def _shortened(template: str) -> str:
    """Keep the start, which describes the tools, and the end, which opens the reply."""
    half = TEMPLATE_CHARS_MAX // 2
    # JSON can hold half of a surrogate pair, and our messages cannot.
    text = template.encode(errors="replace").decode()
    return text if len(text) <= TEMPLATE_CHARS_MAX else text[:half] + text[-half:]


class _Files:
    def __init__(self, sizes: Mapping[str, int], read: Read, is_filtered: bool) -> None:
        self._sizes = sizes
        self._read = read
        self._is_filtered = is_filtered
        self._indexes: dict[str, set[str]] = {}
        self._tensors: set[str] = set()

    def is_one_gguf_file(self) -> bool:
        """Recognize a file by its content, because Ollama names its files by their checksums."""
        if len(self._sizes) != 1:
            return False
        ((path, size),) = self._sizes.items()
        return size >= len(MAGIC) and self._read(path, 0, len(MAGIC)) == MAGIC

    def gguf(self, parts: Sequence[str], quantization: str) -> ModelFacts:
        _require_all_parts(parts)
        self._refuse_pointers(parts)
        metadata = self._metadata(parts[0])
        task, traits = model_traits.gguf_task(metadata, parts[0])
        projector = choose_projector(self._sizes, parts[0]) if task == "chat" else ""
        selected = [*parts, projector] if projector else parts
        return ModelFacts(
            format="gguf",
            task=task,
            architecture=str(metadata.get("general.architecture", ""))[:100],
            traits=traits,
            shape=shape_of_gguf(metadata),
            quantization=quantization[:40],
            weight_bytes=sum(self._sizes[each] for each in selected),
            patterns=self._patterns(selected),
            main_file=parts[0],
            projector_file=projector,
            has_vision=bool(projector) and self._encodes_images(projector),
            adapter_of="" if metadata.get("general.type") == "adapter" else None,
        )

    def _metadata(self, path: str) -> dict[str, Any]:
        try:
            return read_metadata(partial(self._read, path), self._sizes[path])
        except ValueError as error:
            raise _malformed(path, f"its header is unusable: {error}") from None

    def _encodes_images(self, projector: str) -> bool:
        self._refuse_pointers([projector])
        metadata = self._metadata(projector)
        return bool(metadata.get("clip.has_vision_encoder", not metadata.get("clip.has_audio_encoder")))

    def is_adapter(self) -> bool:
        """Some trainers save the base model's config.json beside an adapter."""
        if "adapter_config.json" not in self._sizes:
            return False
        return "config.json" not in self._sizes or all(path.startswith("adapter_model") for path in self.weights()[1])

    def adapter(self) -> ModelFacts:
        config = self._document("adapter_config.json")
        (format, weights) = self.weights("adapter_model")
        rank = config.get("r")
        if not weights or not isinstance(rank, int) or not 0 < rank < 2**16:
            raise InvalidRequest(
                "it is not a LoRA adapter with weights and a rank", hint="merge it into its base model"
            )
        self._check_weights(format, weights)
        # Single modules may have a higher rank.
        by_module = config.get("rank_pattern")
        ranks = by_module.values() if isinstance(by_module, dict) else ()
        facts = ModelFacts(
            format=format,
            traits=model_traits.adapter_traits(config),
            weight_bytes=sum(self._sizes[each] for each in weights),
            patterns=self._patterns(["adapter_config.json", *weights]),
            adapter_of=str(config.get("base_model_name_or_path") or "")[:200],
            adapter_rank=max([rank, *(each for each in ranks if isinstance(each, int) and each < 2**16)]),
        )
        # The base model's tokenizer is the one that runs, so a broken one here is no reason to refuse the adapter.
        with suppress(InvalidRequest):
            if (file := self._template_file()) is not None:
                template = self._template() or model_traits.template_of(self._document(file))
                patterns = self._patterns(["adapter_config.json", file, *weights])
                return replace(facts, template=_shortened(template), template_file=file, patterns=patterns)
        return facts

    def _template_file(self) -> TemplateFile | None:
        if self._sizes.get("chat_template.jinja"):
            return "chat_template.jinja"
        documents: tuple[TemplateFile, ...] = ("chat_template.json", "tokenizer_config.json")
        return next((path for path in documents if model_traits.has_default_template(self._document(path))), None)

    def checkpoint(self) -> ModelFacts:
        config = self._document("config.json")
        (format, weights) = self.weights()
        if not config or not weights:
            hint = "name a model with config.json and weights, or a GGUF file; for other files, use submit --weights"
            raise InvalidRequest(f"it has no {'weights' if config else 'config.json'}", hint=hint)
        self._check_weights(format, weights)
        tokenizer = self._document("tokenizer_config.json")
        documents = model_traits.Documents(
            paths=self._sizes.keys(),
            config=config,
            tokenizer=tokenizer,
            modules=self._document("modules.json", list),
            encoder=self._document("config_sentence_transformers.json"),
            template=self._template() or model_traits.template_of(tokenizer),
            tensors=self._tensors,
        )
        if len(repositories := model_traits.code_repositories(documents)) > CODE_REPOSITORIES_MAX:
            problem = f"it loads code from {len(repositories)} other repositories; the limit is {CODE_REPOSITORIES_MAX}"
            raise InvalidRequest(problem, hint="copy the code into the model's directory, and change its auto_map")
        quantization, number_format = model_traits.quantization_of(config, self._document("hf_quant_config.json"))
        task = model_traits.task_of(documents)
        return ModelFacts(
            format=format,
            task=task,
            architecture=documents.architecture,
            model_type=documents.model_type,
            traits=model_traits.traits_of(documents),
            template=_shortened(documents.template),
            shape=shape_of_config(config),
            quantization=quantization,
            number_format=number_format,
            weight_bytes=sum(self._sizes[each] for each in weights),
            patterns=self._patterns([*self._small_files(), *self._nested_files(documents.modules, format), *weights]),
            has_vision=model_traits.has_vision(config),
            has_code=any(model_traits.own_classes(documents)),
            code_repositories=repositories,
            declared_tokens=self._declared_tokens(tokenizer) if task == "embedding" else UNSET,
            end_tokens=self._differing_end_tokens(tokenizer, documents.template) if task == "chat" else UNSET,
        )

    def _differing_end_tokens(self, tokenizer: Mapping[str, Any], template: str) -> tuple[str, str] | UnsetType:
        """A fine-tune may end its turns with a new token, and still have its base model's generation_config.json."""
        with suppress(InvalidRequest, LookupError, TypeError, AttributeError):  # they are only for a note
            own = tokenizer["eos_token"]
            own = own if isinstance(own, str) else own["content"]
            ids = self._document("generation_config.json")["eos_token_id"]
            ids = [ids] if isinstance(ids, int) else ids
            texts = self._added_tokens(tokenizer)
            stops = [texts.get(str(id), f"id {id}") for id in ids]
            ends_turns = own in template or "eos_token" in template
            if ends_turns and own in texts.values() and not any(each == own or each in template for each in stops):
                return ascii(own)[:100], ascii(stops[0])[:100]
        return UNSET

    def _added_tokens(self, tokenizer: Mapping[str, Any]) -> dict[str, str]:
        """Return the special tokens by id. transformers 5 lists them only at the start of the large tokenizer.json."""
        if listed := tokenizer.get("added_tokens_decoder"):
            return {id: token["content"] for id, token in listed.items()}
        start = self._read("tokenizer.json", 0, min(self._sizes["tokenizer.json"], _ADDED_TOKENS_BYTES_MAX))
        return dict(_ADDED_TOKEN.findall(start.decode(errors="replace")))

    def _declared_tokens(self, tokenizer: Mapping[str, Any]) -> int | UnsetType:
        """Without a limit of its own, sentence-transformers takes the tokenizer's."""
        own = None
        with suppress(InvalidRequest):  # the limit is only for a note
            own = self._document("sentence_bert_config.json").get("max_seq_length")
        limit = own or tokenizer.get("model_max_length")
        # A tokenizer without a limit has 10**30.
        return limit if type(limit) is int and 0 < limit < 2**31 else UNSET

    def needs_mistral_format(self) -> bool:
        """Mistral publishes its own format beside that of transformers, which often has no tokenizer."""
        paths = self._sizes.keys()
        has_own_weights = bool(self.weights("consolidated")[1])
        if not ("params.json" in paths and has_own_weights and any(map(_MISTRAL_TOKENIZER.fullmatch, paths))):
            return False
        has_usual_weights = bool(self.weights("model")[1])
        return not (has_usual_weights and {"config.json", "tokenizer.json"} <= paths)

    def mistral_checkpoint(self) -> ModelFacts:
        """vLLM takes Mistral's tokenizer, configuration and weights if it finds consolidated*.safetensors."""
        format, weights = self.weights("consolidated")
        self._check_weights(format, weights)
        config = model_traits.mistral_config(self._document("params.json"))
        return ModelFacts(
            format=format,
            # The tokenizer writes the prompt itself.
            task="chat",
            architecture=config["architectures"][0],
            traits=("mistral-format",),
            template=_shortened(self._template()),
            shape=shape_of_config(self._document("config.json")) or shape_of_config(config),
            quantization=model_traits.quantization_of(config, {})[0],
            weight_bytes=sum(self._sizes[each] for each in weights),
            patterns=self._patterns(
                [*self._small_files(), *filter(_MISTRAL_TOKENIZER.fullmatch, self._sizes), *weights]
            ),
            has_vision=model_traits.has_vision(config),
        )

    def _small_files(self) -> list[str]:
        # An earlier run may have left an adapter's configuration. transformers would then look for its weights.
        stale = () if self.weights("adapter_model")[1] else ("adapter_config.json",)
        return [path for path in self._sizes if "/" not in path and path.endswith(_SMALL) and path not in stale]

    def _nested_files(self, modules: Sequence[Any], format: Format) -> list[str]:
        # sentence-transformers keeps its pooling and projection in directories.
        named = [each["path"] for each in modules if isinstance(each, dict) and each.get("path")]
        directories = tuple(f"{each}/" for each in (*named, "additional_chat_templates"))
        suffixes = (*_SMALL, _WEIGHTS[format][1])
        return [path for path in self._sizes if path.startswith(directories) and path.endswith(suffixes)]

    def _template(self) -> str:
        """Return the chat templates that have files of their own. They override the tokenizer's configuration."""
        paths = ("additional_chat_templates/tool_use.jinja", "chat_template.jinja")
        ends = {path: min(self._sizes[path], HEADER_BYTES_MAX) for path in paths if self._sizes.get(path)}
        text = "".join(decode_text(self._read(path, 0, end), path) for path, end in ends.items())
        return text or model_traits.template_of(self._document("chat_template.json"))

    def _check_weights(self, format: Format, weights: Sequence[str]) -> None:
        self._require_complete(format, weights)
        self._refuse_pointers(weights)
        # Each header costs two requests to a hub. A part that was cut off is likely the smallest before the last.
        smallest = min(weights[:-1] or weights, key=self._sizes.__getitem__)
        for path in sorted({weights[0], smallest, weights[-1]}) if format == "safetensors" else ():
            self._check_safetensors(path)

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

    def _document(self, path: str, kind: type = dict) -> Any:
        size = self._sizes.get(path)
        return kind() if size is None else self._json(path, 0, size, kind)

    def _json(self, path: str, start: int, end: int, kind: type = dict) -> Any:
        if end - start > HEADER_BYTES_MAX:
            raise _malformed(path, f"it declares {end - start} bytes of JSON, and the limit is {HEADER_BYTES_MAX}")
        content = self._read(path, start, end) if start < end <= self._sizes[path] else b""
        try:
            found = parse_json(content)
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
        header = self._json(path, 8, start)
        header.pop("__metadata__", None)
        for name, tensor in header.items():
            self._tensors.add(name)
            match tensor:
                case {"data_offsets": [int(first), int(last)]} if 0 <= first <= last <= size - start:
                    pass
                case _:
                    raise _malformed(path, f"the tensor {name!r:.80} is not inside the file")

    def _patterns(self, paths: Collection[str]) -> tuple[str, ...]:
        """Return few patterns that select these files, and no other."""
        others = self._sizes.keys() - set(paths)
        taken = {path.rpartition(".")[2] for path in others}
        parted = {PART.sub("-*", path) for path in others}

        def pattern(path: str) -> str:
            suffix = path.rpartition(".")[2]
            escaped = re.sub(",|^!", "?", glob.escape(path))
            if not self._is_filtered and suffix not in taken and suffix.isalnum() and "." in path:
                return f"*.{suffix}"
            if self._is_filtered or PART.sub("-*", path) in parted:
                return re.sub(r"-\d{5}-of-", "-?????-of-", escaped)
            return re.sub(r"\d{3,6}-of-\d{3,6}", "*-of-*", escaped)

        return tuple(sorted(set(map(pattern, paths))))
