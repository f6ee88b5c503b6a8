"""Time plans on 200 full nodes with 500 unused services and 5,000 queued jobs. Run by `bench_pool plan`.

Until its last part, it uses only what release 0.2.0 has too.
"""

import time
from random import Random

from msgspec.structs import replace

from gpulayer.core.cluster.apply import apply
from gpulayer.core.cluster.commands import AdmitNode, CreateCluster, LogEntry, SubmitJob
from gpulayer.core.leader.core import as_command
from gpulayer.core.placement.plan import Planner
from gpulayer.model.autoscaling import Autoscaling
from gpulayer.model.cluster import ClusterState
from gpulayer.model.features import SUPPORTED_LEVEL
from gpulayer.model.job import JobSpec, Requirements
from gpulayer.model.node import Accelerator, Capabilities

random, planner, state = Random(1), Planner(), ClusterState()


def do(command):
    global state
    state = apply(state, LogEntry(index=state.index + 1, term=1, at_utc=1e9 + state.index, command=command)).state


def submit(name, gpus, kind="batch", **more):
    more |= {"restart": "never", "port": False} if kind == "batch" else {}
    spec = JobSpec(kind=kind, name=name, argv=("x",), requirements=Requirements(gpus_milli=gpus * 1000), **more)
    do(SubmitJob(job=f"j-{name}", spec=spec, owner=random.choice(("ann", "bob", "eve", "joe"))))


def settle():
    while (made := planner.plan(state, {}, why_of=())).placements:
        do(as_command(made))


def change_services(change):
    global state
    services = (change(job) for job in state.jobs.values() if job.spec.kind == "service")
    state = replace(state, jobs=state.job_table.with_jobs(services))


def measure(label, call):
    call()
    times = []
    for _ in range(30):
        began = time.process_time()
        call()
        times.append(time.process_time() - began)
    print(f"  {label}: {sorted(times)[15] * 1000:.1f} ms", flush=True)


do(CreateCluster(cluster_id="c", feature_level=SUPPORTED_LEVEL))
for node in range(200):
    gpus = (
        Accelerator(uuid=f"g{node}-{each}", kind="cuda", vendor="nvidia", model="H100", memory_mib=81920)
        for each in range(8)
    )
    has = Capabilities(cpus_milli=64_000, memory_mib=2**19, accelerators=tuple(gpus))
    do(AdmitNode(node=f"n-{node}", name=f"n{node}", advertise="127.0.0.1", capabilities=has))
for number in range(1600):  # services and batch jobs are mixed on every node
    if number % 16 < 5:
        submit(f"s{number}", 1, "service")
    else:
        submit(f"r{number}", 1, timeout_seconds=random.uniform(1e4, 1e5))
    if number % 8 == 7:
        settle()
change_services(lambda job: replace(job, spec=replace(job.spec, expose=True, min_replicas=0, max_replicas=1)))
for number in range(5000):
    submit(f"q{number}", random.choice((1, 2, 4, 8)), timeout_seconds=random.uniform(60, 1e5))
measure("plan", lambda: planner.plan(state, {}, why_of=()))

if SUPPORTED_LEVEL > 1:
    from gpulayer.core.placement.yielding import Offer, Tier, Want

    offers = {copy.id: Offer(Tier.IDLE, random.random()) for copy in state.instances() if copy.replica.job[2] == "s"}
    wants = [
        Want(
            next(id for id, job in state.jobs.items() if id[2] == "q" and job.spec.requirements.gpus_milli == 1000),
            "requests",
            0,
        )
    ]
    assert planner.rooms(state, {}, wants, offers, state.time_utc)
    measure("choosing among the 500 for a request", lambda: planner.rooms(state, {}, wants, offers, state.time_utc))
    change_services(lambda job: replace(job, spec=replace(job.spec, keep_warm=True), autoscaling=Autoscaling(spare=1)))
    measure("plan that begins to evict the 500, kept warm", lambda: planner.plan(state, {}, why_of=()))
