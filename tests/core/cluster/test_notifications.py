"""What enters an outbox, what leaves it, and the messages that are made of it."""

import json

from msgspec.structs import replace

from gpulayer.core.cluster.commands import Announce, MarkLost, NoticesDelivered, SetDestination, StopJob
from gpulayer.model.notification import KINDS, PER_KIND_MAX, TROUBLE, Destination, Outbox
from gpulayer.model.replica import Reason
from gpulayer.wire.webhook import request_of
from tests.core.cluster.states import admit, batch, gpu
from tests.core.placement.test_owners import Shared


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
    for labels in ((), (("a", "b"),)):
        cluster.do(admit("n1", replace(gpu("g1-0"), fault="lost"), gpu("g1-1"), labels=labels))
    (node,) = cluster.state.nodes.values()
    cluster.do(MarkLost(node=node.id, generation=node.generation + 1, attempts=(), reason=Reason(code="node_lost")))
    assert kinds(cluster, "ops") == ["gpu.failed", "node.lost"]


def test_a_storm_is_counted_hides_no_other_kind_and_loses_nothing_that_arrives_during_a_delivery():
    cluster, storm = notified(ops=KINDS), [Announce(kind="job.failed", text="x")] * 100
    cluster.do(*storm, Announce(kind="backup.failed", text="the disk is full"))
    sent = cluster.state.outboxes["ops"]
    assert (len({each.id for each in sent.notices}), sent.omitted) == (PER_KIND_MAX + 1, {"job.failed": 80})
    text = json.loads(request_of(sent, "slack", None, 0)[1])["text"]
    assert ("the disk is full" in text, text.endswith("and 93 more job.failed")) == (True, True)
    done = NoticesDelivered(destination="ops", deliveries=0, count=len(sent.notices), omitted=sent.omitted)
    cluster.do(*storm[:3], Announce(kind="node.lost", text="x"), done, done)
    assert (kinds(cluster, "ops"), cluster.state.outboxes["ops"].omitted) == (["node.lost"], {"job.failed": 3})


def test_a_users_text_mentions_nobody_and_adds_no_line():
    cluster = notified(ops=KINDS)
    cluster.do(*[Announce(kind="job.failed", text="<!channel> @here <http://a|b>\nfake" + "x" * 900)] * 9)
    message = json.loads(request_of(cluster.state.outboxes["ops"], "slack", None, 0)[1])
    section = message["blocks"][0]["text"]
    assert (section["type"], section["text"].count("\n"), len(section["text"]) < 3000) == ("plain_text", 8, True)
    assert not any(each in message["text"] for each in ("<", "@here", "\nfake"))


def test_a_long_wait_reaches_the_default_destinations_and_those_of_the_jobs_concerned():
    cluster = notified(ops=TROUBLE, anns=(), bobs=())
    cluster.start("ann", batch("a", notify="anns"))
    cluster.submit("bob", batch("b", notify="bobs"))
    cluster.do(Announce(kind="job.waiting_long", text="x", job="j-b"))
    cluster.do(Announce(kind="job.in_the_way", text="x", job="j-a"))
    assert [each.owner for each in cluster.state.outboxes["ops"].notices] == ["bob", "ann"]
    assert (kinds(cluster, "anns"), kinds(cluster, "bobs")) == (["job.in_the_way"], ["job.waiting_long"])
