"""Show the commands that make a cluster match a description."""

from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.state.notification import Destination
from gpulayer.optional.apply.core.description import Wanted, changes
from tests.core.case_texts import check_cases, tried
from tests.core.cluster.states import batch, service
from tests.core.sketch import NOW, job, node, state


def steps(cluster, *wanted):
    def lines():
        for change in filter(None, changes(cluster, wanted)):
            yield f"{change.wanted.path}: restarts {change.restarts}, pauses {change.pauses}"
            yield from change.commands

    return tried(lambda: list(lines()))


def wanted_service(name="web", is_paused=None, **options):
    return Wanted("services", name, f"j-{name}", service(name, **options), owner="ann", is_paused=is_paused)


def after(cluster, *wanted):
    return list(filter(None, changes(cluster, wanted)))[-1].state


def test_a_service_is_submitted_updated_paused_or_removed(snapshot):
    running = state(node("a"), job(service(), "a"))
    paused = after(state(), wanted_service(is_paused=True))
    removal = Wanted("services", "web", "j-web", None)
    two = after(state(), wanted_service("x", models=("m",)), wanted_service("y", models=("n",)))
    check_cases(
        snapshot,
        {
            "new": steps(state(), wanted_service()),
            "new and paused": steps(state(), wanted_service(is_paused=True)),
            "unchanged": steps(running, wanted_service(is_paused=False)),
            "more replicas": steps(running, wanted_service(replicas=2)),
            "another variable": steps(running, wanted_service(env=(("A", "1"),))),
            "pause": steps(running, wanted_service(is_paused=True)),
            "stays paused": steps(paused, wanted_service()),
            "resume": steps(paused, wanted_service(is_paused=False)),
            "remove": steps(running, removal),
            "replace": steps(running, removal._replace(is_replaced=True)),
            "already stopping": steps(after(running, removal), removal),
            "name is taken": steps(two, wanted_service("z", models=("m",))),
            "name is freed later": steps(two, wanted_service("z", models=("m",)), wanted_service("x", models=("o",))),
            "names are swapped": steps(two, wanted_service("x", models=("n",)), wanted_service("y", models=("m",))),
        },
    )


def test_every_other_object_is_set_once_and_removed(snapshot):
    daily = Schedule(owner="ann", spec=batch(), cron="0 3 * * *", timezone="UTC", next_utc=0.0)
    cases = {}
    for each in [
        Wanted("policy", "", "", ClusterPolicy(half_life_seconds=7200.0, limits_memory=True)),
        Wanted("quotas", "ann", "ann", 2000),
        Wanted("notifications", "ops", "ops", Destination(name="ops", webhook="https://example.org/hook")),
        Wanted("schedules", "train", daily.key, daily, next_utc=NOW + 60, is_paused=True),
    ]:
        cases[f"set {each.path}"] = steps(state(), each)
        applied = after(state(), each)
        assert steps(applied, each) == []
        cases[f"remove {each.path}"] = steps(applied, each._replace(value=None, is_paused=None))
    check_cases(snapshot, cases)
