"""Decide which saves in a checkpoint directory are unfinished, and leave them out. Pure.

A *save* is a directory in a framework's known layout (`checkpoint-300`), or else a single file. Saves in one directory
whose names differ only in their numbers are a *series*.

    broken      There is proof that it is incomplete. It is always left out.
    doubtful    It is the newest of its series, and its writer was killed at it. It is left out if the previous save is
                complete, and nothing beside it was written later. Otherwise it stays, and is reported.
    settled     Every other save, including all that the attempt has not changed.

A pointer such as `latest` (save_pointers.py) that was written after its save shows that the writer had finished. If
that save is left out nevertheless, the pointer names the previous save instead, or is left out too.

For example, a training is killed while it writes `step_300`. It leaves `step_100`, `step_200`, `step_300` and a link
`latest`. If a file of `step_300` is cut, that save is broken. If its files merely changed just before the kill, it is
doubtful. In both cases the next attempt gets the first two saves, and `latest` names `step_200`.

What is left out stays in its sandbox. The caller provides the state of each file that the attempt has written, so a
file without a state is one that the attempt has restored and not changed. Begin with `settle`.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from msgspec import Struct

from gpulayer.core.replica.checkpoint_files import CheckpointEntry, series_of
from gpulayer.core.replica.save_pointers import Pointer, named_saves, redirected
from gpulayer.model.jobs.replicas.replica import Exit

type FileState = Literal["whole", "cut", "quiet", "recent"]
"""Its format or a rename shows that it is `whole`, or its format that it is `cut`. Otherwise only its age is known."""
type _Verdict = Literal["keep", "leave_out", "doubt"]

# A file that changed this shortly before the end of a run is `recent`.
SETTLE_SECONDS = 2.0
# A power failure loses whole pages of a file.
_PAGE_BYTES = 4096
# ABRT, BUS, KILL and SEGV, as Linux numbers them.
_FATAL_SIGNALS = (6, 7, 9, 11)

# The exact names that Trainer, Accelerate, Ray, DeepSpeed, verl, torchtitan, torchtune and Megatron give to one save.
# Lightning's sharded saves are directories too.
_FRAMEWORKS_SAVE = re.compile(rb"(?:checkpoint[-_]|global_step_?|step[-_]|epoch_|iter_)[0-9]+|.+\.ckpt")
_COUNTS_PROGRESS = re.compile(rb"(?:step|epoch|iter|ckpt|checkpoint-)[-_=]?[0-9]")
_SHARD = re.compile(rb"(?i)[0-9]-of-[0-9]|(?:rank|shard|part)[-_]?[0-9]|\.distcp$")
_TRAINER_SAVE = re.compile(rb"checkpoint-[0-9]+")
# Trainer begins with what `save_pretrained` writes, continues with its arguments, and ends with its state.
_PRETRAINED = re.compile(rb"(?:model|adapter_|tokenizer|special_tokens|vocab|chat_template).*(?<!\.pt)|.*config\.json")
_TRAINER_ARGUMENTS = b"training_args.bin"
_TRAINER_STATE = b"trainer_state.json"


class Settled(Struct, frozen=True):
    entries: tuple[CheckpointEntry, ...]
    left_out: tuple[bytes, ...] = ()
    unreplaced: tuple[bytes, ...] = ()
    """Those of `left_out` that have no earlier save to take their place."""
    doubtful: tuple[bytes, ...] = ()
    redirected: tuple[bytes, ...] = ()
    """The pointers that named a save of `left_out`. Their entries name the previous save."""
    texts: dict[bytes, bytes] = {}
    """The new content of those that are files."""

    @property
    def is_wanting(self) -> bool:
        """Whether a copy could be better than these entries."""
        return bool(self.unreplaced or self.doubtful) or not self.entries

    def is_improved_by(self, copy: Sequence[CheckpointEntry]) -> bool:
        """Return whether a copy has an earlier version of a save that these entries lack or doubt."""
        wanted = set(map(_series, (*self.unreplaced, *self.doubtful)))
        return any(_series(each.path) in wanted for each in copy) if self.entries else bool(copy)


@dataclass(slots=True)
class _Save:
    path: bytes
    parent: bytes
    name: bytes
    is_directory: bool
    is_temporary: bool
    files: dict[bytes, CheckpointEntry] = field(default_factory=dict)
    """By their path within the save. A save that is one file has it under the empty path."""
    mtime_ns: int = 0
    is_announced: bool = False
    """A pointer has named it since its last write."""

    @property
    def size(self) -> int:
        return sum(each.size for each in self.files.values())

    @property
    def kinds_of_files(self) -> Counter[bytes]:
        """Its files without the temporary ones, and without their numbers, which may be the step."""
        return Counter(series_of(path) for path in self.files if not _is_temporary(path.rpartition(b"/")[2]))

    def add(self, file: CheckpointEntry) -> None:
        # Only an empty save has the time of its directory, because deleting a file changes that too.
        self.mtime_ns = max(self.mtime_ns if self.files else 0, file.mtime_ns)
        self.files[file.path[len(self.path) + 1 :]] = file


class _Ending(NamedTuple):
    """How the run has ended. `settle` explains the fields."""

    is_clean: bool
    has_failed: bool
    recent_ns: float


def was_killed(exit: Exit, writer_killed: bool | None) -> bool:
    """Return whether a run's program was cut off. `writer_killed` is what the shim has seen during a stop."""
    signal = exit.signal or (exit.code or 0) - 128  # a shell reports its program's signal in this way
    if signal in _FATAL_SIGNALS or (exit.oom_peak_mib is not None and not exit.succeeded):
        return True
    return exit.code is None if writer_killed is None else writer_killed


def settle(
    entries: Sequence[CheckpointEntry],
    states: Mapping[bytes, FileState],
    *,
    is_clean: bool = False,
    has_failed: bool = False,
    recent_ns: float = 0,
    pointers: Sequence[Pointer] = (),
) -> Settled:
    """Return the entries without the unfinished saves.

    `is_clean` means that the program has ended by itself. Otherwise its last SETTLE_SECONDS began at `recent_ns`.
    If it `has_failed` without a stop signal, it may be a launcher whose worker was killed.
    """
    ending = _Ending(is_clean, has_failed, recent_ns)
    saves = {save.path: save for save in _saves(entries)}
    named = _take_pointers(pointers, saves)
    all_series = _in_series(saves.values())
    last_writes = _last_writes(saves.values())

    # 1. A save with a temporary name is in no series, so only proof counts against it.
    left_out = [save.path for save in saves.values() if save.is_temporary and _is_broken(save, states)]
    unreplaced = list[bytes]()
    doubtful = list[bytes]()

    # 2. In each series, leave out the broken saves, and judge the newest save if it is not one of them.
    for series in all_series.values():
        intact, broken = _intact_and_broken(series, states, ending)
        left_out += [save.path for save in broken]
        newest = series[-1]
        if not intact:
            unreplaced += [save.path for save in broken if save.files]  # an empty directory is no loss
        elif intact[-1] is newest:
            previous = intact[-2] if len(intact) > 1 else None
            is_last_write = newest.mtime_ns >= last_writes[newest.parent]
            verdict = _judge(newest, previous, states, ending, is_last_write=is_last_write)
            if verdict == "leave_out":
                left_out.append(newest.path)
            elif verdict == "doubt":
                doubtful.append(newest.path)

    # 3. No pointer may name a save that is left out.
    new_pointers = _redirect_pointers(named, all_series, left_out)

    return Settled(
        entries=_remaining(entries, left_out, new_pointers),
        left_out=tuple(sorted(left_out)),
        unreplaced=tuple(sorted(unreplaced)),
        doubtful=tuple(sorted(doubtful)),
        redirected=tuple(sorted(new_pointers)),
        texts={path: pointer.text for path, pointer in new_pointers.items() if pointer.entry.kind == "file"},
    )


def _in_series(saves: Iterable[_Save]) -> dict[bytes, list[_Save]]:
    """Group the saves that are not temporary by their series, with the oldest save of each first."""
    all_series: dict[bytes, list[_Save]] = defaultdict(list)
    for save in saves:
        if not save.is_temporary:
            all_series[_series(save.path)].append(save)
    for series in all_series.values():
        # A clock tick may span two saves. A longer name then has the higher number.
        series.sort(key=lambda save: (save.mtime_ns, len(save.name), save.name))
    return all_series


def _last_writes(saves: Iterable[_Save]) -> dict[bytes, int]:
    """Return for each directory when a save in it was last written, not counting temporary ones."""
    last_writes: dict[bytes, int] = defaultdict(int)
    for save in saves:
        if not save.is_temporary:
            last_writes[save.parent] = max(last_writes[save.parent], save.mtime_ns)
    return last_writes


def _intact_and_broken(
    series: Sequence[_Save], states: Mapping[bytes, FileState], ending: _Ending
) -> tuple[list[_Save], list[_Save]]:
    is_trainers = _is_trainers(series, ending)
    intact = list[_Save]()
    broken = list[_Save]()
    for save in series:
        if _is_broken(save, states, is_trainers=is_trainers):
            broken.append(save)
        else:
            intact.append(save)
    return intact, broken


def _is_trainers(series: Sequence[_Save], ending: _Ending) -> bool:
    """Return whether Hugging Face's Trainer writes this series, so that each save must end with Trainer's state."""
    if any(_TRAINER_ARGUMENTS in save.files for save in series):
        return True
    newest = series[-1]
    was_interrupted = not ending.is_clean and newest.mtime_ns >= ending.recent_ns and not newest.is_announced
    return len(series) == 1 and was_interrupted and _begins_like_trainers(newest)


def _redirect_pointers(
    named: Mapping[Pointer, set[bytes]], all_series: Mapping[bytes, Sequence[_Save]], left_out: list[bytes]
) -> dict[bytes, Pointer]:
    """Return the pointers that now name an earlier save, by their path. Add those that cannot to `left_out`."""
    new_pointers = {}
    for pointer, paths in named.items():
        lost = paths.intersection(left_out)
        if not lost:
            continue
        if new := _to_previous_saves(pointer, lost, all_series, left_out):
            new_pointers[new.path] = new
        else:
            left_out.append(pointer.path)
    return new_pointers


def _remaining(
    entries: Sequence[CheckpointEntry], left_out: Sequence[bytes], new_pointers: Mapping[bytes, Pointer]
) -> tuple[CheckpointEntry, ...]:
    """Return the entries that are not in or below `left_out`, with the new entry of each redirected pointer."""
    gone = set(left_out)
    kept = [each for each in entries if not gone or gone.isdisjoint(_with_ancestors(each.path))]
    return tuple(new_pointers[each.path].entry if each.path in new_pointers else each for each in kept)


def _take_pointers(pointers: Sequence[Pointer], saves: dict[bytes, _Save]) -> dict[Pointer, set[bytes]]:
    """Return the saves that each pointer names, and mark them. A file that is a pointer no longer counts as a save."""
    directories = {path for path, save in saves.items() if save.is_directory}
    # A link within a save is one of its files. Redirecting it would mix two saves.
    outside = [each for each in pointers if directories.isdisjoint(_with_ancestors(each.path))]
    named = {each: paths for each in outside if (paths := named_saves(each, saves) - {each.path})}
    for pointer, paths in named.items():
        for path in paths:
            saves[path].is_announced |= pointer.mtime_ns >= saves[path].mtime_ns
    for pointer in named:
        saves.pop(pointer.path, None)
    return named


def _to_previous_saves(
    pointer: Pointer, lost: set[bytes], all_series: Mapping[bytes, Sequence[_Save]], left_out: Sequence[bytes]
) -> Pointer | None:
    """Return the pointer with the newest remaining save in place of each lost one, or None if it cannot have that."""
    if not pointer.may_name_another:
        return None
    for path in sorted(lost):
        remaining = [save for save in all_series.get(_series(path), ()) if save.path not in left_out]
        if not remaining:
            return None
        pointer = redirected(pointer, path, remaining[-1].path, remaining[-1].mtime_ns)
    return pointer


def _judge(
    newest: _Save, previous: _Save | None, states: Mapping[bytes, FileState], ending: _Ending, *, is_last_write: bool
) -> _Verdict:
    """Decide about the newest save of a series, whose own files do not prove it broken."""
    if not _is_written(newest, states):
        return "keep"
    if ending.is_clean:
        may_have_lost_worker = ending.has_failed and _is_much_shorter(newest, previous, states)
        if not may_have_lost_worker:
            return "keep"
    lacks_files = previous is not None and newest.kinds_of_files < previous.kinds_of_files
    if lacks_files:
        return "leave_out"
    if not _may_be_cut(newest, previous, states):
        return "keep"
    # A previous save that lacks files was being deleted.
    has_fallback = previous is not None and newest.kinds_of_files == previous.kinds_of_files
    # A later write, such as that of a file which names the latest save, may depend on this save.
    return "leave_out" if has_fallback and is_last_write else "doubt"


def _saves(entries: Sequence[CheckpointEntry]) -> list[_Save]:
    """Group the entries into saves. A directory must come before its entries."""
    saves: list[_Save] = []
    enclosing: dict[bytes, _Save] = {}  # the save that each directory is, or is a part of
    with_series = _directories_with_series(entries)
    for each in entries:
        parent, _, name = each.path.rpartition(b"/")
        save = enclosing.get(parent)
        if save is None:
            is_temporary = _is_temporary(name)
            has_known_name = each.kind == "directory" and (is_temporary or bool(_FRAMEWORKS_SAVE.fullmatch(name)))
            is_directory = has_known_name and each.path not in with_series
            if not is_directory and not each.is_saved_state:
                continue
            save = _Save(each.path, parent, name, is_directory, is_temporary, mtime_ns=each.mtime_ns)
            saves.append(save)
        if each.kind == "directory":
            enclosing[each.path] = save
        elif each.is_saved_state:
            save.add(each)
    # A numbered directory of logs or links is no save. An empty one is a save that has just begun.
    occupied = {each.path.rpartition(b"/")[0] for each in entries if each.kind != "directory"}
    filled = {enclosing[path].path for path in occupied & enclosing.keys()}
    return [save for save in saves if save.files or save.path not in filled]


def _is_temporary(name: bytes) -> bool:
    has_suffix = name.endswith((b".tmp", b".part", b".partial"))
    return has_suffix or name.startswith(b".tmp") or b"tmp-checkpoint" in name or b"checkpoint-tmp" in name


def _directories_with_series(entries: Sequence[CheckpointEntry]) -> set[bytes]:
    """Return the directories with several steps or epochs of their own. None is a single save, whatever its name."""
    steps = Counter(_series(each.path) for each in entries if _COUNTS_PROGRESS.search(each.path.rpartition(b"/")[2]))
    return {series.rpartition(b"/")[0] for series, count in steps.items() if count > 1}


def _series(path: bytes) -> bytes:
    """Return the key that the saves of one series share. A shard's number is no step, so a shard stands alone."""
    parent, slash, name = path.rpartition(b"/")
    return path if _SHARD.search(name) else parent + slash + series_of(name)


def _is_written(save: _Save, states: Mapping[bytes, FileState]) -> bool:
    return any(each.path in states for each in save.files.values())


def _is_broken(save: _Save, states: Mapping[bytes, FileState], *, is_trainers: bool = False) -> bool:
    """Return whether the save's own files prove that it is incomplete."""
    if not save.files or any(states.get(each.path) == "cut" for each in save.files.values()):
        return True
    if is_trainers and save.is_directory and _TRAINER_SAVE.fullmatch(save.name) and _is_written(save, states):
        state = save.files.get(_TRAINER_STATE)
        return state is None or states.get(state.path, "whole") != "whole"
    return False


def _begins_like_trainers(save: _Save) -> bool:
    """Trainer would fail to resume from its first save, if it was killed before it had written its arguments."""
    return all(_PRETRAINED.fullmatch(name) or _is_temporary(name) for name in save.files)


def _is_much_shorter(save: _Save, previous: _Save | None, states: Mapping[bytes, FileState]) -> bool:
    """Return whether a framework's save has lost half of its size at an unknown file. Single files vary by nature."""
    if previous is None or not save.is_directory:
        return False
    return save.size < previous.size / 2 and _may_be_cut(save, previous, states)


def _may_be_cut(save: _Save, previous: _Save | None, states: Mapping[bytes, FileState]) -> bool:
    """Return whether a file whose format proves nothing is suspect by its age, or by its size in the previous save."""
    for name, file in save.files.items():
        state = states.get(file.path)
        before = previous.files[name].size if previous is not None and name in previous.files else 0
        if save.is_announced:
            # The writer has finished, so only the loss of its last pages can have cut the file.
            is_suspect = state in ("quiet", "recent") and file.size < before and file.size % _PAGE_BYTES == 0
        else:
            # A writer may stall or fail long before it is killed.
            is_suspect = state == "recent" or (state == "quiet" and file.size < 0.9 * before)
        if is_suspect:
            return True
    return False


def _with_ancestors(path: bytes) -> list[bytes]:
    return [path, *(path[: found.start()] for found in re.finditer(b"/", path))]
