"""Keep a model's names when `job rollback --weights` restores an earlier revision.

An engine answers only to the names in its command. If the owner has chosen others since, the earlier revision is
therefore planned again, as by `serve JOB --update --model NAME`.
"""

from msgspec.structs import replace

from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.serving.model_plans import merged_with_own
from gpulayer.api.serving.model_requests import ModelPlanRequestBody
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import BASE_SUFFIX, record_in
from gpulayer.model.state.cluster import Job
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.model_settings import own_names, settings_of


async def with_current_names(node: NodeFacade, job: Job, earlier: JobSpec) -> JobSpec:
    """Return `earlier` unchanged if it cannot have those names. The rollback's report then lists the difference."""
    if not (job.spec.models and earlier.models):
        return earlier
    if earlier.argv == job.spec.argv:
        return replace(earlier, models=job.spec.models)
    record = record_in(dict(job.spec.env))
    earlier_record = record_in(dict(earlier.env))
    if record is None or earlier_record is None:
        return earlier
    # A name that nobody has chosen, such as a repository's, belongs to the weights.
    chosen = settings_of(job.spec, record)["options"].get("model")
    earlier_names = own_names(earlier, earlier_record)
    if not chosen or chosen == earlier_names:
        return earlier
    if chosen[0].endswith(BASE_SUFFIX) or earlier_names[0].endswith(BASE_SUFFIX):
        return earlier  # an adapter has the model's name

    user = job.spec.requirements.user
    owner = Caller(role="submit" if user is None else "user", name=job.owner, agent=job.agent)
    body = ModelPlanRequestBody(job.name, options={"model": chosen}, update=True, merge=True)
    try:
        plan = await merged_with_own(node, owner, [replace(job, spec=earlier)], body)
    except GpulayerError:
        return earlier  # a rollback must also work while the hub is down
    assert plan is not None
    planned = for_user(spec_from_json(plan["spec"]), job.spec.requirements)
    first_start = {name: getattr(earlier, name) for name in ("after", "after_any", "inputs")}
    return replace(planned, git=earlier.git, secret_pins=earlier.secret_pins, **first_start)
