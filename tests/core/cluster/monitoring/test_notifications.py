"""What enters an outbox, what leaves it, and the messages that are made of it."""

import json

from msgspec.structs import replace

from gpulayer.core.cluster.commands import (
    Announce,
    MarkLost,
    NoticesDelivered,
    Reconcile,
    ReplicaEnded,
    RunSchedule,
    SetDestination,
    SetSchedule,
    StopJob,
)
from gpulayer.core.leader.monitoring.crash_loops import CrashLoops
from gpulayer.core.views.masking import Masker
from gpulayer.model.jobs.replicas.replica import STEADY_SECONDS, Outcome, ReplicaStatus, Streaks
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.notification import (
    KINDS,
    OUTPUT_CHARS_MAX,
    OUTPUT_LINES_MAX,
    PER_KIND_MAX,
    TROUBLE,
    Destination,
    Details,
    Outbox,
)
from gpulayer.wire.webhook import request_of
from tests.core.cluster.states import admit, batch, gpu, service
from tests.core.placement.shared_cluster import Shared


def notified(**events):
    cluster = Shared(2)
    for name, kinds in events.items():
        cluster.do(SetDestination(destination=Destination(name=name, format="slack", webhook="http://a", events=kinds)))
    return cluster


def kinds(cluster, name):
    return [each.kind for each in cluster.state.outboxes.get(name, Outbox()).notices]


def test_a_destination_gets_its_kinds_and_every_event_of_the_jobs_that_name_it():
    cluster = notified(ops=("job.cancelled",), mine=(), unused=())
    cluster.start("ann", batch("a", notify="mine"), batch("b"))
    for copy in cluster.of("ann"):
        cluster.end(copy)
    cluster.submit("ann", batch("c", notify="ops"))
    cluster.do(StopJob(job="j-c", reason=Reason(code="cancelled")))
    assert [kinds(cluster, each) for each in ("ops", "mine", "unused")] == [["job.cancelled"], ["job.succeeded"], []]
    assert [(each.job, each.owner) for each in cluster.state.outboxes["mine"].notices] == [("a", "ann")]


def test_a_failed_gpu_is_announced_once_and_so_is_a_lost_node():
    cluster = notified(ops=KINDS)
    for labels in ({}, {"a": "b"}):
        cluster.do(admit("n1", replace(gpu("g1-0"), fault="lost"), gpu("g1-1"), **labels))
    (node,) = cluster.state.nodes.values()
    cluster.do(MarkLost(node=node.id, generation=node.generation + 1, attempts=(), reason=Reason(code="node_lost")))
    assert kinds(cluster, "ops") == ["gpu.failed", "node.lost"]


def test_a_storm_is_counted_hides_no_other_kind_and_loses_nothing_that_arrives_during_a_delivery():
    cluster, storm = notified(ops=KINDS), [Announce(kind="job.failed", text="x")] * 100
    cluster.do(*storm, Announce(kind="backup.failed", text="the disk is full"))
    sent = cluster.state.outboxes["ops"]
    assert (len({each.id for each in sent.notices}), sent.omitted) == (PER_KIND_MAX + 1, {"job.failed": 80})
    text = json.loads(request_of(sent, "slack", None, 0, {})[1])["text"]
    assert ("the disk is full" in text, text.endswith("and 93 more job.failed")) == (True, True)
    done = NoticesDelivered(destination="ops", deliveries=0, count=len(sent.notices), omitted=sent.omitted)
    cluster.do(*storm[:3], Announce(kind="node.lost", text="x"), done, done)
    assert (kinds(cluster, "ops"), cluster.state.outboxes["ops"].omitted) == (["node.lost"], {"job.failed": 3})


def test_a_users_text_mentions_nobody_and_adds_no_line():
    cluster = notified(ops=KINDS)
    cluster.do(*[Announce(kind="job.failed", text="<!channel> @here <http://a|b>\nfake" + "x" * 900)] * 9)
    message = json.loads(request_of(cluster.state.outboxes["ops"], "slack", None, 0, {})[1])
    sections = [block["text"] for block in message["blocks"]]
    assert [(each["type"], "\n" in each["text"]) for each in sections] == [("plain_text", False)] * 9
    assert not any(each in message["text"] for each in ("<", "@here", "\nfake"))


def test_a_long_wait_reaches_the_default_destinations_and_those_of_the_jobs_concerned():
    cluster = notified(ops=TROUBLE, anns=(), bobs=())
    cluster.start("ann", batch("a", notify="anns"))
    cluster.submit("bob", batch("b", notify="bobs"))
    cluster.do(Announce(kind="job.waiting_long", text="x", job="j-b"))
    cluster.do(Announce(kind="job.in_the_way", text="x", job="j-a"))
    assert [each.owner for each in cluster.state.outboxes["ops"].notices] == ["bob", "ann"]
    assert (kinds(cluster, "anns"), kinds(cluster, "bobs")) == (["job.in_the_way"], ["job.waiting_long"])


def test_output_is_plain_text_within_slacks_limits_and_the_link_is_the_only_markup():
    cluster = notified(ops=KINDS)
    cluster.do(*[Announce(kind="job.failed", text="x")] * 20)
    outbox, line = cluster.state.outboxes["ops"], "<!channel> ``` <http://a|b>".ljust(OUTPUT_CHARS_MAX, "&")
    found = Details(url="https://gpu/ui/jobs/j-a", output=(line,) * OUTPUT_LINES_MAX)
    headers, body = request_of(outbox, "slack", None, 0, {each.id: found for each in outbox.notices})
    blocks = json.loads(body)["blocks"]
    texts = [block.get("text") or block["elements"][0] for block in blocks]
    assert (len(blocks) <= 50, all(0 < len(each["text"]) <= 3000 for each in texts)) == (True, True)
    assert {each["text"] for each in texts if each["type"] != "plain_text"} == {f"<{found.url}|Open in gpulayer>"}
    assert sum(line in each["text"] for each in texts) == 8
    assert headers["webhook-id"] == request_of(outbox, "slack", None, 0, {})[0]["webhook-id"]


def test_secrets_are_masked_also_if_they_are_short_cut_wrapped_or_have_several_lines():
    masker = Masker(["hf_abcdefghijklmnop", "1234", "{\n  key: zzzzyyyyxxxx\n}"])
    lines = ("token hf_abcdefghijklmnop!", "pin 1234", "hf_abcdefg...", "ijklmnop end", "{ zzzzyyyyxxxx }")
    assert [masker.masked(each, 80) for each in lines] == ["token ***!", "pin ***", "***...", "*** end", "{*** }"]
    assert masker.masked("token hf_abcdefghijklmnop", 9) == "token ***"


# --- recoveries -------------------------------------------------------------------------------------------------------


def break_and_mend_a_gpu_and_its_node(cluster):
    cluster.do(admit("n1", replace(gpu("g1-0"), fault="lost"), gpu("g1-1")))
    (node,) = cluster.state.nodes.values()
    cluster.do(MarkLost(node=node.id, generation=node.generation + 1, attempts=(), reason=Reason(code="node_lost")))
    cluster.do(SetDestination(destination=Destination(name="late", format="slack", webhook="http://a")))
    cluster.do(NoticesDelivered(destination="ops", deliveries=0, count=1))
    cluster.do(Reconcile(node=node.id, generation=node.generation + 1, found=()))
    for labels in ({}, {"a": "b"}):
        cluster.do(admit("n1", gpu("g1-0"), gpu("g1-1"), **labels))


def test_a_recovery_goes_once_to_the_destinations_that_were_told_of_the_trouble():
    cluster = notified(ops=TROUBLE, gpus=("gpu.failed",), other=("job.failed",))
    break_and_mend_a_gpu_and_its_node(cluster)
    assert kinds(cluster, "ops") == ["node.lost", "node.returned", "gpu.recovered"]
    assert [kinds(cluster, each) for each in ("gpus", "other", "late")] == [["gpu.failed", "gpu.recovered"], [], []]
    assert not any(outbox.troubles for outbox in cluster.state.outboxes.values())


def test_beside_older_voters_the_state_has_no_trouble_and_no_recovery():
    cluster = notified(ops=TROUBLE)
    cluster.state = replace(cluster.state, feature_level=2)
    break_and_mend_a_gpu_and_its_node(cluster)
    assert kinds(cluster, "ops") == ["node.lost"]


def test_a_schedule_recovers_from_a_skipped_time_and_from_a_failed_run():
    cluster = notified(ops=TROUBLE)
    cluster.do(SetSchedule(schedule=Schedule(owner="ann", spec=batch("s"), cron="@hourly", timezone="UTC", next_utc=1)))

    def run(number):
        cluster.do(RunSchedule(key="ann/s", job=f"j-{number}", due_utc=number, next_utc=number + 1))
        cluster.plan()

    run(1)
    run(2)
    failed = Outcome(result="failed", reason=Reason(code="exit_nonzero"))
    cluster.do(ReplicaEnded(job="j-1", replica=0, attempt=1, outcome=failed, released=True))
    run(3)
    assert kinds(cluster, "ops") == ["schedule.skipped", "job.failed", "schedule.recovered"]
    cluster.end(*cluster.of("ann"))
    run(4)
    cluster.end(*cluster.of("ann"))
    assert [each.text for each in cluster.state.outboxes["ops"].notices[2:]] == [
        "schedule s of ann runs again",
        "schedule s of ann has succeeded again",
    ]


def test_any_leader_announces_the_end_of_a_crash_loop_once_the_service_is_steady_on_a_live_node():
    cluster, leader = notified(ops=TROUBLE), CrashLoops()
    cluster.start("ann", service("web"))
    (instance,) = cluster.of("ann")
    looping = ReplicaStatus(attempt=instance.id, state="backing_off", streaks=Streaks(short_runs=3))
    ready = replace(looping, state="ready", ready_since_utc=0.0)

    def report(status, at, *, is_alive=True):
        leader.observe(instance.node, {instance.id: status}, is_alive=is_alive)
        due = leader.due(cluster.state, at, at)
        cluster.do(*due)
        return [each.kind for each in due]

    assert report(looping, 0) == ["job.crash_looping"]
    leader = CrashLoops()
    assert report(ready, STEADY_SECONDS - 1) + report(ready, STEADY_SECONDS, is_alive=False) == []
    assert report(ready, STEADY_SECONDS) + report(ready, 100) == ["job.recovered"]
    assert report(looping, 200) == ["job.crash_looping"]
    cluster.do(StopJob(job="j-web", reason=Reason(code="cancelled")))
    cluster.end(instance)
    assert kinds(cluster, "ops") == ["job.crash_looping", "job.recovered", "job.crash_looping"]
    assert cluster.state.outboxes["ops"].troubles == ()
