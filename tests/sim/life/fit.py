"""Decide by exhaustive search whether a need fits beside some instances. It shares no code with the planner."""

from collections import Counter
from itertools import combinations, product

from msgspec.structs import replace

WHOLE = 1000
RESOURCES = ("gpus_milli", "cpus_milli", "memory_mib")


def amount(copy, resource):
    return sum(share.milli for share in copy.devices) if resource == "gpus_milli" else getattr(copy, resource)


def open_nodes(state):
    return [node for node in state.nodes.values() if not node.marks and node.lost_at_utc is None]


def has_room(node, needs, copies, devices=None):
    """Return whether one rank fits on a node beside these instances, if given on exactly these devices."""
    here = [copy for copy in copies if copy.node == node.id]
    if any(needs.exclusive or copy.is_exclusive for copy in here):
        return False
    for resource in ("cpus_milli", "memory_mib"):
        free = getattr(node.capabilities, resource) - sum(getattr(copy, resource) for copy in here)
        if getattr(needs, resource) > max(0, free):
            return False
    used = Counter()
    for copy in here:
        for share in copy.devices:
            used[share.uuid] += share.milli
    if devices is not None:
        return all(used[share.uuid] + share.milli <= WHOLE for share in devices)
    free = [WHOLE - used[gpu.uuid] for gpu in node.capabilities.accelerators]
    if needs.gpus_milli >= WHOLE:
        return free.count(WHOLE) >= needs.gpus_milli // WHOLE
    return not needs.gpus_milli or max(free) >= needs.gpus_milli


def is_closed(state, job, node_id):
    host = state.team_hosts.get(state.nodes[node_id].name)
    return host is not None and job.owner not in state.teams[host.team].members


def is_within_kept(state, job, node_id, beside=()):
    """Return whether one more instance, and those `beside` it, are within what a service has kept on a node."""
    kept = job.kept_sizes.get(state.nodes[node_id].name)
    if kept is None or len(beside) >= kept.replicas:
        return False
    needs = job.spec.requirements
    totals = {each: getattr(needs, each) + sum(amount(copy, each) for copy in beside) for each in RESOURCES}
    return all(total <= getattr(kept, resource) for resource, total in totals.items())


def tenure(state, job, node_id):
    """Return what a node is to the job's next instance."""
    if state.nodes[node_id].name not in state.team_hosts:
        return "common"
    if not is_closed(state, job, node_id):
        return "own"
    if job.spec.preemptible or not job.kept_sizes:
        return "borrowed"
    copies = (copy for replica in job.replicas for copy in replica.instances if copy.node == node_id)
    firm = [copy for copy in copies if not (copy.guest_of or copy.withdrawn)]
    return "common" if is_within_kept(state, job, node_id, firm) else "borrowed"


def may_be_guest(state, job, node_id):
    is_earlier_model = job.spec.min_replicas == 0 and state.nodes[node_id].name in job.kept_hosts
    return job.spec.preemptible or is_earlier_model or is_within_kept(state, job, node_id)


def is_guest(state, job, copy):
    host = state.team_hosts.get(state.nodes[copy.node].name) if copy.guest_of else None
    return host is not None and host.team == copy.guest_of and is_closed(state, job, copy.node)


def is_guest_of(state, job, other, copy):
    """Return whether an instance of `other` is a guest on a host of the job's team."""
    return is_guest(state, other, copy) and tenure(state, job, copy.node) == "own"


def kept_apart(state, job, node, copies):
    """Return the instances as a share of this job sees them: a guest and a member never share a GPU."""
    if node.name not in state.team_hosts or job.spec.requirements.gpus_milli >= WHOLE:
        return copies
    borrows = tenure(state, job, node.id) == "borrowed"

    def seen(copy):
        is_other = copy.node == node.id and copy.attempt and copy.replica.job != job.id
        if not is_other or is_guest(state, state.jobs[copy.replica.job], copy) == borrows:
            return copy
        return replace(copy, devices=tuple(replace(share, milli=WHOLE) for share in copy.devices))

    return list(map(seen, copies))


def is_shielded(state, job, other, copy):
    return (tenure(state, job, copy.node), tenure(state, other, copy.node)) == ("borrowed", "own")


def may_use(state, job, node):
    spec = job.spec
    if tenure(state, job, node.id) == "borrowed" and not may_be_guest(state, job, node.id):
        return False
    is_larger = len(node.capabilities.accelerators) * WHOLE > spec.requirements.gpus_milli
    if spec.requirements.exclusive and job.owner in state.quotas and is_larger:
        return False
    is_named = spec.node in (None, node.name) and (not spec.on_nodes or node.name in spec.on_nodes)
    return is_named and node.name not in spec.exclude_node


def nodes_with_room(state, job, copies):
    taken = set()
    if not job.spec.shares_nodes:
        taken = {copy.node for copy in copies if copy.replica.job == job.id and not copy.leaving}
    allowed = (node for node in open_nodes(state) if node.id not in taken and may_use(state, job, node))
    return [node for node in allowed if has_room(node, job.spec.requirements, kept_apart(state, job, node, copies))]


def limits(state, owner):
    found = {
        "gpus_milli": state.quotas.get(owner),
        "cpus_milli": state.policy.quota(owner, "cpus_milli"),
        "memory_mib": state.policy.quota(owner, "memory_mib"),
    }
    return {resource: most for resource, most in found.items() if most is not None}


def is_within_limits(state, job, copies):
    for resource, most in limits(state, job.owner).items():
        needed = getattr(job.spec.requirements, resource) * job.at_once
        held = sum(amount(copy, resource) for copy in copies if state.jobs[copy.replica.job].owner == job.owner)
        if needed and held + needed > most:
            return False
    return True


def fits_nodes(state, job, copies, rooms=None):
    """Return whether all ranks of the job's next start fit: anywhere, or in the given rooms."""
    if rooms is None:
        return len(nodes_with_room(state, job, copies)) >= job.at_once
    usable = {node.id for node in nodes_with_room(state, job, copies)}
    nodes = [(state.nodes[room.node], room.devices) for room in rooms if room.node in usable]
    needs = job.spec.requirements
    return len(nodes) == len(rooms) and all(
        has_room(node, needs, kept_apart(state, job, node, copies), devices) for node, devices in nodes
    )


def fits(state, job, copies, rooms=None):
    return is_within_limits(state, job, copies) and fits_nodes(state, job, copies, rooms)


def remainders(fixed, choices):
    """Yield each set of instances that may be left.

    `choices` has, for each service that keeps a minimum, its replicas and how many of them stay.
    """
    for staying in product(*(combinations(replicas, count) for replicas, count in choices)):
        yield [*fixed, *(copy for replicas in staying for replica in replicas for copy in replica)]


def fits_after_moves(state, job, copies, movable, nodes=None):
    """Return whether the job may fit, on these nodes or any, if the `movable` ones of the instances go elsewhere.

    Each mover is tried alone, so this errs towards yes.
    """
    fixed = [copy for copy in copies if copy not in movable]
    candidates = [node for node in nodes_with_room(state, job, fixed) if nodes is None or node.id in nodes]
    for place in combinations(candidates, job.at_once):
        crowded = [node for node in place if not has_room(node, job.spec.requirements, copies)]
        if all(_can_be_cleared(state, job, node, place, copies, fixed) for node in crowded):
            return True
    return False


def _can_be_cleared(state, job, node, place, copies, fixed):
    def has_destination(copy):
        mover = state.jobs[copy.replica.job]
        needs = mover.spec.requirements
        for other in open_nodes(state):
            if not may_use(state, mover, other) or (other in place and job.spec.requirements.exclusive):
                continue
            free_milli = WHOLE * len(other.capabilities.accelerators) - job.spec.requirements.gpus_milli
            is_left_room = other not in place or needs.gpus_milli <= free_milli
            if other.id != node.id and is_left_room and has_room(other, needs, fixed):
                return True
        return False

    staying = [copy for copy in copies if copy.node == node.id and (copy in fixed or not has_destination(copy))]
    return has_room(node, job.spec.requirements, staying)
