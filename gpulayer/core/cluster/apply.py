"""Apply a log entry to the cluster state. Pure and total: a command that is no longer valid is Rejected.

Every Raft server must reach the same state from the same entries, so a command's effect is part of the wire format: new
behaviour needs a new command. Only message texts may differ between versions, so nothing may branch on them.

Decisions such as placement and garbage collection are made before a command is proposed. This module validates them
against the current state, and enforces the guarantees that only the log can (P1, P3, P4).
"""

import math
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster import applied_sets
from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access import (
    agents,
    credentials,
    departures,
    given_results,
    owner_changes,
    people,
    person_access,
    secrets,
    uids,
)
from gpulayer.core.cluster.applied import Accepted, Applied, NeedsUpgrade, Rejected, Result, rejected
from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.gateway import keys, model_routes, token_counts
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.invariants import check
from gpulayer.core.cluster.jobs import (
    gates,
    holds,
    images,
    interruptions,
    job_control,
    job_warnings,
    protection,
    relocation,
    replica_reports,
    reported_results,
    requeues,
    retention,
    schedules,
    start_holds,
    submission,
)
from gpulayer.core.cluster.monitoring import changes, notifications
from gpulayer.core.cluster.nodes import (
    ca_rotation,
    clock,
    eviction,
    feature_levels,
    host_stops,
    lost_nodes,
    maintenance,
    node_blocks,
    registry,
    shutdowns,
)
from gpulayer.core.cluster.scheduling import (
    earlier_work,
    gpu_budgets,
    gpu_totals,
    idle_gpus,
    making_room,
    moves,
    notebook_budgets,
    owner_limits,
    plans,
    policy,
    refunds,
    teams,
)
from gpulayer.core.cluster.scheduling.claims import with_claims
from gpulayer.core.cluster.services import (
    autoscaling,
    directories,
    directory_trials,
    failed_moves,
    groups,
    left_files,
    probation,
    restores,
    returned_copies,
    scaling,
    updates,
)
from gpulayer.core.cluster.serving import got_revisions, stand_ins, used_models
from gpulayer.core.cluster.weights import job_weights, missing_updates
from gpulayer.model.access.people import ROLES_WITH_JOBS
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event

# Event.seq is index * 1000 + k, so one number orders the feed.
EVENTS_PER_ENTRY_MAX = 1000

type _Handler[Command: cmd.Command] = Callable[[ClusterState, Command], Applied]

__all__ = ["Accepted", "Applied", "Rejected", "apply", "check"]


def apply(state: ClusterState, entry: cmd.LogEntry) -> Applied:
    """Return the result of `entry`. Never raises for a decodable command. Entries must arrive in order, once each.

    Many commands can end a token, or move a replica. The rules that follow from such a change therefore run after every
    command, and compare the state with `before`. Their order is part of the format, like a command's effect.
    """
    before = _stamped(state, entry)
    try:
        applied = _enforced(before, entry.command, _applied(before, entry.command))
    except NeedsUpgrade as need:
        applied = rejected(before, feature_levels.REFUSAL_CODE, str(need), "see gpulayer cluster status")
    events = _attributed(_numbered(applied.events, entry.index), entry)
    after = _with_accounts(before, applied.state, entry, applied.result)
    after = _with_records(before, after, events)
    # Notices and annotations describe the final state, so they come last.
    after = notifications.with_notices(before, after, events)
    events = tuple(changes.annotated(before, after, entry, event) for event in events)
    return replace(applied, state=after, events=events)


def _stamped(state: ClusterState, entry: cmd.LogEntry) -> ClusterState:
    """Advance the log position and the time. Cluster time does not go back because a new leader's clock is behind."""
    assert entry.index == state.index + 1, f"entry {entry.index} applied to a state at {state.index}"
    at_utc = max(state.time_utc, entry.at_utc) if math.isfinite(entry.at_utc) else state.time_utc
    jump_seconds = clock.longest_jump(state, at_utc)
    return replace(state, index=entry.index, term=entry.term, time_utc=at_utc, longest_jump_seconds=jump_seconds)


def _enforced(before: ClusterState, command: cmd.Command, applied: Applied) -> Applied:
    """Run the rules that can refuse the command or add events, and so must precede the numbering of events."""
    applied = notebook_budgets.enforced(before, command, applied)  # first, because a refusal undoes the command
    applied = departures.followed(before, command, applied)
    applied = replace(applied, state=earlier_work.followed(before, applied.state))
    applied = replace(applied, state=gpu_totals.recorded(before, applied.state))
    return gpu_budgets.followed(before, applied)  # it reads those totals


def _attributed(events: tuple[Event, ...], entry: cmd.LogEntry) -> tuple[Event, ...]:
    if not entry.by:
        return events
    # The reason of a cancellation names the caller, and its events quote the reason.
    is_named = isinstance(entry.command, cmd.StopJob | cmd.StopJobs)
    return tuple(event.made_by(entry.by, is_named=is_named) for event in events)


def _with_accounts(before: ClusterState, after: ClusterState, entry: cmd.LogEntry, result: Result) -> ClusterState:
    """Bring up to date what people have used, and which tokens, keys and routes they have."""
    after = policy.charged(before, after)
    after = person_access.after_request(after, entry, result)
    after = agents.followed(before, after)
    return owner_changes.followed(before, after)


def _with_records(before: ClusterState, after: ClusterState, events: tuple[Event, ...]) -> ClusterState:
    """Record what has become of the replicas and their files."""
    after = directories.recorded(before, after)
    after = failed_moves.followed(before, after)  # it may take a replica back to its old directory
    after = got_revisions.recorded(before, after)
    after = interruptions.recorded(after, events)
    after = left_files.recorded(before, after)  # after every rule that changes a replica's directory
    return restores.followed(before, after)


def _applied(state: ClusterState, command: cmd.Command) -> Applied:
    return HANDLERS[type(command)](state, command)


def _change_services(state: ClusterState, command: cmd.ChangeServices) -> Applied:
    changed = state
    events = list[Event]()
    for step in (*command.replaced, *command.commands):
        applied = job_control.stop_replaced(changed, step) if isinstance(step, str) else _applied(changed, step)
        if isinstance(applied.result, Rejected):
            return Applied(state=state, result=applied.result)
        changed = applied.state
        events += applied.events
    for id, claim in command.claims:
        if id in changed.jobs and claim.node in changed.nodes:
            changed = with_job(changed, with_claims(changed, changed.jobs[id], [claim]))
    return Applied(state=changed, result=Accepted(), events=tuple(events))


def _numbered(events: tuple[Event, ...], index: int) -> tuple[Event, ...]:
    """Assign sequence numbers to events. Events beyond the limit are folded into one summary."""
    if len(events) > EVENTS_PER_ENTRY_MAX:
        kept = events[: EVENTS_PER_ENTRY_MAX - 1]
        left = len(events) - len(kept)
        rest = replace(events[-1], kind="events.folded", text=f"{left} more events omitted", replica=None, data=())
        events = (*kept, rest)
    return tuple(replace(event, seq=index * EVENTS_PER_ENTRY_MAX + k) for k, event in enumerate(events))


def _replica_ended(state: ClusterState, command: cmd.ReplicaEnded) -> Applied:
    applied = host_stops.requeued(state, command) or replica_reports.replica_ended(state, command)
    return reported_results.recorded(state, applied, command)


def _restart_with_files(state: ClusterState, command: cmd.RestartWithFiles) -> Applied:
    return failed_moves.after_request(directories.restart_with_files(state, command), command)


def _end_blocks(state: ClusterState, command: cmd.EndBlocks) -> Applied:
    return node_blocks.end_blocks(state)


def _create_token(state: ClusterState, command: cmd.CreateToken) -> Applied:
    refusal = command.rules and people.refusal_for_removed(state, command.rules.owner)
    applied = refusal or credentials.create_token(state, command)
    readmits_jobs = command.user in state.removed_people and command.role in ROLES_WITH_JOBS
    if readmits_jobs and isinstance(applied.result, Accepted):
        return replace(applied, state=person_access.with_holds(applied.state, command.user))
    return applied


def _create_agent(state: ClusterState, command: cmd.CreateAgent) -> Applied:
    return people.refusal_for_removed(state, command.owner) or agents.create_agent(state, command)


def _set_schedule(state: ClusterState, command: cmd.SetSchedule) -> Applied:
    refusal = people.refusal_for_removed(state, command.schedule.owner)
    return refusal or schedules.set_schedule(state, command)


def _handles[Command: cmd.Command](kind: type[Command], handler: _Handler[Command]) -> tuple[type, _Handler[Any]]:
    """Return a row of the table. The type checker verifies that the handler takes this kind of command."""
    return kind, handler


HANDLERS = dict(
    [
        _handles(cmd.CreateCluster, registry.create_cluster),
        _handles(cmd.RaiseFeatureLevel, feature_levels.raise_level),
        _handles(cmd.AdmitNode, registry.admit_node),
        _handles(cmd.JoinNode, registry.join_node),
        _handles(cmd.RemoveNode, registry.remove_node),
        _handles(cmd.FoundTrust, credentials.found_trust),
        _handles(cmd.InstallKey, credentials.install_key),
        _handles(cmd.UseKey, credentials.use_key),
        _handles(cmd.RetireKey, credentials.retire_key),
        _handles(cmd.SubmitJob, submission.submit_by_request),
        _handles(cmd.UpdateBatch, submission.update_batch),
        _handles(cmd.RequeueAttempts, requeues.requeue),
        _handles(cmd.EndBackoff, job_control.end_backoff),
        _handles(cmd.StopJobs, job_control.stop_jobs),
        _handles(cmd.StopJob, job_control.stop_job),
        _handles(cmd.RestartReplicas, job_control.restart_replicas),
        _handles(cmd.HoldReplica, holds.hold_replica),
        _handles(cmd.HoldJob, holds.hold_job),
        _handles(cmd.ReportCode, start_holds.report_code),
        _handles(cmd.ReleaseStart, start_holds.release_start),
        _handles(cmd.ScaleJob, scaling.scale_job),
        _handles(cmd.ParkJob, scaling.park_job),
        _handles(cmd.Autoscale, autoscaling.autoscale),
        _handles(cmd.StopReplica, scaling.stop_replica),
        _handles(cmd.UpdateJob, job_weights.update_job),
        _handles(cmd.GiveResults, given_results.give_results),
        _handles(cmd.GiveJob, owner_changes.give_job),
        _handles(cmd.SettleWeights, job_weights.settle_weights),
        _handles(cmd.AcceptWeights, missing_updates.accept_weights),
        _handles(cmd.ReplaceReplicas, updates.replace_replicas),
        _handles(cmd.ReplaceEngine, updates.replace_engine),
        _handles(cmd.KeepEngine, updates.keep_engine),
        _handles(cmd.StartStandIn, stand_ins.start_stand_in),
        _handles(cmd.EndStandIn, stand_ins.end_stand_in),
        _handles(cmd.EndRollout, updates.end_rollout),
        _handles(cmd.PassStage, probation.pass_stage),
        _handles(cmd.PromoteCanary, probation.promote_canary),
        _handles(cmd.CountCrash, probation.count_crash),
        _handles(cmd.PostponeRollout, updates.postpone_rollout),
        _handles(cmd.PermitRestart, relocation.permit_restart),
        _handles(cmd.MoveReplica, relocation.move_replica),
        _handles(cmd.RestartWithFiles, _restart_with_files),
        _handles(cmd.TryOtherDirectory, directory_trials.try_other_directory),
        _handles(cmd.StopGroup, groups.stop_group),
        _handles(cmd.CommitPlan, plans.commit_plan),
        _handles(cmd.ReplicaEnded, _replica_ended),
        _handles(cmd.ReplicaReleased, replica_reports.replica_released),
        _handles(cmd.ReplicaRefused, replica_reports.replica_refused),
        _handles(cmd.WithdrawUnaccepted, replica_reports.withdraw_unaccepted),
        _handles(cmd.ReplicaAccepted, replica_reports.replica_accepted),
        _handles(cmd.ImagePulled, images.image_pulled),
        _handles(cmd.KeepModels, used_models.keep_models),
        _handles(cmd.FilesArrived, gates.files_arrived),
        _handles(cmd.ReplicaPrepared, gates.replica_prepared),
        _handles(cmd.WarnJob, job_warnings.warn_job),
        _handles(cmd.FilesFound, returned_copies.files_found),
        _handles(cmd.NoteShutdown, shutdowns.note_shutdown),
        _handles(cmd.RefundDowntime, refunds.refund_downtime),
        _handles(cmd.KeepResults, retention.keep_results),
        _handles(cmd.RemoveResults, retention.remove_results),
        _handles(cmd.EndProtection, protection.end_protection),
        _handles(cmd.NoteEmptyJobs, retention.note_empty_jobs),
        _handles(cmd.NoteLeftFiles, left_files.note_left_files),
        _handles(cmd.ReleaseLeftFiles, left_files.release_left_files),
        _handles(cmd.NoteDirectories, restores.note_directories),
        _handles(cmd.EndRestoreWait, restores.end_restore_wait),
        _handles(cmd.CheckpointCopied, checkpoints.copied),
        _handles(cmd.MarkLost, lost_nodes.mark_lost),
        _handles(cmd.Reconcile, lost_nodes.reconcile),
        _handles(cmd.KeepInstance, lost_nodes.keep_instance),
        _handles(cmd.CordonNode, maintenance.cordon),
        _handles(cmd.DrainNode, maintenance.drain),
        _handles(cmd.StopDrained, maintenance.stop_drained),
        _handles(cmd.UncordonNode, maintenance.uncordon),
        _handles(cmd.BlockNode, node_blocks.block),
        _handles(cmd.UnblockNode, node_blocks.unblock),
        _handles(cmd.EndBlocks, _end_blocks),
        _handles(cmd.DeviceFailed, eviction.device_failed),
        _handles(cmd.CountFailedStart, node_blocks.count_failed_start),
        _handles(cmd.ForgetJobs, job_control.forget_jobs),
        _handles(cmd.CreateToken, _create_token),
        _handles(cmd.CreateAgent, _create_agent),
        _handles(cmd.EndAgent, agents.end_agent),
        _handles(cmd.ExtendAgent, agents.extend_agent),
        _handles(cmd.ForgetAgent, agents.forget_agent),
        _handles(cmd.CheckBudgets, gpu_budgets.check_budgets),
        _handles(cmd.CreateJoinToken, credentials.create_join_token),
        _handles(cmd.RevokeToken, credentials.revoke_token),
        _handles(cmd.SetSignIn, people.set_sign_in),
        _handles(cmd.SignIn, people.sign_in),
        _handles(cmd.WithdrawRole, people.withdraw_role),
        _handles(cmd.RemovePerson, people.remove_person),
        _handles(cmd.RestorePerson, people.restore_person),
        _handles(cmd.LinkPerson, people.link_person),
        _handles(cmd.SuspendPerson, person_access.suspend_person),
        _handles(cmd.SetEndDate, person_access.set_end_date),
        _handles(cmd.ExtendPerson, person_access.extend_person),
        _handles(cmd.NoteEndDate, person_access.note_end_date),
        _handles(cmd.AnnounceEnd, person_access.announce_end),
        _handles(cmd.SuspendKey, person_access.suspend_key),
        _handles(cmd.SetSecret, secrets.set_secret),
        _handles(cmd.RemoveSecret, secrets.remove_secret),
        _handles(cmd.SetQuota, owner_limits.set_quota),
        _handles(cmd.SetTeam, teams.set_team),
        _handles(cmd.RemoveTeam, teams.remove_team),
        _handles(cmd.SetGatewayOnly, policy.set_gateway_only),
        _handles(cmd.SetCloseExposed, policy.set_close_exposed),
        _handles(cmd.SetLimitMemory, policy.set_limit_memory),
        _handles(cmd.SetRetention, policy.set_retention),
        _handles(cmd.SetCreateAccounts, uids.set_create_accounts),
        _handles(cmd.SetPolicy, policy.set_policy),
        _handles(cmd.SetLimits, keys.set_limits),
        _handles(cmd.SetOwnerLimits, owner_limits.set_limits),
        _handles(cmd.BeginJob, schedules.begin_job),
        _handles(cmd.SetSchedule, _set_schedule),
        _handles(cmd.RemoveSchedule, schedules.remove_schedule),
        _handles(cmd.TimeSchedule, schedules.time_schedule),
        _handles(cmd.RunSchedule, schedules.run_schedule),
        _handles(cmd.SetDestination, notifications.set_destination),
        _handles(cmd.RemoveDestination, notifications.remove_destination),
        _handles(cmd.Announce, notifications.announce),
        _handles(cmd.AnnounceDisk, notifications.announce_disk),
        _handles(cmd.NoticesDelivered, notifications.notices_delivered),
        _handles(cmd.RecordSet, applied_sets.record_set),
        _handles(cmd.ChangeServices, _change_services),
        _handles(cmd.RotateAuthority, ca_rotation.rotate),
        _handles(cmd.AdvanceAuthority, ca_rotation.advance),
        _handles(cmd.SkipTime, clock.skip_time),
        _handles(cmd.RewindTime, clock.rewind_time),
        _handles(cmd.SetRoute, model_routes.set_route),
        _handles(cmd.RemoveRoute, model_routes.remove_route),
        _handles(cmd.CountTokens, token_counts.count_tokens),
        _handles(cmd.MakeRoom, making_room.make_room),
        _handles(cmd.Defragment, making_room.defragment),
        _handles(cmd.EndMoves, moves.end_moves),
        _handles(cmd.ReportIdleGpus, idle_gpus.report),
    ]
)
