"""Several people apply overlapping sets at random. A prune removes exactly what its user has plainly given up."""

from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.state.applied_set import PlannedModel, SetMember
from gpulayer.model.state.notification import Destination
from gpulayer.optional.apply.core.description import Wanted, changes
from gpulayer.optional.apply.core.set_members import AppliedFiles, membership, stored, without_removed
from tests.core.cluster.states import Cluster, batch, service, submit
from tests.suite import simulator_seeds

SETS = [("ann", "deploy"), ("bob", "deploy"), ("ann", "team"), ("bob", "other")]
FILES = ("a.toml", "b.toml")


def apply(cluster, files, names, *, prune):
    """Apply quotas with these names, and return those that are pruned."""
    wanted = [Wanted("quotas", name, name, 1000) for name in names]
    found = membership(cluster.state, files, wanted)
    removals = found.leftovers if prune else []
    for change in list(filter(None, changes(cluster.state, [*wanted, *removals]))):
        for command in change.commands:
            cluster.do(command)
    record = without_removed(cluster.state, stored(found.members, {}), wanted)
    cluster.do(cmd.RecordSet(name=files.set_name, members=record))
    return {each.id for each in removals}


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=20, full=500))
def test_a_prune_removes_exactly_what_its_user_has_given_up(seed):
    random, cluster = Random(seed), Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=3))
    described = {key: {} for key in SETS}  # the file of each name, as of the set's last apply
    creators, last_file = {}, {}
    for _ in range(60):
        key = owner, set_name = random.choice(SETS)
        only_file = random.choice(("", "", *FILES))
        # Two directories of one name share a record, in which one label is one object.
        pool = [
            f"{owner}{number}" if set_name == "deploy" else f"{random.choice(SETS)[0]}{number}" for number in range(4)
        ]
        others = {name: file for name, file in described[key].items() if only_file not in ("", file)}
        now = {name: only_file or random.choice(FILES) for name in pool if random.random() < 0.5 and name not in others}
        files = AppliedFiles(
            set_name=set_name,
            owner=owner,
            is_admin=True,
            is_named=set_name != "deploy",
            file_of={f"quotas.{name}": file for name, file in now.items()},
            only_file=only_file,
            other_files=FILES,
        )
        creators |= {name: key for name in now if name not in cluster.state.quotas}
        last_file |= {(key, name): file for name, file in now.items()}
        described[key], prune = others | now, random.random() < 0.6
        given_up = {
            name
            for name in cluster.state.quotas
            if creators[name] == key and only_file in ("", last_file[key, name])
            if not any(name in each for each in described.values())
        }
        assert apply(cluster, files, now, prune=prune) == (given_up if prune else set())


def test_changes_of_several_services_are_made_together_or_not_at_all():
    cluster = Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=3))
    cluster.do(submit(service("old", models=("chat",)), "j-old"))
    successor = submit(service("new", models=("chat",)), "j-new")
    broken = cmd.SetRoute(route=ModelRoute(name="r", targets=(("nothing", 1),), fallbacks=()))
    before = cluster.state.jobs
    result = cluster.do(cmd.ChangeServices(replaced=(JobId("j-old"),), commands=(successor, broken))).result
    assert (type(result), cluster.state.jobs) == (Rejected, before)
    cluster.do(cmd.ChangeServices(replaced=(JobId("j-old"),), commands=(successor,)))
    assert [job.name for job in cluster.state.live_jobs()] == ["new"]


def outcome_of(record, wanted=(), others=None, **files):
    """Ann applies the set `team`. The quota `q` and the services of ann, of bob and of the user eve exist."""
    cluster = Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=3), cmd.SetQuota(owner="q", gpus_milli=1000))
    cluster.do(*(submit(service(name), name, owner=name) for name in ("ann", "bob")))
    cluster.do(submit(service("eve", user="eve"), "eve", owner="eve"))
    state = replace(
        cluster.state,
        sets={"team": record, **(others or {})},
        destinations={"bob": Destination(name="bob", owner="bob")},
        schedules={"nightly": Schedule(owner="bob", spec=batch(), cron="@daily", timezone="UTC", next_utc=1e6)},
    )
    return membership(state, AppliedFiles(**{"set_name": "team", "owner": "ann", "is_admin": True} | files), wanted)


def member(path="quotas.q", **fields):
    return {path: SetMember(**{"id": path.partition(".")[2], "is_created": True, "set_owner": "ann"} | fields)}


@pytest.mark.parametrize(
    ("record", "options", "fate"),
    [
        (member(), {}, "pruned"),
        (member("services.web", id="ann"), {}, "pruned"),
        (member("quotas.gone"), {}, "forgotten"),
        (member(is_created=False), {}, "forgotten"),
        (member(set_owner="bob"), {}, "spared"),
        (member(set_owner="bob", is_created=False), {}, "recorded"),
        (member(set_owner="token:t-1"), {}, "pruned"),
        (member(set_owner="token:t-1"), {"is_named": False}, "spared"),
        (member(), {"only_file": "b"}, "pruned"),
        (member(file="a"), {"only_file": "b"}, "pruned"),
        (member(file="a"), {"only_file": "b", "other_files": ["a"]}, "spared"),
        (member(file="a") | member("quotas.gone", file="b"), {"only_file": "b"}, "spared"),
        (member(), {"others": {"a": member(is_dropped=True)}}, "pruned"),
        (member(), {"others": {"a": member(is_created=False)}}, "spared, dropped"),
        (member(), {"others": {"a": member(), "b": member(is_created=False)}}, "forgotten"),
        (member(), {"others": {"a": member(is_created=False), "b": member()}}, "forgotten"),
        # Release 0.3.0 recorded no owner of a set.
        (member(set_owner=""), {"is_named": False}, "pruned"),
        (member("services.ann", set_owner=""), {}, "pruned"),
        (member("services.eve", set_owner=""), {}, "pruned"),
        (member("services.bob", set_owner=""), {}, "spared"),
        (member("schedules.nightly", set_owner=""), {}, "spared"),
        (member("notifications.bob", set_owner=""), {}, "spared"),
        (
            member(set_owner="") | member("services.ann") | member("services.bob", set_owner=""),
            {"is_named": False},
            "spared",
        ),
    ],
)
def test_an_object_that_the_files_lack_is_pruned_only_if_it_is_plainly_theirs(record, options, fate):
    path, found = next(iter(record)), outcome_of(record, **options)
    is_pruned = path in [each.path for each in found.leftovers]
    is_spared = path in [each.path for each in found.spared]
    assert (is_pruned, is_spared) == (fate == "pruned", fate.startswith("spared"))
    kept = replace(record[path], is_dropped=fate in ("pruned", "spared, dropped"))
    assert found.members.get(path) == (None if fate == "forgotten" else kept)


@pytest.mark.parametrize(
    ("path", "before", "after", "strangers"),
    [
        ("quotas.new", None, {}, []),
        ("quotas.new", {"set_owner": "bob"}, {}, []),
        ("quotas.q", {"set_owner": ""}, {}, []),
        ("quotas.q", None, {"is_created": False}, []),
        ("quotas.q", {"set_owner": "bob"}, {"set_owner": "bob"}, ["bob"]),
        ("services.bob", {"set_owner": ""}, {"set_owner": "bob"}, ["bob"]),
    ],
)
def test_an_existing_object_becomes_the_sets_own_only_by_adoption(path, before, after, strangers):
    kind, id = path.split(".")
    record, wanted = {} if before is None else member(path, **before), [Wanted(kind, id, id, 1000)]
    found = outcome_of(record, wanted)
    assert (found.members, list(found.strangers.values())) == (member(path, **after), strangers)
    adopting = outcome_of(record, wanted, adopts=True)
    assert adopting.members == member(path)
    assert found.adoptable == [each.path for each in adopting.adopted] == ([path] if after else [])


def test_only_an_admin_records_more_than_jobs():
    wanted = [
        Wanted("quotas", "q", "q", 1000),
        Wanted("quotas", "new", "new", 1),
        Wanted("services", "a", "a", service()),
    ]
    record = member(set_owner="bob")
    assert outcome_of(record, wanted, is_admin=False, adopts=True).members == record | member("services.a")


def test_a_label_that_now_means_another_job_keeps_both_in_the_record():
    found = outcome_of(member("services.web", id="ann"), [Wanted("services", "web", "new", service())])
    assert found.members == member("services.web", id="new") | member("services.ann", is_dropped=True)


def test_the_stored_record_has_no_removed_object():
    state = Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=3)).state
    plan = PlannedModel(request="", processes="", names=())
    record = stored(member() | member("quotas.gone"), {"quotas.q": plan})
    record = without_removed(state, record, [Wanted("quotas", "q", "q", 1), Wanted("quotas", "gone", "gone", None)])
    assert record == member(plan=plan)


def test_an_owner_that_a_table_names_says_nothing_about_who_has_applied_it():
    wanted = Wanted("services", "bob", "bob", service(), names_owner=True)
    assert outcome_of(member("services.bob", set_owner=""), [wanted]).members == member("services.bob")


def test_which_set_holds_an_object():
    cluster = Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=10))
    cluster.do(cmd.SetQuota(owner="by-hand", gpus_milli=1000))

    def files(name, **more):
        return AppliedFiles(set_name=name, owner="ann", is_admin=True, **more)

    def holders(name, **more):
        wanted = [Wanted("quotas", each, each, 2000) for each in ("by-hand", "made", "loose")]
        return membership(cluster.state, files(name, **more), wanted).holders

    apply(cluster, files("directory", is_named=False), ["loose"], prune=False)
    apply(cluster, files("first"), ["by-hand", "made"], prune=False)
    apply(cluster, files("second"), ["by-hand", "made"], prune=False)  # an unchanged copy takes nothing away
    assert holders("second") == {"quotas.by-hand": "first", "quotas.made": "first"}
    assert holders("first") == holders("second", adopts=True) == holders("file", is_named=False) == {}
    apply(cluster, files("first"), ["by-hand"], prune=False)  # the table has moved
    assert holders("second") == {"quotas.by-hand": "first"}
