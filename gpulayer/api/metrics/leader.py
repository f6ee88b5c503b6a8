"""Export what the leader knows. Only the current leader has the gauges; a former leader keeps its counters."""

from collections import Counter

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.metrics.exposition import Exposition, Labels
from gpulayer.api.metrics.job_census import JobCensus
from gpulayer.core.metrics.leader_counts import COMMIT_BOUNDS_SECONDS, QUEUE_BOUNDS_SECONDS
from gpulayer.core.metrics.service_counts import OTHER
from gpulayer.core.views.guest_queue import without_guests
from gpulayer.core.views.problems import lost_service_problems
from gpulayer.model.scheduling.pool import expected_wait_seconds

SERVICES_MAX = 1000
# Several heartbeats, so that one stall does not count.
RESPONDING_SECONDS = 5.0


def write_leader(out: Exposition, current: ClusterView, census: JobCensus) -> None:
    if current.node.cluster.has_log:
        _write_counts(out, current.node)
    if current.node.cluster.leads:
        _write_members(out, current)
        _write_queue(out, current.node)
        _write_services(out, census, current.now_utc)
        lost = {(each.job.name,): 1 for each in lost_service_problems(current.state, current.now_utc) if each.job}
        out.gauges("service_lost", "1 if the service has recently ended by losses of nodes.", ("job_name",), lost)


def _write_counts(out: Exposition, node: NodeFacade) -> None:
    counts = node.metrics.leader_counts
    text = "Time from proposing a command until it is applied."
    commits = counts.commit_duration.histogram()
    out.histograms("commit_duration_seconds", text, COMMIT_BOUNDS_SECONDS, (), {(): commits})
    text = "Time that a job spent in the queue until a placement."
    waits = counts.queue_wait.histogram()
    out.histograms("queue_wait_seconds", text, QUEUE_BOUNDS_SECONDS, (), {(): waits})
    ended = {(result,): count for result, count in counts.jobs_ended.items()}
    out.counters("jobs_ended_total", "Jobs that have ended, by result.", ("result",), ended)
    causes = {(cause,): count for cause, count in counts.disruptions.items()}
    text = "Replicas that were lost, preempted, relocated, retried or moved, or that yielded."
    out.counters("disruptions_total", text, ("cause",), causes)
    text = "Replicas of a service that yielded their GPUs to another job."
    out.counters("yields_total", text, ("job_name", "to", "cause"), dict(counts.yields))


def _write_members(out: Exposition, current: ClusterView) -> None:
    state = current.state
    log = current.node.cluster.log_status()
    responding = {current.node.node_id} | {
        id
        for id, member in (log.members.items() if log is not None else ())
        if member.answered_seconds_ago is not None and member.answered_seconds_ago <= RESPONDING_SECONDS
    }
    out.gauge("voters", "Raft voters.", len(state.voters))
    out.gauge("voters_responding", "Voters that respond to the leader, including it.", len(state.voters & responding))
    members = [each for each in current.usage if each.node.id in state.nodes and each.seen.state != "left"]
    up = {(each.node.name,): each.seen.state in ("alive", "suspect") for each in members}
    out.gauges("member_up", "1 if the node's daemon is reachable.", ("member",), up)
    cordoned = {(each.node.name,): not {"cordoned", "draining"}.isdisjoint(each.node.marks) for each in members}
    out.gauges("member_cordoned", "1 if the node is cordoned or drained.", ("member",), cordoned)
    flapping = {(each.node.name,): state.nodes[each.node.id].is_flapping(current.now_utc) for each in members}
    out.gauges("member_flapping", "1 if the node is lost again and again.", ("member",), flapping)


def _write_queue(out: Exposition, node: NodeFacade) -> None:
    since = node.metrics.leader_counts.queued_since_utc
    now_utc = node.cluster.time_utc()
    out.gauge("queue_jobs", "Jobs that wait for resources and have no replica placed.", len(since))
    counted = without_guests(node.cluster.state, since)
    oldest = max(0.0, now_utc - min((since[id] for id in counted), default=now_utc))
    out.gauge("queue_oldest_wait_seconds", "The longest time that one of the queued jobs has waited.", oldest)


def _write_services(out: Exposition, census: JobCensus, now_utc: float) -> None:
    waits: dict[Labels, float] = {}
    wanted: Counter[Labels] = Counter()
    ready: Counter[Labels] = Counter()
    looping: Counter[Labels] = Counter()
    for place, (job, view) in enumerate(sorted(census.services, key=lambda each: each[0].submitted_at_index)):
        name = (job.name if place < SERVICES_MAX else OTHER,)
        replicas = [each for each in view.replicas if not each.is_surplus] if view is not None else []
        wanted[name] += job.size
        ready[name] += sum(each.state == "ready" and not each.rank for each in replicas)
        looping[name] += sum(each.crash_loop is not None for each in replicas)
        if place < SERVICES_MAX and (wait := 0.0 if ready[name] else expected_wait_seconds(job, now_utc)) is not None:
            waits |= {name: wait} if job.spec.is_autoscaled else {}
    text = "How long a request to an autoscaled service would wait for a ready replica."
    out.gauges("service_expected_wait_seconds", text, ("job_name",), waits)
    out.gauges("service_replicas_wanted", "Replicas that the service should have.", ("job_name",), wanted)
    out.gauges("service_replicas_ready", "Ready replicas of the service.", ("job_name",), ready)
    out.gauges("service_replicas_crash_looping", "Replicas whose runs keep ending early.", ("job_name",), looping)
