"""Compare ranges, SharedMap and JobTable with plain sets and dicts."""

from collections import Counter
from itertools import count
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.model import ranges, shared_map
from gpulayer.model.shared_map import SharedMap, differences
from gpulayer.model.state.job_table import JobTable

indices = st.integers(0, 12)


@pytest.fixture(autouse=True, scope="module")
def frequent_merges():
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(shared_map, "RECENT_MAX", 3)
        yield


@given(st.sets(indices), st.sets(indices), indices)
def test_ranges_behave_like_a_set(some, others, index):
    made = ranges.of(some)
    assert ranges.is_valid(made, 13)
    assert list(ranges.members(made)) == sorted(some)
    assert (ranges.count(made), ranges.contains(made, index)) == (len(some), index in some)
    assert ranges.toggled(made, index) == ranges.of(some ^ {index})
    assert ranges.joined((made, ranges.of(others - some))) == ranges.of(some | others)


def test_ranges_are_formatted_inclusively_and_malformed_ones_are_detected():
    assert ranges.formatted((0, 5, 7, 8)) == "0-4,7"
    assert (ranges.parsed("0-4,7"), ranges.parsed("")) == ((0, 5, 7, 8), ())
    assert not any(ranges.is_valid(each, 9) for each in [(1,), (2, 2), (3, 1), (-1, 2), (0, 10), (0, 2, 2, 4)])


@given(st.lists(st.tuples(st.integers(0, 2), st.dictionaries(st.integers(0, 6), st.none() | indices, max_size=3))))
def test_every_version_of_a_shared_map_behaves_like_a_dict(steps):
    versions = [(SharedMap(), {})]
    for back, changes in steps:
        made, plain = versions[max(0, len(versions) - 1 - back)]
        changes = {key: None if value is None else (key, value) for key, value in changes.items()}
        versions.append((made.changed(changes), {key: value for key, value in (plain | changes).items() if value}))
    last, last_plain = versions[-1]
    for made, plain in versions:
        assert (len(made), dict(made.items())) == (len(plain), plain)
        assert [(key in made, made.get(key)) for key in range(7)] == [
            (key in plain, plain.get(key)) for key in range(7)
        ]
        pairs = [(plain.get(key), last_plain.get(key)) for key in range(7)]
        assert Counter(differences(made, last)) == Counter(pair for pair in pairs if pair[0] is not pair[1])


class Job(NamedTuple):
    id: int
    name: str
    is_live: bool
    is_active: bool
    claims: tuple = ()
    reservation: object = None
    reported: object = None
    owner: str = "ann"
    spec: object = None
    past: tuple = ()
    spec_bytes: int = 3


names = st.sampled_from(["a", "a-1", "a-2", "a-3", "a-4", "a-02", "a-2-2"])


@given(st.lists(st.lists(st.tuples(st.integers(0, 7), names, st.sampled_from("wwaarcef")), max_size=3)))
def test_the_indexes_of_a_job_table_match_its_jobs(steps):
    """A job waits, is active, keeps room, ends or is forgotten. It keeps its name, which no other live job has."""
    table, plain = JobTable(), {}
    for step in steps:
        changed = {}
        for id, name, what in step:
            old = plain.get(id)
            if what == "f" and old and not old.is_live and id not in changed:
                table = table.without([plain.pop(id).id])
            elif old.is_live if old else all(job.name != name for job in plain.values() if job.is_live):
                room = {"r": {"reservation": 1}, "c": {"claims": (1,)}, "e": {"claims": (1,)}}.get(what, {})
                changed[id] = plain[id] = Job(id, old.name if old else name, what != "e", what == "a", **room)
        table = table.with_jobs(changed.values())
        live = {job.name: (id,) for id, job in plain.items() if job.is_live}
        for each in (table, JobTable(plain)):
            assert (dict(each), dict(each.live_names)) == (plain, live)
            assert dict(each.active) == {id: job for id, job in plain.items() if job.is_active}
            reserving = {id: job for id, job in plain.items() if job.is_live and (job.claims or job.reservation)}
            assert dict(each.reserving) == reserving
            assert (each.live_bytes.get("ann", 0), each.ended_bytes) == (3 * len(live), 3 * (len(plain) - len(live)))
            assert each.lowest_suffix("a") == next(number for number in count(2) if f"a-{number}" not in live)
