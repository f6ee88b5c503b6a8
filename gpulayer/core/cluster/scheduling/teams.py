"""Apply changes of the teams. None of them stops anything, or changes anybody's access."""

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import RemoveTeam, SetTeam
from gpulayer.core.cluster.scheduling import earlier_work
from gpulayer.model import history
from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.ids import NAME_PATTERN, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.scheduling import guests, team_history
from gpulayer.model.scheduling.team import HOSTS_MAX, MEMBERS_MAX, TEAMS_MAX, Team, TeamHost
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import counted


def set_team(state: ClusterState, command: SetTeam) -> Applied:
    name = command.name
    if problem := _problem(state, command):
        return rejected(state, "invalid_request", problem, "see gpulayer team set --help")
    team = state.teams.get(name, Team())
    if command.members is not None:
        team = replace(team, members=frozenset(command.members))
    hosts = state.team_hosts if command.nodes is None else _hosts_after_giving(state, name, command.nodes)
    after = _changed(state, {**state.teams, name: team}, hosts)
    owned = guests.hosts_of(after, name)
    text = f"team {name} set: {counted(len(team.members), 'member')}, {counted(len(owned), 'host')}"
    event = event_of(state, "team.set", text, data=(("team", name),))
    return Applied(state=after, result=Accepted(name=name), events=(event,))


def remove_team(state: ClusterState, command: RemoveTeam) -> Applied:
    name = command.name
    if name not in state.teams:
        return rejected(state, "not_found", f"team {name} not found", "see gpulayer team list")
    teams = {each: team for each, team in state.teams.items() if each != name}
    after = _changed(state, teams, _hosts_after_giving(state, name, ()))
    event = event_of(state, "team.removed", f"team {name} removed", data=(("team", name),))
    return Applied(state=after, result=Accepted(name=name), events=(event,))


def without_member(state: ClusterState, name: str, *, successor: str = "") -> ClusterState:
    """Take a person out of their teams. A `successor` is their new name, which takes their place."""
    heirs = {successor} if successor else set()
    changed = {
        each: replace(team, members=team.members - {name} | heirs)
        for each, team in state.teams.items()
        if name in team.members
    }
    return _changed(state, {**state.teams, **changed}, state.team_hosts) if changed else state


def with_renamed_host(state: ClusterState, was: str, name: str) -> ClusterState:
    """Let a host stay its team's under a new name."""
    if was == name or was not in state.team_hosts:
        return state

    def renamed(job: Job) -> Job:
        hosts = tuple(name if each == was else each for each in job.kept_hosts)
        sizes = {name if each == was else each: size for each, size in job.kept_sizes.items()}
        return replace(job, kept_hosts=hosts, kept_sizes=sizes)

    hosts = {each: host for each, host in state.team_hosts.items() if each != was}
    jobs = [renamed(job) for job in state.live_jobs() if was in job.kept_hosts]
    after = replace(state, team_hosts={**hosts, name: state.team_hosts[was]}, jobs=state.job_table.with_jobs(jobs))
    return team_history.recorded(state, after) if history.has_kept_sizes(state) else after


def with_first_records(state: ClusterState) -> ClusterState:
    """Begin to record sizes and changes, as the feature level rises. Earlier work keeps what it holds now."""
    state = replace(state, team_history=team_history.inferred(state))
    return earlier_work.recorded(replace(state, team_hosts={}), state)


def _problem(state: ClusterState, command: SetTeam) -> str:
    members = command.members or ()
    nodes = command.nodes or ()
    for name in (command.name, *nodes):
        if not NAME_PATTERN.fullmatch(name):
            return f"{name!r} is not a valid name: use 1 to 63 characters from a-z, 0-9 and -"
    for name in members:
        if not OWNER_PATTERN.fullmatch(name):
            return f"{name!r} is neither a person's name nor token:ID"
    if len(members) > MEMBERS_MAX:
        return f"a team can have at most {MEMBERS_MAX} members"
    if len(nodes) > HOSTS_MAX:
        return f"a team can have at most {HOSTS_MAX} hosts"
    if command.name not in state.teams and len(state.teams) >= TEAMS_MAX:
        return f"the cluster has {TEAMS_MAX} teams, which is the limit"
    return ""


def _hosts_after_giving(state: ClusterState, team: str, nodes: Collection[str]) -> dict[str, TeamHost]:
    """A host passes from one team to another in one step. If it were common in between, a backlog would take it."""
    hosts = {name: host for name, host in state.team_hosts.items() if host.team != team or name in nodes}
    for name in nodes:
        if name not in hosts or hosts[name].team != team:
            hosts[name] = TeamHost(team=team, since_utc=state.time_utc)
    return hosts


def _changed(before: ClusterState, teams: Mapping[str, Team], hosts: Mapping[str, TeamHost]) -> ClusterState:
    # `claimed_at` voids the plans that were made for the earlier teams.
    after = replace(before, teams=teams, team_hosts=hosts, claimed_at=before.index)
    services = (job for job in before.live_jobs() if job.spec.kind == "service")
    kept = ((job, _kept_hosts(before, after, job)) for job in services)
    changed = [replace(job, kept_hosts=names) for job, names in kept if names != job.kept_hosts]
    after = replace(after, jobs=after.job_table.with_jobs(changed))
    if not history.has_kept_sizes(after):
        return after
    return team_history.recorded(before, earlier_work.recorded(before, after))


def _kept_hosts(before: ClusterState, after: ClusterState, job: Job) -> tuple[str, ...]:
    """Return the hosts that a service has used, but not as a guest, and that are now closed to its owner."""
    used = {before.nodes[id].name for id in _used_nodes(job) if id in before.nodes}
    allowed = {name for name in used if not guests.is_closed(before, job.owner, name)}.union(job.kept_hosts)
    return tuple(sorted(name for name in allowed if guests.is_closed(after, job.owner, name)))


def _used_nodes(job: Job) -> Iterator[NodeId]:
    """A replica that sleeps, or was scaled away, still has its last node."""
    for replica in job.replicas:
        yield from (instance.node for instance in replica.instances)
        if replica.last_node is not None:
            yield replica.last_node
        if replica.directory is not None:
            yield replica.directory.node


def obstacle_to_update(state: ClusterState, job: Job, spec: JobSpec) -> Rejected | None:
    """A guest stays preemptible while it runs, except where it needs no such option."""
    if spec.preemptible or not (teams := guests.hosting_teams(state, job, guests.kept_hosts_for(state, job, spec))):
        return None
    if not job.spec.preemptible:  # it was there first, and has woken or grown since
        message = f"{job.name} is a guest of the team {teams[0]}, and this update would keep more of that host"
        return Rejected(code="refused", message=message, hint="add --preemptible")
    message = f"{job.name} runs on a host of the team {teams[0]}, and must stay preemptible there"
    hint = "if gpulayer team list shows a common host or your own, cancel it and submit it again without --preemptible"
    return Rejected(code="refused", message=message, hint=hint)
