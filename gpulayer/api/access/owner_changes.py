"""Give a model to another owner, or pass the request on to given_results.py.

The rules for models are in core/cluster/access/owner_changes.py. This module asks the nodes and the hub.

For example, an admin runs `gpulayer job give llm bob`. Before the commit, this module checks that llm's nodes have a
Unix account for bob, and that bob can download its weights from the model hub. An ended job or a notebook is given as
*results*: its files become bob's, and nothing restarts.

A job's *owner* is the name under which it is recorded. Its *user* (`Requirements.user`) selects its Unix account: the
owner's own for the role user, and None for the account that the roles admin and submit share.
"""

import trio
from starlette.requests import Request

from gpulayer.api.access import given_results
from gpulayer.api.access.local_accounts import accounts_by_node
from gpulayer.api.access.secrets import require_secrets
from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.local_callers import is_local_admin
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.weights.weight_sets import pinned_reference
from gpulayer.core.cluster.access.owner_changes import obstacle_to_giving, roles_for_jobs
from gpulayer.core.cluster.commands import GiveJob, GiveResults
from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, refusal_of
from gpulayer.core.placement.explaining.refusal import OwnedByTeam
from gpulayer.core.placement.fitting.fit import suits
from gpulayer.core.views.needed_files import SANDBOX_PATH, paths_of
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.reasons.starts import UNTESTED
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.new_accounts import missing_tool
from gpulayer.wire.api.jobs import reason_to_json
from gpulayer.wire.api.responses.job_actions import GivenFilesJson, UpdatedJson
from gpulayer.wire.api.updates import GiveBody

ACCOUNT_SECONDS_MAX = 5.0


@operation("POST", "/v1/jobs/{job}/give", role="admin", status=202, errors=(404, 409, 507))
async def give(request: Request, body: GiveBody) -> UpdatedJson:
    """Give a shared model to another owner, by a rolling update. Its keys and routes keep working.

    If the update fails, the model returns to its former owner.

    An ended job becomes a kept result of the new owner. So does a notebook, which is ended first.
    """
    node = node_of(request)
    job = resolve_job(node.cluster.state, request.path_params["job"])
    if not job.is_live or (is_notebook(job) and body.owner != job.owner):
        return await _give_results(request, job, body)
    changes_owner = body.owner != job.owner
    warning = None
    if changes_owner:
        await node.cluster.propose(await _checked_command(request, job, body))
    if changes_owner and not job.size:
        text = f"{job.name} has no replica now, so its start as {body.owner} is untested"
        warning = UNTESTED.reason(text, hint="start it once before you remove the former owner's files")
    return {
        "id": job.id,
        "name": job.name,
        "revision": job.revision + 1 if changes_owner else job.revision,
        "was": job.revision,
        "changed": ["owner"] if changes_owner else [],
        "warning": reason_to_json(warning),
    }


@operation("GET", "/v1/jobs/{job}/give", role="admin", errors=(404,))
async def files_to_give(request: Request) -> GivenFilesJson:
    """List the files that giving an ended job or a notebook would hand over, and those that it would hold back."""
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    return await given_results.preview(request, job)


async def _give_results(request: Request, job: Job, body: GiveBody) -> UpdatedJson:
    changes_owner = body.owner != job.owner
    if changes_owner:
        await given_results.require_givable(request, job, body)
        command = GiveResults(job=job.id, owner=body.owner, user=(await _account_for(request, job, body)).user)
        await _require_accounts(request, job, command)
        await given_results.commit(request, job, command)
    files, warning = await given_results.give_sandboxes(request, job.id)
    response: UpdatedJson = {
        "id": job.id,
        "name": job.name,
        "revision": job.revision,
        "was": job.revision,
        "changed": ["owner"] if changes_owner else [],
        "warning": reason_to_json(warning),
    }
    if files is not None:
        response["files"] = files
    return response


async def _require_accounts(request: Request, job: Job, command: GiveResults) -> None:
    """Refuse results that the new owner could not read."""
    state = node_of(request).cluster.state
    for id in sorted(given_results.known_holders(state, job)) if command.user is not None else ():
        if problem := await _account_problem_at(request, id, command.user):
            name = state.nodes[id].name
            hint = f"fix that on {name}, where gpulayer doctor checks the accounts, or choose another owner"
            raise Refused(f"{command.owner} could not read the files of {job.name} on {name}: {problem}", hint=hint)


async def _checked_command(request: Request, job: Job, body: GiveBody) -> GiveJob:
    node = node_of(request)
    if (obstacle := obstacle_to_giving(node.cluster.state, job, body.owner)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint)
    if job.spec.inputs or any(id in node.cluster.state.jobs for id in SANDBOX_PATH.findall(paths_of(job))):
        hint = "serve it with --weights JOB:PATH, which makes a copy that stays with the model"
        raise Refused(f"{job.name} reads the files of another job, which stay with their owner", hint=hint)
    spec = for_user(job.revisions.intended_spec, await _account_for(request, job, body))
    command = GiveJob(
        job=job.id,
        owner=body.owner,
        spec=spec,
        revision=job.revision,
        max_unavailable=body.max_unavailable,
        min_healthy_seconds=body.min_healthy_seconds,
    )
    require_secrets(node, body.owner, spec)
    await _require_nodes(request, job, spec, body.owner)
    await _require_hub_access(node, spec, body.owner)
    return command


async def _account_for(request: Request, job: Job, body: GiveBody) -> Requirements:
    """Return the `user` and `avoids_root` that a job of the new owner would have."""
    cluster = node_of(request).cluster
    owner = body.owner
    roles = roles_for_jobs(cluster.state, owner, cluster.time_utc())
    if is_local_admin(owner) or owner == caller_of_request(request).name:
        roles.add("admin")
    if not roles and any(each.members for each in (await accounts_by_node(node_of(request), owner)).values()):
        roles.add("user")
    if not roles:
        hint = f"they need the role user, and a login that has not expired; see gpulayer cluster people {owner}"
        raise Refused(f"the cluster knows no {owner} who may run jobs", hint=hint, field="owner")
    is_users_job = job.spec.requirements.user is not None
    if roles == {"user"} or ("user" in roles and is_users_job):
        return Requirements(user=owner)
    if is_users_job and not body.trust:
        raise Refused(
            f"{job.owner} has chosen what {job.name} runs, and as a job of {owner} it would have the admins' account",
            hint=f"give it to a user, or check gpulayer job history {job.name} --json and add --trust",
            field="trust",
        )
    is_distrusted = job.spec.requirements.avoids_root and not body.trust
    return Requirements(avoids_root=is_distrusted or "admin" not in roles)


async def _require_nodes(request: Request, job: Job, spec: JobSpec, owner: str) -> None:
    """Refuse unless the job's nodes can run it as `owner`, because on a full cluster an old instance stops first."""
    state = node_of(request).cluster.state
    instances = (each for replica in job.replicas for each in replica.instances if each.withdrawn is None)
    hosts = {each.node for each in instances}
    asked = hosts or {
        id
        for id, each in state.nodes.items()
        if suits(job.spec.requirements, each) and is_allowed(state, job.spec, job.owner, each)
    }
    problems: dict[str, str] = {}

    async def check(id: NodeId) -> None:
        host = state.nodes[id]
        if problem := await _account_problem_at(request, id, spec.requirements.user):
            problems[host.name] = problem
        elif not (suits(spec.requirements, host) and is_allowed(state, spec, owner, host)):
            problems[host.name] = "the node does not accept this job from that owner"

    async with trio.open_nursery() as nursery:
        for id in asked:
            nursery.start_soon(check, id)
    # A model without replicas needs only one node on which to wake.
    if problems and (hosts or len(problems) == len(asked)):
        name, problem = min(problems.items())
        hint = f"fix that on {name}, where gpulayer doctor checks the accounts, or choose another owner"
        host = next(each for each in state.nodes.values() if each.name == name)
        if isinstance(refusal := refusal_of(state, spec, owner, host), OwnedByTeam):
            problem = f"the team {refusal.team} owns it"
            hint = f"first run gpulayer team set {refusal.team} --members team:{refusal.team},{owner}"
        raise Refused(f"{job.name} could not run as {owner} on {name}: {problem}", hint=hint)


async def _account_problem_at(request: Request, id: NodeId, user: str | None) -> str:
    try:
        return await _account_problem.on(node_of(request), id, user)
    except GpulayerError as error:
        return error.message


@urgent_call("account", seconds=ACCOUNT_SECONDS_MAX, response_key="problem")
async def _account_problem(node: NodeFacade, user: str | None) -> str:
    """Return why this node has no account for a user's jobs, or an empty string."""
    accounts = node.replicas.supervisor.accounts
    try:
        await accounts.find(user)
    except NoAccount as error:
        if user is not None and accounts.uids_version():
            return accounts.state.error or missing_tool()
        return str(error)
    return ""


async def _require_hub_access(node: NodeFacade, spec: JobSpec, owner: str) -> None:
    """Later downloads use the new owner's HF_TOKEN. Uploaded weights need none, and stay with the job."""
    for reference in spec.requirements.weights:
        if reference.startswith("hf://"):
            try:
                await pinned_reference(node, reference, owner, is_user=spec.requirements.user is not None)
            except GpulayerError as error:
                message = f"{owner} cannot get the weights of {spec.name}: {error.message}"
                raise Refused(message, hint=error.hint) from None
