"""Find the saves that a link or a small text file names, and make it name another save. Pure.

Many trainings finish a save by writing such a *pointer*, and resume only through it:

    latest -> step_1080                  a link
    latest                               contains "global_step1080", as DeepSpeed writes it
    latest_checkpointed_iteration.txt    contains "1080" for iter_0001080, as Megatron writes it
    last.json                            contains {"path": "out/step_1080", "step": 1080}

unfinished_saves.py decides what follows from that.
"""

import posixpath
import re
from collections.abc import Collection, Iterable

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.replica.checkpoint_files import DEPTH_MAX, POINTER_BYTES_MAX, CheckpointEntry

# Each candidate costs a read, and a checkpoint may have 100,000 small files.
CANDIDATES_MAX = 200

_TEXT_NAME = re.compile(rb"\.?[^.0-9]+(?:\.txt|\.json|\.yaml)?")
_WORD = re.compile(rb"[^\s\"',]+")
_DIGITS = re.compile(rb"[0-9]+")


class Pointer(Struct, frozen=True):
    """A link or a file that may name a save."""

    entry: CheckpointEntry
    mtime_ns: int
    """When it was written. The entry of a link has no time."""
    text: bytes = b""
    """A file's content."""

    @property
    def path(self) -> bytes:
        return self.entry.path

    @property
    def may_name_another(self) -> bool:
        """`best` or `epoch-3` would be untrue for any other save."""
        name = posixpath.basename(self.path)
        return b"best" not in name.lower() and not _DIGITS.search(name)


def candidates(entries: Iterable[CheckpointEntry]) -> list[CheckpointEntry]:
    """Return the entries that are worth reading as pointers, the most likely first."""
    found = [each for each in entries if each.kind == "link" or _may_be_text_pointer(each)]
    found.sort(key=lambda each: (not each.means_newest, each.path.count(b"/")))
    return found[:CANDIDATES_MAX]


def _may_be_text_pointer(entry: CheckpointEntry) -> bool:
    is_small_file = entry.kind == "file" and 0 < entry.size <= POINTER_BYTES_MAX
    return is_small_file and _TEXT_NAME.fullmatch(entry.path.rpartition(b"/")[2]) is not None


def named_saves(pointer: Pointer, saves: Collection[bytes]) -> set[bytes]:
    """Return which of these paths a pointer names. A text names only saves in or below its own directory."""
    parent = posixpath.dirname(pointer.path)
    if pointer.entry.kind == "link":
        return {path for path in _beginnings(_resolved(pointer)) if path in saves}
    words = _WORD.findall(pointer.text)
    if len(words) == 1 and words[0].isdigit() and pointer.entry.means_newest:
        number = int(words[0])
        digits = b"%d" % number
        likely = [path for path in saves if digits in path]
        return {path for path in likely if posixpath.dirname(path) == parent and _number_of(path) == number}
    if len(words) > 1 and not pointer.entry.means_newest:
        return set()  # any notes or settings may mention a save
    # A word may be an absolute path, or be relative to the working directory.
    tails = (tail for word in words for tail in _endings(word))
    paths = (posixpath.join(parent, beginning) for tail in tails for beginning in _beginnings(tail))
    return {path for path in paths if path in saves}


def redirected(pointer: Pointer, old: bytes, new: bytes, mtime_ns: int) -> Pointer:
    """Return the pointer as it would have been written at `mtime_ns`, for another save of the same directory."""
    if pointer.entry.kind == "link":
        target = new + _resolved(pointer).removeprefix(old)
        relative = posixpath.relpath(b"/" + target, b"/" + posixpath.dirname(pointer.path))
        return Pointer(replace(pointer.entry, target=relative), mtime_ns)
    text = _with_word_replaced(pointer.text, posixpath.basename(old), posixpath.basename(new))
    old_number = _number_of(old)
    new_number = _number_of(new)
    if old_number is not None and new_number is not None:
        text = re.sub(rb"(?<![^\s:\"'])0*%d(?![^\s,}\"'])" % old_number, b"%d" % new_number, text)
    return Pointer(replace(pointer.entry, size=len(text), mtime_ns=mtime_ns), mtime_ns, text)


def _with_word_replaced(text: bytes, old: bytes, new: bytes) -> bytes:
    return re.sub(rb"(?<![^\s\"',/])%b(?![^\s\"',/])" % re.escape(old), lambda _: new, text)


def _resolved(link: Pointer) -> bytes:
    return posixpath.normpath(posixpath.join(posixpath.dirname(link.path), link.entry.target))


def _beginnings(path: bytes) -> list[bytes]:
    """Return a/b/c, a and a/b for a/b/c, because a pointer may name one file of a save."""
    return [path, *(path[: found.start()] for found in re.finditer(b"/", path))]


def _endings(path: bytes) -> list[bytes]:
    """Return a/b/c, b/c and c for a/b/c, as far as they could be within a checkpoint."""
    names = path.split(b"/")[-DEPTH_MAX:]
    return [b"/".join(names[start:]) for start in range(len(names))]


def _number_of(path: bytes) -> int | None:
    """Return the number in a save's name, if it has exactly one."""
    numbers = _DIGITS.findall(posixpath.basename(path))
    return int(numbers[0]) if len(numbers) == 1 else None
