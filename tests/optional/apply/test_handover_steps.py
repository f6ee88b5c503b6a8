"""Show which services hand over a name or a port during a prune, and which GPUs they pass on."""

from msgspec.structs import replace

from gpulayer.core.placement.plan import plan
from gpulayer.optional.apply.core.description import Wanted
from gpulayer.optional.apply.core.handovers import Handover, first_step, handovers, in_order, room_from, unable_to_start
from tests.core.case_texts import check_cases, differences
from tests.core.cluster.states import batch, service, succeeded
from tests.core.sketch import job, node, state

HANDOVER = Handover(frozenset({"j-old"}), frozenset({"j-new"}), frozenset({"route"}))


def test_a_handover_needs_a_serving_old_service_and_a_new_one_with_its_name(snapshot):
    def found(old, *new):
        return handovers(state(*old), state(*new), [each.id for each in old])

    old = job(service("old", models=("chat",)), "a")
    new = job(service("new", models=("chat",)))
    coder = job(service("coder", models=("code",)), "a")
    check_cases(
        snapshot,
        {
            "same model": found([old], new),
            "another model": found([coder], new),
            "old is not placed": found([job(old.spec)], new),
            "new is stopping": found([old], replace(new, stopping=succeeded())),
            "same port": found([job(service("old", expose_port=9000), "a")], job(service("new", expose_port=9000))),
            "two into one": found([old, coder], job(service("new", models=("chat", "code")))),
            "two apart": found([old, coder], new, job(service("next", models=("code",)))),
        },
    )


def test_a_new_service_first_runs_without_the_names_of_the_old_one(snapshot):
    before = state(job(service("old", models=("chat",), expose_port=9000), "a"))

    def changed(**options):
        spec = service("new", **options)
        wanted = [Wanted("services", "new", "j-new", spec), Wanted("services", "other", "j-other", service())]
        [step] = first_step(before, HANDOVER, wanted)
        return differences(spec, step.value)

    check_cases(
        snapshot,
        {
            "same model": changed(models=("chat",)),
            "one more model": changed(models=("chat", "code")),
            "same port": changed(expose_port=9000),
            "another port": changed(models=("chat",), expose_port=9001),
            "not exposed": changed(),
        },
    )


def test_a_new_service_gets_the_gpu_of_the_old_one_before_the_queue(snapshot):
    def planner(cluster, nodes):
        return plan(cluster, {})

    parts = [node("a", 1), job(service("old", gpus=1), "a0"), job(service("new", gpus=1))]
    full = state(*parts, job(batch(gpus=1, priority=90)), node("c"), job(service("idle"), "c"))
    assert unable_to_start(full, ["j-new", "j-old"], planner) == {"j-new"}
    assert unable_to_start(state(*parts, node("b", 1)), ["j-new"], planner) == set()
    check_cases(
        snapshot,
        {
            "full": room_from(full, ["j-old", "j-idle"], ["j-new"], planner),
            "nothing pruned": room_from(full, [], ["j-new"], planner),
        },
    )


def test_a_handover_is_committed_last_and_its_removal_first():
    route = Wanted("routes", "route", "route", None)
    new = Wanted("services", "new", "j-new", service("new"))
    old = Wanted("services", "old", "j-old", None)
    others = [
        Wanted("services", "x", "j-x", None),
        Wanted("quotas", "j-old", "j-old", 1),
        Wanted("routes", "y", "y", None),
    ]
    assert in_order([route, new, old, *others], [HANDOVER]) == [*others, old._replace(is_replaced=True), route, new]
