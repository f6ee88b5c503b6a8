"""What a new snapshot copies, links and leaves out. private_plan.py decides that, and making.py carries it out."""

import os
from collections.abc import Collection
from dataclasses import dataclass, field

from gpulayer.files.jobs.project import parents_of
from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.model.jobs.files.weight_sources import is_model_file
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, is_source
from gpulayer.model.jobs.run.origin import MARKER_PREFIX

LARGE_BYTES = 16 * 2**20
COPIED_BYTES_MAX = 2**30
ENTRIES_MAX = 100_000
WEIGHTS_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".h5", ".keras")
# Python would take the bytecode of another version of a file with the same size and second.
_NEVER_TAKEN = frozenset(
    (
        ".git",
        OWN_DIRECTORY,
        "__pycache__",
        ".pytest_cache",
        ".mypy_cache",
        ".ruff_cache",
        ".ipynb_checkpoints",
        "nohup.out",
    )
)


@dataclass
class Plan:
    """All paths are relative to the project."""

    outputs: tuple[str, ...]
    directories: list[str] = field(default_factory=list)
    copies: list[str] = field(default_factory=list)
    links: dict[str, str] = field(default_factory=dict)
    """The target of each link."""
    shared: list[str] = field(default_factory=list)
    """The links through which a job reaches the project's own files. A directory ends with a slash."""
    left_out: list[str] = field(default_factory=list)
    uncopyable: list[str] = field(default_factory=list)
    """The part of `left_out` that is no output, such as a pipe."""
    data: list[str] = field(default_factory=list)
    """The copies that are not code."""
    copied_whole: list[str] = field(default_factory=list)
    """The outermost paths of the copies that a user may not expect, such as an ignored directory."""
    too_large: list[str] = field(default_factory=list)
    """The outputs that the command names, and that are left out nevertheless."""
    copied_for: dict[str, str] = field(default_factory=dict)
    """As in Manifest."""

    def share(self, root: str, path: str, is_directory: bool) -> None:
        self.links[path] = os.path.normpath(f"{root}/{path}")
        self.shared.append(marked(path, is_directory))

    def take_link(self, root: str, path: str, target: str) -> None:
        """A link within the project leads to the snapshot's own copy. Any other keeps its destination."""
        if target == root or target.startswith(f"{root}/"):
            self.links[path] = os.path.relpath(target, os.path.dirname(f"{root}/{path}"))
        else:
            self.share(root, path, os.path.isdir(target))

    def add_parents(self, path: str) -> None:
        self.directories += [parent for parent in parents_of(path) if parent not in self.directories]

    def add_declared(self, root: str, links: Collection[str]) -> None:
        """Add the declared links, after the walk. One may lie in an output, or outside the project."""
        for path in links:
            if not self.links.keys().isdisjoint(parents_of(path)):
                continue
            if not path.startswith("../"):
                self.add_parents(path)
            self.share(root, path, os.path.isdir(f"{root}/{path}"))


def marked(path: str, is_directory: bool) -> str:
    """Return the path with a trailing slash if it is a directory."""
    return f"{path}/" if is_directory else path


def is_never_taken(name: str) -> bool:
    return name in _NEVER_TAKEN or name.startswith((STAGING_PREFIX, MARKER_PREFIX))


def is_weights(path: str) -> bool:
    return path.endswith((*WEIGHTS_SUFFIXES, ".pth.tar")) or is_model_file(path)


def is_setting(path: str) -> bool:
    """A person edits these between two submits, so they stay frozen like code."""
    return is_source(path) or path.endswith((".json", ".env")) or os.path.basename(path).startswith(".")
