"""Find the models that `--uses` names, among those that the job's owner may call. Pure."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.model import history
from gpulayer.model.access.principal import Precedence, Principal
from gpulayer.model.access.standing import may_be_admin, readmits
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.used_models import UsedModel
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job

_NAMES_SHOWN = 8
_JOBS_SHOWN = 20


def with_used_models(
    state: ClusterState, owner: str, spec: JobSpec, names: list[str], agent: str | None = None
) -> JobSpec | Rejected:
    """Return a batch job's specification with the models that these names mean now."""
    live = (job for job in state.job_table.active.values() if job.stopping is None)
    models = [job for job in live if newest_names(job) and may_call(state, owner, spec, job)]
    asker = Principal(owner=owner, agent=agent)
    used = []
    for name in names:
        model = _model_named(state, name, asker, models)
        if model is None:
            return _not_found(state, name, asker, models)
        used.append(UsedModel(name=name, job=model.id, revision=model.revisions.newest_revision))
    return replace(spec, used_models=tuple(used))


def newest_names(model: Job) -> tuple[str, ...]:
    """A revision that waits for its weights is not planned yet, so it may keep the present names."""
    coming = () if model.pending is None else model.pending.spec.models
    return (*model.revisions.intended_spec.models, *coming)


def precedence_for_models(state: ClusterState, asker: Principal, job: Job) -> Precedence:
    precedence = asker.precedence_of(job.principal)
    if not history.tells_agents_from_people(state) and precedence is not Precedence.OTHER_OWNER:
        return Precedence.SELF
    return precedence


def _model_named(state: ClusterState, name: str, asker: Principal, models: list[Job]) -> Job | None:
    """The asker's own service comes first, so that nobody can attract a job's prompts by the choice of a name."""
    if with_id := [model for model in models if model.id == name]:
        return with_id[0]
    matches = [model for model in models if name in newest_names(model)]
    matches += [model for model in models if model.name == name]
    found = max(matches, key=lambda model: precedence_for_models(state, asker, model), default=None)
    # A person whose training has failed must learn that, and not get the scores of her agent's model instead.
    is_of_agent = found is not None and precedence_for_models(state, asker, found) is Precedence.OWN_AGENT
    if is_of_agent and _failure_of_placeholder(state, name, asker) is not None:
        return None
    return found


def _not_found(state: ClusterState, name: str, asker: Principal, models: list[Job]) -> Rejected:
    """The response is the same for a model that is closed to the owner."""
    if (why := _failure_of_placeholder(state, name, asker)) is not None:
        return Rejected(code="not_found", message=f"uses: {name} {why.text}", hint=why.hint, field="uses")
    hint = "serve it first, or ask its owner to share it; for a route, name one of its models"
    if models:
        hint += f"; available: {', '.join(sorted(model.name for model in models)[:_NAMES_SHOWN])}"
    message = f"uses: there is no service or model named {name} that {asker.owner} may call"
    return Rejected(code="not_found", message=message, hint=hint, field="uses")


def _failure_of_placeholder(state: ClusterState, name: str, asker: Principal) -> Reason | None:
    if not history.records_missing_updates(state):  # a schedule keeps the text of a refusal
        return None
    named = (job for job in state.jobs.values() if job.owner == asker.owner and name in (job.name, *job.spec.models))
    latest = max(
        named, key=lambda job: (precedence_for_models(state, asker, job), job.submitted_at_index), default=None
    )
    if latest is None or latest.stopping is None or not latest.serving.is_placeholder:
        return None
    return latest.stopping.reason if latest.stopping.reason.code == DEPENDENCY_FAILED.code else None


def old_weights_warning(state: ClusterState, owner: str, spec: JobSpec) -> Reason | None:
    """Warn a new job if a training has failed already, so that the job has no update to wait for."""
    for used in spec.used_models:
        model = state.jobs.get(used.job)
        if model is None:
            continue
        why = model.missing_update.reason if model.missing_update else None
        if model.owner == owner:
            why = why or model.dropped_update  # an old record has only this
        if why is not None:
            text = f"{spec.name} uses the old weights of {used.name}, whose update was dropped, because {why.text}"
            return replace(why, text=text, hint=why.hint if model.owner == owner else f"ask {model.owner} about it")
    return None


def may_call(state: ClusterState, owner: str, spec: JobSpec, model: Job) -> bool:
    """Return whether a key that the job's owner has created would open the model (core/gateway/key_access.py)."""
    if is_removed(state, owner):
        return False
    if model.owner == owner or model.spec.shared or model.spec.public:
        return True
    return spec.may_use_unshared and may_be_admin(state, owner) and not model.spec.private


def may_delay_update(state: ClusterState, user: Job, model: Job) -> bool:
    """Return whether a job with `--uses` may hold up an update of its model. A person's agents may not hold up hers."""
    return precedence_for_models(state, model.principal, user) in (Precedence.SELF, Precedence.SAME_OWNER)


def open_models(state: ClusterState, job: Job) -> dict[JobId, Job]:
    """Return the job's models that its owner may still call. Two of its names may mean the same one."""
    models = filter(None, (state.jobs.get(used.job) for used in job.spec.used_models))
    return {model.id: model for model in models if may_call(state, job.owner, job.spec, model)}


def jobs_keeping(state: ClusterState, model: Job) -> list[Job]:
    """Return the oldest of the jobs for which a model stays loaded."""
    if model.pin is None:
        return []
    pinning = (job for job in state.live_jobs() if job.use_stage == "pinned")
    users = [job for job in pinning if model.id in open_models(state, job)]
    return sorted(users, key=lambda job: job.submitted_at_index)[:_JOBS_SHOWN]


def is_removed(state: ClusterState, owner: str) -> bool:
    """An admin may have given a removed name a token since."""
    return owner in state.removed_people and not any(readmits(token, owner) for token in state.tokens.values())


def used_services_of(job: Job) -> list[UsedService]:
    """Include those of the earlier revisions, whose replicas may still run."""
    return [*job.spec.used_services, *(used for past in job.past for used in past.spec.used_services)]


def calling_owners(state: ClusterState) -> list[str]:
    """Return the owners whose placed jobs need keys."""
    owners = {job.owner for job in state.job_table.active.values() if job.spec.used_models or used_services_of(job)}
    return sorted(owner for owner in owners if not is_removed(state, owner))
