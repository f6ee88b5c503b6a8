"""Cluster time goes back after a wrong clock, and a wrong date removes no node."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.apply import apply
from gpulayer.core.cluster.commands import ForgetJobs, LogEntry, RewindTime
from gpulayer.core.leader.jobs.forgetting import overdue
from gpulayer.core.usage.meter import hold_changes
from gpulayer.model.access.token_counts import Spent, TokenLedger
from gpulayer.model.nodes.node import EPHEMERAL_LABEL, Capabilities, Node
from gpulayer.model.state.cluster import ClusterState, Token
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.runtime.storage.usage_ledger import UsageLedger

DAY = 86400.0
NOW = 20_000 * DAY
WRONG = NOW + 400 * DAY
BEFORE = ClusterState(cluster_id="c", index=1, time_utc=NOW, feature_level=SUPPORTED_LEVEL)


def at(state, time_utc, command=None):
    return apply(state, LogEntry(index=state.index + 1, term=1, at_utc=time_utc, command=command or ForgetJobs()))


def test_what_has_expired_stays_so_and_the_rest_keeps_the_time_that_it_had_left():
    times = {"earlier": (NOW - DAY, NOW + 90 * DAY), "expired": (WRONG, WRONG + 1), "fresh": (WRONG, WRONG + DAY)}
    tokens = {
        id: Token(id=id, role="read", digest=id, created_at_utc=made, expires_at_utc=ends)
        for id, (made, ends) in times.items()
    }
    ledger = TokenLedger(spent_by_owner={"ann": Spent(int(WRONG / DAY), 5, 5)})
    ledger = replace(ledger, used_at_utc={"earlier": NOW - 1, "fresh": WRONG})
    wrong = replace(at(BEFORE, WRONG + 60).state, tokens=tokens, token_ledger=ledger)
    state = at(wrong, NOW + 60, RewindTime(to_utc=NOW + 60)).state
    assert state.time_utc == NOW + 60
    assert [each.expires_at_utc for each in state.tokens.values()] == [NOW + 90 * DAY, NOW + 60, NOW + DAY]
    assert state.token_ledger.spent_by_owner == {"ann": Spent(20_000, 5, 5)}
    assert state.token_ledger.used_at_utc == {"earlier": NOW - 1, "fresh": NOW + 60}


def test_a_clock_that_is_further_behind_than_time_has_jumped_is_not_followed():
    for to_utc in (0.0, NOW - 2 * DAY, NOW - 60, float("nan")):
        assert isinstance(at(BEFORE, NOW, RewindTime(to_utc=to_utc)).result, Rejected)


async def test_usage_is_recorded_again_after_the_correction(tmp_path):
    ledger = UsageLedger(tmp_path)
    ledger.follow(BEFORE, None)
    before = BEFORE
    for time_utc in (WRONG, NOW + 60, NOW + 120):
        after = replace(BEFORE, time_utc=time_utc)
        ledger.follow(after, hold_changes(before, after))
        before = after
        await ledger.flush()
    assert (await ledger.first_segment((0, int(WRONG * 1000)))).period == (NOW * 1000, (NOW + 120) * 1000)


def test_a_lost_workstation_stays_for_a_year_of_running_and_a_pod_for_three_days():
    def lost(name, *labels):
        has = Capabilities(accelerators=(), cpus_milli=1, memory_mib=1, labels=labels)
        return Node(id=name, name=name, capabilities=has, advertise="", admitted_at_utc=0, lost_at_utc=NOW)

    state = replace(BEFORE, nodes={"desk": lost("desk"), "pod": lost("pod", EPHEMERAL_LABEL)})
    assert overdue(at(state, WRONG).state).nodes == ("pod",)
    expired = []
    for day in range(1, 366):
        state = at(state, NOW + day * DAY).state
        expired.append(overdue(state).nodes)
    assert (expired.index(("pod",)), expired.index(("desk", "pod"))) == (2, 364)


def test_a_clock_that_is_hours_behind_shortens_no_token_and_no_drain():
    ends_utc = NOW + 4 * 3600
    token = Token(id="t", role="read", digest="t", created_at_utc=NOW - 1, expires_at_utc=ends_utc)
    node = Node(
        id="n",
        name="n",
        capabilities=Capabilities(cpus_milli=1, memory_mib=1),
        advertise="",
        admitted_at_utc=0,
        drained_by_utc=ends_utc,
    )
    before = replace(BEFORE, tokens={"t": token}, nodes={"n": node})
    state = at(before, NOW - 5 * 3600, RewindTime(to_utc=NOW - 5 * 3600)).state
    assert state.time_utc == NOW - 5 * 3600
    assert state.tokens["t"].expires_at_utc == state.nodes["n"].drained_by_utc == ends_utc
