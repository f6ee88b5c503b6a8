"""The rules for which files of a checkpoint are safe to create, and given to a rank."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.replica import checkpoint_files as rules
from gpulayer.core.replica.checkpoint_files import CheckpointEntry


def tree(*paths):
    """Return files with their parent directories. The nth file was written at second 10 * n."""
    entries = {}
    for place, path in enumerate(map(str.encode, paths), 1):
        for end in (at for at, byte in enumerate(path) if byte == ord("/")):
            entries.setdefault(path[:end], CheckpointEntry(path[:end], "directory"))
        entries[path] = CheckpointEntry(path, "file", 1, place * 10**10)
    return list(entries.values())


def files(entries):
    return [each.path.decode() for each in entries if each.kind == "file"]


def link(path, target):
    return CheckpointEntry(path, "link", target=target)


def test_the_quiet_time_starts_at_an_eighth_of_the_interval_and_shrinks_to_a_floor():
    assert [rules.quiet_seconds(8, waited) for waited in (0, 1, 2, 1e9)] == [1, 0.5, 0.25, rules.QUIET_SECONDS_MIN]
    assert rules.quiet_seconds(3600, 0) == rules.QUIET_SECONDS_MAX


@pytest.mark.parametrize(
    ("own", "first", "kept", "added"),
    [
        (["state"], ["state", "model"], ["state"], ["model"]),
        (["step-1/rng1", "step-2/rng1"], ["step-1/model"], ["step-1/rng1"], ["step-1/model"]),
        (["rank-1/state"], ["rank-0/state"], ["rank-1/state"], ["rank-0/state"]),
        (["checkpoint-1/state"], ["checkpoint-0/state"], ["checkpoint-1/state"], ["checkpoint-0/state"]),
        (["step-5/scores"], [], ["step-5/scores"], []),
        (["name"], ["name/inner"], ["name"], []),
    ],
)
def test_a_rank_keeps_its_own_files_and_adds_the_others_of_rank_0(own, first, kept, added):
    assert [files(each) for each in rules.for_rank(tree(*own), tree(*first))] == [kept, added]


@pytest.mark.parametrize("first", [[], ["checkpoint-5/model"]])
def test_a_save_of_trainer_that_rank_0_has_lost_is_left_out_although_the_ranks_have_none_in_common(first):
    assert rules.for_rank(tree("checkpoint-10/rng_state_1.pth"), tree(*first)) == ([], tree(*first))


@pytest.mark.parametrize("loses_a_save", [True, False])
def test_a_rank_that_loses_a_save_gets_the_pointers_of_rank_0(loses_a_save):
    own = [*tree("step-1/rng1", "step-2/rng1", "latest", "state"), link(b"newest", b"step-2")]
    first = [
        *tree("latest", "state", "step-1/model", *["step-2/model"] * (not loses_a_save)),
        link(b"newest", b"step-1"),
    ]
    added = {each.path for each in rules.for_rank(own, first)[1]}
    assert added & {b"latest", b"newest", b"state"} == ({b"latest", b"newest"} if loses_a_save else set())


def test_files_of_rank_0_are_never_added_below_a_link():
    own = [link(b"saves", b"elsewhere")]
    assert rules.for_rank(own, tree("saves/model")) == (own, [])


trees = st.lists(st.from_regex(r"(s-[12]/|checkpoint-[01]/){0,2}[ab]", fullmatch=True), max_size=6).map(
    lambda p: tree(*p)
)


@given(trees, trees)
def test_the_tree_of_a_rank_is_valid_and_has_every_path_of_rank_0(own, first):
    kept, added = rules.for_rank(own, first)
    assert rules.is_valid(kept + added)
    assert set(files(first)) <= set(files(kept + added))


def test_a_received_file_becomes_part_of_a_ranks_checkpoint_only_when_it_changes():
    received = tree("a/model", "b/model")
    now = [*received[:-1], replace(received[-1], size=2)]
    assert rules.written(now, set(received)) == now[2:]
    assert rules.written(now[:1], set()) == now[:1]


@pytest.mark.parametrize(
    "entries",
    [
        *([CheckpointEntry(path, "directory")] for path in (b"", b".", b"..", b"/a", b"a/", b"a\0", b"no/parent")),
        [CheckpointEntry(b"a", "file")] * 2,
        [CheckpointEntry(b"a", "file", size=-1)],
        [CheckpointEntry(b"a", "file", mtime_ns=2**63)],
        [link(b"a", b"..")],
        [link(b"a", b"b"), CheckpointEntry(b"a/file", "file")],
    ],
)
def test_entries_that_leave_the_directory_or_cannot_be_created_are_invalid(entries):
    assert not rules.is_valid(entries)


def test_the_number_of_entries_is_limited():
    entries = [CheckpointEntry(b"%d" % number, "file") for number in range(rules.ENTRIES_MAX + 1)]
    assert rules.is_valid(entries[1:])
    assert not rules.is_valid(entries)
