"""Declare how a directory arrives by each of the ways in which it can travel, and name what a way has left out.

The manual's table is generated from WAYS, and a test sends one tree by each way and compares what arrives.
"""

from collections.abc import Iterable
from typing import Literal, NamedTuple, TypeAlias

from gpulayer.model.jobs.run.code import changed_text

Fate: TypeAlias = Literal["kept", "left out", "refused", "linked to the original", "replaced by its target"]


class Way(NamedTuple):
    name: str
    option: str
    modes: Literal["kept", "only the executable bit", "read-only"]
    times: Literal["kept", "new"]
    empty_directories: Fate = "kept"
    inner_links: Fate = "kept"
    outer_links: Fate = "left out"
    environments: Fate = "left out"
    special_files: Fate = "left out"
    skips_unreadable: bool = False
    """The other ways fail at such a file."""


KINDS = {
    "empty_directories": "empty directories",
    "inner_links": "links within the directory",
    "outer_links": "links that leave the directory",
    "environments": "virtual environments",
    "special_files": "sockets and pipes",
}

BUNDLE = Way("a bundle", "--bundle DIR", "only the executable bit", "new", outer_links="kept", special_files="refused")
PRIVATE_COPY = Way(
    "a private snapshot",
    "run --private-copy",
    "kept",
    "kept",
    outer_links="linked to the original",
    environments="linked to the original",
    skips_unreadable=True,
)
CHECKPOINT = Way("a checkpoint", "--checkpoint DIR", "kept", "kept", environments="kept")
INPUT = Way("an input", "--after JOB:PATH", "only the executable bit", "kept")
COPY = Way("a copy", "job cp", "kept", "kept")
WEIGHTS = Way(
    "an upload of weights",
    "--weights DIR",
    "read-only",
    "new",
    empty_directories="left out",
    inner_links="replaced by its target",
    outer_links="replaced by its target",
    environments="kept",
)
WAYS = (BUNDLE, PRIVATE_COPY, CHECKPOINT, INPUT, COPY, WEIGHTS)


def left_out_text(way: Way, paths: Iterable[str]) -> str:
    """Return the one report of what a way has left out, or an empty string."""
    names = changed_text(sorted(paths), 5)
    kinds = ", ".join(words for kind, words in KINDS.items() if getattr(way, kind) == "left out")
    unreadable = ", and unreadable files" if way.skips_unreadable else ""
    return names and f"left out {names}: {way.name} leaves out {kinds}{unreadable}"
