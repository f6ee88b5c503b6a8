"""List the packages that a notebook's owner has installed, because a move leaves their environment behind. Pure.

The old node reads the list and sends it with its offer of the files. The new node writes it into the new directory
(runtime/checkpoints/package_list.py). The old directory stays unchanged.
"""

import re
from collections.abc import Sequence

# notebook_server.py creates it.
ENVIRONMENT = ".notebook-env"
PACKAGES_MAX = 2000
_METADATA = re.compile(r"([A-Za-z0-9][A-Za-z0-9_.]*)-([0-9][A-Za-z0-9_.!+]*)\.dist-info")


def requirements_name(attempt: int) -> str:
    """Return the file's name for the directory of this attempt. A second move thus keeps the list of the first."""
    return f"requirements-moved-{attempt}.txt"


def pin_of(entry: str) -> str | None:
    """Return numpy==2.1.0 for the entry numpy-2.1.0.dist-info of site-packages, and None for any other kind."""
    found = _METADATA.fullmatch(entry)
    return None if found is None else f"{found[1]}=={found[2]}"


def line_without_index(pin: str) -> str:
    """The package index may have a stranger's package of that name, so this line installs nothing."""
    return f"# {pin} came from a URL, a file or a directory; install it from there again"


def requirements_text(name: str, lines: Sequence[str]) -> str:
    heading = ["# This notebook had these packages before its move. To install them, run this in a cell:"]
    return "\n".join([*heading, f"#     %pip install -r {name}", *lines, ""])
