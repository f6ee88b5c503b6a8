"""Record each service replica's most recent working directory, and decide which directory a new instance gets.

    the replica                      its new instance gets
    is --stateful                    its directory, always. It is bound to that node (model/state/hosts.py).
    may have files of its own        its directory, if it starts on the same node and in the same revision
    has a user's `next_start`        the directory that the user has named or loaded, or an empty one
    cannot start in that directory   an empty one, on trial (directory_trials.py)
    keeps no state, as a model       an empty directory

An instance that must not start without its files waits at a gate (gates.py) until it has them. `Replica.directory`
moves only then. For example, if the copy of a move from gpu1 to gpu2 fails, the directory is still the one on gpu1.

A service *may have files of its own*, as a notebook does, unless it is a model, autoscaled, movable or preemptible, or
has groups. A `Directory` is named by its node and the attempt that created it. `next_start` is a user's pending request
to *move* the replica to another node, to *restore* an earlier directory, or to *load* an archive. plans.py calls
`to_inherit` for each placement, and apply() calls `recorded` after every entry.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import RestartWithFiles
from gpulayer.core.cluster.instances import node_name, stopped_there, with_job, with_replica
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.nodes.eviction import judged
from gpulayer.core.cluster.scheduling.claims import inheriting, with_claims
from gpulayer.core.cluster.services import restores
from gpulayer.core.cluster.services.scaling import changeable
from gpulayer.model import history
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory, DirectoryTrial, NextStart, resumed_sandbox
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.files import FILLING_DISK, SANDBOX_FULL
from gpulayer.model.reasons.services import MOVED
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import required_directory
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Claim


def directory_of(job: Job, instance: Assignment) -> Directory:
    """Return the directory in which an instance works."""
    return Directory(
        node=instance.node,
        attempt=instance.directory_attempt,
        revision=instance.revision,
        bundle=job.spec_of(instance.revision).bundle,
    )


def to_inherit(state: ClusterState, job: Job, replica: Replica, node: NodeId) -> Directory | None:
    """Return the directory that the replica's next instance starts with, if it is placed on this node."""
    if job.spec.stateful or replica.next_start is not None:
        required = required_directory(job, replica)
        # A node is removed only after an admin has abandoned its files.
        return required if required is not None and required.node in state.nodes else None
    latest = replica.directory
    if latest is None or job.spec.reuse is not None:  # --reuse chooses a directory by its own rule
        return None
    is_in_use = any(instance.withdrawn is None for instance in replica.instances)
    is_unchanged = (latest.node, latest.revision) == (node, job.revision)
    return latest if is_unchanged and not is_in_use else None


def recorded(before: ClusterState, after: ClusterState) -> ClusterState:
    """Bring the directories and claims up to date after an entry, by whichever rule it has changed the instances."""
    if not history.records_directories(after):
        return after
    # At the first entry of this level, every running service gets its record.
    earlier = before.job_table.active if history.records_directories(before) else {}
    for old, new in differences(earlier, after.job_table.active):
        known = new or old
        job = None if known is None else after.jobs.get(known.id)
        if job is None or not job.is_live or job.spec.kind != "service":
            continue
        changed = _with_directories(job)
        if old is not None and job.spec.stateful:
            changed = _with_room_kept(after, old, changed)
        if changed is not job:
            after = with_job(after, changed)
    return after


def _with_directories(job: Job) -> Job:
    may_own_files = job.spec.may_own_files
    for replica in job.replicas:
        own = replica.assignment
        if not may_own_files:
            if replica.directory is not None or replica.next_start is not None:
                job = with_replica(job, replace(replica, directory=None, next_start=None))
        elif not job.spec.stateful and _gives_up_directory(replica):
            if replica.directory is not None:
                job = with_replica(job, replace(replica, directory=None))
        elif own is not None and own.gate == "open" and replica.directory != (current := directory_of(job, own)):
            job = with_replica(job, replace(replica, directory=current))
    return job


def _gives_up_directory(replica: Replica) -> bool:
    """Return whether the replica's directory is left behind, although no other has taken its place."""
    is_too_large = replica.outcome is not None and replica.outcome.reason.code in (SANDBOX_FULL.code, FILLING_DISK.code)
    return replica.retired or is_too_large


def _with_room_kept(state: ClusterState, old: Job, job: Job) -> Job:
    """Let a stateful replica claim the GPUs that it has given up. On a full cluster, it would never get them back."""
    for before, replica in zip(old.replicas, job.replicas, strict=False):
        gone = before.assignment
        if gone is None or replica.assignment is not None or replica.outcome is not None:
            continue
        if not any((claim.node, claim.devices) == (gone.node, gone.devices) for claim in job.claims):
            job = with_claims(state, job, [Claim(node=gone.node, devices=gone.devices)])
    return job


def without_host(replica: Replica, node: NodeId) -> Replica:
    """Release a replica from a node that it has waited for in vain, so that it starts elsewhere."""
    if replica.next_start is not None and replica.next_start.node == node:
        replica = replace(replica, next_start=None)
    if replica.directory is not None and replica.directory.node == node:
        # A load does not depend on the directory that it replaces.
        replica = replace(replica, directory=None, next_start=replica.next_start if _awaits_load(replica) else None)
    return replica


def _awaits_load(replica: Replica) -> bool:
    return replica.next_start is not None and replica.next_start.load is not None


def restart_with_files(state: ClusterState, command: RestartWithFiles) -> Applied:
    """Apply a user's choice of a replica's next directory or node: a move, a restore or a load."""
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    replica = job.find_replica(command.replica)
    if replica is None:
        return rejected(state, "not_found", f"job {job.name} has no replica {command.replica}")
    if (refusal := _refuse_restart(state, job, replica, command)) is not None:
        return refusal

    # After a cluster's restore, the replica may wait for its owner to choose a directory (restores.py). Any request
    # makes that choice, except a move, which only names a node.
    source = command.source
    keeps_directory = source is not None and source == replica.directory
    is_plain_move = keeps_directory and command.node is not None
    if not is_plain_move and replica.restored is not None and replica.restored.is_undecided:
        replica = restores.decided(replica)
        if keeps_directory and replica.next_start is None:  # it is placed there already, and may now start
            return finish(state, with_replica(job, replica), ())

    is_running = replica.assignment is not None and replica.assignment.gate == "open"
    if is_running and source == replica.directory and command.node is not None:
        return _move_when_it_fits(state, job, replica, NextStart(node=command.node, source=source))
    return _restart_now(state, job, replica, NextStart(node=command.node, source=source, load=command.load))


def _refuse_restart(state: ClusterState, job: Job, replica: Replica, command: RestartWithFiles) -> Applied | None:
    name = f"{job.name}.{replica.index}"
    if not job.spec.may_own_files:
        return rejected(state, "refused", f"{name} keeps no files from one instance to the next")
    if replica.directory != command.current:
        return rejected(state, "refused", f"{name} has just changed its directory", "repeat the command")
    for node in filter(None, (command.node, command.source and command.source.node)):
        if node not in state.nodes:
            return rejected(state, "not_found", f"node {node} not found", "see gpulayer node list")
    if _awaits_load(replica) and command.node is not None and command.load is None:
        # The move would have no source, and would thus start in an empty directory.
        hint = "move it after that; if it waits for a full node, repeat the load while another node has room"
        if replica.next_start is not None and (resumed := resumed_sandbox(replica.next_start.load)):
            hint = f"to start it on a node that has room, run gpulayer job files {name} --load {resumed.replica.job}"
        return rejected(state, "refused", f"{name} has not started with its loaded files yet", hint)
    return None


def _restart_now(state: ClusterState, job: Job, replica: Replica, start: NextStart) -> Applied:
    """Stop the replica's instances, and record where and with which files its next one starts."""
    where = "" if start.node is None else f" on {node_name(state, start.node)}"
    text = f"{job.name}.{replica.index} starts again{where}"
    if start.load is not None:
        # Its directory stays the present one until an instance has the files, so that a restore can call the load off.
        text += ", with loaded files"
        job = replace(job, has_loaded_files=True)
    elif start.source is None:
        text += ", in an empty directory"
        replica = replace(replica, directory=None)
    else:
        text += f", with the files of attempt {start.source.attempt}"
        if history.tries_other_directories(state):
            # If it fails to start there, no trial may replace the directory that the user has chosen.
            chosen = DirectoryTrial(stage="chosen", attempt=job.next_attempt(replica), earlier=start.source)
            replica = replace(replica, directory_trial=chosen)
    for instance in replica.instances:
        replica = stopped_there(replica, instance, MOVED.reason(text))
    # An instance that returns with its node must not overrule the user.
    replica = replace(replica, lost=(), next_start=start)
    event = event_of(state, "replica.move_requested", text, job=job.id, replica=replica.index)
    return finish(state, inheriting(state, with_replica(job, replica)), (event,))


def _move_when_it_fits(state: ClusterState, job: Job, replica: Replica, start: NextStart) -> Applied:
    """Let a running replica go on until it is placed on the other node. On a full cluster, that may take days."""
    assert replica.assignment is not None
    assert start.node is not None
    stays = start.node == replica.assignment.node
    job = with_replica(job, replace(replica, next_start=None if stays else start))
    text = f"{job.name}.{replica.index} {'stays on' if stays else 'moves to'} {node_name(state, start.node)}"
    event = event_of(state, "replica.move_requested", text, job=job.id, replica=replica.index)
    return finish(state, judged(job, state.nodes), (event,))


def stopped_for_move(replica: Replica, old: Assignment) -> Replica:
    """Stop the instance whose directory has just been placed on another node. Only then can it be copied."""
    return stopped_there(replica, old, MOVED.reason("stopped, so that its files can move"))
