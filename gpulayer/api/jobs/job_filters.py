"""The parameters with which a list selects jobs."""

from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from gpulayer.api.http.caller import Caller
from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.access.team_names import people_meant_by
from gpulayer.model.ids import NAME_PATTERN, NodeId
from gpulayer.model.jobs.names.name_patterns import PATTERN, PATTERNS_MAX, matches
from gpulayer.model.jobs.run.snapshot_paths import as_in_project
from gpulayer.model.scheduling.team import TEAM_PREFIX
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.wire.api.jobs import command_line
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.schema import doc

_Directory: TypeAlias = Annotated[
    Annotated[str, Meta(pattern=r"^/[^\u0000]{0,4095}$")] | None, hint("use an absolute path, such as /home/alice/gpt")
]


class JobFilter(Struct, frozen=True):
    state: Literal["live", "ended", "all"] = "live"
    mine: Annotated[bool, doc("Only the caller's own jobs, which for an agent are those of its token.")] = False
    owner: Annotated[
        Annotated[str, Meta(pattern=f"^(?:{OWNER_PATTERN.pattern}|{TEAM_PREFIX}{NAME_PATTERN.pattern})$")] | None,
        doc("Only the jobs of this owner, or of the members of team:NAME."),
        hint("use a name from the OWNER column of gpulayer job list, or team:NAME"),
    ] = None
    names: Annotated[
        Annotated[str, Meta(pattern=f"^{PATTERN}(?:,{PATTERN}){{0,{PATTERNS_MAX - 1}}}$")] | None,
        doc("Names, patterns such as lr-*, or ids, with commas. Without `owner`, names match only the caller's jobs."),
        hint(f"use 1 to {PATTERNS_MAX} names or patterns, such as lr-*"),
    ] = None
    since_utc: Annotated[
        Annotated[float, Meta(ge=0, le=1e12)] | None, doc("Only the jobs that were submitted at this time or later.")
    ] = None
    directory: Annotated[
        _Directory, doc("Only the jobs that were started in this directory or below it, if the caller may enter them.")
    ] = None
    real_directory: Annotated[_Directory, doc("With `directory`: its path without symbolic links.")] = None

    def select(self, state: ClusterState, caller: Caller, *, before: int | None) -> list[Job]:
        """Return the jobs that were submitted before a log index, newest first."""
        jobs = list(state.live_jobs() if self.state == "live" else state.jobs.values())
        if before is not None:
            jobs = [job for job in jobs if job.submitted_at_index < before]
        for condition in self._conditions(state, caller):
            jobs = list(filter(condition, jobs))
        jobs.sort(key=attrgetter("submitted_at_index"), reverse=True)
        return jobs

    def _conditions(self, state: ClusterState, caller: Caller) -> Iterator[Callable[[Job], bool]]:
        """Yield a condition for each parameter that is given."""
        if self.state == "ended":
            yield lambda job: not job.is_live
        if self.owner is not None:
            owners = set(people_meant_by(self.owner, {name: team.members for name, team in state.teams.items()}))
            yield lambda job: job.owner in owners
        if self.mine:
            yield caller.owns
        if (since_utc := self.since_utc) is not None:
            yield lambda job: job.submitted_at_utc >= since_utc
        if self.names is not None:
            patterns = self.names.split(",")
            yield lambda job: job.id in patterns or self._has_name(job, patterns, caller)
        if self.directory is not None:
            yield lambda job: caller.may_enter(job) and self._is_in_directory(job)

    def _is_in_directory(self, job: Job) -> bool:
        """A job in a snapshot also counts for the directory in which its command was typed."""
        prefixes = tuple(f"{each.rstrip('/')}/" for each in (self.directory, self.real_directory) if each)
        workdirs = (job.spec.workdir, as_in_project(job.spec).workdir)
        return any(f"{workdir}/".startswith(prefixes) for workdir in workdirs if workdir)

    def _has_name(self, job: Job, patterns: list[str], caller: Caller) -> bool:
        is_meant = self.owner is not None or (caller.owns(job) and caller.may_enter(job))
        return is_meant and matches(job.name, patterns)


def mentions(job: Job, text: str, caller: Caller, node_names: Mapping[NodeId, str]) -> bool:
    """Return whether a job's row in a list contains the text, in any case."""
    texts = [job.name, job.id, str(job.number or ""), job.owner, job.agent, job.spec.kind]
    texts += [node_names.get(replica.last_node) for replica in job.replicas if replica.last_node]
    if job.tasks is not None:
        texts.append("sweep")
    if job.outcome is not None:
        texts.append(job.outcome.result)
    # A match would otherwise reveal a command that the list hides from this caller.
    if caller.may_enter(job):
        texts += [command_line(job.spec), job.spec.workdir]
    wanted = text.lower()
    return any(wanted in each.lower() for each in texts if each)
