"""Provide builders for cluster states, and random histories of valid and invalid commands."""

from collections.abc import Callable
from random import Random
from typing import Any

from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster import commands
from gpulayer.core.cluster.access.credentials import key_id
from gpulayer.core.cluster.apply import Accepted, Applied, apply, check
from gpulayer.core.cluster.commands import (
    AdmitNode,
    Autoscale,
    BlockNode,
    Command,
    CommitPlan,
    CordonNode,
    CountFailedStart,
    CreateCluster,
    CreateJoinToken,
    CreateToken,
    DeviceFailed,
    DrainNode,
    EndBlocks,
    EndRollout,
    ForgetJobs,
    FoundTrust,
    InstallKey,
    JoinNode,
    KeepInstance,
    LogEntry,
    MarkLost,
    ParkJob,
    Placement,
    Reconcile,
    RemoveNode,
    ReplaceReplicas,
    ReplicaAccepted,
    ReplicaEnded,
    ReplicaRefused,
    ReplicaReleased,
    RestartReplicas,
    RetireKey,
    RevokeToken,
    ScaleJob,
    StopDrained,
    StopJob,
    StopReplica,
    SubmitJob,
    UnblockNode,
    UncordonNode,
    UpdateJob,
    UseKey,
    WithdrawUnaccepted,
)
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import plan
from gpulayer.model.access.trust import Authority, GossipKey
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId, TokenId
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.nodes.node import VENDOR_OF_KIND, Accelerator, Capabilities
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import Decision, Measurements
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim
from tests.bench.moved_names import DeviceShare, Exit, Outcome

GIB = 1024
CANCELLED = Reason(code="cancelled", text="cancelled by a person")


def gpu(
    uuid: str,
    *,
    model: str = "A100",
    gib: int = 80,
    kind: str = "cuda",
    unhealthy: str = "",
    fault: Any = "",
    foreign_milli: int = 0,
    foreign: str = "pid 7 (python of user bob) holds 20GiB",
    parent: str = "",
    index: int | None = None,
) -> Accelerator:
    return Accelerator(
        uuid=uuid,
        kind=kind,
        vendor=VENDOR_OF_KIND[kind],
        model=model,
        memory_mib=gib * GIB,
        unhealthy=unhealthy or fault,
        fault=fault,
        foreign=foreign if foreign_milli else "",
        foreign_milli=foreign_milli,
        parent=parent,
        index=index,
    )


def capabilities(
    *gpus: Accelerator, cpus: int = 16, gib: int = 64, disk_gib: int = 0, volumes: tuple[str, ...] = (), **labels: str
) -> Capabilities:
    return Capabilities(
        accelerators=gpus,
        cpus_milli=cpus * 1000,
        memory_mib=gib * GIB,
        disk_usable_mib=disk_gib * GIB,
        volumes=tuple((name, f"/srv/{name}") for name in volumes),
        labels=tuple(sorted(labels.items())),
    )


def admit(name: str, *gpus: Accelerator, **more: Any) -> AdmitNode:
    return AdmitNode(
        node=NodeId(f"n-{name}"), name=name, advertise="127.0.0.1", capabilities=capabilities(*gpus, **more)
    )


def service(name: str = "web", *, replicas: int = 1, gpus: float = 0, **more: Any) -> JobSpec:
    return _spec("service", name, replicas, gpus, more)


def batch(name: str = "train", *, replicas: int = 1, gpus: float = 0, **more: Any) -> JobSpec:
    return _spec("batch", name, replicas, gpus, {"restart": "never", **more})


def _spec(kind: Any, name: str, replicas: int, gpus: float, more: dict[str, Any]) -> JobSpec:
    more |= {key: float(value) for key, value in more.items() if key.endswith("_seconds") and type(value) is int}
    fields = set(Requirements.__struct_fields__)
    needs = {key: more.pop(key) for key in list(more) if key in fields}
    requirements = Requirements(gpus_milli=round(gpus * 1000), **needs)
    return JobSpec(kind=kind, name=name, argv=("/bin/true",), replicas=replicas, requirements=requirements, **more)


def submit(spec: JobSpec, job: str | None = None, **more: Any) -> SubmitJob:
    return SubmitJob(job=JobId(job or f"j-{spec.name}"), spec=spec, **more)


def ended(
    outcome: Outcome, *, job: str = "j-web", replica: int = 0, attempt: int = 1, released: bool = True
) -> Command:
    return ReplicaEnded(job=JobId(job), replica=replica, attempt=attempt, outcome=outcome, released=released)


def refused(
    *observed: Accelerator, job: str = "j-web", replica: int = 0, attempt: int = 1, reason: Reason | None = None
) -> ReplicaRefused:
    reason = reason or Reason(code="device_unavailable", text="g0 is used by others: pid 7")
    return ReplicaRefused(job=JobId(job), replica=replica, attempt=attempt, reason=reason, observed=observed)


def succeeded() -> Outcome:
    return Outcome(result="succeeded", reason=Reason(code="exit_zero"), exit=Exit(run=1, code=0))


def failed(code: int = 3, *, restarts: int = 0) -> Outcome:
    return Outcome(result="failed", reason=Reason(code="exit_nonzero"), exit=Exit(run=1, code=code), restarts=restarts)


class Cluster:
    """A cluster state whose invariants are checked after each command."""

    def __init__(self, *commands: Command) -> None:
        self.state = ClusterState()
        self.applied: list[Applied] = []
        self.do(*commands)

    def do(self, *commands: Command, seconds_later: float = 1.0, by: str = "") -> Applied:
        """Apply the commands, and return the result of the last one."""
        for command in commands:
            at_utc = self.state.time_utc + seconds_later
            entry = LogEntry(index=self.state.index + 1, term=1, at_utc=at_utc, command=command, by=by)
            applied = apply(self.state, entry)
            check(applied.state)
            self.state = applied.state
            self.applied.append(applied)
        return self.applied[-1] if self.applied else Applied(state=self.state, result=Accepted())

    def plan(self) -> Applied:
        """Commit a plan for the waiting replicas."""
        return self.do(as_command(plan(self.state, {})))

    def job(self, job: str = "j-web") -> Job:
        return self.state.jobs[JobId(job)]

    @property
    def kinds(self) -> list[str]:
        """The kinds of the last command's events."""
        return [event.kind for event in self.applied[-1].events]


def shuffled(state: ClusterState, seed: int) -> ClusterState:
    """Return an equal state whose mappings have a different insertion order."""
    rng = Random(seed)

    def mixed(mapping: Any) -> Any:
        items = list(mapping.items())
        rng.shuffle(items)
        return dict(items)

    return replace(
        state,
        nodes=mixed(state.nodes),
        jobs=mixed(state.jobs),
        tokens=mixed(state.tokens),
        join_tokens=mixed(state.join_tokens),
        answers=mixed(state.answers),
    )


# --- random histories: each act depends on the current state, so that most commands are valid ---------------------

Act = Callable[[ClusterState], Command]

_names = st.sampled_from(["a", "b", "c", "long" + "x" * 59])
_job_ids = st.sampled_from([JobId(f"j-{letter}") for letter in "abcdefgh"])
_shares = st.sampled_from([0, 0, 250, 500, 1000, 1000, 2000])
_small = st.integers(-1, 3)


@st.composite
def specs(draw: st.DrawFn) -> JobSpec:
    gpus_milli = draw(_shares)
    requirements = Requirements(
        gpus_milli=gpus_milli,
        gpu_models=draw(st.sampled_from([(), (), ("a*",), ("H100", "a100")])) if gpus_milli else (),
        gpu_memory_mib=draw(st.sampled_from([0, 0, 20 * GIB, 80 * GIB])) if gpus_milli else 0,
        cpus_milli=draw(st.sampled_from([0, 500, 4000])),
        memory_mib=draw(st.sampled_from([0, 16 * GIB])),
        disk_mib=draw(st.sampled_from([0, 0, 40 * GIB])),
        volumes=draw(st.sampled_from([(), (), (), ("models",)])),
        labels=draw(st.sampled_from([(), (), (), (("zone", "east"),)])),
    )
    kind = draw(st.sampled_from(["service", "batch"]))
    scaling: dict[str, Any] = {}
    if kind == "service" and draw(st.booleans()):
        scaling = {"on_worker_loss": draw(st.sampled_from(["replica", "service"]))}
    elif kind == "service":
        scaling = {"expose": True, "min_replicas": draw(st.integers(0, 2)), "max_replicas": draw(st.integers(2, 3))}
    return JobSpec(
        kind=kind,  # type: ignore[arg-type]
        name=draw(_names),
        argv=("/bin/true",),
        replicas=draw(st.integers(1, 3)),
        requirements=requirements,
        restart="always" if kind == "service" else "never",
        spread=draw(st.sampled_from(["node", "any"])),
        priority=draw(st.sampled_from([10, 50, 90])),
        on_replica_end=draw(st.sampled_from(["stop", "keep"])),
        retry_max_attempts=draw(st.sampled_from([0, 1, 10])),
        **scaling,
    )


outcomes = st.one_of(
    st.builds(succeeded),
    st.builds(failed, st.integers(1, 3), restarts=st.integers(0, 2)),
    st.just(Outcome(result="cancelled", reason=CANCELLED)),
    st.just(Outcome(result="lost", reason=Reason(code="interrupted"))),
)
gpus = st.lists(
    st.builds(
        gpu,
        st.sampled_from(["g0", "g1", "g2", "g3"]),
        model=st.sampled_from(["A100", "H100", "T4"]),
        gib=st.sampled_from([16, 24, 80]),
        kind=st.sampled_from(["cuda", "cuda", "rocm", "cpu"]),
        unhealthy=st.sampled_from(["", "", "", "too hot"]),
        foreign_milli=st.sampled_from([0, 0, 0, 300, 1000]),
        parent=st.sampled_from(["", "", "", "g0", "g1"]),
    ),
    max_size=4,
    unique_by=lambda device: device.uuid,
)


@st.composite
def admissions(draw: st.DrawFn, number: int | None = None) -> AdmitNode:
    """Admit one of three nodes, sometimes under another's name."""
    if number is None:
        number = draw(st.integers(1, 3))
    name = draw(st.sampled_from([f"n{number}", f"n{number}", f"n{number}", "n1"]))
    labels = draw(st.sampled_from([{}, {"zone": "east"}]))
    disk_gib, volumes = draw(st.sampled_from([0, 50, 100])), draw(st.sampled_from([(), ("models",)]))
    admitted = admit(name, *draw(gpus), cpus=draw(st.integers(0, 16)), disk_gib=disk_gib, volumes=volumes, **labels)
    return replace(admitted, node=NodeId(f"n-{number}"))


def _placed(state: ClusterState, seed: int) -> AttemptId | None:
    """Pick an attempt that has an assignment."""
    ids = sorted(
        replica.assignment.id
        for job in state.jobs.values()
        for replica in job.replicas
        if replica.assignment is not None
    )
    return ids[seed % len(ids)] if ids else None


def _ends_something(seed: int, outcome: Outcome, released: bool) -> Act:
    def act(state: ClusterState) -> Command:
        found = _placed(state, seed)
        if found is None:
            return ended(outcome, job="j-a")
        replica, attempt = found.replica, found.attempt
        if seed % 3 == 0:
            return ReplicaReleased(job=replica.job, replica=replica.index, attempt=attempt)
        return ReplicaEnded(job=replica.job, replica=replica.index, attempt=attempt, outcome=outcome, released=released)

    return act


def _refuses_something(seed: int, observed: list[Accelerator]) -> Act:
    def act(state: ClusterState) -> Command:
        found = _placed(state, seed)
        if found is None:
            return refused(*observed, job="j-a")
        return refused(
            *observed, job=found.replica.job, replica=found.replica.index, attempt=found.attempt + (seed % 7 == 0)
        )

    return act


def _recalls_something(seed: int, accepts: bool) -> Act:
    def act(state: ClusterState) -> Command:
        found = _placed(state, seed) or AttemptId(ReplicaId(JobId("j-a"), 0), 1)
        job, index = found.replica.job, found.replica.index
        if accepts:
            return ReplicaAccepted(job=job, replica=index, attempt=found.attempt)
        reason = Reason(code="no_answer", text="its node says nothing")
        return WithdrawUnaccepted(job=job, replica=index, attempt=found.attempt, reason=reason)

    return act


def _loses_something(seed: int, is_all: bool) -> Act:
    """Lose a whole node or one attempt, sometimes with a stale generation."""

    def act(state: ClusterState) -> Command:
        if not state.nodes:
            return CordonNode(node=NodeId("n-9"))
        node = sorted(state.nodes.values(), key=lambda node: node.id)[seed % len(state.nodes)]
        held = sorted(copy.id for copy in state.assignments(node.id))
        return MarkLost(
            node=node.id,
            generation=node.generation + (node.lost_at_utc is None) + (seed % 11 == 0),
            attempts=tuple(held if is_all else held[:1]),
            reason=Reason(code="node_lost", text=f"nothing of {node.name} answers"),
        )

    return act


def _comes_back(seed: int, part: int) -> Act:
    """Reconcile the next lost node, with all, some or none of its instances."""

    def act(state: ClusterState) -> Command:
        if not state.nodes:
            return CordonNode(node=NodeId("n-9"))
        lost = sorted(node.id for node in state.nodes.values() if node.lost_at_utc is not None)
        node = state.nodes[lost[seed % len(lost)] if lost else min(state.nodes)]
        had = sorted(
            copy.id
            for job in state.jobs.values()
            for each in job.replicas
            for copy in each.lost
            if copy.node == node.id
        )
        return Reconcile(node=node.id, generation=node.generation, found=tuple(had[: part or None]))

    return act


def _keeps_a_copy(seed: int) -> Act:
    def act(state: ClusterState) -> Command:
        several = sorted(
            copy.id for job in state.jobs.values() for each in job.replicas if each.others for copy in each.instances
        )
        found = several[seed % len(several)] if several else AttemptId(ReplicaId(JobId("j-a"), 0), 1)
        return KeepInstance(job=found.replica.job, replica=found.replica.index, attempt=found.attempt)

    return act


def _updates_something(seed: int, what: dict[str, Any], failed: bool) -> Act:
    """Update a job, replace some of its replicas, or end its rollout."""

    def act(state: ClusterState) -> Command:
        jobs = sorted(job.id for job in state.jobs.values() if job.rollout is not None or seed % 5 < 2)
        if not jobs:
            return UpdateJob(job=JobId("j-a"), spec=service("a"), revision=1)
        job = state.jobs[jobs[seed % len(jobs)]]
        if job.rollout is None or seed % 5 == 0:
            past = job.past[seed % len(job.past)].spec if job.past and seed % 2 else job.spec
            return UpdateJob(job=job.id, spec=replace(past, **what), revision=job.revision - (seed % 11 == 0))
        if seed % 5 == 1:
            why = Reason(code="exit_nonzero", text="exit code 3") if failed else None
            return EndRollout(job=job.id, revision=job.revision, failed=why)
        return ReplaceReplicas(
            job=job.id, revision=job.revision, replicas=tuple(range(seed % 4)), stops_first=bool(seed % 3)
        )

    return act


def _always(command: Command) -> Act:
    return lambda _: command


def _replacement(old: JobId, new: JobId, spec: JobSpec, node: NodeId) -> Command:
    submission = SubmitJob(job=new, spec=spec, name_is_derived=True)
    return commands.ChangeServices(replaced=(old,), commands=(submission,), claims=((new, Claim(node=node)),))


def plans(state: ClusterState) -> Command:
    return as_command(plan(state, {}))


_nonsense: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        CommitPlan,
        based_on=st.integers(-1, 20),
        placements=st.lists(
            st.builds(
                Placement,
                job=_job_ids,
                revision=st.integers(0, 2),
                replica=_small,
                attempt=_small,
                node=st.sampled_from([NodeId("n-1"), NodeId("n-2"), NodeId("n-9")]),
                devices=st.lists(
                    st.builds(
                        DeviceShare,
                        uuid=st.sampled_from(["g0", "g1", "g9"]),
                        milli=st.sampled_from([-5, 0, 500, 1000, 2000]),
                    ),
                    max_size=2,
                ).map(tuple),
            ),
            max_size=3,
        ).map(tuple),
    ),
    st.builds(ReplicaEnded, job=_job_ids, replica=_small, attempt=_small, outcome=outcomes, released=st.booleans()),
    st.builds(ReplicaReleased, job=_job_ids, replica=_small, attempt=_small),
    st.builds(
        ReplicaRefused,
        job=_job_ids,
        replica=_small,
        attempt=_small,
        reason=st.just(Reason(code="device_unavailable")),
        observed=gpus.map(tuple),
    ),
    st.builds(SubmitJob, job=st.sampled_from([JobId(""), JobId("J.1")]), spec=specs()),
    admissions().map(lambda command: replace(command, capabilities=capabilities(gpu("g0"), gpu("g0")))),
    st.builds(CreateCluster, cluster_id=st.sampled_from(["", "c-1"])),
    st.builds(RevokeToken, token=st.sampled_from([TokenId("t-1"), TokenId("t-2")])),
)

_ends = st.builds(_ends_something, st.integers(0, 100), outcomes, st.booleans())
_refusals = st.builds(_refuses_something, st.integers(0, 100), gpus)
_recalls = st.builds(_recalls_something, st.integers(0, 100), st.booleans())
_care = st.one_of(
    st.builds(CordonNode, node=st.sampled_from([NodeId("n-1"), NodeId("n-9")])),
    st.builds(DrainNode, node=st.sampled_from([NodeId("n-1"), NodeId("n-2")]), by_utc=st.sampled_from([None, 9.0])),
    st.builds(StopDrained, node=st.sampled_from([NodeId("n-1"), NodeId("n-2")])),
    st.builds(UncordonNode, node=st.sampled_from([NodeId("n-1"), NodeId("n-2"), NodeId("n-9")])),
    st.builds(
        BlockNode,
        node=st.sampled_from([NodeId("n-1"), NodeId("n-9")]),
        gpu=st.sampled_from(["", "g0", "g9"]),
        until_utc=st.sampled_from([4.0, 12.0, 1000.0]),
    ),
    st.builds(UnblockNode, node=st.sampled_from([NodeId("n-1"), NodeId("n-9")]), gpu=st.sampled_from(["", "g0"])),
    st.just(EndBlocks()),
    st.builds(
        CountFailedStart,
        job=_job_ids,
        replica=st.integers(0, 2),
        attempt=st.integers(1, 2),
        reason=st.sampled_from(["spawn_failed", "exit_nonzero"]),
    ),
    st.builds(
        DeviceFailed,
        job=_job_ids,
        replica=st.integers(0, 2),
        attempt=st.integers(1, 2),
        reason=st.sampled_from([Reason(code="device_lost"), Reason(code="device_lost"), None]),
    ),
)
_losses = st.one_of(
    st.builds(_loses_something, st.integers(0, 100), st.booleans()),
    st.builds(_comes_back, st.integers(0, 100), st.integers(0, 2)),
    st.builds(_keeps_a_copy, st.integers(0, 100)),
)
_keys = st.sampled_from([GossipKey(id=key_id(letter * 32), secret=letter * 32) for letter in (b"a", b"b", b"c")])
_join_token_ids = st.sampled_from([TokenId("t-1"), TokenId("t-2")])
_updates = st.builds(
    _updates_something,
    st.integers(0, 1000),
    st.sampled_from(
        [
            {"argv": ("/bin/false",)},
            {"argv": ("/bin/true",)},
            {"priority": 90},
            {"replicas": 2, "argv": ("/bin/echo",)},
            {"stop_after_seconds": 10.0},
            {"name": "other"},
        ]
    ),
    st.booleans(),
)
_trust: st.SearchStrategy[Command] = st.one_of(
    st.builds(FoundTrust, authority=st.just(Authority(certificate_pem="c", private_key_pem="k")), key=_keys),
    st.builds(InstallKey, key=_keys),
    st.builds(UseKey, key_id=_keys.map(lambda key: key.id)),
    st.builds(RetireKey, key_id=_keys.map(lambda key: key.id)),
    st.builds(
        CreateJoinToken,
        token=_join_token_ids,
        digest=st.sampled_from(["d1", "d2"]),
        uses=st.integers(0, 3),
        expires_at_utc=st.sampled_from([3.0, 10.0, 1000.0]),
        node=st.sampled_from([None, None, NodeId("n-1"), NodeId("n-2"), NodeId("n-9")]),
    ),
    st.builds(
        lambda node, derived, digest, key, keeps: JoinNode(
            node=node.node,
            name=node.name,
            name_is_derived=derived,
            advertise=node.advertise,
            capabilities=node.capabilities,
            token_digest=digest,
            key_digest=key,
            keeps_known_ids=keeps,
        ),
        admissions(),
        st.booleans(),
        st.sampled_from(["d1", "d2", "d3"]),
        st.sampled_from(["", "k1", "k2"]),
        st.booleans(),
    ),
    st.builds(RemoveNode, node=st.sampled_from([NodeId("n-1"), NodeId("n-2"), NodeId("n-9")])),
    st.builds(
        ForgetJobs,
        join_tokens=st.lists(_join_token_ids, max_size=2).map(tuple),
        nodes=st.lists(st.sampled_from([NodeId("n-1"), NodeId("n-2"), NodeId("n-9")]), max_size=2).map(tuple),
    ),
)
_others: st.SearchStrategy[Act] = st.one_of(
    admissions().map(_always),
    st.builds(StopJob, job=_job_ids, reason=st.just(CANCELLED)).map(_always),
    # Looked up late, because the benchmarks import this module on the latest release too.
    st.lists(_job_ids, max_size=3).map(lambda ids: commands.StopJobs(jobs=tuple(ids), reason=CANCELLED)).map(_always),
    st.builds(_replacement, _job_ids, _job_ids, specs(), st.sampled_from(["n-1", "n-9"])).map(_always),
    st.builds(RestartReplicas, job=_job_ids, replicas=st.lists(_small, max_size=3).map(tuple)).map(_always),
    st.builds(
        ScaleJob, job=_job_ids, replicas=st.integers(0, 4), not_ready=st.lists(_small, max_size=2).map(tuple)
    ).map(_always),
    st.builds(ParkJob, job=_job_ids).map(_always),
    st.builds(
        Autoscale,
        job=_job_ids,
        measured=st.just(Measurements(start_seconds=2.0)),
        decision=st.none() | st.builds(Decision, was=_small, replicas=_small, cause=st.just("load")),
    ).map(_always),
    st.builds(StopReplica, job=_job_ids, replica=_small, shrinks=st.booleans()).map(_always),
    st.builds(
        ForgetJobs,
        jobs=st.lists(_job_ids, max_size=2).map(tuple),
        answers=st.lists(st.sampled_from(["k1", "k2"]), max_size=1).map(tuple),
    ).map(_always),
    st.builds(
        CreateToken,
        token=st.sampled_from([TokenId("t-1"), TokenId("")]),
        role=st.sampled_from(["admin", "emperor"]),
        digest=st.sampled_from(["d", ""]),
    ).map(_always),
    _nonsense.map(_always),
)
_submits = st.builds(
    SubmitJob,
    job=_job_ids,
    spec=specs(),
    name_is_derived=st.booleans(),
    idempotency_key=st.sampled_from(["", "", "k1", "k2"]),
    request_digest=st.sampled_from(["d1", "d2"]),
).map(_always)
# Favour acts that make progress, since a history of rejections proves little. one_of would merge equal branches.
acts: st.SearchStrategy[Act] = st.sampled_from([*"eeeeepppprrcsootlllnuuu"]).flatmap(
    lambda letter: {
        "e": _ends,
        "p": st.just(plans),
        "r": _refusals,
        "c": _recalls,
        "l": _losses,
        "n": _care.map(_always),
        "s": _submits,
        "o": _others,
        "t": _trust.map(_always),
        "u": _updates,
    }[letter]
)


@st.composite
def histories(draw: st.DrawFn) -> list[Act]:
    """Draw nodes and jobs first, then arbitrary acts."""
    opening: list[Command] = [CreateCluster(cluster_id="c-1")]
    opening += [draw(admissions(number)) for number in range(1, draw(st.integers(1, 3)) + 1)]
    opening += [
        SubmitJob(job=JobId(f"j-{letter}"), spec=draw(specs()), name_is_derived=True)
        for letter in "abc"[: draw(st.integers(1, 3))]
    ]
    return [*map(_always, opening), plans, *draw(st.lists(acts, min_size=3, max_size=25))]


@st.composite
def states(draw: st.DrawFn) -> ClusterState:
    """Draw the state after a random history."""
    cluster = Cluster()
    for act in draw(histories()):
        cluster.do(act(cluster.state))
    return cluster.state
