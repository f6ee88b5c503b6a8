"""Suspensions, end dates and extensions in the replicated state, and what the leader and the gateways make of them."""

import pytest

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.apply import apply
from gpulayer.core.gateway.catalog import keys_of
from gpulayer.core.leader.access_ends import AccessEnds
from gpulayer.core.views.people import LocalAccounts, people_of
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.logins import logins_by_name, usual_login
from gpulayer.model.access.people import Person, Provider, SignInSettings
from gpulayer.model.access.standing import may_be_admin, standing_of
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.model.state.notification import Destination
from tests.core.cluster.states import Cluster, admit, batch, service, submit

DAY = 86400.0
SUSPEND, RESTORE = cmd.SuspendPerson(name="ann"), cmd.RestorePerson(name="ann")
REMOVE = cmd.RemovePerson(name="ann", is_complete=True)


def login(id, days, role="user", user="ann"):
    return cmd.CreateToken(token=id, role=role, digest=id, user=user, expires_at_utc=days and days * DAY)


def key(id, days, asked=None, owner="ann"):
    times = {"expires_at_utc": days and days * DAY, "asked_until_utc": asked and asked * DAY}
    return cmd.CreateToken(token=id, role="invoke", digest=id, rules=KeyRules(owner=owner), **times)


def extend(days, *logins):
    return cmd.ExtendPerson(name="ann", until_utc=days * DAY, logins=logins)


def end_date(days):
    return cmd.SetEndDate(name="ann", end_date_utc=days * DAY)


def days_of(cluster):
    return {id: each.expires_at_utc and each.expires_at_utc / DAY for id, each in cluster.state.tokens.items()}


def held(cluster):
    return sorted(job.name for job in cluster.state.live_jobs() if job.is_on_hold)


def state_of(cluster):
    return standing_of(cluster.state, "ann").state_at(cluster.state.time_utc)


@pytest.fixture
def cluster():
    return Cluster(cmd.CreateCluster(cluster_id="c", feature_level=SUPPORTED_LEVEL), admit("gpu1"))


def test_an_extension_moves_only_the_login_and_the_keys_that_took_its_expiry(cluster):
    cluster.do(login("main", 90), key("editor", 90), key("capped", 90, asked=100), key("short", 30), key("ever", None))
    cluster.do(login("lent", 2, "admin"), login("script", 5), key("scripts", 5), key("bobs", 90, owner="bob"))
    before = days_of(cluster)
    cluster.do(extend(180, "main"), extend(270, "main"), extend(10, "main"))
    assert days_of(cluster) == before | {"main": 270, "editor": 270, "capped": 100}
    assert cluster.state.people["ann"].end_date_utc is None
    assert cluster.do(extend(300, "editor")).result.code == "not_found"


def test_the_keys_of_an_expired_login_follow_its_replacement_but_those_of_a_revoked_one_do_not(cluster):
    cluster.do(login("old", 90), key("editor", 90), login("lost", 95), key("thiefs", 95), cmd.RevokeToken(token="lost"))
    cluster.do(login("new", 200), seconds_later=91 * DAY)
    cluster.do(extend(180, "new"))
    assert days_of(cluster) == {"old": 90, "editor": 200, "thiefs": 95, "new": 200}


def test_a_higher_role_is_never_the_usual_login(cluster):
    logins = logins_by_name(cluster.do(login("a", 9), login("b", 5), login("c", 30, "admin")).state)["ann"]
    assert usual_login(Person(), logins).id == "a"
    assert usual_login(Person(), logins[2:]) is usual_login(Person(subject="1"), logins) is None


def test_the_rules_of_single_sign_on_do_not_spread_to_others_with_a_record(cluster):
    before = keys_of(cluster.do(key("editor", None)).state)
    state = cluster.do(SUSPEND, RESTORE).state
    assert ("ann" in state.people, keys_of(state), may_be_admin(state, "ann")) == (True, before, True)
    assert cluster.do(cmd.LinkPerson(name="ann", owner="anna")).result.code == "not_found"


def test_neither_a_link_nor_a_sign_in_lifts_a_restriction(cluster):
    def sign_in(id):
        return cmd.SignIn(issuer="i", subject="1", stem="ann", role="user", token=id, digest=id)

    provider = Provider(issuer="i", authorization_endpoint="", token_endpoint="", jwks_uri="")
    cluster.do(cmd.SetSignIn(settings=SignInSettings(provider=provider, client_id="c")), sign_in("a"))
    cluster.do(cmd.SuspendPerson(name="ann@sso"), end_date(9), cmd.LinkPerson(name="ann@sso", owner="ann"))
    assert standing_of(cluster.state, "ann@sso").is_suspended
    assert cluster.do(sign_in("b")).result.code == "permission_denied"
    assert cluster.do(RESTORE, sign_in("c")).result.name == "ann"
    assert cluster.state.people["ann"].end_date_utc == 9 * DAY


def test_a_suspension_holds_only_her_own_work_and_a_restore_keeps_her_own_holds(cluster):
    cluster.do(submit(service("started"), owner="ann"))
    cluster.plan()
    shared = service("model", models=("m",), shared=True)
    cluster.do(*(submit(each, owner="ann") for each in (batch("queued"), batch("own"), service("new"), shared)))
    cluster.do(submit(batch("bobs"), owner="bob"), cmd.HoldJob(job="j-own", held=True), SUSPEND)
    assert held(cluster) == ["new", "own", "queued"]
    cluster.plan()
    assert sorted(job.name for job in cluster.state.live_jobs() if job.attempts) == ["bobs", "model", "started"]
    cluster.do(RESTORE)
    assert held(cluster) == ["own"]


@pytest.mark.parametrize("readmit", [RESTORE, login("new", None)], ids=["restored", "new token"])
def test_the_removal_of_a_suspended_person_starts_none_of_her_jobs(cluster, readmit):
    cluster.do(submit(batch(), owner="ann"), SUSPEND, REMOVE)
    assert (held(cluster), state_of(cluster)) == (["train"], "removed")
    cluster.do(readmit)
    assert (held(cluster), state_of(cluster)) == ([], "active")
    cluster.do(SUSPEND)
    assert (held(cluster), state_of(cluster)) == (["train"], "suspended")


def test_a_submit_that_commits_after_the_suspension_is_held_and_counts_as_activity(cluster):
    state = cluster.do(SUSPEND).state
    entry = cmd.LogEntry(index=state.index + 1, term=1, at_utc=DAY, command=submit(batch(), owner="ann"), by="ann")
    cluster.state = apply(state, entry).state
    assert (held(cluster), dict(cluster.state.last_changes)) == (["train"], {"ann": DAY})


def test_a_schedule_skips_its_times_during_a_suspension(cluster):
    schedule = Schedule(owner="ann", spec=batch(), cron="@daily", timezone="UTC", next_utc=DAY)
    runs = [cmd.RunSchedule(key=schedule.key, job=f"j-{n}", due_utc=n * DAY, next_utc=(n + 1) * DAY) for n in (1, 2)]
    assert list(cluster.do(cmd.SetSchedule(schedule=schedule), SUSPEND, runs[0], RESTORE, runs[1]).state.jobs) == [
        "j-2"
    ]


def test_the_leader_announces_each_end_once_and_holds_her_jobs_while_it_has_passed(cluster):
    ends = AccessEnds()
    cluster.do(cmd.SetDestination(destination=Destination(name="ops", webhook="http://127.0.0.1:1")))
    cluster.do(login("main", 30), login("brief", 0.5), end_date(60), submit(batch(), owner="ann"))

    def on_day(day):
        return [event.kind for command in ends.due(cluster.state, day * DAY) for event in cluster.do(command).events]

    assert [on_day(day) for day in (0.1, 22, 24, 25, 54, 55)] == [[], [], ["person.ending"], [], ["person.ending"], []]
    assert [each.owner for each in cluster.state.outboxes["ops"].notices] == ["ann", "ann"]
    assert (on_day(60), held(cluster)) == (["person.ended"], ["train"])
    assert (on_day(56), held(cluster)) == (["person.restored"], [])  # the clock was wrong
    late = ends.due(cluster.state, 61 * DAY)
    assert cluster.do(extend(90), *late).result.code == "refused"
    assert (held(cluster), on_day(84)) == ([], ["person.ending"])


def test_a_removal_by_an_earlier_release_closes_the_socket_only_when_it_is_repeated(cluster):
    def listed():
        return people_of(cluster.state, {"gpu1": LocalAccounts(admin="root", members=("ann",))})["ann"].state(DAY)

    cluster.do(key("editor", None), cmd.RemovePerson(name="ann"))
    assert (state_of(cluster), listed()) == ("active", "active")
    cluster.do(REMOVE)
    assert (state_of(cluster), listed()) == ("removed", "removed")
    assert cluster.do(REMOVE).result.code == "not_found"


@pytest.mark.parametrize(("role", "day", "gets_in"), [("user", 1, True), ("user", 3, False), ("consumer", 1, False)])
def test_a_new_token_readmits_her_account_only_as_far_as_it_reaches_itself(cluster, role, day, gets_in):
    standing = standing_of(cluster.do(REMOVE, login("new", 2, role)).state, "ann")
    assert (standing.is_removed, standing.without_token(day * DAY).is_removed) == (False, not gets_in)


def test_no_extension_reaches_the_keys_of_a_brief_login_or_of_one_that_once_had_the_same_end(cluster):
    cluster.do(login("hour", 0.04), key("hours", 0.04), login("main", 90), login("lost", 95), key("thiefs", 95))
    cluster.do(extend(180, "main", "lost"), cmd.RevokeToken(token="lost"), extend(270, "main"), seconds_later=DAY)
    assert days_of(cluster) == pytest.approx({"hour": 0.04, "hours": 0.04, "main": 270, "thiefs": 180})


def test_older_nodes_hold_nothing_after_a_removal():
    cluster = Cluster(cmd.CreateCluster(cluster_id="c", feature_level=6), submit(batch(), owner="ann"), REMOVE)
    assert (held(cluster), state_of(cluster)) == ([], "removed")
