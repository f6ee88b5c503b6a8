"""The usage ledger on disk: no time is counted twice or dropped silently, and the file stays bounded."""

import sqlite3
from collections import Counter
from contextlib import closing
from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.api.scheduling.usage import report
from gpulayer.core.usage.meter import HoldChange
from gpulayer.core.usage.spans import Account, Refund, Segment, Span, Stay, clipped
from gpulayer.model.errors import StorageFailed
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.storage import usage_db
from gpulayer.runtime.storage.usage_db import DAY_MS, HOUR_MS, RETENTION_MS
from gpulayer.runtime.storage.usage_ledger import DAMAGED_NAME, UsageLedger
from tests.core.cluster.states import Cluster, admit, gpu, service, submit

END = 5 * DAY_MS


@pytest.fixture
def path(tmp_path):
    return tmp_path / "usage.db"


def history(random, count, *, jobs=3, longest_ms=600_000):
    spans = []
    for _ in range(count):
        job, since = f"j{random.randrange(jobs)}", random.randrange(END - longest_ms)
        account = Account(job, job, random.choice(("n1", "n2")), "H100", ("ann", "bob")[job[-1] == "0"])
        spans.append(Span(account, since, since + random.randint(1, longest_ms), random.choice((250, 1000))))
    return Segment(0, END, tuple(spans))


def expected(segment, window, field):
    sums = Counter()
    for span in clipped(segment.spans, window):
        sums[(getattr(span.account, field),)] += span.milli_ms
    return pytest.approx(dict(sums), rel=1e-12)


def rows(path):
    with closing(sqlite3.connect(path)) as db:
        return db.execute("SELECT count(*) FROM spans").fetchone()[0]


@pytest.mark.parametrize("seed", range(3))
def test_overlapping_segments_in_any_order_count_each_moment_once(path, seed):
    random = Random(seed)
    whole = history(random, 200, longest_ms=DAY_MS)
    parts = [whole.within(tuple(sorted(random.sample(range(END), 2)))) for _ in range(8)]
    usage_db.add(path, parts[:4], END)
    for window in ((0, END), (END // 3, END // 2)):
        totals = usage_db.totals(path, window, ["job"], [*parts[4:], whole])
        assert (totals.milli_ms, totals.gaps) == (expected(whole, window, "job"), [])
    usage_db.add(path, [*parts[4:], whole], END)
    assert usage_db.totals(path, (0, END), ["job"]).milli_ms == expected(whole, (0, END), "job")


def test_a_copy_in_pages_has_the_same_rows_and_the_same_gap(path, tmp_path):
    whole = history(Random(1), 300, longest_ms=DAY_MS)
    usage_db.add(path, [whole.within((0, DAY_MS)), whole.within((2 * DAY_MS, END))], END)
    copy, at, pages = tmp_path / "copy.db", 0, 0
    while segment := usage_db.first_segment(path, (at, END), spans_max=50):
        usage_db.add(copy, [segment], END)
        at, pages = segment.until_ms, pages + 1
    assert pages > 4
    assert rows(copy) == rows(path)
    assert usage_db.totals(copy, (0, END), ["job"]) == usage_db.totals(path, (0, END), ["job"])
    assert usage_db.totals(copy, (0, END), ["job"]).gaps == [(DAY_MS, 2 * DAY_MS)]


@pytest.mark.parametrize(
    ("jobs", "spans_max", "field", "step_ms"),
    [(1, 400, "job", HOUR_MS), (3, 120, "job", DAY_MS), (10**9, 120, "node", DAY_MS), (10**9, 120, "owner", DAY_MS)],
)
def test_a_full_ledger_merges_spans_and_keeps_their_sums(path, jobs, spans_max, field, step_ms):
    whole = history(Random(1), 3000, jobs=jobs, longest_ms=10_000)
    usage_db.add(path, [whole], END, spans_max=spans_max)
    assert rows(path) <= spans_max
    for window in ((0, END), (step_ms, 3 * step_ms)):
        totals = usage_db.totals(path, window, [field])
        assert (totals.milli_ms, totals.gaps, totals.is_exact) == (expected(whole, window, field), [], True)
    assert not usage_db.totals(path, (step_ms // 2, END), [field]).is_exact


def test_records_that_cannot_be_merged_are_dropped_and_reported_as_expired(path):
    whole = history(Random(1), 500, longest_ms=2 * DAY_MS)
    usage_db.add(path, [whole], END, spans_max=50)
    assert rows(path) <= 50
    totals = usage_db.totals(path, (0, END), ["node"])
    found = report(totals, (0, END), ["node"])
    assert found["gaps"] == [{"since_utc": 0, "until_utc": totals.horizon_ms / 1000, "reason": "expired"}]
    assert not found["is_complete"]


def test_expired_records_are_removed_and_not_accepted_again(path):
    whole = history(Random(1), 200, longest_ms=DAY_MS)
    usage_db.add(path, [whole], RETENTION_MS + 2 * DAY_MS + 5)
    usage_db.add(path, [whole], END)
    totals = usage_db.totals(path, (0, END), ["job"])
    assert (totals.milli_ms, totals.gaps) == (expected(whole, (2 * DAY_MS, END), "job"), [(0, 2 * DAY_MS)])


def test_a_report_with_too_many_rows_keeps_its_total_and_is_incomplete(path):
    totals = usage_db.totals(path, (0, END), ["job"], [history(Random(1), 50)])
    whole, cut = report(totals, (0, END), ["job"]), report(totals, (0, END), ["job"], rows_max=2)
    assert cut == whole | {"rows": whole["rows"][:2], "omitted_rows": 1, "is_complete": False}


def running_ledger(directory):
    """Return a ledger with one GPU held from 3 s to 10 s, and the last state."""
    cluster = Cluster(admit("n1", gpu("g0")), submit(service(gpus=1)))
    cluster.plan()
    ledger, later = UsageLedger(directory), replace(cluster.state, time_utc=10.0)
    ledger.follow(cluster.state, None)
    ledger.follow(later, ())
    return ledger, later


async def test_usage_that_cannot_be_written_is_still_reported_and_written_later(tmp_path):
    ledger, _ = running_ledger(tmp_path / "later")
    await ledger.flush()
    assert "cannot write" in ledger.warning
    assert (await ledger.totals((0, 12_000), ["job"], 12_000)).milli_ms == {("web",): 9_000_000}
    (tmp_path / "later").mkdir()
    ledger.follow(ClusterState(), None)
    await ledger.flush()
    assert not ledger.warning
    assert usage_db.totals(ledger.path, (0, 12_000), ["job"]).milli_ms == {("web",): 7_000_000}


async def test_records_are_set_aside_when_the_clock_goes_back_also_twice(tmp_path):
    """The clock that is behind may be the wrong one."""
    ledger, state = running_ledger(tmp_path)
    await ledger.flush()
    for at_ms in (6000, 4000):
        ledger.follow(replace(state, time_utc=7.0), [HoldChange(at_ms, None)])
        await ledger.flush()
    totals = [usage_db.totals(each, (0, 12_000), ["job"]).milli_ms["web",] for each in tmp_path.glob("*.db")]
    assert sorted(totals) == [4_000_000, 4_000_000, 7_000_000]


async def test_a_report_ignores_the_records_of_a_wrong_clock_at_once(tmp_path):
    ledger, state = running_ledger(tmp_path)
    await ledger.flush()
    ledger.follow(replace(state, time_utc=1.0), [HoldChange(1000, None)])
    assert (await ledger.totals((0, 12_000), ["job"], 2000)).milli_ms == {("web",): 1_000_000}


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_refund_is_cut_out_of_one_jobs_records_on_one_node_also_when_it_is_replayed(tmp_path, is_written):
    ledger, state = running_ledger(tmp_path)
    if is_written:
        await ledger.flush()
    (job,) = state.jobs
    (node,) = (each.name for each in state.nodes.values())
    others = [Refund("j-other", node, (0, 10_000)), Refund(job, "other", (0, 10_000))]
    for _ in range(2):
        ledger.follow(replace(state, time_utc=10.0), [*others, Refund(job, node, (4000, 9000))])
        assert (await ledger.totals((0, 10_000), ["job"], 10_000)).milli_ms == {("web",): 2_000_000}
    assert usage_db.totals(ledger.path, (4000, 9000), ["job"]).milli_ms == {}


async def test_a_damaged_file_is_set_aside_and_its_period_becomes_a_gap(tmp_path):
    ledger, state = running_ledger(tmp_path)
    await ledger.flush()
    ledger.path.write_bytes(b"damaged" * 1000)
    ledger.follow(replace(state, time_utc=11.0), ())
    await ledger.flush()
    assert await ledger.gaps() == [(0, 10_000)]
    assert usage_db.coverage(ledger.path).periods == ((10_000, 11_000),)
    assert (tmp_path / DAMAGED_NAME).read_bytes().startswith(b"damaged")


@pytest.mark.parametrize("damage", ["DELETE FROM horizon", "UPDATE covered SET since_ms = 'x'"])
async def test_damage_that_sqlite_does_not_notice_is_a_warning_and_keeps_the_file(tmp_path, damage):
    """A flipped bit can have these effects. They raised TypeError, which ended the daemon."""
    ledger, state = running_ledger(tmp_path)
    await ledger.flush()
    with closing(sqlite3.connect(ledger.path, isolation_level=None)) as db:
        db.execute(damage)
    damaged = ledger.path.read_bytes()
    ledger.follow(replace(state, time_utc=11.0), ())
    await ledger.flush()
    assert str(ledger.path) in ledger.warning
    with pytest.raises(StorageFailed):
        await ledger.gaps()
    assert ledger.path.read_bytes() == damaged


def flip(path, text):
    content = path.read_bytes()
    assert text in content
    path.write_bytes(content.replace(text, text.upper()))


async def test_a_changed_record_becomes_a_gap_of_its_own_day_that_another_node_fills(path):
    days = [
        Segment(
            day * DAY_MS,
            (day + 1) * DAY_MS,
            (Span(Account("j", f"day{day}", "n", "m"), day * DAY_MS + 5, day * DAY_MS + 9, 1000),),
        )
        for day in range(3)
    ]
    usage_db.add(path, days, END)
    flip(path, b"day1")
    ledger, window = UsageLedger(path.parent), (0, 3 * DAY_MS)
    ledger.follow(ClusterState(time_utc=END / 1000), None)
    found = await ledger.totals(window, ["job"], END)
    assert (set(found.milli_ms), found.gaps) == ({("day0",), ("day2",)}, [(DAY_MS + 5, 2 * DAY_MS)])
    await ledger.add(days[1])
    found = await ledger.totals(window, ["job"], END)
    assert (set(found.milli_ms.values()), found.gaps, path.with_name(DAMAGED_NAME).exists()) == ({4000}, [], True)


def test_a_write_by_a_release_without_checksums_is_no_damage(path):
    usage_db.add(path, [Segment(0, 9, (Span(Account("j", "a", "n", "m"), 0, 9, 1000),))], END)
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("UPDATE spans SET until_ms = 20")
        db.execute("UPDATE covered SET until_ms = 20")
    assert usage_db.totals(path, (0, 20), ["job"]).milli_ms == {("a",): 20_000}


@pytest.mark.parametrize("is_written", [True, False])
def test_a_span_is_cut_where_a_stay_ends_within_the_window(path, is_written):
    nodes = ("early", "midway", "common")
    records = Segment(0, 100, tuple(Span(Account("j-a", "a", node, "H100"), 0, 100, 1) for node in nodes))
    if is_written:
        usage_db.add(path, [records], 100)
    stays = [
        Stay("early", 0, 10, ""),
        Stay("early", 10, 999, "a"),
        Stay("midway", 0, 70, ""),
        Stay("midway", 70, 999, "a"),
    ]
    totals = usage_db.totals(path, (20, 80), ["node"], [records], {"node": stays})
    assert totals.milli_ms == {("early", "a"): 60, ("midway", ""): 50, ("midway", "a"): 10, ("common", ""): 60}
