"""Allot the uids of created accounts (model/access/created_accounts.py).

A person gets a uid when a job of hers is first placed, whether or not that node has an account with her name: only the
node knows. She keeps the uid after her removal, like everything else that belongs to her name.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import SetCreateAccounts
from gpulayer.model.access.created_accounts import AccountOffer, Uids, range_problem
from gpulayer.model.ids import JobId
from gpulayer.model.state.cluster import ClusterState, Job


def set_create_accounts(state: ClusterState, command: SetCreateAccounts) -> Applied:
    uids = replace(state.uids, is_on=command.is_on, changes=state.uids.changes + 1)
    if command.range is not None:
        if problem := range_problem(command.range):
            return rejected(state, "invalid_request", problem)
        uids = _without(replace(uids, range=command.range), set(command.refused))
    first, last = uids.range
    setting = f"on, with the uids {first}-{last}" if uids.is_on else "off"
    event = event_of(state, "policy.set", f"policy set: create-accounts {setting}")
    return Applied(state=replace(state, uids=uids), result=Accepted(), events=(event,))


def _without(uids: Uids, refused: set[int]) -> Uids:
    """Take back the uids that a node has refused, so that their people get new ones. All others keep theirs."""
    kept = {user: uid for user, uid in uids.by_user.items() if uid not in refused}
    retired = sorted(refused.intersection(uids.by_user.values()))
    return replace(uids, by_user=kept, retired=(*uids.retired, *retired))


def with_allotted(state: ClusterState, placed: Iterable[JobId]) -> ClusterState:
    """Give a uid to each user of these jobs who lacks one."""
    uids = state.uids
    if not uids.is_on:
        return state
    for id in placed:
        user = state.jobs[id].spec.requirements.user if id in state.jobs else None
        if user is not None and user not in uids.by_user and (uid := _first_free(uids)) is not None:
            uids = replace(uids, by_user={**uids.by_user, user: uid})
    return state if uids is state.uids else replace(state, uids=uids)


def _first_free(uids: Uids) -> int | None:
    used = {*uids.by_user.values(), *uids.retired}
    first, last = uids.range
    return next((uid for uid in range(first, last + 1) if uid not in used), None)


def gets_created_account(state: ClusterState, job: Job) -> bool:
    """Return whether a job prefers a created account to `fallback_account`. Its first placement decides that."""
    if job.gets_created_account:
        return True
    return state.uids.is_on and job.spec.requirements.user is not None and job.attempts == 0


def offer_for(state: ClusterState, job: Job) -> AccountOffer | None:
    """Return the account that a node may create for a new instance of a job."""
    user = job.spec.requirements.user
    is_preferred = gets_created_account(state, job)
    if user is None or not (is_preferred or state.uids.is_on):
        return None
    return AccountOffer(
        uid=state.uids.by_user.get(user, 0),
        rank="after_own" if is_preferred else "after_fallback",
        version=state.uids.version,
    )
