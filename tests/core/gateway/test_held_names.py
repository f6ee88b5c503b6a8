"""Who may take the names of an ended service, and when."""

import pytest

from gpulayer.core.cluster.commands import StopJob
from gpulayer.core.gateway.held_names import check_names_are_free, clear_of_held_names
from gpulayer.core.leader.jobs import forgetting
from gpulayer.model.errors import Refused
from tests.core.cluster.founding import founded
from tests.core.cluster.states import CANCELLED, batch, service, submit

DAY = 86400
ROLES = {"ada": {}, "sam": {"avoids_root": True}, "sue": {"avoids_root": True}}


def chat(owner, job="j-new", *, is_derived=False, **more):
    spec = service("chat", **{"models": ("chat",)} | more | ROLES.get(owner, {"user": owner}))
    return submit(spec, job, owner=owner, name_is_derived=is_derived)


def after(*commands):
    """Return a cluster in which each of these jobs has ended in turn."""
    cluster = founded()
    for command in commands:
        cluster.do(command, StopJob(job=command.job, reason=CANCELLED))
    return cluster


def cleared(cluster, command, days=0):
    return clear_of_held_names(cluster.state, command, cluster.state.time_utc + days * DAY).spec


@pytest.mark.parametrize(
    ("first", "second", "days", "is_held"),
    [
        ("alice", "bob", 29.9, True),
        ("alice", "bob", 30, False),
        ("alice", "alice", 0, False),
        ("alice", "sam", 0, True),
        ("alice", "ada", 0, False),
        ("ada", "alice", 0, True),
        ("ada", "sam", 0, False),
        ("sue", "sam", 0, False),
    ],
)
def test_a_name_is_held_against_other_owners_for_30_days(first, second, days, is_held):
    assert cleared(after(chat(first, "j-1")), chat(second), days).private == is_held


@pytest.mark.parametrize("is_private", [False, True])
def test_a_later_private_service_takes_no_name_from_its_first_owner(is_private):
    cluster = after(chat("alice", "j-1", private=is_private), chat("bob", "j-2", private=True))
    assert cleared(cluster, chat("alice", shared=True)).shared
    with pytest.raises(Refused, match="alice's service chat"):
        cleared(cluster, chat("bob", shared=True))


def test_a_name_that_has_changed_hands_belongs_to_its_last_owner():
    cluster = after(chat("alice", "j-1"), chat("bob", "j-2"))
    assert [cleared(cluster, chat(owner)).private for owner in ("alice", "bob")] == [True, False]


def test_a_derived_name_avoids_the_held_urls():
    web = {"models": (), "expose": True, "public": True}
    cluster = after(chat("alice", "j-1", **web))
    cluster.do(chat("carol", "j-2", **web), chat("carol", "j-3", is_derived=True, **web))
    cluster.do(StopJob(job="j-3", reason=CANCELLED))
    assert cleared(cluster, chat("bob", is_derived=True, **web)).name == "chat-3"


def test_a_service_that_may_end_before_the_commit_holds_its_names_already():
    with pytest.raises(Refused, match="already used"):
        cleared(founded(chat("alice", "j-1")), chat("bob", shared=True))


def test_a_service_keeps_a_name_that_it_already_has():
    cluster = after(chat("alice", "j-1"))
    cluster.do(his := chat("bob"))
    check_names_are_free(cluster.state, his.job, "bob", chat("bob", env=(("A", "1"),)).spec, cluster.state.time_utc)


def test_later_jobs_do_not_push_a_holder_out(monkeypatch):
    monkeypatch.setattr(forgetting, "ENDED_JOBS_MAX", 1)
    cluster = after(chat("alice", "j-1"), submit(batch(), owner="alice"))
    assert forgetting.overdue(cluster.state).jobs == ("j-train",)
