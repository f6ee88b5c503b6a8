"""A pointer such as `latest` vouches for its save, and a restore never leaves one that names a save left out."""

import pytest

from gpulayer.core.replica.checkpoint_files import CheckpointEntry, is_valid
from gpulayer.core.replica.save_pointers import CANDIDATES_MAX, Pointer, candidates
from gpulayer.core.replica.unfinished_saves import settle

SIZE = 3 * 4096 + 7
AFTER_THE_SAVES = 1000


def settled(saves, pointer, state, *, size=SIZE, pointer_ns=AFTER_THE_SAVES):
    """`pointer` is `PATH -> TARGET` or `PATH: TEXT`. Only the last file of `saves` has `state` and `size`."""
    entries = {}
    path, is_link, target = pointer.encode().partition(b" -> ")
    path, _, text = path.partition(b": ")
    for number, file in enumerate([*map(str.encode, saves), path], 1):
        for end in (at for at, byte in enumerate(file) if byte == ord("/")):
            entries.setdefault(file[:end], CheckpointEntry(file[:end], "directory"))
        entries[file] = CheckpointEntry(file, "file", size if number == len(saves) else SIZE, number)
    states = dict.fromkeys(map(str.encode, saves), "whole") | {saves[-1].encode(): state}
    if is_link:
        entries[path] = CheckpointEntry(path, "link", target=target)
    else:
        entries[path] = CheckpointEntry(path, "file", len(text), pointer_ns)
        states[path] = "recent"
    pointers = [Pointer(each, pointer_ns, text) for each in candidates(entries.values())]
    result = settle(list(entries.values()), states, pointers=pointers)
    assert is_valid(result.entries)
    return result


def restored(result, pointer):
    """Return the pointer in the same notation, or None if it was left out."""
    path = pointer.partition(" -> ")[0].partition(": ")[0]
    entry = next((each for each in result.entries if each.path == path.encode()), None)
    if entry is None or entry.kind == "link":
        return entry and f"{path} -> {entry.target.decode()}"
    if entry.path not in result.texts:
        return pointer
    assert entry.size == len(result.texts[entry.path])
    return f"{path}: {result.texts[entry.path].decode()}"


STEPS = ["step_950/model", "step_1080/model"]
POINTERS = [
    (STEPS, "latest -> step_1080", "latest -> step_950"),
    (STEPS, "links/model.pt -> ../step_1080/model", "links/model.pt -> ../step_950/model"),
    (STEPS, "latest: step_1080\n", "latest: step_950\n"),
    (STEPS, "head.txt: /run/gpulayer-job/ck/step_1080/", "head.txt: /run/gpulayer-job/ck/step_950/"),
    (
        STEPS,
        'last.json: {"in":"ck/step_1080","step":1080,"loss":0.1080}',
        'last.json: {"in":"ck/step_950","step":950,"loss":0.1080}',
    ),
    (["a/global_step1/m", "a/global_step2/m"], "latest: a/global_step2", "latest: a/global_step1"),
    (
        ["iter_0000950/m", "iter_0001080/m"],
        "latest_checkpointed_iteration.txt: 1080",
        "latest_checkpointed_iteration.txt: 950",
    ),
    (
        ["epoch=0-step=5.ckpt", "epoch=1-step=10.ckpt"],
        "last.ckpt -> epoch=1-step=10.ckpt",
        "last.ckpt -> epoch=0-step=5.ckpt",
    ),
    (["model_0099.pth", "model_0199.pth"], "last_checkpoint: model_0199.pth", "last_checkpoint: model_0099.pth"),
]


@pytest.mark.parametrize(("saves", "pointer"), [each[:2] for each in POINTERS])
def test_a_save_that_a_later_pointer_names_is_settled(saves, pointer):
    result = settled(saves, pointer, "recent", size=SIZE - 5000)
    assert (result.left_out, result.is_wanting, restored(result, pointer)) == ((), False, pointer)


@pytest.mark.parametrize(("saves", "pointer", "expected"), POINTERS)
def test_a_pointer_to_a_broken_save_names_the_previous_one(saves, pointer, expected):
    result = settled(saves, pointer, "cut")
    assert (len(result.left_out), len(result.redirected), restored(result, pointer)) == (1, 1, expected)


@pytest.mark.parametrize(
    "damage",
    [{"size": 0}, {"size": 2 * 4096}, {"pointer_ns": 1}],
    ids=["empty", "without its last pages", "written after its pointer"],
)
def test_a_pointer_does_not_vouch_for_a_file_that_may_be_cut(damage):
    result = settled(STEPS, "latest -> step_1080", "recent", **damage)
    assert (result.left_out, restored(result, "latest")) == ((b"step_1080",), "latest -> step_950")


@pytest.mark.parametrize(
    ("saves", "pointer"),
    [(STEPS[1:], "latest -> step_1080"), (STEPS, "best: step_1080"), (STEPS, "epoch-3 -> step_1080")],
)
def test_a_pointer_that_cannot_name_another_save_is_left_out(saves, pointer):
    assert restored(settled(saves, pointer, "cut"), pointer) is None


@pytest.mark.parametrize(
    "pointer",
    [
        "latest -> step_950",
        "latest: step_10800",
        "other/latest: step_1080",
        "notes.txt: try step_1080 again",
        "steps.txt: 1080",
        "step_950/base -> ../step_1080/model",
    ],
)
def test_other_links_and_files_neither_vouch_nor_change(pointer):
    result = settled(STEPS, pointer, "cut")
    assert (result.left_out, result.redirected, restored(result, pointer)) == ((b"step_1080",), (), pointer)
    result = settled(STEPS, pointer, "recent")
    assert b"step_1080" in (*result.left_out, *result.doubtful)


def test_a_pointer_is_found_among_many_small_files():
    small = [CheckpointEntry(b"%d/meta" % number, "file", 1) for number in range(2 * CANDIDATES_MAX)]
    latest = CheckpointEntry(b"deep/down/latest", "file", 9)
    found = candidates([*small, latest])
    assert (found[0], len(found)) == (latest, CANDIDATES_MAX)


@pytest.mark.parametrize(("pointer_ns", "left_out"), [(AFTER_THE_SAVES, ()), (0, (b"checkpoint-1", b"latest"))])
def test_a_pointer_vouches_for_a_lone_save_that_looks_like_the_beginning_of_trainers(pointer_ns, left_out):
    result = settled(["checkpoint-1/model.safetensors"], "latest: checkpoint-1", "whole", pointer_ns=pointer_ns)
    assert result.left_out == left_out
