"""Decide what a caller may do: by its role, and for the role `user` also by the job's owner."""

from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import Operation
from gpulayer.api.http.problems import no_such_path
from gpulayer.core.job_rights import is_sibling
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.resolve import check_is_no_guess, check_sole_owner, job_of_model, resolve_job, resolve_number
from gpulayer.model.access.principal import Precedence, Principal
from gpulayer.model.access.standing import signed_in_person
from gpulayer.model.errors import GpulayerError, PermissionDenied
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.state.cluster import ROLES, ClusterState, Job, Role
from gpulayer.wire.api.jobs import JobStatusJson


def check_role(caller: Caller | None, operation: Operation) -> None:
    """Raise unless the caller's role may use the operation."""
    needed = operation.role
    if needed == "public":
        return
    assert caller is not None
    if needed == "peer":
        if not caller.is_node:
            raise no_such_path(operation.path)
    elif caller.job is not None:
        if operation.jobs == "none":
            raise PermissionDenied(
                f"{operation.method} {operation.path} is not open to a job, which can only run its steps, requeue "
                "itself, and submit, list and cancel its owner's batch jobs",
                hint="give the job a token with --secret, and use gpulayer --url",
            )
    elif needed == "job":
        raise PermissionDenied(
            f"{operation.method} {operation.path} is only for a job itself", hint="send it to $GPULAYER_JOB_SOCKET"
        )
    elif caller.agent is not None:
        if not operation.is_open_to_agents:
            raise not_for_agents(f"use {operation.method} {operation.path}")
    elif caller.role == "invoke":
        # The role submit could also enter everybody else's jobs.
        advised = "user" if needed == "submit" and _is_open_to("user", operation) else needed
        raise PermissionDenied(
            "this token has the role invoke, which can only call services through a gateway",
            hint=f"send it to the service's URL; for the API, ask an admin for a token with the role {advised}",
            parameters={"role": caller.role, "needed": needed},
        )
    elif caller.role == "consumer":
        if not operation.consumers:
            raise PermissionDenied(
                f"{operation.method} {operation.path} is not open to the role consumer, which can only use models",
                hint="see gpulayer whoami and gpulayer usage --tokens; for more, ask an admin for the role user",
                parameters={"role": caller.role, "needed": needed},
            )
    elif not _is_open_to(caller.role, operation):
        holder = "this token" if caller.token else f"the account {caller.name}"
        raise PermissionDenied(
            f"{operation.method} {operation.path} needs the role {needed}, but {holder} has {caller.role}",
            hint="ask an admin to do this for you"
            if caller.role == "user"
            else f"ask an admin for a token: gpulayer token create --role {needed}",
            parameters={"role": caller.role, "needed": needed},
        )


def not_for_agents(action: str) -> PermissionDenied:
    return PermissionDenied(
        f"an agent's token cannot {action}; it can view the cluster, and submit and manage its own jobs",
        hint="ask the person who has created the token",
        parameters={"role": "agent", "needed": "submit"},
    )


def _is_open_to(role: Role, operation: Operation) -> bool:
    if role == "user":
        return operation.users != "none"
    # The handlers for keys ask `may_hold_keys`, which needs the state.
    return ROLES.index(role) <= ROLES.index(operation.role) or operation.consumers


def may_hold_keys(state: ClusterState, caller: Caller) -> bool:
    """A token with the role read is often a monitor's. A person with that role may also have matched consumer."""
    return caller.role != "read" or signed_in_person(state, caller.name) is not None


def job_for_caller(state: ClusterState, caller: Caller, operation: Operation, text: str) -> str:
    """Return the `{job}` of a request with the id of the job that this caller means.

    The handler must resolve the result in `state` before its first await. Raises PermissionDenied if a user names
    somebody else's job, and the operation is only for their own. Raises InvalidRequest if the operation changes a
    job, and the name is that of several other owners' jobs.
    """
    asker = caller.principal
    name, dot, replica = text.partition(".")
    is_replica = NAME_PATTERN.fullmatch(name) and replica.isdecimal()
    if dot and not is_replica and (serving := job_of_model(state, text, asker)) is not None:
        name, dot, replica = serving.id, "", ""  # a name such as qwen2.5-3b
    try:
        numbered = resolve_number(state, name, asker)
        job, task = numbered or (resolve_job(state, name, asker), None)
    except GpulayerError:
        if caller.job is not None:
            raise
        return text  # the handler reports it
    if caller.job is not None:
        _check_reach_of_job(state.jobs[caller.job.replica.job], operation, job)
    if operation.users == "own" and not caller.may_enter(job):
        raise not_own(caller, job.name, job.owner)
    if operation.method != "GET" and operation.role == "submit":
        check_not_root(state, job.spec, avoids_root=caller.avoids_root)
    if operation.method != "GET" and asker.precedence_of(job.principal) is Precedence.OTHER_OWNER:
        check_sole_owner(state, name)
        check_is_no_guess(state, name, job, asker)
    return f"{job.id if task is None else f'{job.number}_{task}'}{dot}{replica}"


def principal_in(status: JobStatusJson) -> Principal:
    """Return whose a job is, on a node that has only the leader's response about it."""
    owner = status.get("owner") or ""
    return Principal(
        owner=owner, user=status.get("owner") if status.get("user_job") else None, agent=status.get("agent")
    )


def _check_reach_of_job(own: Job, operation: Operation, job: Job) -> None:
    if operation.jobs == "self" and job.id != own.id:
        raise PermissionDenied(f"a job can do that only to itself, not to {job.name}", hint="use $GPULAYER_JOB_ID")
    if not is_sibling(own, job):
        raise PermissionDenied(
            f"a job can act only on the batch jobs of its own owner and account, and {job.name} is not one",
            hint="do it from outside the job",
        )


def not_own(caller: Caller, name: str, owner: str | None) -> PermissionDenied:
    if caller.agent is not None:
        problem = f"job {name} was not submitted with this agent's token, which is limited to its own jobs"
        hint = "see gpulayer job list --mine --all"
    elif owner == caller.name:
        problem = f"job {name} was submitted with a role other than user, so it may run with more rights than a user"
        hint = "use a token with that role"
    else:
        problem = f"job {name} belongs to {owner or 'nobody'}, and the role user is limited to its own jobs"
        hint = "see gpulayer job list --mine"
    return PermissionDenied(problem, hint=hint, parameters={"role": caller.role, "needed": "submit"})
