"""Identify a job that calls the API through its own socket (runtime/process/job_socket.py).

Its node knows the attempt, and the leader checks again that the attempt is current and whom it acts for.
"""

from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import Operation
from gpulayer.core.cluster.serving.model_access import is_removed
from gpulayer.model.access.people import includes
from gpulayer.model.access.standing import signed_in_person
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.wire.peer.messages import RequestHead


def local_job_caller(node: NodeFacade, attempt: AttemptId) -> Caller:
    if (order := node.replicas.orders().get(attempt)) is None:
        raise _not_current(attempt)
    has_account = node.replicas.supervisor.has_account(attempt)
    return _acting_for(Caller(role="user", job=attempt, job_has_account=has_account), order.owner, order.spec)


def forwarded_job_caller(head: RequestHead) -> Caller:
    """Return the caller of another node's request, with the lower of a job's two roles until it is `confirmed`."""
    if (attempt := attempt_id(head.job_attempt)) is None:
        raise PermissionDenied("the request names no attempt", hint="report this as a bug")
    return Caller(role="user", name=head.user, job=attempt, job_has_account=head.job_has_account)


def confirmed(state: ClusterState, caller: Caller, operation: Operation) -> Caller:
    """Return a job's caller as the replicated state has it. Raises PermissionDenied if it may no longer act."""
    attempt = caller.job
    assert attempt is not None
    job = state.jobs.get(attempt.replica.job)
    if job is None or not job.spec.slurm or job.stopping is not None:
        raise _not_current(attempt)
    replica = job.find_replica(attempt.replica.index)
    copy = None if replica is None or replica.outcome is not None else replica.instance(attempt.attempt)
    # Several tasks of a job may each ask for its requeue, and the first of them withdraws the attempt.
    if copy is None or (copy.withdrawn is not None and operation.jobs != "self"):
        raise _not_current(attempt)
    caller = _acting_for(replace(caller, agent=job.agent), job.owner, job.spec)
    person = signed_in_person(state, job.owner)
    if is_removed(state, job.owner) or (person is not None and not includes(person.role, caller.role)):
        raise PermissionDenied(f"{job.owner}, who owns this job, may no longer submit it", hint="ask an admin")
    return caller


def _acting_for(caller: Caller, owner: str, spec: JobSpec) -> Caller:
    """The role only selects the Unix account of the jobs that it submits."""
    if (user := spec.requirements.user) is not None:
        return replace(caller, role="user", name=user)
    return replace(caller, role="submit", name=owner, avoids_root=spec.requirements.avoids_root)


def _not_current(attempt: AttemptId) -> PermissionDenied:
    return PermissionDenied(
        f"attempt {attempt} is being stopped or has ended, so it can no longer act for its owner",
        hint=f"see gpulayer job status {attempt.replica.job}",
        code="attempt_ended",
    )
