"""How GPU time is divided among teams."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.usage.teams import Held, TeamUse, by_team
from gpulayer.model.scheduling.team import Team, TeamHost
from gpulayer.model.state.cluster import ClusterState

MEMBERS = {"vision": {"ann", "bob"}, "speech": {"bob"}, "robots": set()}
STATE = ClusterState(
    teams={name: Team(members=frozenset(members)) for name, members in MEMBERS.items()},
    team_hosts={f"of-{name}": TeamHost(team=name, since_utc=0) for name in MEMBERS},
)


def held(owner, node, total, since_given):
    return Held(account={"owner": owner, "node": node}, milli_ms=total, since_given=since_given)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (held("bob", "of-vision", 10, 10), {"vision": TeamUse(held=10)}),
        (held("bob", "of-vision", 10, 6), {"vision": TeamUse(held=8), "speech": TeamUse(held=2)}),
        (held("bob", "common", 4, 0), {"vision": TeamUse(held=2), "speech": TeamUse(held=2)}),
        (
            held("bob", "of-robots", 10, 6),
            {"vision": TeamUse(held=5, borrowed=3), "speech": TeamUse(held=5, borrowed=3), "robots": TeamUse(lent=6)},
        ),
        (held("cy", "common", 4, 0), {"": TeamUse(held=4)}),
        (held("", "of-vision", 4, 1), {"": TeamUse(held=4, borrowed=1), "vision": TeamUse(lent=1)}),
    ],
)
def test_an_hour_counts_for_the_hosts_team_or_else_in_equal_parts(record, expected):
    assert by_team(STATE, [record], ["team"]) == {(team,): use for team, use in expected.items()}


AMOUNTS = st.integers(0, 1000)
RECORDS = st.tuples(st.sampled_from(["ann", "bob", "cy"]), st.sampled_from([*STATE.team_hosts]), AMOUNTS, AMOUNTS)


@given(st.lists(RECORDS), st.sampled_from([["team"], ["owner", "team"], ["team", "node"]]))
def test_the_teams_add_up_to_the_total_and_as_much_is_lent_as_borrowed(drawn, columns):
    records = [held(owner, node, before + after, after) for owner, node, before, after in drawn]
    uses = by_team(STATE, records, columns).values()
    assert sum(use.held for use in uses) == sum(record.milli_ms for record in records)
    assert sum(use.lent for use in uses) == sum(use.borrowed for use in uses)
