"""Describe a model on the client's machine. Blocks, and raises InvalidRequest."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from gpulayer.files.serving.model_files import describe
from gpulayer.files.serving.ollama_store import note_on_modelfile
from gpulayer.files.weights.training_checkpoints import candidates_in, lacks_final_model, none_is_usable
from gpulayer.files.weights.weight_scan import directory_of, opened, readable, reference_of, sizes_in
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.trees.weights import Reference, parse_reference


class LocalModel(NamedTuple):
    reference: str
    facts: ModelFacts
    name: str = ""
    """Set if it is not that of the reference's directory."""
    note: str = ""


def describe_local(given: str) -> LocalModel:
    """`given` is a file, or a directory that may end with :QUANTIZATION."""
    path = given
    quantization = ""
    if not os.path.exists(given) and "://" not in given:
        drive, rest = os.path.splitdrive(given)
        below, _, quantization = rest.partition(":")
        path = drive + below
    reference = parse_reference(reference_of(path))
    if os.path.isfile(path) and "-00001-of-" in path:
        reference = reference._replace(patterns=(reference.patterns[0].replace("-00001-of-", "-?????-of-"),))
    try:
        return _described(reference, quantization)._replace(note=note_on_modelfile(path))
    except InvalidRequest:
        is_whole_directory = reference.scheme == "file" and not reference.patterns and not quantization
        checkpoint = _checkpoint_in(Path(directory_of(reference)), given) if is_whole_directory else None
        if checkpoint is None:
            raise
        return checkpoint


def _described(reference: Reference, quantization: str = "") -> LocalModel:
    def read(name: str, start: int, end: int) -> bytes:
        with opened(reference, name, start) as file:
            return file.read(end - start)

    facts = describe(sizes_in(reference), read, quantization, is_filtered=bool(reference.patterns))
    return LocalModel(str(reference), facts)


def _checkpoint_in(directory: Path, given: str) -> LocalModel | None:
    with readable():
        candidates = candidates_in(directory) if lacks_final_model(directory) else []
    problems: list[str] = []
    for candidate in candidates:
        try:
            found = _described(parse_reference(reference_of(str(directory / candidate.name))))
        except InvalidRequest as error:
            problems.append(f"{candidate.name} is unusable: {error.message.removeprefix('weights: ')}")
        else:
            # The next training then updates the same model, whatever its last step.
            return found._replace(name=re.sub(r"\s", "-", directory.name), note=candidate.note(given, problems))
    if problems:
        raise none_is_usable(problems)
    return None
