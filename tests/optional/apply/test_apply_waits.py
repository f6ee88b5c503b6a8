"""How `gpulayer apply` waits for its services, and what it says when they fail."""

from gpulayer.model.errors import Refused, Unreachable
from gpulayer.optional.apply.cli import waiting
from gpulayer.optional.apply.cli.waiting import Waiter
from tests.cli import transcripts
from tests.cli.statuses import EXIT_1, LOADING, NO_CAPACITY, ROLLOUT, reason, replica, service
from tests.cli.transcripts import InTurn
from tests.optional.apply.responses import FILES, applied, change, handover

shown = transcripts.shown

STARTING = service(replica("starting", LOADING))
AWAITED = [{"job_id": "j-web", "revision": 2}]


def waiter(shown, monkeypatch, statuses, seconds=30):
    job = shown.handle(status=InTurn(*statuses), quiet=["status"])
    monkeypatch.setattr(waiting, "Job", lambda client, id, name: job)
    return Waiter(None, seconds)


def crashing(restarts, **changes):
    return service(replica("backing_off", EXIT_1), crash_looping=True, restarts=restarts, **changes)


def test_the_wait_ends_when_every_change_is_in_effect_or_cannot_be(shown, monkeypatch):
    idle = service(replicas=[], state="idle", reason=reason("idle", "scaled to zero"))
    ended = replica("ended", EXIT_1, index=1)
    stories = {
        "ready": [service()],
        "ready after a start": [STARTING, service()],
        "a rollout": [service(rollout=ROLLOUT), service()],
        "a surplus replica": [service(replica(), ended | {"surplus": True}), service()],
        "an outage": [Unreachable("no leader"), service()],
        "a lasting outage": [Unreachable("no leader")],
        "a slow start": [*[service(replica("waiting", NO_CAPACITY))] * 15, STARTING],
        "rolled back": [service(rolled_back={"revision": 2, "reason": EXIT_1})],
        "an earlier rollback": [service(rolled_back={"revision": 1, "reason": EXIT_1})],
        "failed": [service(state="failed", reason=EXIT_1)],
        "a replica has ended": [service(replica(), ended)],
        "idle before it was ready": [idle | {"autoscaling": {"start_seconds": None}}],
        "idle after it was ready": [idle | {"autoscaling": {"start_seconds": 4.0}}],
        "running for the first time": [service(autoscaling={"start_seconds": None})],
        "two further crashes": [crashing(3), crashing(4), crashing(5), service()],
        "crashes with a start between them": [crashing(3), STARTING, crashing(5), crashing(6), service()],
        "crashes in an update": [crashing(3, rollout=ROLLOUT), crashing(9, rollout=ROLLOUT), service()],
        "crashes beside a ready replica": [crashing(3, ready=1), crashing(9, ready=1), service()],
        "Ctrl-C": [KeyboardInterrupt()],
    }
    for title, statuses in stories.items():
        with shown.case(title):
            waiter(shown, monkeypatch, statuses).until_in_effect(
                applied(awaited=AWAITED, handovers=[handover()]), FILES
            )
    with shown.case("a removal"):
        found = applied(awaited=AWAITED, changes=[change("remove", "services.web", job_id="j-web")])
        waiter(shown, monkeypatch, [service(), service(state="cancelled")]).until_in_effect(found, FILES)
    for title in ("failed", "a lasting outage"):
        with shown.case(f"{title}, after the old service was stopped"):
            found = applied(awaited=AWAITED, handovers=[handover(stops_first=True)])
            waiter(shown, monkeypatch, stories[title], seconds=1).until_in_effect(found, FILES)
    with shown.case("four services"):
        statuses = [STARTING | {"id": name, "name": name} for name in "abcd"]
        found = applied(awaited=[{"job_id": name, "revision": 1} for name in "abcd"])
        waiter(shown, monkeypatch, statuses, seconds=0).until_in_effect(found, FILES)
    assert shown.text == shown.snapshot


def test_the_old_service_keeps_serving_until_its_handover_is_due(shown, monkeypatch):
    not_due = applied(handovers=[handover()])
    due = applied(handovers=[handover(), handover(is_due=True)])
    stories = {
        "due": ([STARTING], [not_due, due]),
        "the old service has gone": ([STARTING], [applied()]),
        "an outage": ([Unreachable("no leader"), STARTING], [due]),
        "timeout": ([STARTING], [not_due]),
        "rolled back": ([service(rolled_back={"revision": 2, "reason": EXIT_1})], [not_due]),
        "crashing": ([crashing(3), crashing(5)], [not_due]),
        "Ctrl-C": ([KeyboardInterrupt()], []),
    }
    found = applied(awaited=AWAITED, handovers=[handover(), handover("services.done", is_due=True)])
    for title, (statuses, previews) in stories.items():
        with shown.case(title):
            sender = shown.handle(send=InTurn(*previews))
            waiter(shown, monkeypatch, statuses, seconds=0.3).until_handover(sender, FILES, found)
    with shown.case("the old service stops first"):
        found = applied(handovers=[handover(stops_first=True)])
        waiter(shown, monkeypatch, [STARTING]).until_handover(shown.handle(send=due), FILES, found)
    assert shown.text == shown.snapshot


def test_an_apply_is_repeated_only_while_a_name_is_held_by_a_stopping_service(shown):
    stopping = Refused("web is still stopping", code="job_stopping")
    stories = {"freed": [stopping, "applied"], "never freed": [stopping], "refused": [Refused("web is bob's")]}
    for title, responses in stories.items():
        with shown.case(title):
            shown.returns(Waiter(None, 0.3).until_names_are_free(shown.handle(apply=InTurn(*responses)).apply))
    assert shown.text == shown.snapshot
