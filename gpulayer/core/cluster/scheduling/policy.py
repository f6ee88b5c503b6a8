"""Apply changes of the cluster's policy, and charge owners for the instances that end."""

from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import SetCloseExposed, SetGatewayOnly, SetLimitMemory, SetPolicy, SetRetention
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.policy import UNITS_PER_MILLI, PastUse, faded
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import DURATION_MAX, format_duration

# Beyond this many owners, the one with the least past use is forgotten.
OWNERS_MAX = 1000


def set_policy(state: ClusterState, command: SetPolicy) -> Applied:
    old = state.policy
    half_life = command.half_life_seconds
    idle = command.idle_timeout_seconds
    if not all(0 <= seconds <= DURATION_MAX for seconds in (half_life, idle) if seconds is not None):
        return rejected(state, "invalid_request", "a duration of the policy is out of range")
    policy = replace(
        old,
        half_life_seconds=old.half_life_seconds if half_life is None else half_life,
        idle_timeout_seconds=old.idle_timeout_seconds if idle is None else idle,
    )
    shown = [
        format_duration(each) if each else "off" for each in (policy.half_life_seconds, policy.idle_timeout_seconds)
    ]
    event = event_of(state, "policy.set", f"policy set: half-life {shown[0]}, idle timeout {shown[1]}")
    return Applied(state=replace(state, policy=policy), result=Accepted(), events=(event,))


def set_gateway_only(state: ClusterState, command: SetGatewayOnly) -> Applied:
    event = event_of(state, "policy.set", f"policy set: gateway-only {'on' if command.is_on else 'off'}")
    policy = replace(state.policy, is_gateway_only=command.is_on)
    return Applied(state=replace(state, policy=policy), result=Accepted(), events=(event,))


def set_close_exposed(state: ClusterState, command: SetCloseExposed) -> Applied:
    event = event_of(state, "policy.set", f"policy set: close-exposed {'on' if command.is_on else 'off'}")
    policy = replace(state.policy, closes_exposed=command.is_on)
    return Applied(state=replace(state, policy=policy), result=Accepted(), events=(event,))


def set_limit_memory(state: ClusterState, command: SetLimitMemory) -> Applied:
    event = event_of(state, "policy.set", f"policy set: limit-memory {'on' if command.is_on else 'off'}")
    policy = replace(state.policy, limits_memory=command.is_on)
    return Applied(state=replace(state, policy=policy), result=Accepted(), events=(event,))


def set_retention(state: ClusterState, command: SetRetention) -> Applied:
    if not 0 <= command.seconds <= DURATION_MAX:
        return rejected(state, "invalid_request", "the retention period is out of range")
    shown = format_duration(command.seconds) if command.seconds else "off"
    event = event_of(state, "policy.set", f"policy set: retention {shown}")
    policy = replace(state.policy, retention_seconds=command.seconds)
    return Applied(state=replace(state, policy=policy), result=Accepted(), events=(event,))


def charged(before: ClusterState, after: ClusterState) -> ClusterState:
    """Add the GPU time of the instances that one entry has removed to their owners' past use."""
    now_utc = after.time_utc
    policy = after.policy
    uses = after.past_use
    for old, new in differences(before.job_table.active, after.job_table.active):
        if old is None:
            continue
        ended = (instance for instance in _removed(old, new) if instance.placed_at_utc and not instance.awaits_files)
        by_owner = Counter[str]()
        for each in ended:
            seconds = now_utc - each.placed_at_utc
            by_owner[old.revisions.owner_of(each.revision)] += faded(milli_of(each) * UNITS_PER_MILLI, seconds, policy)
        for owner, units in by_owner.items():
            if units:
                earlier = uses[owner].at(now_utc, policy) if owner in uses else 0
                uses = {**uses, owner: PastUse(units=units + earlier, at_utc=now_utc)}
    if len(uses) > OWNERS_MAX:
        uses = dict(sorted(uses.items(), key=lambda item: (-item[1].at(now_utc, policy), item[0]))[:OWNERS_MAX])
    return after if uses is after.past_use else replace(after, past_use=uses)


def _removed(old: Job, new: Job | None) -> Iterator[Assignment]:
    unchanged = set() if new is None else set(map(id, new.replicas))
    for replica in old.replicas:
        if id(replica) not in unchanged and replica.instances:
            now = None if new is None else new.find_replica(replica.index)
            for instance in replica.instances:
                later = None if now is None else now.instance(instance.attempt)
                if later is None or not later.devices:
                    yield instance
