"""Name the lines of a Modelfile that a model loses when its GGUF file is served from Ollama's store. Blocks.

The store has each layer of a model in `blobs/sha256-HEX`, and lists a model's layers in
`manifests/HOST/NAMESPACE/NAME/TAG`. Several models may share one GGUF file. The result is only a note, so whatever
cannot be read is skipped.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

_MANIFESTS_MAX = 2000
_FILE_BYTES_MAX = 2**16
_MODELS_SHOWN_MAX = 3
_PARAMETERS_SHOWN_MAX = 12
_BLOB = re.compile(r"sha256-[0-9a-f]{64}")
_PLAIN_NAME = re.compile(r"[\w.:/-]{1,200}")
_LAYER_PREFIX = "application/vnd.ollama.image."
_LINES: Mapping[str, str] = {
    "system": "SYSTEM",
    "params": "PARAMETER",
    "template": "TEMPLATE",
    "messages": "MESSAGE",
    "adapter": "ADAPTER",
}


class _Layer(Struct, rename="camel"):
    media_type: str
    digest: str

    @property
    def kind(self) -> str:
        return self.media_type.removeprefix(_LAYER_PREFIX)

    @property
    def blob(self) -> str:
        return self.digest.replace(":", "-")


class _Manifest(Struct):
    layers: list[_Layer]


def note_on_modelfile(path: str) -> str:
    """Return the note for a model's file. It is empty unless the file is in Ollama's store, and something is lost."""
    blob = Path(path).resolve()
    if not _BLOB.fullmatch(blob.name):
        return ""
    models: list[str] = []
    with suppress(OSError):
        models += _models_with_lines(blob)
    if not models:
        return ""
    shown = ", ".join(models[:_MODELS_SHOWN_MAX])
    if len(models) > _MODELS_SHOWN_MAX:
        shown += f" and {len(models) - _MODELS_SHOWN_MAX} more"
    return (
        f"only the GGUF file is served, so the Modelfile's other lines are dropped: {shown}. Send a system prompt with "
        "each request, and give parameters to llama.cpp, as in -- --temp 0.2"
    )


def _models_with_lines(blob: Path) -> Iterator[str]:
    """Yield a text such as `pirate:latest (SYSTEM)` for each model that has this file and further lines."""
    manifests = islice(blob.parent.parent.glob("manifests/*/*/*/*"), _MANIFESTS_MAX)
    # The user's own model is usually newer than the one on which it builds.
    for path in sorted(manifests, key=lambda each: each.lstat().st_mtime, reverse=True):
        manifest = _read(path, _Manifest)
        name = f"{path.parent.name}:{path.name}"
        if manifest is None or not _PLAIN_NAME.fullmatch(name):
            continue
        if not any(layer.blob == blob.name for layer in manifest.layers):
            continue
        layers = {layer.kind: layer for layer in manifest.layers}
        lines = [_line_of(layers[kind], blob.parent) for kind in _LINES if kind in layers]
        if lines:
            yield f"{name} ({', '.join(lines)})"


def _line_of(layer: _Layer, blobs: Path) -> str:
    if layer.kind != "params" or not _BLOB.fullmatch(layer.blob):
        return _LINES[layer.kind]
    parameters = _read(blobs / layer.blob, dict[str, Any]) or {}
    names = islice(filter(_PLAIN_NAME.fullmatch, parameters), _PARAMETERS_SHOWN_MAX)
    return " ".join([_LINES[layer.kind], *names])


def _read[T](path: Path, kind: type[T]) -> T | None:
    with suppress(OSError, ValueError, msgspec.DecodeError, RecursionError):
        if path.is_file() and path.stat().st_size <= _FILE_BYTES_MAX:
            return msgspec.json.decode(path.read_bytes(), type=kind)
    return None
