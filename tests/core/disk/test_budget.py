"""The rule for a node's disk."""

from collections import Counter

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import KeepResults, SetOwnerLimits, StopJob
from gpulayer.core.disk import results
from gpulayer.core.disk.budget import Shortage, choose, expired, removable
from gpulayer.core.disk.items import Size
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.ranks import FOR_A_JOB, Cost
from gpulayer.core.disk.report import report_of
from gpulayer.core.disk.results import (
    FORGOTTEN_SECONDS,
    Growth,
    Standing,
    Standings,
    over_limit,
    result_of,
)
from gpulayer.core.views.standings import standing_of
from gpulayer.core.weights.eviction import Needed, StoredSet, items_of
from gpulayer.model.scheduling.owner_limits import LIFTED
from tests.core.cluster.states import CANCELLED, batch, service
from tests.core.disk.items import MIB, gone, item, sandbox
from tests.core.placement.shared_cluster import Shared
from tests.sim import disk
from tests.suite import simulator_seeds


@pytest.mark.randomized
@pytest.mark.full
@pytest.mark.parametrize("seed", simulator_seeds(gate=1, full=60))
def test_a_random_history_keeps_the_order_of_cost(seed):
    disk.run(seed)  # it checks every removal


@pytest.mark.full
def test_no_result_goes_while_anything_cheaper_remains_also_in_a_flood():
    seen = sum(map(disk.run, (1, 2, 3, 4)), Counter())
    happened = ("result for space", "result for inodes", "upload for space", "model for space", "expired", "over_limit")
    assert all(seen[each] for each in happened), seen


def test_a_large_result_stays_on_a_disk_with_room():
    space = Space(total_bytes=1000 * MIB, free_bytes=120 * MIB, free_min_bytes=64 * MIB)
    assert choose([item("ann", 800 * MIB)], space.shortages(), FOR_A_JOB).victims == []


def test_items_go_in_the_order_of_their_cost():
    items = [item(cost.name, 10, cost, at=-cost) for cost in Cost if cost is not Cost.OLD_RESULT]
    caches = ["LEFTOVER", "UNUSED", "ENVIRONMENT", "SPARE"]
    assert gone(items, 80) == [*caches, "UNPROTECTED", "FORGOTTEN", "LAST_COPY", "RESULT"]
    assert gone(items, 81) == caches, "the results would not suffice"
    assert gone(items, 81, least=55) == [*caches, "UNPROTECTED", "FORGOTTEN"]


def test_the_owner_who_holds_most_loses_the_oldest():
    items = [item("ann-1", 30, at=1), item("bob-2", 20, at=2), item("bob-3", 20, at=3), item("bob-4", 20, at=4)]
    assert (gone(items, 40), gone(items, 70)) == (["bob-2", "bob-3"], ["bob-2", "bob-3", "ann-1"])


def test_one_large_result_does_not_take_the_older_ones_or_its_own_logs_with_it():
    items = [item("ann-1", 1, at=1), item("ann-2", 2, at=2), item("ann-3", 100, at=3, logs=Size(5, 0))]
    assert (gone(items, 50), gone(items, 102)) == (["ann-3 but its logs"], ["ann-2", "ann-3"])


def test_a_growing_sandbox_displaces_only_its_owner_and_those_who_hold_more():
    running = item("eve-running", 50, Cost.IN_USE, growing=Size(50, 1))
    items = [running, item("eve-1", 5), item("ann-1", 40), item("bob-1", 30, at=1), item("bob-2", 30, at=2)]
    assert (gone(items, 35), gone(items, 36)) == (["bob-1", "eve-1"], [])
    assert gone([replace(running, growing=Size()), *items[1:]], 36) == ["bob-1", "ann-1"]


def test_a_fresh_result_goes_only_in_an_urgent_shortage_and_shields_smaller_owners():
    items = [item("ann-1", 30, at=1, is_fresh=True), item("ann-2", 30, at=2, is_fresh=True), item("bob-1", 20)]
    assert (gone(items, 10, least=0), gone(items, 10, least=1), gone(items, 40, least=1)) == (
        [],
        ["ann-1"],
        ["ann-1", "ann-2"],
    )
    assert gone([*items, item("ann-0", 30)], 10, least=0) == ["ann-0"]
    assert gone(items[:1], 10, least=0) == []
    assert len(removable(items)) == 3


def test_a_sandbox_stops_counting_as_growing():
    growth = Growth()
    sizes = ((0, 1000), (1000, 1005), (1800, 1010), (3000, 1011))
    assert [bool(growth.growing({"a": Size(size, 1)}, at)) for at, size in sizes] == [True, True, False, True]


def test_no_result_goes_for_the_part_of_a_transfer_that_may_never_arrive():
    items = [item("old", 10, Cost.UNUSED), *(item(f"ann-{each}", 10, at=each) for each in range(9))]
    assert gone(items, 100, deferred=80) == ["old", "ann-0"]


def test_a_shared_blob_counts_towards_the_set_that_goes_last():
    shared = {"shared": Size(100, 1)}
    sets = [StoredSet("old", None, {**shared, "own": Size(1, 1)}, 1.0), StoredSet("new", None, shared, 2.0)]
    assert gone(items_of(sets, Needed(), (), 9.0), 50) == ["old", "new"]
    assert gone(items_of(sets, Needed(wanted=frozenset({"old"})), (), 9.0), 50) == ["new", "old"]
    assert not choose(
        items_of(sets, Needed(), {"shared"}, 9.0), [Shortage(cause="space", unit="bytes", amount=2)], FOR_A_JOB
    )[1]


def test_the_number_of_sandboxes_is_bounded_at_the_cost_of_the_owner_who_has_most(monkeypatch):
    monkeypatch.setattr(results, "SANDBOXES_MAX", 2)
    items = [item("cache", 1, Cost.UNUSED), item("ann-1", 99), item("bob-2", 1, at=2), item("bob-3", 1, at=3)]
    items.append(item("ann-running", 9, Cost.IN_USE, growing=Size(9, 1)))
    assert results.too_many("ab") == []
    assert [each.item.name for each in choose(items, results.too_many("abc"), FOR_A_JOB).victims] == ["bob-2"]


def test_only_the_sandboxes_of_a_forgotten_job_expire():
    cluster = Shared(1)
    cluster.start("ann", batch("sweep", completions=9), service("web"))
    state = replace(cluster.state, time_utc=2 * FORGOTTEN_SECONDS)
    standings = Standings({job.id: standing_of(state, job) for job in state.jobs.values()})
    sandboxes = [sandbox(job, at=1.0) for job in ("j-sweep", "j-web", "j-forgotten")]
    items = [result_of(each, standings, state.time_utc) for each in sandboxes]
    assert [each.item.name for each in expired(items, state.time_utc)] == ["j-forgotten"]
    assert not expired(items, FORGOTTEN_SECONDS)
    assert expired(items, FORGOTTEN_SECONDS + 1)
    assert not expired([result_of(each, None, state.time_utc) for each in sandboxes], state.time_utc), (
        "any of them may be kept"
    )


@pytest.mark.parametrize(
    ("limit_mib", "over"),
    [(None, ["late"]), (LIFTED, []), (21, ["late"]), (20, ["late", "small"]), (1, ["first", "late"])],
)
def test_results_that_grow_after_they_were_kept_displace_none_that_were_complete(limit_mib, over):
    kept_at = {"late": 1.0, "first": 2.0, "small": 9.0, "released": None}
    standings = Standings({job: Standing("ann", False, at, limit_mib) for job, at in kept_at.items()})
    sandboxes = [sandbox("late", 20 * MIB, at=5.0), sandbox("first", 20 * MIB, at=1.5), sandbox("small", MIB)]
    sandboxes += [sandbox("released", 99 * MIB), sandbox("forgotten", 99 * MIB)]
    assert sorted(over_limit(sandboxes, standings, 100 * MIB)) == over


@pytest.mark.parametrize(("kept_mib", "result_mib", "is_closed"), [(50, 0, True), (50, 30, False), (1, 0, False)])
def test_a_node_is_full_of_kept_results_only_if_they_are_the_cause(kept_mib, result_mib, is_closed):
    space = Space(total_bytes=1000 * MIB, free_bytes=90 * MIB, free_min_bytes=64 * MIB)
    items = [item("ann", kept_mib * MIB, Cost.KEPT), item("bob", result_mib * MIB)]
    assert report_of("data", space, items).is_full_of_kept == is_closed


@pytest.mark.parametrize(
    ("standing", "is_being_read", "expected"),
    [
        (None, False, (Cost.FORGOTTEN, "user", False)),
        (Standing(), False, (Cost.RESULT, "user", True)),
        (Standing("ann", is_live_service=True), False, (Cost.RESULT, "ann", False)),
        (Standing("ann", is_awaited=True), False, (Cost.NEEDED, "ann", True)),
        (Standing("ann"), True, (Cost.NEEDED, "ann", True)),
        (Standing("ann", kept_at_utc=1.0), False, (Cost.KEPT, "ann", True)),
    ],
)
def test_a_sandbox_is_worth_what_the_leader_knows_of_its_job(standing, is_being_read, expected):
    ended = replace(sandbox("a", at=1e6), user="user", is_being_read=is_being_read)
    standings = Standings({"a": standing} if standing else {})
    found = result_of(ended, standings, 1e6 + results.FRESH_SECONDS - 1)
    assert (found.cost, found.owner, found.is_fresh) == expected
    assert not result_of(ended, standings, 1e6 + results.FRESH_SECONDS).is_fresh


def test_the_standing_of_a_service_follows_its_release_and_its_end():
    cluster = Shared()
    cluster.submit("ann", service(movable=True))
    cluster.do(SetOwnerLimits(owner="ann", changes={"max_kept_mib": 5.0}), KeepResults(job="j-web", kept=True))
    assert standing_of(cluster.state, cluster.job()).kept_mib_max == 5
    cluster.do(KeepResults(job="j-web", kept=False))
    assert standing_of(cluster.state, cluster.job()) == Standing("ann", is_live_service=True)
    cluster.do(StopJob(job="j-web", reason=CANCELLED))
    needs = (Need("input", "report"),)
    assert standing_of(cluster.state, cluster.job(), needs) == Standing("ann", is_awaited=True, needs=needs)


@pytest.mark.parametrize(
    ("uploader", "needed", "age", "cost"),
    [
        (None, None, 900, Cost.IN_USE),
        (None, Needed(required=frozenset("a")), 900, Cost.IN_USE),
        (None, Needed(wanted=frozenset("a")), 0, Cost.SPARE),
        (None, Needed(), 0, Cost.UNUSED),
        ("ann", Needed(), 899, Cost.IN_USE),
        ("ann", Needed(), 900, Cost.RESULT),  # the leader runs release 0.8.0
        ("ann", Needed(final=frozenset("a"), older=frozenset("a")), 900, Cost.RESULT),
        ("ann", Needed(final=frozenset()), 900, Cost.UNPROTECTED),
        ("ann", Needed(final=frozenset(), older=frozenset("a")), 0, Cost.UNPROTECTED),
        ("ann", Needed(final=frozenset(), older=frozenset("a"), required=frozenset("a")), 900, Cost.IN_USE),
    ],
)
def test_the_rank_of_weights_depends_on_their_origin_and_on_the_jobs_that_have_them(uploader, needed, age, cost):
    (found,) = items_of([StoredSet("a", uploader, {}, 5000.0)], needed, (), 5000.0 + age)
    assert (found.cost, found.store, found.owner) == (cost, *(("uploads", "ann") if uploader else ("weights", "")))


def shortage(amount, **more):
    return Shortage(cause="space", unit="bytes", amount=amount, **more)


@pytest.mark.parametrize(
    ("shortages", "up_to", "names", "is_enough"),
    [
        ([shortage(10)], Cost.UNUSED, "old", True),
        ([shortage(11)], Cost.UNUSED, "old", False),
        ([shortage(21)], Cost.SPARE, "old new", False),
        ([shortage(40)], Cost.RESULT, "old new ann-1 ann-2", True),
        ([shortage(41, least=40)], Cost.RESULT, "old new ann-1 ann-2", False),
        ([shortage(42, least=41)], Cost.RESULT, "old new", False),
        ([shortage(5), shortage(10)], Cost.RESULT, "old", True),
        ([shortage(10), shortage(20)], Cost.RESULT, "old new", True),
        ([shortage(99), shortage(20)], Cost.RESULT, "old new", False),
        ([shortage(10), shortage(10, among=("results",))], Cost.RESULT, "old ann-1", True),
        ([shortage(27), shortage(27)], Cost.RESULT, "old new ann-1", True),
        ([shortage(27), shortage(28)], Cost.RESULT, "old new ann-1 ann-2", True),
        ([shortage(28), shortage(30)], Cost.RESULT, "old new ann-1", True),
    ],
)
def test_no_more_goes_than_all_shortages_need_together(shortages, up_to, names, is_enough):
    items = [item("old", 10, Cost.UNUSED), item("new", 10, Cost.SPARE)]
    items += [item("ann-1", 10, logs=Size(3, 0)), item("ann-2", 10)]
    choice = choose(items, shortages, up_to)
    assert ([each.item.name for each in choice.victims], choice.is_enough) == (names.split(), is_enough)


@pytest.mark.parametrize(
    ("older", "last_cost", "expected"),
    [
        (item("ann-1", 20, logs=Size(1, 0)), Cost.RESULT, ["ann-1 but its logs", "ann-2 but its logs"]),
        (item("ann-1", 20, logs=Size(2, 0)), Cost.RESULT, ["ann-1", "ann-2 but its logs"]),
        (item("bob-1", 20, logs=Size(1, 0)), Cost.RESULT, ["bob-1", "ann-2 but its logs"]),
        (item("ann-1", 1, Cost.FORGOTTEN), Cost.RESULT, ["ann-1", "ann-2 but its logs"]),
        (item("ann-1", 20, Cost.FORGOTTEN), Cost.FORGOTTEN, ["ann-1", "ann-2"]),
    ],
)
def test_a_surplus_saves_only_the_last_owners_results_and_logs(older, last_cost, expected):
    assert gone([older, item("ann-2", 10, last_cost, logs=Size(3, 0))], older.size.bytes + 6) == expected
