"""Whose GPUs are a problem, and whether the preview of a departure agrees with the departure."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.views.departures import departure_of, unattended_gpu_problems
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.people import Person
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.serving.notebooks import SECRET, SECRET_REFERENCE
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.wire.api.current_problems import problem_to_json, problems_for_user
from tests.core.cluster.states import Cluster, admit, batch, gpu, service, submit

DAY = 86400.0
SEALED = Sealed(key_id="cluster", nonce=bytes(12), ciphertext=b"seed")
KEY = cmd.CreateToken(token="editor", role="invoke", digest="editor", rules=KeyRules(owner="ann"))
SUSPEND = cmd.SuspendPerson(name="ann")
REMOVE = cmd.RemovePerson(name="ann", is_complete=True)


def login(id, days, role="user", user="ann"):
    return cmd.CreateToken(token=id, role=role, digest=id, user=user, expires_at_utc=days * DAY)


def end_date(days):
    return cmd.SetEndDate(name="ann", end_date_utc=days * DAY)


EXPIRED = login("old", 1)


def lab(*specs, owner="ann"):
    cluster = Cluster(cmd.CreateCluster(cluster_id="c", feature_level=SUPPORTED_LEVEL))
    cluster.do(admit("n1", gpu("g1"), gpu("g2")), cmd.SetSecret(owner=owner, name=SECRET, value=SEALED))
    for spec in specs:
        cluster.do(replace(submit(spec, f"j-{spec.name}"), owner=owner))
        cluster.plan()
    return cluster


def problems(cluster):
    return unattended_gpu_problems(cluster.state, 2 * DAY, lambda name: name == "root")


@pytest.mark.parametrize(
    ("owner", "commands", "is_listed"),
    [
        ("ann", [EXPIRED], True),
        ("ann", [EXPIRED, KEY], True),
        ("ann", [login("new", 9), SUSPEND], True),
        ("ann", [login("new", 9), end_date(1)], True),
        ("ann", [login("new", 9), REMOVE], True),
        ("ann", [EXPIRED, login("new", 9), end_date(9)], False),
        ("ann", [login("old", 1, role="admin")], False),
        ("ann", [], False),  # she may be in user_group
        ("token:ci", [], False),
        ("root", [login("old", 1, user="root")], False),
    ],
)
def test_a_gpu_is_a_problem_only_if_its_owner_is_known_to_be_locked_out(owner, commands, is_listed):
    cluster = lab(batch("train", gpus=1), batch("cpu"), batch("queued", gpus=2), owner=owner)
    cluster.do(*commands)
    found = problems(cluster)
    assert [(each.job.name, each.severity) for each in found] == [("train", "warning")] * is_listed
    assert problems_for_user(map(problem_to_json, found), "bob") == []


@pytest.mark.parametrize(
    "other_way", [{"people": {"ann": Person(subject="1", role="user")}}, {"last_changes": {"ann": 1.5 * DAY}}]
)
def test_an_expired_login_is_no_problem_beside_another_way_in(other_way):
    cluster = lab(batch("train", gpus=1))
    cluster.do(EXPIRED)
    cluster.state = replace(cluster.state, **other_way)
    assert problems(cluster) == []


@pytest.mark.parametrize("command", [REMOVE, end_date(0)])
def test_a_departure_does_what_its_preview_has_listed(command):
    notebook = replace(service("notebook-ann", gpus=1), secrets=(SECRET_REFERENCE,))
    cluster = lab(notebook, batch("train", gpus=1), batch("queued", gpus=1), service("web"))
    cluster.do(login("main", 9), KEY, login("other", 9, user="bob"))
    preview = departure_of(cluster.state, "ann")
    assert preview == {
        "parked": ["notebook-ann"],
        "held": ["queued"],
        "continuing": ["train", "web"],
        "tokens": ["main"],
        "keys": ["editor"],
        "schedules": [],
    }
    cluster.do(command)
    assert [job.name for job in cluster.state.live_jobs() if job.is_parked] == preview["parked"]
    held = sorted(job.name for job in cluster.state.live_jobs() if job.is_on_hold)
    assert held == ["queued", "train"]  # the latter for its retries
    assert [each.job.name for each in problems(cluster)] == ["train"]
