"""References to weights, and the manifests that list their files. Pure.

    hf://ORG/NAME[@REVISION][#PATTERN,…]    files on a Hugging Face hub; pinned once the revision is a commit
    hf://datasets/OWNER/NAME[@REVISION][/PATH][#PATTERN,…]    the same for a data set, or a part of it
    file:///DIRECTORY[#PATTERN,…]           a directory of the client, which uploads it before it submits
    upload://OWNER/NAME@DIGEST              such a directory, once the cluster has it
    job://JOB[.N][/PATH][#PATTERN,…]        a job's result, which becomes an upload once that job has succeeded
    env://PACKAGE==VERSION,…                a Python environment, which each node installs by itself
    env://llama.cpp-VARIANT==BUILD          a release of llama.cpp (core/serving/llama_releases.py)
    env://llama.cpp-conda-forge-cuda==CUDA  conda-forge's build of it (core/serving/llama_conda.py)

A pinned reference always means the same bytes, so its hash, the *key*, identifies a set of files on the nodes.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Literal, NamedTuple, cast
lazy import hashlib

import msgspec
from msgspec import Struct

from gpulayer.model.errors import InvalidRequest

PER_JOB_MAX = 32
REFERENCE_CHARS_MAX = 2048
# A manifest fits into one request body. A set with more files or longer paths must have packs (packs.py).
FILES_MAX, PATHS_BYTES_MAX, PATH_BYTES_MAX = 4000, 400_000, 1024
PACKED_FILES_MAX = 1_000_000
PACKS_MAX = 4000
# A node's record and its entry in the log list its keys.
SETS_PER_NODE_MAX = 256
TOKEN_SECRET = "HF_TOKEN"
JOB_PREFIX = "job://"
JOB_PATTERN = r"[a-z0-9-]{1,63}(?:\.[0-9]{1,6})?"

_PART = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}"
_PATTERNS = r"(?:#([^\x00-\x1f,]+(?:,[^\x00-\x1f,]+)*))?"
_PACKAGE = rf"{_PART}(?:\[[a-z,-]+\])?==[0-9][A-Za-z0-9.]*"
# As in huggingface_hub, a slash after the revision begins the path, except in the hub's own references.
_DATA_REVISION = r"refs/(?:pr|convert)/[A-Za-z0-9_.-]+|[A-Za-z0-9_][A-Za-z0-9_.%-]*"
_DATA_SEGMENT = r"(?:\.{0,2}[^./#\x00-\x1f]|\.\.\.)[^/#\x00-\x1f]*"  # neither . nor ..
_DATA_SETS = "datasets/"
# Each has four groups: the name, the revision, the path and the patterns.
_FORMS = (
    ("hf", rf"({_DATA_SETS}{_PART}/{_PART})(?:@({_DATA_REVISION}))?((?:/{_DATA_SEGMENT})*)/?{_PATTERNS}"),
    ("hf", rf"((?:{_PART}/)?{_PART})(?:@([A-Za-z0-9_][A-Za-z0-9_./-]*))?(){_PATTERNS}"),
    ("file", rf"(/[^\x00-\x1f#]*)()(){_PATTERNS}"),
    ("upload", r"([A-Za-z0-9_.%~-]*/[A-Za-z0-9_.-]+)@([0-9a-f]{64})()()"),
    ("env", rf"({_PACKAGE}(?:,{_PACKAGE})*)()()()"),
    ("job", rf"({JOB_PATTERN})()((?:/{_DATA_SEGMENT})*)/?{_PATTERNS}"),
)
REFERENCE_PATTERN = "(?:" + "|".join(f"{scheme}://{form}" for scheme, form in _FORMS) + ")"
_WILDCARD = re.compile(r"[*?\[]")
_DIGEST = re.compile("[0-9a-f]{40}|[0-9a-f]{64}")


class Reference(NamedTuple):
    scheme: Literal["hf", "file", "upload", "env", "job"]
    name: str
    revision: str = ""
    patterns: tuple[str, ...] = ()
    """Shell patterns, in which * also matches /. One that starts with ! excludes files."""
    path: str = ""
    """The file or directory of a data set that is wanted, or a glob, in which only ** matches /."""

    def __str__(self) -> str:
        revision = self.revision and f"@{self.revision}"
        patterns = ",".join(self.patterns)
        return f"{self.scheme}://{self.name}{revision}{self.path and f'/{self.path}'}{patterns and f'#{patterns}'}"

    @property
    def is_data_set(self) -> bool:
        return self.scheme == "hf" and self.name.count("/") == 2

    @property
    def repository(self) -> str:
        """Its name on the hub, without its type."""
        return self.name.removeprefix(_DATA_SETS) if self.is_data_set else self.name

    @property
    def is_pinned(self) -> bool:
        return self.scheme in ("upload", "env") or bool(re.fullmatch("[0-9a-f]{40}", self.revision))

    @property
    def path_before_glob(self) -> str:
        """The directory above the first wildcard, or the whole path if it has none."""
        literal = _WILDCARD.split(self.path, maxsplit=1)[0]
        return literal if literal == self.path else literal.rpartition("/")[0]

    def names_literally(self, path: str) -> bool:
        """Return whether a file is at or below the reference's path, read without wildcards."""
        return not self.path or f"{path}/".startswith(f"{self.path}/")

    def selects(self, path: str) -> bool:
        if not self.names_literally(path) and not _matches_glob(path, self.path):
            return False
        if not self.patterns:
            return True
        wanted = [each for each in self.patterns if not each.startswith("!")] or ["*"]
        excluded = (each[1:] for each in self.patterns if each.startswith("!"))
        return any(fnmatchcase(path, each) for each in wanted) and not any(fnmatchcase(path, each) for each in excluded)

    def may_select_below(self, directory: str) -> bool:
        """Return False only if no file below a directory can be selected. Any wildcard may also match a `/`."""
        wanted = [each for each in self.patterns if not each.startswith("!")] or ["*"]
        for pattern in wanted:
            literal = _WILDCARD.split(pattern, maxsplit=1)[0]
            has_wildcard = literal != pattern
            if literal.startswith(f"{directory}/") or (has_wildcard and f"{directory}/".startswith(literal)):
                return True
        return False


def _matches_glob(path: str, glob: str) -> bool:
    """Return whether a glob matches a file or a directory above it."""
    names = path.split("/")
    # The numbers of names that the segments so far can have matched.
    depths = {0}
    for segment in glob.split("/"):
        if segment == "**":
            depths = set(range(min(depths), len(names)))
        else:
            depths = {at + 1 for at in depths if at < len(names) and fnmatchcase(names[at], segment)}
        if not depths:
            return False
    return True


@lru_cache(maxsize=1024)
def parse_reference(text: str) -> Reference:
    """Raises InvalidRequest."""
    scheme, _, rest = text.partition("://")
    forms = (form for each, form in _FORMS if each == scheme and len(text) <= REFERENCE_CHARS_MAX)
    found = next(filter(None, (re.fullmatch(form, rest) for form in forms)), None)
    if found is None:
        raise InvalidRequest(
            f"weights: {text!r:.120} is not a reference to weights",
            hint="use hf://ORG/NAME[@REVISION][#PATTERN,…], hf://datasets/OWNER/NAME, JOB:PATH, or a local directory",
            field="weights",
        )
    patterns = tuple(found[4].split(",")) if found[4] else ()
    return Reference(cast(Literal["hf"], scheme), found[1], found[2] or "", patterns, found[3][1:])


def checked_weights(references: Sequence[str]) -> tuple[str, ...]:
    if len(references) > PER_JOB_MAX:
        raise InvalidRequest(f"weights: {len(references)} are too many", hint=f"use at most {PER_JOB_MAX}")
    return tuple(str(parse_reference(each)) for each in references)


@lru_cache(maxsize=4096)
def key_of(reference: str) -> str:
    return hashlib.sha256(reference.encode(errors="surrogatepass")).hexdigest()[:32]


def variables_of(directories: Sequence[str]) -> dict[str, str]:
    """Return the variables through which a job finds its weights."""
    numbered = {f"GPULAYER_WEIGHTS_{index}": path for index, path in enumerate(directories)}
    return {"GPULAYER_WEIGHTS": directories[0], **numbered} if directories else {}


class File(Struct, frozen=True, array_like=True, gc=False):
    path: str
    size: int
    digest: str
    """SHA-256, or for a small file on a hub the 40 digits of its Git blob."""


class Pack(File, frozen=True):
    """Many small files that travel like one, which has no path (packs.py)."""

    files: int
    disk_bytes: int
    """What they occupy in whole blocks, with their directories."""


class Manifest(Struct, frozen=True, kw_only=True):
    reference: str
    """Pinned."""
    files: tuple[File, ...] = ()
    is_private: bool = False
    """Each owner must show that they have access."""
    packs: tuple[Pack, ...] = ()

    @property
    def key(self) -> str:
        return key_of(self.reference)

    @property
    def parts(self) -> tuple[File, ...]:
        """What must be fetched. A Python environment has nothing."""
        return self.files + self.packs

    @property
    def blobs(self) -> dict[str, int]:
        """The size of each distinct content."""
        return {each.digest: each.size for each in self.parts}


def digest_of_upload(files: Iterable[File], packs: Iterable[Pack] = ()) -> str:
    return hashlib.sha256(msgspec.json.encode([*sorted(files, key=lambda file: file.path), *packs])).hexdigest()


def fits_a_manifest(files: Collection[File]) -> bool:
    return len(files) <= FILES_MAX and sum(len(file.path.encode()) for file in files) <= PATHS_BYTES_MAX


def directories_of(files: Iterable[File]) -> set[str]:
    """Return all directories above the files."""
    found: set[str] = set()
    for directory in {file.path.rpartition("/")[0] for file in files}:
        while directory and directory not in found:
            found.add(directory)
            directory = directory.rpartition("/")[0]
    return found


def _refused(what: str, problem: str, hint: str = "leave that file out with #!PATTERN") -> InvalidRequest:
    return InvalidRequest(f"weights: {what} {problem}", hint=hint, field="weights")


def validate_files(files: Collection[File], what: str) -> None:
    """Raise InvalidRequest unless the files are within the limits and stay inside their directory."""
    if not files:
        raise _refused(what, "has no files that match", "check the path and the patterns after #")
    if len(files) > PACKED_FILES_MAX:
        raise _refused(what, f"has more than {PACKED_FILES_MAX} files", "select some with #PATTERN, or use a volume")
    paths: set[str] = set()
    sizes: dict[str, int] = {}
    for file in files:
        path = file.path
        if len(path.encode(errors="replace")) > PATH_BYTES_MAX:
            raise _refused(what, f"has a path of more than {PATH_BYTES_MAX:,} bytes: {path!r:.200}")
        enclosed = f"/{file.path}/"
        leaves = "//" in enclosed or "/./" in enclosed or "/../" in enclosed
        if leaves or not path.isprintable():
            raise _refused(what, f"has a path that leaves its directory, or is unusable: {path!r:.200}")
        is_digest = _DIGEST.fullmatch(file.digest)
        if not is_digest or not 0 <= file.size < 2**50 or sizes.setdefault(file.digest, file.size) != file.size:
            raise _refused(what, f"has no valid size and checksum for {path!r:.200}")
        if path in paths:
            raise _refused(what, f"lists {path!r:.200} twice")
        paths.add(path)
    if both := min(paths & directories_of(files), default=None):
        below = min(path for path in paths if path.startswith(f"{both}/"))
        raise _refused(what, f"has a file in place of the directory of {below!r:.200}")


def validate_parts(files: Collection[File], packs: Collection[Pack], what: str) -> None:
    """Raise InvalidRequest unless these can make a manifest. A pack's files are validated when it arrives."""
    if files or not packs:
        validate_files(files, what)
    count = len(files) + sum(each.files for each in packs)
    if not fits_a_manifest(files) or len(packs) > PACKS_MAX or count > PACKED_FILES_MAX:
        raise _refused(what, f"has too many files: {count}", "select some with #PATTERN, or use a volume")
    if len({each.digest for each in packs} - {each.digest for each in files}) < len(packs):
        raise _refused(what, "lists a pack twice", "upload with gpulayer's client")
