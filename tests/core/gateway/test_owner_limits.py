"""Simulated workers and a leader: an owner's limits hold for all their keys together, whichever keys come and go."""

from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import CountTokens
from gpulayer.core.cluster.gateway.token_counts import count_tokens
from gpulayer.core.gateway.catalog import keys_of
from gpulayer.core.gateway.limits import REPORT_SECONDS, Limiter
from gpulayer.core.gateway.shared_limits import SharedLimits
from gpulayer.model.access.calendar import DAY_SECONDS
from gpulayer.model.access.keys import KeyRules, Limits, UseReport
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.state.cluster import ClusterState, Token
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.wire.peer.frames import encode_frame

TOKENS, PER_SECOND = 10, 12


def key(id, owner="alice", **limits):
    rules = KeyRules(owner=owner, is_own_only=True, limits=Limits(**limits))
    return Token(id=id, role="invoke", digest=id, created_at_utc=0, rules=rules)


def state_with(keys, **limits):
    policy = ClusterPolicy(limits={"": limits})
    return ClusterState(tokens={each.id: each for each in keys}, policy=policy, feature_level=SUPPORTED_LEVEL)


class World:
    """Each step, every worker gets one request with one of alice's keys. She often replaces them all."""

    def __init__(self, seed, **limits):
        self.state, self.leader, self.random = state_with([], **limits), SharedLimits(), Random(seed)
        self.workers, self.now, self.events = {name: Limiter(name) for name in "abc"}, 0.0, []

    def run(self, seconds):
        admitted = 0
        for _ in range(round(seconds / REPORT_SECONDS)):
            now = self.now = self.now + REPORT_SECONDS
            if not self.state.tokens or self.random.random() < 0.2:
                self.state = replace(self.state, tokens={id: key(id) for id in (f"{now}a", f"{now}b")})
            for name, worker in self.workers.items():
                worker.set_keys(keys_of(self.state), now)
                id = self.random.choice(sorted(self.state.tokens))
                if worker.of_key[id].admit(now, now, uses_tokens=True) is None:
                    worker.of_key[id].release()
                    worker.count((id, "alice", "m", "j"), TOKENS, 0, 0, False, now)
                    admitted += 1
                if report := worker.report(now):
                    self.leader.receive(self.state, name, report, now)
            if now % 0.5 == 0 and (batches := self.leader.to_commit(self.state)):
                applied = count_tokens(replace(self.state, time_utc=now), CountTokens(batches=batches))
                self.state, self.events = applied.state, [*self.events, *applied.events]
            for node, update in self.leader.updates(self.state, now):
                for name in [node] if node else self.workers:
                    self.workers[name].update(update, now)
        return admitted


@pytest.mark.parametrize("seed", range(5))
def test_both_budgets_are_exceeded_by_at_most_a_second_of_traffic(seed):
    world, days = World(seed, tokens_per_day=100 * TOKENS, tokens_per_month=150 * TOKENS), []
    for _ in range(3):
        days.append(world.run(30))
        world.now += DAY_SECONDS
    assert 100 <= days[0] <= 100 + PER_SECOND
    assert 150 <= sum(days) == sum(days[:2]) <= 150 + PER_SECOND
    assert [event.kind for event in world.events] == ["key.budget_spent"] * 2


@pytest.mark.parametrize("limits", [{"requests_per_minute": 60}, {"tokens_per_minute": 60 * TOKENS}], ids=str)
def test_a_new_key_does_not_refill_a_rate(limits):
    assert 355 <= World(1, **limits).run(300) <= 365


def test_revoking_every_key_does_not_make_a_worker_forget_what_was_spent():
    world = World(1, tokens_per_day=TOKENS)
    world.run(5)
    worker = world.workers["a"]
    worker.set_keys((), world.now)
    worker.set_keys(keys_of(replace(world.state, tokens={"new": key("new")})), world.now)
    assert worker.of_key["new"].admit(world.now, world.now, uses_tokens=True).limit == "tokens_per_day"


def test_a_request_that_one_limit_refuses_takes_nothing_from_the_other():
    worker = Limiter("a")
    worker.set_keys(keys_of(state_with([key("a", requests_per_minute=2), key("b")], concurrent_requests=1)), 0)
    assert worker.of_key["b"].admit(0, 0, uses_tokens=True) is None
    assert {worker.of_key["a"].admit(0, 0, uses_tokens=True).meter.owner for _ in range(5)} == {"alice"}
    worker.of_key["b"].release()
    assert worker.of_key["a"].admit(0, 0, uses_tokens=True) is None


def test_the_levels_of_the_most_keys_reach_a_new_worker_in_frames():
    keys = [key(f"t-{number:08}", f"{number}".ljust(64, "o"), requests_per_minute=1) for number in range(10_000)]
    state, worker, leader = state_with(keys, tokens_per_minute=1), Limiter("a"), SharedLimits()
    worker.set_keys(keys_of(state), 0)
    report = worker.report(0)
    assert report == UseReport(worker="a", wants_all=True)
    leader.receive(state, "a", report, 0)
    for _, update in leader.updates(state, 0):
        encode_frame(update)
        worker.update(update, 0)
    assert worker.report(10) is None
