"""Apply commands that add, update and remove nodes, and describe the changes in events."""

import hmac
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, free_name, rejected
from gpulayer.core.cluster.commands import AdmitNode, CreateCluster, JoinNode, RemoveNode
from gpulayer.core.cluster.nodes.key_rotation import with_exposed_keys
from gpulayer.core.cluster.nodes.outages import end_waits_for
from gpulayer.core.cluster.scheduling.teams import with_renamed_host
from gpulayer.model.access.trust import JoinToken
from gpulayer.model.ids import NAME_PATTERN, JobId, NodeId, TokenId
from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.units import counted, format_duration, format_gpus, format_size

_NEW_TOKEN = "create a new token with gpulayer token create --join (add --node NAME for an existing node)"
# The most device changes listed in one event.
DEVICES_LISTED_MAX = 8
NODES_MAX = 4096


def create_cluster(state: ClusterState, command: CreateCluster) -> Applied:
    if state.cluster_id:
        return rejected(state, "refused", f"this log already belongs to cluster {state.cluster_id}")
    if not command.cluster_id:
        return rejected(state, "invalid_request", "a cluster needs an id")
    created = replace(state, cluster_id=command.cluster_id, feature_level=command.feature_level)
    event = event_of(created, "cluster.created", f"cluster {command.cluster_id} created")
    return Applied(state=created, result=Accepted(), events=(event,))


def admit_node(state: ClusterState, command: AdmitNode) -> Applied:
    if command.only_if_known and command.node not in state.nodes:
        return rejected(state, "not_found", f"node {command.node} not found", "see gpulayer node list")
    wrong = _reject_invalid(state, command)
    if wrong is not None:
        return Applied(state=state, result=wrong)
    namesake = _namesake(state, command.node, command.name)
    if namesake is not None:
        return rejected(state, "refused", *_name_in_use(namesake))
    if not state.voters:
        # The first node bootstrapped the cluster, so it is the only voter.
        state = replace(state, voters=frozenset({command.node}))
    return _registered(state, command, command.name)


def join_node(state: ClusterState, command: JoinNode) -> Applied:
    token = _token_with(state, command.token_digest)
    refusal = _refusal_of_token(state, token, command) or _reject_invalid(state, command)
    if refusal is not None:
        return Applied(state=state, result=refusal)
    if state.ca_rotation is not None and state.ca_rotation.step == "issuing":
        # It would trust only the new CA, which has not certified every node yet.
        hint = "join when gpulayer cluster status no longer shows that"
        return rejected(state, "refused", "the cluster's certificate authority is being replaced", hint)
    if command.supported_level < state.feature_level:
        return rejected(
            state,
            "protocol",
            f"the cluster is at feature level {state.feature_level}, but the gpulayer on {command.name} supports only "
            f"level {command.supported_level}",
            "upgrade gpulayer on this host and join again; gpulayer node list on a member shows the cluster's versions",
        )
    assert token is not None
    name = command.name
    known = state.nodes.get(command.node)
    if known is not None and command.name_is_derived:
        name = known.name
    namesake = _namesake(state, command.node, name)
    if namesake is not None:
        if not command.name_is_derived:
            return rejected(state, "duplicate_name", *_name_in_use(namesake))
        name = free_name({node.name for node in state.nodes.values()}, name)
    use = (command.node, command.key_digest)
    if not _is_repeated(token, command):
        token = replace(token, uses_left=token.uses_left - 1, spent=(*token.spent, use))
        state = replace(state, join_tokens={**state.join_tokens, token.id: token})
    return _registered(state, command, name, token)


def remove_node(state: ClusterState, command: RemoveNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found", "see gpulayer node list")
    held = state.assignments(node.id)
    if held:
        # Sort, so that every Raft server produces the same message.
        held.sort(key=lambda each: (each.replica.job, each.replica.index))
        shown = ", ".join(_shown(state, each.replica.job, each.replica.index) for each in held[:5])
        more = f" and {len(held) - 5} more" if len(held) > 5 else ""
        return rejected(
            state,
            "refused",
            f"node {node.name} still has {counted(len(held), 'replica')} ({shown}{more})",
            "move them with gpulayer node drain, or give up those of a host that is gone with --abandon-replicas",
        )
    removed, events = _without(state, [(node, f"node {node.name} removed from the cluster")])
    return Applied(state=removed, result=Accepted(name=node.name), events=events)


def forget_nodes(state: ClusterState, ids: Iterable[NodeId]) -> tuple[ClusterState, tuple[Event, ...]]:
    """Remove these lost nodes, except any that has returned, is a voter or still has assignments."""
    needed = state.voters | state.outgoing | state.holding_nodes()
    gone = []
    for id in dict.fromkeys(ids):
        node = state.nodes.get(id)
        if node is None or node.lost_at_utc is None or id in needed:
            continue
        ago = format_duration(max(0.0, state.time_utc - node.lost_at_utc))
        text = f"node {node.name} removed: declared lost {ago} ago. Its name is free, and it must join as a new node"
        gone.append((node, text))
    return _without(state, gone) if gone else (state, ())


def _without(state: ClusterState, gone: Sequence[tuple[Node, str]]) -> tuple[ClusterState, tuple[Event, ...]]:
    """Remove nodes, each with its event text. Batched, because it scans every job and a whole rack may go at once."""
    ids = {node.id for node, _ in gone}
    state, events = end_waits_for(state, ids)
    void: dict[NodeId, list[TokenId]] = {}
    for token in sorted(state.join_tokens.values(), key=lambda token: token.id):
        if token.node in ids:
            void.setdefault(token.node, []).append(token.id)
    removed = replace(
        state,
        jobs=state.job_table.with_jobs(
            kept for job in state.jobs.values() if (kept := _without_lost(job, ids)) is not job
        ),
        nodes={id: each for id, each in state.nodes.items() if id not in ids},
        join_tokens={id: _without_keys(token, ids) for id, token in state.join_tokens.items() if token.node not in ids},
    )
    removed = with_exposed_keys(removed)
    for node, text in gone:
        events.append(event_of(removed, "node.removed", text, node=node.name, data=(("id", node.id),)))
        why = f"revoked: its node {node.name} was removed"
        events += [
            event_of(removed, "join_token.revoked", f"join token {id} {why}", node=node.name)
            for id in void.get(node.id, ())
        ]
    return removed, tuple(events)


def _without_keys(token: JoinToken, nodes: Collection[NodeId]) -> JoinToken:
    """Keep these nodes' uses of the token spent, but prevent them from being repeated."""
    return replace(token, spent=tuple((node, "" if node in nodes else key) for node, key in token.spent))


def _without_lost(job: Job, nodes: Collection[NodeId]) -> Job:
    """Forget the instances that were lost with these nodes."""
    if not any(instance.node in nodes for replica in job.replicas for instance in replica.lost):
        return job
    replicas = [
        replace(replica, lost=tuple(instance for instance in replica.lost if instance.node not in nodes))
        if replica.lost
        else replica
        for replica in job.replicas
    ]
    return replace(job, replicas=tuple(replicas))


# --- tokens and names -----------------------------------------------------------------------------------------------


def _token_with(state: ClusterState, digest: str) -> JoinToken | None:
    found = None
    for token in state.join_tokens.values():  # no early exit, so that timing does not reveal the match
        if hmac.compare_digest(token.digest.encode(), digest.encode()):
            found = token
    return found


def _refusal_of_token(state: ClusterState, token: JoinToken | None, command: JoinNode) -> Rejected | None:
    if token is None:
        return Rejected(
            code="bad_token",
            message="unknown join token",
            hint=f"check for a typo; if it was revoked or has expired, {_NEW_TOKEN}",
        )
    if token.node not in (None, command.node):
        # Do not name the node: a leaked token must not reveal members.
        return Rejected(
            code="bad_token",
            message=f"join token {token.id} was created for a different node",
            hint="see gpulayer token list, or create a token for new hosts with gpulayer token create --join",
        )
    if state.time_utc >= token.expires_at_utc:
        ago = format_duration(state.time_utc - token.expires_at_utc)
        return Rejected(
            code="token_expired",
            message=f"join token {token.id} expired {ago} ago",
            hint=f"{_NEW_TOKEN}; --for sets its lifetime",
        )
    if token.uses_left == 0 and not _is_repeated(token, command):
        return Rejected(
            code="token_used_up",
            message=f"join token {token.id} has no uses left (used by {counted(len(token.spent), 'host')})",
            hint=f"{_NEW_TOKEN}; --uses N admits N hosts",
        )
    known = state.nodes.get(command.node)
    is_own_fault = token.node == command.node or _is_repeated(token, command)
    if known is not None and command.keeps_known_ids and not is_own_fault:
        return Rejected(
            code="duplicate_id",
            message=(
                f"node {known.id} is already a member, named {known.name}, and cannot rejoin with a token for new hosts"
            ),
            hint=(
                f"create a token with gpulayer token create --join --node {known.name}, or start with "
                "--abandon-state to join as a new node"
            ),
        )
    return None


def _is_repeated(token: JoinToken, command: JoinNode) -> bool:
    """Return whether this is a retry: the node has already spent a use for the same key."""
    return bool(command.key_digest) and (command.node, command.key_digest) in token.spent


def _namesake(state: ClusterState, node: NodeId, name: str) -> Node | None:
    return next((each for each in state.nodes.values() if each.name == name and each.id != node), None)


def _name_in_use(namesake: Node) -> tuple[str, str]:
    """Return the message and hint for a duplicate node name."""
    hint = (
        "start this node with another --name; if this host was reinstalled, first run gpulayer node remove "
        f"{namesake.name} on another node"
    )
    return f"node name {namesake.name} is already used by {namesake.id}", hint


def _shown(state: ClusterState, job: JobId, index: int) -> str:
    return f"{state.jobs[job].name}.{index}"


# --- entries ---------------------------------------------------------------------------------------------------------


def _reject_invalid(state: ClusterState, command: AdmitNode | JoinNode) -> Rejected | None:
    if not NAME_PATTERN.fullmatch(command.name) or not command.node:
        message = f"invalid node name {command.name!r}"
        hint = "use 1 to 63 characters from a-z, 0-9 and -"
    elif wrong := _capabilities_problem(command.capabilities):
        message = f"node {command.name}: {wrong}"
        hint = "check the node's configuration"
    elif command.node not in state.nodes and len(state.nodes) >= NODES_MAX:
        message = f"the cluster has reached its limit of {NODES_MAX} nodes"
        hint = "remove nodes that are permanently gone"
    else:
        return None
    return Rejected(code="invalid_request", message=message, hint=hint)


def _registered(
    state: ClusterState, command: AdmitNode | JoinNode, name: str, token: JoinToken | None = None
) -> Applied:
    """Store a node under `name`. A known node keeps its admission time and restrictions."""
    known = state.nodes.get(command.node)
    known_or_new = known or Node(
        id=command.node,
        name=name,
        capabilities=command.capabilities,
        advertise=command.advertise,
        admitted_at_utc=state.time_utc,
    )
    node = replace(known_or_new, name=name, capabilities=command.capabilities, advertise=command.advertise)
    if node == known and token is None:
        return Applied(state=state, result=Accepted(name=node.name))
    entered = with_renamed_host(replace(state, nodes={**state.nodes, node.id: node}), known_or_new.name, name)
    data = (("id", node.id), *((("join_token", token.id),) if token is not None else ()))
    events: tuple[Event, ...] = ()
    if known is None:
        events = (event_of(entered, "node.admitted", _describe_join(node), node=node.name, data=data),)
    elif node != _with_room_of(known, node):
        events = (event_of(entered, "node.changed", what_changed(known, node), node=node.name, data=data),)
    if known is not None and token is not None:
        text = f"node {node.name} rejoined with a new certificate"
        events += (event_of(entered, "node.rejoined", text, node=node.name, data=data),)
    return Applied(state=entered, result=Accepted(name=node.name), events=events)


def _with_room_of(known: Node, node: Node) -> Node:
    """Return `known` with the new disk space, reuse keys, images and weights, which change too often for an event."""
    was = known.capabilities
    now = node.capabilities
    engine = now.containers if str(was.containers) == str(now.containers) else was.containers
    has = replace(was, disk_usable_mib=now.disk_usable_mib, reuse_keys=now.reuse_keys, containers=engine)
    has = replace(has, weights=now.weights, is_disk_crowded=now.is_disk_crowded, full_disk=now.full_disk)
    return replace(known, capabilities=has)


def _capabilities_problem(capabilities: Capabilities) -> str:
    uuids = Counter(device.uuid for device in capabilities.accelerators)
    twice = sorted(uuid for uuid, count in uuids.items() if count > 1)
    if twice:
        return f"accelerator {twice[0]} is listed twice"
    if capabilities.cpus_milli < 0 or capabilities.memory_mib < 0:
        return f"negative capacity: {capabilities.cpus_milli} milli-CPUs, {capabilities.memory_mib} MiB of memory"
    return ""


def _describe_join(node: Node) -> str:
    gpus = len([device for device in node.capabilities.accelerators if device.kind != "cpu"])
    text = f"node {node.name} joined at {node.advertise} with {counted(gpus, 'GPU')}"
    has = node.capabilities
    if has.gpu_detect == "error":
        text += f"; gpu_detect=error: {'; '.join(has.undetected)}"
    return text


def what_changed(old: Node, new: Node) -> str:
    changes = []
    if old.name != new.name:
        changes.append(f"renamed from {old.name}")
    if old.advertise != new.advertise:
        changes.append(f"address {new.advertise}, was {old.advertise}")
    changes += _what_changed_in_devices(old.capabilities, new.capabilities)
    changes += _what_changed_beside_devices(old.capabilities, new.capabilities)
    if not changes:
        changes.append("other hardware details")
    return f"node {new.name} changed: " + "; ".join(changes)


def _what_changed_beside_devices(was: Capabilities, now: Capabilities) -> list[str]:
    """Describe changes other than to devices, such as `memory 40GiB, was 80GiB`."""

    def words(pairs: tuple[tuple[str, str], ...]) -> str:
        return " ".join(f"{key}={value}" for key, value in pairs)

    def refused(has: Capabilities) -> str:
        return " ".join(dict(has.accounts.refused)) if has.accounts else ""

    found = [
        ("CPUs", f"{was.cpus_milli / 1000:g}", f"{now.cpus_milli / 1000:g}"),
        ("memory", format_size(was.memory_mib), format_size(now.memory_mib)),
        ("disk", format_size(was.disk_mib), format_size(now.disk_mib)),
        ("labels", words(was.labels), words(now.labels)),
        ("volumes", words(was.volumes), words(now.volumes)),
        ("drivers", words(was.drivers), words(now.drivers)),
        ("software", words(was.software or ()), words(now.software or ())),
        ("container engine", str(was.containers or ""), str(now.containers or "")),
        ("users without an account", refused(was), refused(now)),
        ("unenforced limits", " ".join(dict(was.unenforced or ())), " ".join(dict(now.unenforced or ()))),
        ("excluded GPUs", str(was.gpus_excluded), str(now.gpus_excluded)),
    ]
    return [f"{what} {after or 'none'}, was {before or 'none'}" for what, before, after in found if before != after]


def _what_changed_in_devices(old: Capabilities, new: Capabilities) -> list[str]:
    """Describe which devices changed and why, up to DEVICES_LISTED_MAX."""
    before = {device.uuid: device for device in old.accelerators}
    after = {device.uuid: device for device in new.accelerators}
    changes = []
    if _detection(old) != _detection(new):
        changes.append(_detection(new))
    if before.keys() != after.keys():
        changes.append(f"{counted(len(after), 'accelerator')}, was {len(before)}")
    for uuid, device in sorted(after.items()):
        was = before.get(uuid)
        name = _device_name(device)
        if device.unhealthy != (was.unhealthy if was is not None else ""):
            changes.append(
                f"{name} is unhealthy: {device.unhealthy}" if device.unhealthy else f"{name} is healthy again"
            )
        if device.foreign != (was.foreign if was is not None else ""):
            changes.append(
                f"{name} is in use externally: {device.foreign}"
                if device.foreign
                else f"{name} is no longer in use externally"
            )
    if not changes and old.accelerators != new.accelerators:
        facts = {uuid: _what_changed_in_facts(before[uuid], device) for uuid, device in sorted(after.items())}
        changes = [f"{_device_name(after[uuid])} has {text}" for uuid, text in facts.items() if text]
        changes = changes or ["other accelerator details"]
    if len(changes) > DEVICES_LISTED_MAX:
        changes = [*changes[:DEVICES_LISTED_MAX], f"and {len(changes) - DEVICES_LISTED_MAX} more"]
    return changes


def _device_name(device: Accelerator) -> str:
    """Return `GPU-ecdd… (GPU 0, A100)`, with the full UUID so that logs can be searched for it."""
    number = f"{'part of ' if device.is_instance else ''}GPU {device.index}" if device.index is not None else ""
    known_as = ", ".join(word for word in (number, device.model) if word)
    return f"{device.uuid} ({known_as})" if known_as else device.uuid


def _what_changed_in_facts(was: Accelerator, now: Accelerator) -> str:
    """Describe changed device properties other than health and external users."""
    pairs = [
        ("kind", was.kind, now.kind),
        ("vendor", was.vendor, now.vendor),
        ("model", was.model, now.model),
        ("memory", format_size(was.memory_mib), format_size(now.memory_mib)),
        ("source", was.source, now.source),
        ("number", was.index, now.index),
        ("compute capability", was.compute_capability, now.compute_capability),
        ("PCI address", was.pci_bus_id, now.pci_bus_id),
        ("NUMA node", was.numa_node, now.numa_node),
        ("NVLink to", ", ".join(was.nvlink_peers), ", ".join(now.nvlink_peers)),
        ("parent", was.parent, now.parent),
        ("memory for a desktop", format_size(was.desktop_mib), format_size(now.desktop_mib)),
        ("memory of idle processes", format_size(was.notebook_mib), format_size(now.notebook_mib)),
        ("external use", format_gpus(was.foreign_milli), format_gpus(now.foreign_milli)),
    ]
    none = (None, "")
    return ", ".join(
        f"{what} {'none' if after in none else after}, was {'none' if before in none else before}"
        for what, before, after in pairs
        if before != after
    )


def _detection(capabilities: Capabilities) -> str:
    why = "; ".join(capabilities.undetected) if capabilities.gpu_detect == "error" else ""
    return f"gpu_detect={capabilities.gpu_detect}" + (f": {why}" if why else "")
