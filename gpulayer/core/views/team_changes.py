"""Say what a change of the teams has done, by comparing the states before and after it. Pure.

For example, vision gets gpu1, which was the last common host. bob is not a member. His running job *stays* there, and
his queued job is *stranded*: it could start before, and now no host takes it. The admin is told of both.
"""

import shlex
from collections import Counter
from collections.abc import Iterator
from typing import Literal, NamedTuple

from gpulayer.core.placement.plan import Planner
from gpulayer.core.views.people import people_of
from gpulayer.model.access.owners import token_owner
from gpulayer.model.access.people import CLASS_MAX
from gpulayer.model.access.team_names import some
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.scheduling.guests import Tenure, guest_of, hosts_of, team_of_host, tenure_of_owner
from gpulayer.model.scheduling.owner_limits import LIMITS
from gpulayer.model.scheduling.quota import limits_set_for
from gpulayer.model.scheduling.team import Team
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import counted


class TeamChange(NamedTuple):
    joined: list[str]
    left: list[str]
    gained: dict[str, str]
    """Its new hosts, each with its earlier team. That is empty for a host that was common."""
    released: list[str]
    """Its hosts that have become common."""


class Work(NamedTuple):
    kind: Literal["batch", "service", "schedule"]
    id: str
    """A job's id, or a schedule's key."""
    name: str
    owner: str
    nodes: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        where = f" on {'+'.join(self.nodes)}" if self.nodes else ""
        return f"{self.name} of {self.owner}{where}"


def change_of(before: ClusterState, after: ClusterState, team: str) -> TeamChange:
    were = before.teams.get(team, Team()).members
    are = after.teams.get(team, Team()).members
    earlier_teams = {host: team_of_host(before, host) for host in hosts_of(after, team)}
    return TeamChange(
        joined=sorted(are - were),
        left=sorted(were - are),
        gained={host: earlier for host, earlier in earlier_teams.items() if earlier != team},
        released=[host for host in hosts_of(before, team) if host not in after.team_hosts],
    )


def notes_on_team(before: ClusterState, after: ClusterState, team: str) -> Iterator[str]:
    change = change_of(before, after, team)
    for earlier in sorted(set(change.gained.values())):
        hosts = some([host for host, each in change.gained.items() if each == earlier])
        yield f"{team} has taken {hosts} from the team {earlier}" if earlier else f"{team} now owns {hosts}"
    if change.released:
        yield f"now common: {some(change.released)}"
    if absent := sorted(change.gained.keys() - {node.name for node in after.nodes.values()}):
        yield f"not in the cluster: {some(absent)}; a host that joins under such a name belongs to {team}"
    known = {*people_of(after, {}), *map(token_owner, after.tokens)}
    if unknown := [name for name in change.joined if name not in known]:
        yield f"not seen in the cluster yet: {some(unknown)}; check the spelling"
    for command in limit_commands(before, after, team):
        yield f"newcomers to {team} lack their teammates' limits; set them with: {command}"


def limit_commands(before: ClusterState, after: ClusterState, team: str) -> Iterator[str]:
    """Yield the commands that give the newcomers the usual limits. A limit that one of them has is left alone."""
    usual = _usual_limits(after, before.teams.get(team, Team()))
    by_lack: dict[tuple[str, ...], list[str]] = {}
    for name in change_of(before, after, team).joined:
        own = limits_set_for(after, name)
        if lacking := tuple(key for key in usual if key not in own):
            by_lack.setdefault(lacking, []).append(name)
    for lacking, names in by_lack.items():
        options = [word for key in lacking for word in (f"--{LIMITS[key].option}", LIMITS[key].exact(usual[key]))]
        for start in range(0, len(names), CLASS_MAX):
            owners = ",".join(names[start : start + CLASS_MAX])
            yield shlex.join(["gpulayer", "policy", "set", "--owner", owners, *options])


def _usual_limits(state: ClusterState, team: Team) -> dict[str, float]:
    """Return the limits that at least half of the members have. A class's teacher, for example, has none of them."""
    counts = Counter(limit for name in sorted(team.members) for limit in limits_set_for(state, name).items())
    return {key: value for (key, value), count in counts.items() if 2 * count >= len(team.members)}


def staying_work(before: ClusterState, after: ClusterState) -> list[Work]:
    """Return the jobs on hosts that have just closed to their owners, which the members cannot stop as guests."""
    found = []
    for job in after.live_jobs():
        instances = (each for replica in job.replicas for each in replica.instances if each.node in after.nodes)
        hosts = {after.nodes[each.node].name for each in instances if not guest_of(after, job, each)}
        if closed := sorted(host for host in hosts.union(job.kept_sizes) if _has_closed(before, after, job, host)):
            found.append(Work(job.spec.kind, job.id, job.name, job.owner, tuple(closed)))
    return found


def _has_closed(before: ClusterState, after: ClusterState, job: Job, host: str) -> bool:
    was_open = tenure_of_owner(before, job.owner, host) is not Tenure.BORROWED
    has_new_team = team_of_host(before, host) != team_of_host(after, host)
    return tenure_of_owner(after, job.owner, host) is Tenure.BORROWED and (was_open or has_new_team)


def stranded_work(before: ClusterState, after: ClusterState) -> list[Work]:
    """Return the jobs and schedules that could start before the change, and cannot start after it."""
    # A planner follows one state, so each state gets its own.
    earlier = Planner()
    later = Planner()
    answers: dict[object, bool] = {}

    def is_stranded(spec: JobSpec, owner: str) -> bool:
        # A queue can have thousands of equal jobs. A service's hosts also depend on where it has run.
        sizes = spec.replicas, spec.nodes, spec.same, spec.shares_nodes
        key = owner, spec.requirements, spec.node_names, spec.preemptible, sizes, spec.kind == "service" and spec.name
        if key not in answers:
            answers[key] = later.obstacle(after, spec, owner) is not None and not earlier.obstacle(before, spec, owner)
        return answers[key]

    jobs = (job for job in after.live_jobs() if _needs_a_host(job) and is_stranded(job.spec, job.owner))
    schedules = (each for each in after.schedules.values() if is_stranded(each.spec, each.owner))
    return [
        *(Work(job.spec.kind, job.id, job.name, job.owner) for job in jobs),
        *(Work("schedule", each.key, each.name, each.owner) for each in schedules),
    ]


def _needs_a_host(job: Job) -> bool:
    """A batch job whose replicas all run ends where it is."""
    has_unplaced_replica = any(each.assignment is None and each.outcome is None for each in job.wanted)
    has_more_to_start = has_unplaced_replica or (job.tasks is not None and bool(job.tasks.pending))
    return job.stopping is None and (job.spec.kind == "service" or has_more_to_start)


def notes_on_work(after: ClusterState, staying: list[Work], stranded: list[Work]) -> Iterator[str]:
    for kind, work, noun, sentence in (
        ("batch", staying, "batch job", "of non-members may finish there, but a retry or a task follows the new rules"),
        ("service", staying, "service", "of non-members may stay there at their present size"),
        ("batch", stranded, "batch job", "can no longer start on any host, and will wait"),
        ("service", stranded, "service", "can no longer start on any host, and will wait"),
        ("schedule", stranded, "schedule", "can no longer start a job on any host"),
    ):
        if texts := [each.text for each in work if each.kind == kind]:
            yield f"{counted(len(texts), noun)} {sentence}: {some(texts)}"
    if after.nodes and all(node.name in after.team_hosts for node in after.nodes.values()):
        yield "no common host remains, so people outside these teams can start only --preemptible work"
