"""Show what the moves, claims and reservations of a plan change, and when they are refused."""

from msgspec.structs import replace

from gpulayer.core.cluster.commands import Clear, Defragment, EndMoves, MakeRoom, Move, Reserve
from gpulayer.core.cluster.scheduling.making_room import clear, defragment, displace, make_room, reserve
from gpulayer.core.cluster.scheduling.moves import end_moves
from tests.core.case_texts import check_cases, differences, effects
from tests.core.cluster.states import batch, service
from tests.core.sketch import NOW, claim, job, node, reserved, state

BIG = job(batch("big", gpus=2, priority=90))
WEB = job(service(gpus=1), "a0")
LOW = job(batch("low", gpus=1, preemptible=True), "a0")


def cluster(*jobs, **host):
    return state(node("a", 2, **host), node("b", 1), *jobs, index=7)


def moving(mover):
    return Defragment(
        job="j-big", claim=claim("a01"), moves=(Move(attempt=mover.replicas[0].assignment.id, to=claim("b0")),)
    )


def test_a_move_begins_and_is_called_off(snapshot):
    begun = defragment(cluster(BIG, WEB), moving(WEB)).state
    check_cases(
        snapshot,
        {
            "a service": effects(defragment, cluster(BIG, WEB), moving(WEB)),
            "a batch job": effects(defragment, cluster(BIG, LOW), moving(LOW)),
            "the instance is gone": effects(defragment, cluster(BIG), moving(WEB)),
            "not preemptible": effects(defragment, cluster(BIG, job(batch("low", gpus=1), "a0")), moving(LOW)),
            "already claimed": effects(defragment, begun, moving(WEB)),
            "the job is gone": effects(defragment, cluster(WEB), moving(WEB)),
            "called off": effects(end_moves, begun, EndMoves(job="j-big")),
            "nothing to call off": effects(end_moves, begun, EndMoves(job="j-web")),
        },
    )


def test_a_claim_needs_an_open_node_and_gpus_that_nobody_keeps(snapshot):
    plain = Clear(job="j-big", cause="priority", claims=(claim("a01"),))
    preempting = MakeRoom(job="j-big", cause="priority", claim=claim("a01"), victims=(LOW.replicas[0].assignment.id,))
    check_cases(
        snapshot,
        {
            "free": effects(clear, cluster(BIG), plain),
            "preempting": effects(make_room, cluster(BIG, LOW), preempting),
            "taken": effects(clear, cluster(BIG, WEB), plain),
            "cordoned": effects(make_room, cluster(BIG, LOW, marks=("cordoned",)), preempting),
            "over the quota": effects(clear, replace(cluster(BIG), quotas={"ann": 1000}), plain),
            "placed meanwhile": effects(clear, cluster(job(BIG.spec, "a01")), plain),
            "claimed meanwhile": effects(clear, cluster(replace(BIG, claims=(claim("a01"),))), plain),
            "with a stale move": effects(clear, cluster(BIG), replace(plain, moves=moving(WEB).moves)),
        },
    )


def test_a_long_reservation_and_a_displaced_model_are_announced(snapshot):
    def told(before, result):
        after, events = result
        return [*(f"{each.kind} {each.job}: {each.text} {each.data}" for each in events), *differences(before, after)]

    def reserving(before, reservation, *in_the_way):
        return told(before, reserve(before, Reserve(job="j-big", reservation=reservation, in_the_way=in_the_way)))

    long = replace(reserved("a01", is_announced=True), since_utc=NOW - 602)
    names = [job(service(name)) for name in "uvwxyz"]
    crowded = cluster(BIG, *names)
    check_cases(
        snapshot,
        {
            "new": reserving(cluster(BIG), reserved("a01")),
            "announced": reserving(cluster(BIG, WEB), long, "j-web", "j-gone"),
            "nobody in the way": reserving(cluster(BIG), long),
            "announced before": reserving(cluster(replace(BIG, reservation=long)), long),
            "placed meanwhile": reserving(cluster(job(BIG.spec, "a01")), long),
            "ended": reserving(cluster(job(BIG.spec, "a01", reservation=long)), None),
            "one model": told(crowded, displace(crowded, BIG, ("j-u",))),
            "six models": told(crowded, displace(crowded, BIG, tuple(each.id for each in names)))[0],
            "no model": told(crowded, displace(crowded, BIG, ("j-gone",))),
        },
    )
