"""Read the name of a model on the hub, in the forms that people type and paste. Pure.

ORG/NAME[@REVISION][:QUANTIZATION]     also after hf://, or after hf.co/ as Ollama spells it
https://huggingface.co/ORG/NAME[/…]    the address of the model's page, of a revision, or of a GGUF file
NAME[:TAG][@REVISION]                  a name in Ollama's library
"""

import re
from typing import NamedTuple

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving import ollama_names
from gpulayer.model.trees.weights import Reference, parse_reference

_HUB_HOSTS = ("huggingface.co", "www.huggingface.co", "hf.co")
_OLLAMA_HOSTS = ("ollama.com", "www.ollama.com", "registry.ollama.ai")
# The hub's pages whose address does not begin with a model's name.
_OTHER_PAGES = ("datasets", "spaces", "collections", "papers", "docs", "blog")


class ModelName(NamedTuple):
    repository: str
    revision: str = ""
    quantization: str = ""
    """Such as Q4_K_M, or the path of a GGUF file."""
    patterns: tuple[str, ...] = ()
    alias: str = ""
    """The name in Ollama's library by which it was given. Requests use it too."""

    def __str__(self) -> str:
        if self.alias:
            return self.alias + (self.revision and f"@{self.revision}")
        return str(self.reference).removeprefix("hf://") + (self.quantization and f":{self.quantization}")

    @property
    def reference(self) -> Reference:
        return Reference("hf", self.repository, self.revision, self.patterns)


def parse_model_name(text: str, field: str = "model") -> ModelName:
    """Raises InvalidRequest, whose hint has the name to type if that is known."""
    given = text.strip()
    address = re.sub("^https?://", "", given)
    host, _, path = address.partition("/")
    if host.lower() in _OLLAMA_HOSTS:
        return _from_ollama(path.removeprefix("library/"), field)
    if host.lower() in _HUB_HOSTS:
        given = _name_in_address(path, field)
    elif address != given:
        name = "/".join(path.partition("?")[0].split("/")[:2]) or "ORG/NAME"
        hint = f"use the model's name on the hub, such as {name:.120}"
        raise InvalidRequest(f"{field}: {host!r:.80} is not the Hugging Face hub", hint=hint, field=field)
    name, _, quantization = given.removeprefix("hf://").partition(":")
    # A few old models on the hub, such as gpt2, have no organization either.
    if "/" not in name and (quantization or ollama_names.is_family(name.partition("@")[0])):
        return _from_ollama(given, field)
    try:
        reference = parse_reference(f"hf://{name}")
    except InvalidRequest:
        hint = "use ORG/NAME[@REVISION][:QUANTIZATION], or the path of a directory or a GGUF file"
        raise InvalidRequest(f"{text!r:.120} is not the name of a model", hint=hint, field=field) from None
    if reference.is_data_set:
        raise InvalidRequest(
            f"{text!r:.120} is a data set, not a model", hint="give it to a job with --weights", field=field
        )
    return ModelName(
        reference.name, reference.revision, "" if quantization == "latest" else quantization, reference.patterns
    )


def served_name(text: str) -> str:
    """Return the name under which `serve` offers the model that `text` means. Any other text is returned as it is."""
    try:
        name = parse_model_name(text)
    except InvalidRequest:
        return text
    is_address = text.startswith(("https://", "http://", "hf://", *(f"{host}/" for host in _HUB_HOSTS)))
    return str(name._replace(revision="", patterns=())) if is_address else text


def _name_in_address(address: str, field: str) -> str:
    """Return ORG/NAME[@REVISION][:QUANTIZATION] for the part of an address that follows the hub's host."""
    path, _, query = address.partition("#")[0].partition("?")
    parts = [_unquoted(each) for each in path.strip("/").split("/")]
    if parts[0] in _OTHER_PAGES or parts == ["models"]:
        hint = "open the model's own page, and use its address or ORG/NAME"
        raise InvalidRequest(f"{field}: {path!r:.120} is not a model's page on the hub", hint=hint, field=field)
    name = "/".join(parts[:2])
    shown = re.search(r"(?:^|&)show_file_info=([^&]*)", query)
    file = _unquoted(shown[1]) if shown else ""
    if len(parts) >= 4 and parts[2] in ("tree", "blob", "resolve", "commit"):
        name += "" if parts[3] == "main" else f"@{parts[3]}"
        file = "/".join(parts[4:]) or file
    if file.endswith(".gguf"):
        # The parts of a large file are named together.
        name += ":" + re.sub(r"-\d{5}-of-\d{5}", "", file)
    return name


def _unquoted(text: str) -> str:
    """Decode the percent escapes of an address."""
    return re.sub(
        r"(?:%[0-9A-Fa-f]{2})+", lambda run: bytes.fromhex(run[0].replace("%", "")).decode(errors="replace"), text
    )


def _from_ollama(text: str, field: str) -> ModelName:
    alias, at, revision = text.partition("@")
    repository, quantization = ollama_names.find_gguf(alias, field)
    return parse_model_name(repository + at + revision, field)._replace(quantization=quantization, alias=alias)
