"""Give the results of an ended job, or a notebook, to another owner, in these steps:

1. Check what can be checked. A refusal here changes nothing.
2. End a notebook, and revoke its links.
3. Commit the new owner (core/cluster/access/given_results.py).
4. Have the nodes give the sandboxes to his account. Repeating the request repeats this step.
"""

from contextlib import suppress

import msgspec
import trio
from msgspec import Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.request_context import caller_of_request, node_of, views_of
from gpulayer.api.jobs.replica_owner import LOCAL_PREFIX
from gpulayer.api.transfers.retention_requests import obstacles_to_keep
from gpulayer.core.cluster.access.given_results import as_given, obstacle_to_giving_results
from gpulayer.core.cluster.access.uids import offer_for
from gpulayer.core.cluster.commands import GiveResults, RevokeToken, StopJob
from gpulayer.core.disk.pruning import may_have_run_on
from gpulayer.core.serving import notebooks
from gpulayer.core.views.needed_files import needed_files
from gpulayer.model.access.created_accounts import AccountOffer
from gpulayer.model.errors import GpulayerError, NotFound, Refused
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import NO_ACCOUNT
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.features import level_of
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.sandbox.given_sandboxes import give_to_account

SANDBOXES_PATH = LOCAL_PREFIX + "give-sandboxes"
# Both together stay below a client's wait for a response.
END_SECONDS_MAX = 15.0
SANDBOXES_SECONDS_MAX = 10.0


class SandboxesWanted(Struct, frozen=True, kw_only=True):
    job: JobId
    user: str
    offer: AccountOffer | None = None


def require_givable(state: ClusterState, job: Job, owner: str) -> None:
    if (obstacle := obstacle_to_giving_results(state, job, owner)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint)
    for need in needed_files(state).get(job.id, ()):
        if need.cause in ("input", "weights", "resume"):
            message = f"job {need.by} needs the files of {job.name}, and could no longer read them"
            raise Refused(message, hint=f"try again once {need.by} has ended")


def known_holders(state: ClusterState, job: Job) -> set[NodeId]:
    """Return the members that are known to have files of the job."""
    found = {each.last_node for each in job.replicas} | {each.directory.node for each in job.replicas if each.directory}
    return {id for id in state.nodes if id in found}


async def commit(request: Request, job: Job, command: GiveResults) -> None:
    node = node_of(request)
    was_live = job.is_live
    if was_live:
        job = await _ended(request, job, command.owner)
    if obstacles := await obstacles_to_keep(node, as_given(job, command, node.cluster.time_utc()), agent=None):
        ended = f"{job.name} has ended, but " if was_live else ""
        hint = (
            f"raise the limit with gpulayer policy set --max-kept, and run gpulayer job give {job.id} {command.owner}"
        )
        raise Refused(f"{ended}{command.owner} cannot keep the files of {job.name}: {obstacles[0]}", hint=hint)
    await node.cluster.propose(command)


async def _ended(request: Request, notebook: Job, owner: str) -> Job:
    node = node_of(request)
    if notebook.stopping is None:
        text = f"cancelled by {caller_of_request(request).description}, to give its files to {owner}"
        await node.cluster.propose(StopJob(job=notebook.id, reason=CANCELLED.reason(text)))
    for key in notebooks.link_keys(node.cluster.state, notebook):
        with suppress(NotFound):  # a concurrent request has revoked it
            await node.cluster.propose(RevokeToken(token=key))
    with trio.move_on_after(END_SECONDS_MAX):
        while (job := node.cluster.state.jobs.get(notebook.id, notebook)).is_live:
            await node.changes.wait(node.changes.version)
        return job
    hint = f"once it has ended, run gpulayer job give {notebook.id} {owner}"
    raise Refused(f"{notebook.name} is still stopping, and has not been given yet", hint=hint, code="job_stopping")


async def give_sandboxes(request: Request, id: JobId) -> Reason | None:
    """Return a warning if the new owner cannot read all of the job's files yet."""
    node = node_of(request)
    state = node.cluster.state
    job = state.jobs[id]
    user = job.spec.requirements.user
    if user is None:  # the other roles may enter any sandbox, as its present account
        return None
    if not job.results.is_kept or state.feature_level < level_of("GiveResults"):  # it cannot have just been given
        return None
    wanted = SandboxesWanted(job=job.id, user=user, offer=offer_for(state, job))
    problems: dict[str, str] = {}

    async def ask(holder: NodeId) -> None:
        problem = f"it needs more than {SANDBOXES_SECONDS_MAX:g}s, and goes on"
        try:
            if holder == node.node_id:
                with trio.move_on_after(SANDBOXES_SECONDS_MAX):
                    problem = await give_own_sandboxes(node, wanted)
            else:
                owners = views_of(request).owners
                answer = await owners.ask(holder, SANDBOXES_PATH, msgspec.to_builtins(wanted), SANDBOXES_SECONDS_MAX)
                problem = str(answer["problem"])
        except GpulayerError as error:
            problem = error.message
        if problem:
            problems[state.nodes[holder].name] = problem

    async with trio.open_nursery() as nursery:
        for each in state.nodes:
            if may_have_run_on(job, each):
                nursery.start_soon(ask, each)
    if not problems:
        return None
    name, problem = min(problems.items())
    text = f"{job.owner} cannot yet read the files that {job.name} may have on {name}: {problem}"
    return NO_ACCOUNT.reason(text, hint=f"later, repeat gpulayer job give {job.id} {job.owner}")


async def give_own_sandboxes(node: NodeFacade, wanted: SandboxesWanted) -> str:
    """Return why this node's sandboxes of the job could not be given, or an empty string."""
    supervisor = node.replicas.supervisor
    sandboxes = supervisor.sandboxes
    attempts = await trio.to_thread.run_sync(sandboxes.attempts_of, {wanted.job}, abandon_on_cancel=True)
    if not attempts:
        return ""

    try:
        account = await supervisor.accounts.resolve(wanted.user, wanted.offer)
        assert account is not None  # a user's job never runs as the daemon
        paths = [sandboxes.path(each) for each in attempts]
        await trio.to_thread.run_sync(give_to_account, paths, wanted.user, account, abandon_on_cancel=True)
    except (NoAccount, OSError, ValueError, RecursionError) as error:
        return str(error)
    return ""
