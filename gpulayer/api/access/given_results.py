"""Give the results of an ended job, or a notebook, to another owner, in these steps:

1. Check what can be checked. A refusal here changes nothing.
2. End a notebook, and revoke its links. Have a stateful service's nodes hold back the personal files.
3. Commit the new owner (core/cluster/access/given_results.py).
4. Have all nodes hold those files back, and give the rest to his account. Repeating the request repeats this step.

Until step 4, a node refuses to read the sandbox for a user (`is_of_another`).
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec
import trio
from msgspec import Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.transfers.retention_requests import obstacles_to_keep
from gpulayer.core.cluster.access.given_results import as_given, is_personal, obstacle_to_giving_results
from gpulayer.core.cluster.access.uids import offer_for
from gpulayer.core.cluster.commands import GiveResults, RevokeToken, StopJob
from gpulayer.core.disk.pruning import may_have_run_on
from gpulayer.core.views.needed_files import earlier_runs, needed_files
from gpulayer.model.access.created_accounts import AccountOffer
from gpulayer.model.errors import NotFound, Refused, Unreachable
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import NO_ACCOUNT
from gpulayer.model.serving import notebooks
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.sandbox.given_sandboxes import Division, divide, give_to_account, record_owner
from gpulayer.runtime.process.sandbox.sandbox_account import is_of_another
from gpulayer.wire.api.responses.job_actions import GivenFilesJson
from gpulayer.wire.api.updates import GiveBody

NAMES_MAX = 100
# Together they stay below a client's wait for a response.
END_SECONDS_MAX = 15.0
AHEAD_SECONDS_MAX = 3.0
SANDBOXES_SECONDS_MAX = 10.0


class SandboxesWanted(Struct, frozen=True, kw_only=True):
    job: JobId
    step: Literal["list", "hold_back", "give"] = "give"
    user: str | None = None
    """Only for `give`."""
    offer: AccountOffer | None = None
    owner: str = ""
    """Only for `give`."""


class SandboxesResult(Struct, frozen=True, kw_only=True):
    problem: str = ""
    files: Division = msgspec.field(default_factory=Division)


async def require_givable(request: Request, job: Job, body: GiveBody) -> None:
    state = node_of(request).cluster.state
    owner = body.owner
    if (obstacle := obstacle_to_giving_results(state, job, owner)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint)
    has_hidden_checkpoint = is_personal((job.spec.checkpoint or "").removeprefix("./").partition("/")[0])
    if job.gets_created_account and has_hidden_checkpoint and await _may_have_been_home(request, job):
        message = f"the hidden checkpoint of {job.name} may be in a $HOME, and its spare copies cannot be held back"
        raise Refused(message, hint="copy the files with gpulayer job cp")
    for need in needed_files(state).get(job.id, ()):
        if need.cause in ("input", "weights", "resume"):
            message = f"job {need.by} needs the files of {job.name}, and could no longer read them"
            raise Refused(message, hint=f"try again once {need.by} has ended")
    # Runs complete each other only under one owner, so a prune of the former owner's jobs would delete these tasks.
    if earlier := earlier_runs(state, [job.id]).get(job.id):
        message = f"some tasks of {job.name} have their results in an earlier run, which {owner} would not get"
        trust = " --trust" if body.trust else ""
        commands = " && ".join(f"gpulayer job give {id} {owner}{trust}" for id in (*reversed(earlier), job.id))
        raise Refused(message, hint=f"give every run, the oldest first: {commands}")


async def _may_have_been_home(request: Request, job: Job) -> bool:
    """Only the nodes know whether the owner had an account with a home of her own."""
    files = await preview(request, job)
    return bool(files["held_back"] or files["unknown_on"]) or not files["given"]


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
    if job.spec.stateful:
        await _hold_back_ahead(request, job)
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


async def _hold_back_ahead(request: Request, job: Job) -> None:
    """`job rerun --resume` takes a service's directory over, so the new owner must never find her files in it."""
    state = node_of(request).cluster.state
    wanted = SandboxesWanted(job=job.id, step="hold_back")
    _, problems = await _ask_nodes(request, known_holders(state, job), wanted, AHEAD_SECONDS_MAX)
    if problems:
        name, problem = min(problems.items())
        message = f"{job.name} has ended, but was not given: cannot hold back its hidden files on {name}: {problem}"
        raise Refused(message, hint="repeat the command once that node works")


async def preview(request: Request, job: Job) -> GivenFilesJson:
    state = node_of(request).cluster.state
    holders = [each for each in state.nodes if may_have_run_on(job, each)]
    files, _ = await _ask_nodes(request, holders, SandboxesWanted(job=job.id, step="list"), AHEAD_SECONDS_MAX)
    return files


async def give_sandboxes(request: Request, id: JobId) -> tuple[GivenFilesJson | None, Reason | None]:
    """Return what the nodes have given, and a warning if one of them has not finished."""
    state = node_of(request).cluster.state
    job = state.jobs[id]
    user = job.spec.requirements.user
    if not job.results.is_kept:  # it cannot have just been given
        return None, None
    holders = [each for each in state.nodes if may_have_run_on(job, each)]
    wanted = SandboxesWanted(job=job.id, user=user, offer=offer_for(state, job), owner=job.owner)
    files, problems = await _ask_nodes(request, holders, wanted, SANDBOXES_SECONDS_MAX)
    if not problems:
        return files, None
    name, problem = min(problems.items())
    text = f"{job.owner} cannot yet read the files that {job.name} may have on {name}: {problem}"
    if user is None:  # the other roles may enter any sandbox, as its present account
        text = f"the hidden files that {job.name} may have on {name} are not held back yet: {problem}"
    return files, NO_ACCOUNT.reason(text, hint=f"later, repeat gpulayer job give {job.id} {job.owner}")


async def _ask_nodes(
    request: Request, holders: Iterable[NodeId], wanted: SandboxesWanted, seconds: float
) -> tuple[GivenFilesJson, dict[str, str]]:
    """Return the files of all these nodes, and the problems by the node's name."""
    node = node_of(request)
    names = {each: node.cluster.state.nodes[each].name for each in holders}
    answers = await _give_sandboxes.on_each(node, dict.fromkeys(names, wanted), within_seconds=seconds)
    problems = {names[holder]: error.message for holder, error in answers.errors.items()}
    if isinstance(answers.errors.get(node.node_id), Unreachable):
        problems[names[node.node_id]] = f"it needs more than {seconds:g}s, and goes on"
    found = Division()
    for holder, result in answers.found.items():
        if result.problem:
            problems[names[holder]] = result.problem
        found.given |= result.files.given
        found.held_back |= result.files.held_back
        found.places |= {f"{names[holder]}:{path}" for path in result.files.places}
    files: GivenFilesJson = {
        "given": sorted(found.given)[:NAMES_MAX],
        "held_back": sorted(found.held_back)[:NAMES_MAX],
        "held_back_in": sorted(found.places)[:NAMES_MAX],
        "complete": max(len(found.given), len(found.held_back)) <= NAMES_MAX,
        "unknown_on": sorted(problems),
    }
    return files, problems


@urgent_call("give-sandboxes", seconds=SANDBOXES_SECONDS_MAX)
async def _give_sandboxes(node: NodeFacade, wanted: SandboxesWanted) -> SandboxesResult:
    """List an ended job's sandboxes on this node, or give them to its new owner's account."""
    supervisor = node.replicas.supervisor
    sandboxes = supervisor.sandboxes
    attempts = await trio.to_thread.run_sync(sandboxes.attempts_of, {wanted.job}, abandon_on_cancel=True)
    if not attempts:
        return SandboxesResult()

    holders = await trio.to_thread.run_sync(lambda: [sandboxes.resumed_holder(each) for each in attempts])
    paths = [*map(sandboxes.path, attempts), *filter(None, holders)]
    try:
        files = await trio.to_thread.run_sync(_divide, paths, wanted, abandon_on_cancel=True)
        if wanted.user is not None:
            account = await supervisor.accounts.resolve(wanted.user, wanted.offer)
            assert account is not None  # a user's job never runs as the daemon
            await trio.to_thread.run_sync(give_to_account, paths, wanted.user, account, abandon_on_cancel=True)
        if wanted.step == "give":
            await trio.to_thread.run_sync(record_owner, paths, wanted.owner, wanted.user, abandon_on_cancel=True)
    except (NoAccount, OSError, ValueError, RecursionError) as error:
        return SandboxesResult(problem=str(error))
    return SandboxesResult(files=files)


def _divide(sandboxes: list[Path], wanted: SandboxesWanted) -> Division:
    own = {each for each in sandboxes if wanted.step == "give" and not is_of_another(each, wanted.user)}
    return divide(sandboxes, own, moves=wanted.step != "list")
