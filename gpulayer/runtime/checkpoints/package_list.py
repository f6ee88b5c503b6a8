"""Read and write the list of a moving notebook's packages (core/serving/notebook_packages.py). Blocks.

The daemon may be root, and the directory is its owner's. So this reads only names, and follows no link.
"""

import os
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

from gpulayer.core.serving import notebook_packages
from gpulayer.files.transfers.tree_reader import TreeReader

# An environment has one directory for each version of Python that it has had.
_PYTHONS_MAX = 8


def read_packages(work: Path) -> tuple[str, ...]:
    """Return the lines of a requirements file. A directory that is not a notebook's has none."""
    lines = set[str]()
    with suppress(OSError), closing(TreeReader(str(work), f"{notebook_packages.ENVIRONMENT}/lib")) as reader:
        # After an upgrade of the host's Python, only the newest directory's packages were in use.
        pythons = sorted(reader.names_in("")[:_PYTHONS_MAX], key=lambda name: (len(name), name))
        for python in (name for name in reversed(pythons) if name.startswith("python")):
            lines = _lines_of(reader, f"{python}/site-packages")
            if lines:
                break
    return tuple(sorted(lines, key=str.lower))


def _lines_of(reader: TreeReader, directory: str) -> set[str]:
    pins = ((name, pin) for name in reader.names_in(directory) if (pin := notebook_packages.pin_of(name)))
    lines = set()
    for name, pin in islice(pins, notebook_packages.PACKAGES_MAX):
        try:
            reader.entry(f"{directory}/{name}/direct_url.json")
        except OSError:
            lines.add(pin)
        else:
            lines.add(notebook_packages.line_without_index(pin))
    return lines


def write_packages(directory: Path, attempt: int, lines: tuple[str, ...], owner: tuple[int, int] | None) -> None:
    """Add the file to a directory that no job can reach yet. An existing entry of that name stays. Raises OSError."""
    if not lines:
        return
    name = notebook_packages.requirements_name(attempt)
    with suppress(FileExistsError), open(directory / name, "x", encoding="utf-8") as file:
        file.write(notebook_packages.requirements_text(name, lines))
        if owner is not None:
            os.fchown(file.fileno(), *owner)
