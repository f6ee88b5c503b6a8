"""The line that names an installed build of llama.cpp from conda-forge (core/serving/llama_conda.py). Pure."""

import re
from collections.abc import Iterable

_TITLE = re.compile(r"llama\.cpp b[0-9]{1,9} for CUDA [0-9.]{1,9}, from conda-forge")


def title_of_installed(number: str, cuda: str) -> str:
    """Return what a node records about the build that it has taken. It is also the first line of the build's output."""
    return f"llama.cpp b{number} for CUDA {cuda}, from conda-forge"


def title_in(lines: Iterable[str]) -> str:
    """Return the first line that is such a title, or an empty string."""
    return next((line.strip() for line in lines if _TITLE.fullmatch(line.strip())), "")
