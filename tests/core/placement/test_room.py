"""The count of replicas that could start now agrees with the plan that would place them."""

from collections import Counter
from random import Random

from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.plan import Planner, plan
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from tests.core.cluster.states import Cluster, admit, gpu, service, submit


def random_cluster(rng: Random) -> Cluster:
    cluster = Cluster()
    for node in range(4):
        gpus = [
            gpu(f"g{node}{at}", gib=rng.choice((24, 80)), foreign_milli=rng.choice((0, 0, 0, 300)))
            for at in range(rng.randrange(5))
        ]
        instances = [gpu(f"m{node}{at}", gib=10, parent=gpus[0].uuid) for at in range(2) if gpus and node == 0]
        cluster.do(admit(f"n{node}", *gpus, *instances, cpus=rng.choice((4, 16))))
    for number in range(rng.randrange(5)):
        cluster.do(submit(random_spec(rng, f"job{number}", rng.randint(1, 3))))
        if rng.random() < 0.5:
            cluster.plan()
    return cluster


def random_spec(rng: Random, name: str, replicas: int) -> JobSpec:
    return service(
        name,
        replicas=replicas,
        gpus=rng.choice((0, 0.3, 0.5, 1, 2, 3)),
        cpus_milli=rng.choice((1000, 3000)),
        memory_mib=rng.choice((0, 20_000)),
        spread=rng.choice(("node", "any", "any")),
        priority=rng.choice((10, 50, 90)),
        node=rng.choice((None, None, None, "n1")),
    )


def test_the_counts_equal_the_placements_of_a_job_with_too_many_replicas() -> None:
    totals = set()
    for seed in range(80):
        rng = Random(seed)
        cluster, closed = random_cluster(rng), {NodeId("n-n3"): rng.choice(("", "suspect"))}
        before = cluster.state
        cluster.do(submit(random_spec(rng, "web", 65)))
        room = Explainer(Planner()).room(before, cluster.job(), closed)
        made = plan(cluster.state, closed)
        placed = Counter(before.nodes[each.node].name for each in made.placements if each.job == "j-web")
        assert {name: found for name, found in room.items() if isinstance(found, int)} == placed, seed
        refused = {found for found in room.values() if not isinstance(found, int)}
        assert refused <= set(made.refusals[JobId("j-web"), 64]), seed
        totals.add(placed.total())
    assert len(totals) > 10
