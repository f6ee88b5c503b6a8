"""The rules for which files of a checkpoint are whole, safe to create, and given to a rank."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.replica import checkpoint_files as rules
from gpulayer.core.replica.checkpoint_files import Entry
from gpulayer.model.replica import Exit


def tree(*paths):
    """Return files with their parent directories. The nth file was written at second 10 * n."""
    entries = {}
    for place, path in enumerate(map(str.encode, paths), 1):
        for end in (at for at, byte in enumerate(path) if byte == ord("/")):
            entries.setdefault(path[:end], Entry(path[:end], "directory"))
        entries[path] = Entry(path, "file", 1, place * 10**10)
    return list(entries.values())


def files(entries):
    return [each.path.decode() for each in entries if each.kind == "file"]


def link(path, target):
    return Entry(path, "link", target=target)


def test_the_quiet_time_starts_at_an_eighth_of_the_interval_and_shrinks_to_a_floor():
    assert [rules.quiet_seconds(8, waited) for waited in (0, 1, 2, 1e9)] == [1, 0.5, 0.25, rules.QUIET_SECONDS_MIN]
    assert rules.quiet_seconds(3600, 0) == rules.QUIET_SECONDS_MAX


@pytest.mark.parametrize(
    ("exit", "expected"),
    [({"signal": 9}, True), ({"code": 137}, True), ({}, True), ({"code": 0}, False), ({"code": 1}, False)],
)
def test_a_run_counts_as_killed_after_sigkill_or_an_unknown_end(exit, expected):
    assert rules.was_killed(Exit(run=1, **exit)) is expected


def test_only_state_that_was_written_just_before_the_kill_is_torn():
    entries = tree("old.pt", "step-2/model", "train.log", "runs/events.out.tfevents.1.host")
    assert rules.torn(entries, 20 + rules.TORN_SECONDS) == [b"step-2"]
    assert rules.torn(entries, 21 + rules.TORN_SECONDS) == []


@pytest.mark.parametrize(
    ("paths", "torn", "kept", "doubtful"),
    [
        (["step-9/a", "step-10/a"], [], ["step-9/a", "step-10/a"], []),
        (["step-9/a", "step-10/a"], [b"step-9", b"step-10"], ["step-9/a"], []),
        (["e1-loss0.52.pt", "e2-loss0.4.pt"], [b"e2-loss0.4.pt"], ["e1-loss0.52.pt"], []),
        (["model.pt", "model.pt.tmp"], [b"model.pt.tmp"], ["model.pt"], []),
        (["model.pt"], [b"model.pt"], ["model.pt"], [b"model.pt"]),
        (["step-1/a"], [b"step-1"], ["step-1/a"], [b"step-1"]),
    ],
)
def test_a_torn_save_is_left_out_only_if_it_is_temporary_or_has_a_predecessor(paths, torn, kept, doubtful):
    entries, names = rules.without_torn(tree(*paths), torn)
    assert (files(entries), names) == (kept, doubtful)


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


@pytest.mark.parametrize("target", [b"x", b"./x/y", b"../x", b".."])
def test_a_link_within_the_checkpoint_is_kept(target):
    assert rules.stays_inside(b"a/link", target)


@pytest.mark.parametrize("target", [b"", b"/x", b"../..", b"../../a", b"x/../y"])
def test_a_link_that_may_lead_outside_is_not_kept(target):
    assert not rules.stays_inside(b"a/link", target)


@pytest.mark.parametrize(
    "entries",
    [
        *([Entry(path, "directory")] for path in (b"", b".", b"..", b"/a", b"a/", b"a\0", b"no/parent")),
        [Entry(b"a", "file")] * 2,
        [Entry(b"a", "file", size=-1)],
        [Entry(b"a", "file", mtime_ns=2**63)],
        [link(b"a", b"..")],
        [link(b"a", b"b"), Entry(b"a/file", "file")],
    ],
)
def test_entries_that_leave_the_directory_or_cannot_be_created_are_invalid(entries):
    assert not rules.is_valid(entries)


def test_the_number_of_entries_is_limited():
    entries = [Entry(b"%d" % number, "file") for number in range(rules.ENTRIES_MAX + 1)]
    assert rules.is_valid(entries[1:])
    assert not rules.is_valid(entries)


@pytest.mark.parametrize(
    "mtimes",
    [
        {b"model-00001-of-00002.safetensors": 9, b"model-00002-of-00002.safetensors": 10},
        {b"rank_0.pt": 9, b"rank_1.pt": 10},
        {b"seed0/step-1": 2, b"seed1/step-1": 1, b"seed1/step-2": 10},
    ],
)
def test_numbered_names_that_are_not_successive_saves_are_kept_as_doubtful(mtimes):
    entries = [Entry(path, "file", 1, mtime) for path, mtime in mtimes.items()]
    assert rules.without_torn(entries, [entries[-1].top]) == (entries, [entries[-1].top])
