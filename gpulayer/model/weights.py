"""References to weights, and the manifests that list their files. Pure.

    hf://ORG/NAME[@REVISION][#PATTERN,…]    files on a Hugging Face hub; pinned once the revision is a commit
    file:///DIRECTORY[#PATTERN,…]           a directory of the client, which uploads it before it submits
    upload://OWNER/NAME@DIGEST              such a directory, once the cluster has it
    env://PACKAGE==VERSION,…                a Python environment, which each node installs by itself

A pinned reference always means the same bytes, so its hash, the *key*, identifies a set of files on the nodes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Literal, NamedTuple, cast

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest

PER_JOB_MAX = 32
REFERENCE_CHARS_MAX = 2048
# A manifest fits into one request body.
FILES_MAX, PATHS_BYTES_MAX, PATH_BYTES_MAX = 4000, 400_000, 1024
# A node's record and its entry in the log list its keys.
SETS_PER_NODE_MAX = 256
TOKEN_SECRET = "HF_TOKEN"

_PART = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}"
_PATTERNS = r"(?:#([^\x00-\x1f,]+(?:,[^\x00-\x1f,]+)*))?"
_PACKAGE = rf"{_PART}(?:\[[a-z,-]+\])?==[0-9][A-Za-z0-9.]*"
_FORMS = {
    "hf": rf"((?:{_PART}/)?{_PART})(?:@([A-Za-z0-9_][A-Za-z0-9_./-]*))?{_PATTERNS}",
    "file": rf"(/[^\x00-\x1f#]*)(){_PATTERNS}",
    "upload": r"([A-Za-z0-9_.%~-]*/[A-Za-z0-9_.-]+)@([0-9a-f]{64})()",
    "env": rf"({_PACKAGE}(?:,{_PACKAGE})*)()()",
}
REFERENCE_PATTERN = "(?:" + "|".join(f"{scheme}://{form}" for scheme, form in _FORMS.items()) + ")"


class Reference(NamedTuple):
    scheme: Literal["hf", "file", "upload", "env"]
    name: str
    revision: str = ""
    patterns: tuple[str, ...] = ()
    """Shell patterns, in which * also matches /. One that starts with ! excludes files."""

    def __str__(self) -> str:
        revision, patterns = self.revision and f"@{self.revision}", ",".join(self.patterns)
        return f"{self.scheme}://{self.name}{revision}{patterns and f'#{patterns}'}"

    @property
    def is_pinned(self) -> bool:
        return self.scheme in ("upload", "env") or bool(re.fullmatch("[0-9a-f]{40}", self.revision))

    def selects(self, path: str) -> bool:
        wanted = [each for each in self.patterns if not each.startswith("!")] or ["*"]
        excluded = (each[1:] for each in self.patterns if each.startswith("!"))
        return any(fnmatchcase(path, each) for each in wanted) and not any(fnmatchcase(path, each) for each in excluded)


@lru_cache(maxsize=1024)
def parse_reference(text: str) -> Reference:
    """Raises InvalidRequest."""
    scheme, _, rest = text.partition("://")
    found = re.fullmatch(_FORMS[scheme], rest) if scheme in _FORMS and len(text) <= REFERENCE_CHARS_MAX else None
    if found is None:
        raise InvalidRequest(
            f"weights: {text!r:.120} is not a reference to weights",
            hint="use hf://ORG/NAME[@REVISION][#PATTERN,…], or a local directory",
            field="weights",
        )
    patterns = tuple(found[3].split(",")) if found[3] else ()
    return Reference(cast(Literal["hf"], scheme), found[1], found[2] or "", patterns)


def checked_weights(references: Sequence[str]) -> tuple[str, ...]:
    if len(references) > PER_JOB_MAX:
        raise InvalidRequest(f"weights: {len(references)} are too many", hint=f"use at most {PER_JOB_MAX}")
    return tuple(str(parse_reference(each)) for each in references)


@lru_cache(maxsize=4096)
def key_of(reference: str) -> str:
    import hashlib  # most commands do not need it, and start faster without it

    return hashlib.sha256(reference.encode(errors="surrogatepass")).hexdigest()[:32]


def variables_of(directories: Sequence[str]) -> dict[str, str]:
    """Return the variables through which a job finds its weights."""
    numbered = {f"GPULAYER_WEIGHTS_{index}": path for index, path in enumerate(directories)}
    return {"GPULAYER_WEIGHTS": directories[0], **numbered} if directories else {}


class File(Struct, frozen=True, array_like=True):
    path: str
    size: int
    digest: str
    """SHA-256, or for a small file on a hub the 40 digits of its Git blob."""


class Manifest(Struct, frozen=True, kw_only=True):
    reference: str
    """Pinned."""
    files: tuple[File, ...] = ()
    is_private: bool = False
    """Each owner must show that they have access."""

    @property
    def key(self) -> str:
        return key_of(self.reference)

    @property
    def blobs(self) -> dict[str, int]:
        """The size of each distinct content."""
        return {each.digest: each.size for each in self.files}


def validate_files(files: Iterable[File], what: str) -> None:
    """Raise InvalidRequest unless the files are within the limits and stay inside their directory."""

    def refused(problem: str, hint: str = "leave that file out with #!PATTERN") -> InvalidRequest:
        return InvalidRequest(f"weights: {what} {problem}", hint=hint, field="weights")

    paths: set[str] = set()
    sizes: dict[str, int] = {}
    for file in files:
        parts, size = file.path.split("/"), len(file.path.encode(errors="replace"))
        if {"", ".", ".."} & set(parts) or not file.path.isprintable() or size > PATH_BYTES_MAX:
            raise refused(f"has a path that leaves its directory, or is unusable: {file.path!r:.200}")
        is_digest = re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", file.digest)
        if not is_digest or not 0 <= file.size < 2**50 or sizes.setdefault(file.digest, file.size) != file.size:
            raise refused(f"has no valid size and checksum for {file.path!r:.200}")
        if file.path in paths:
            raise refused(f"lists {file.path!r:.200} twice")
        paths.add(file.path)
    if not paths:
        raise refused("has no files that match", "check the path and the patterns after #")
    if len(paths) > FILES_MAX or sum(len(path.encode()) for path in paths) > PATHS_BYTES_MAX:
        raise refused(f"has too many files: {len(paths)}", f"select at most {FILES_MAX} with #PATTERN, or use a volume")
    for path in paths:
        if any(path[: end.start()] in paths for end in re.finditer("/", path)):
            raise refused(f"has a file in place of the directory of {path!r:.200}")
