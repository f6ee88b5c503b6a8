"""GPU time is divided among the teams of that time, from the log to the report."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.nodes.feature_levels import members_of
from gpulayer.core.usage.spans import Account, Segment, Span, to_ms
from gpulayer.core.usage.teams import TeamUse, by_team, notes_on, stays_of
from gpulayer.model.scheduling import team_history
from gpulayer.runtime.storage import usage_db
from tests.core.cluster.states import admit
from tests.core.placement.shared_cluster import Shared

DAY = 86400
PEOPLE = ("ann", "bob", "cy", "dan")
HOSTS = ("n1", "n2", "n3")


@pytest.mark.parametrize(
    ("owner_teams", "node_teams", "expected"),
    [
        ("speech vision", "vision", {"vision": TeamUse(held=10)}),
        ("speech vision", "", {"vision": TeamUse(held=5), "speech": TeamUse(held=5)}),
        (
            "speech vision",
            "robots",
            {"vision": TeamUse(held=5, borrowed=5), "speech": TeamUse(held=5, borrowed=5), "robots": TeamUse(lent=10)},
        ),
        ("", "", {"": TeamUse(held=10)}),
        ("", "vision", {"": TeamUse(held=10, borrowed=10), "vision": TeamUse(lent=10)}),
    ],
)
def test_an_hour_counts_for_the_hosts_team_or_else_in_equal_parts(owner_teams, node_teams, expected):
    records = [({"owner_teams": owner_teams, "node_teams": node_teams}, 10)]
    assert by_team(records, ["team"]) == {(team,): use for team, use in expected.items()}


def report(lab, path, window, unwritten=()):
    totals = usage_db.totals(path, window, ["owner"], unwritten, stays_of(lab.state))
    keys = "owner", "node_teams", "owner_teams"
    return by_team([(dict(zip(keys, key, strict=True)), held) for key, held in totals.milli_ms.items()], ["team"])


def everybody_everywhere(window):
    accounts = (Account("j", "j", node, "H100", owner) for node in HOSTS for owner in PEOPLE)
    return Segment(*window, tuple(Span(account, *window, 6) for account in accounts))


def change_at_random(lab, random, days):
    team = random.choice(("vision", "speech", "course"))
    members, nodes = (tuple(random.sample(each, random.randint(0, 2))) for each in (PEOPLE, HOSTS))
    changes = (
        cmd.SetTeam(name=team, members=members),
        cmd.SetTeam(name=team, nodes=nodes),
        cmd.SetTeam(name=team, members=members, nodes=nodes),
        cmd.RemoveTeam(name=team),
    )
    lab.do(random.choice(changes), seconds_later=days * DAY)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("is_written", [False, True])
def test_a_quarters_report_is_true_and_stays_equal_when_hosts_and_people_move(tmp_path, seed, is_written):
    random = Random(seed)
    lab = Shared(1, 1, 1)
    since_ms = to_ms(lab.state.time_utc)
    expected = Counter()
    for _ in range(45):
        state, days = lab.state, random.choice((0, 1, 5))
        for owner, node in ((owner, node) for owner in PEOPLE for node in HOSTS):
            teams = [name for name, team in state.teams.items() if owner in team.members] or [""]
            host = state.team_hosts.get(node)
            is_at_home = host is not None and host.team in teams
            for team in [host.team] if is_at_home else teams:
                expected[team, "held"] += 6000 * days * DAY // (1 if is_at_home else len(teams))
            if host is not None and not is_at_home:
                expected[host.team, "lent"] += 6000 * days * DAY
        change_at_random(lab, random, days)
    quarter = since_ms, to_ms(lab.state.time_utc)
    path = tmp_path / "usage.db"
    unwritten = [everybody_everywhere((since_ms, quarter[1] + 10**10))]
    if is_written:
        usage_db.add(path, [unwritten.pop()], quarter[1])

    before = report(lab, path, quarter, unwritten)
    found = Counter({(team, kind): getattr(use, kind) for (team,), use in before.items() for kind in ("held", "lent")})
    assert found == expected
    assert sum(use.lent for use in before.values()) == sum(use.borrowed for use in before.values()) > 0

    for _ in range(20):
        change_at_random(lab, random, random.choice((0, 1)))
    lab.do(cmd.SetTeam(name="course", nodes=("n1",)), replace(admit("n1"), name="renamed"))
    assert report(lab, path, quarter, unwritten) == before


def test_the_upgrade_keeps_the_report_of_release_0_9(tmp_path):
    """That counted today's members for all time, and a host from when it was given."""
    lab = Shared(1, 1, 1)
    level = lab.state.feature_level
    lab.state = replace(lab.state, feature_level=8)
    since_ms = to_ms(lab.state.time_utc)
    lab.do(cmd.SetTeam(name="vision", members=("ann",), nodes=("n1",)), seconds_later=1)
    window = since_ms, since_ms + 3000
    records = tmp_path / "usage.db", window, [everybody_everywhere(window)]
    lab.do(cmd.RaiseFeatureLevel(level=level, nodes=members_of(lab.state)), seconds_later=5)
    lab.do(cmd.RemoveTeam(name="vision"))
    assert report(lab, *records)["vision",] == TeamUse(held=3 * 6 * 3000, lent=3 * 6 * 2000)


def test_the_history_is_bounded_and_a_report_says_what_is_forgotten(monkeypatch):
    monkeypatch.setattr(team_history, "MOVES_MAX", 10)
    lab = Shared(1)
    for number in range(20):
        lab.do(cmd.SetTeam(name="course", members=(f"student{number}",)))
    history = lab.state.team_history
    assert len(history.changes) == 5
    assert "as they were at that time" in notes_on(lab.state, 0)[-1]
    assert len(notes_on(lab.state, to_ms(history.forgotten_until_utc))) == 1
