"""Simulate routing policies on a trace: `python -m tests.bench.bench_routing [TRACE] [--speed X] [--replicas N] …`.

TRACE is a file in Mooncake's format, or one of two generated workloads: `chat` (conversations with one system prompt)
and `documents` (single questions about documents of unequal popularity). Each line of a file has `timestamp` (ms),
`input_length`, `output_length` and `hash_ids` (one for each 512 prompt tokens). The default is $GPULAYER_MOONCAKE, or
shared/data/mooncake/conversation_trace.jsonl next to this repository. `training` and `held-out` run the cases of
routing_traces.py, which set their own replicas, caches and speeds.

Each request becomes a chat completion body, which the product's `routing_hints` and `Balancer` route to the replicas of
inference_model.py. The balancer is not told the size of their caches. Requests enter at a random gateway. A chooser is
gateway 0: the others wait a round trip for its choice, and it learns of their first tokens and ends half a trip late.
"""

import argparse
import math
import os
import statistics
import time
from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from random import Random

from gpulayer.core.gateway.balancer import Balancer, Lease
from gpulayer.core.gateway.large_body import routing_hints
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.serving.gateway import Policy, Target
from tests.bench.inference_model import BLOCK_TOKENS, BlockCache, Clock, Generation, Replica
from tests.bench.routing_traces import HELD_OUT, MOONCAKE, TRAINING, Case, Request, chat, documents, read_trace


@dataclass(frozen=True)
class Rule:
    name: str
    policy: Policy | None = "prefix"
    """None is SGLang's rule."""
    gateways: int = 1
    has_chooser: bool = False
    has_one_cache: bool = False


@dataclass(frozen=True)
class Result:
    hits: float
    mean_seconds: float
    p99_seconds: float
    busiest: float


SHARED_CACHE = Rule("one shared cache", None, has_one_cache=True)


def rules(gateways: int) -> list[Rule]:
    return [
        Rule("round-robin", "round-robin"),
        Rule("SGLang's rule", None),
        SHARED_CACHE,
        Rule("least", "least"),
        Rule(f"SGLang's rule, {gateways} gateways", None, gateways),
        Rule("prefix"),
        Rule(f"prefix, {gateways} gateways, chooser", gateways=gateways, has_chooser=True),
        Rule(f"prefix, {gateways} gateways, no chooser", gateways=gateways),
    ]


class Baseline:
    """A rule that sees the trace's own block ids, with the interface of `Balancer`.

    SGLang's rule takes the longest match above 0.3 of the prompt, unless the loads differ by 64 and a factor of 1.5;
    otherwise the least load. With one shared cache only the backlog matters: uncached tokens + 100 per request.
    """

    def __init__(self, keys: list[str], turn: int, shared_blocks: int | None) -> None:
        self._keys, self._turn, self._is_shared = keys, turn, shared_blocks is not None
        shared = BlockCache(shared_blocks or 0)
        self._sent = {key: shared if self._is_shared else BlockCache(math.inf) for key in keys}
        self._load, self._pending = dict.fromkeys(keys, 0), dict.fromkeys(keys, 0)

    def choose(self, request: Request) -> Lease:
        start, load = self._turn % len(self._keys), self._load
        self._turn += 1
        order = self._keys[start:] + self._keys[:start]
        cached = {key: min(self._sent[key].tokens_of(request.blocks), request.input_tokens) for key in order}
        if self._is_shared:
            key = min(order, key=lambda key: self._pending[key] + 100 * load[key])
        else:
            key, low, high = max(order, key=cached.__getitem__), min(load.values()), max(load.values())
            if cached[key] <= 0.3 * request.input_tokens or (high - low > 64 and high > 1.5 * low):
                key = min(order, key=load.__getitem__)
        self._sent[key].store(request.blocks)
        load[key] += 1
        self._pending[key] += request.input_tokens - cached[key]
        return Lease(key, request.input_tokens - cached[key])

    def first_byte(self, lease: Lease) -> None:
        self._pending[lease.key] -= lease.pending

    def release(self, lease: Lease) -> None:
        self._load[lease.key] -= 1


def targets_of(count: int) -> list[Target]:
    return [Target(endpoint=Endpoint(address="127.0.0.1", port=8000 + n), replica=n) for n in range(count)]


def simulate(
    requests: list[Request], rule: Rule, replicas: int, cache_blocks: int, trip_seconds: float = 0.002, seed: int = 0
) -> Result:
    clock, targets, shared = Clock(), targets_of(replicas), BlockCache(replicas * cache_blocks)
    servers = {each.key: Replica(clock, shared if rule.has_one_cache else BlockCache(cache_blocks)) for each in targets}
    balancers: list[Balancer | Baseline] = []
    for number in range(rule.gateways):
        if rule.policy is None:
            balancers.append(Baseline(list(servers), number, replicas * cache_blocks if rule.has_one_cache else None))
        else:
            balancers.append(balancer := Balancer(rule.policy, seed=number))
            balancer.set_targets(targets)
    waits, hits, served = [], [], Counter[str]()

    def route(request: Request, balancer: Balancer | Baseline, delay: float) -> None:
        if isinstance(balancer, Baseline):
            lease = balancer.choose(request)
        else:
            lease = balancer.choose(request.hints, is_partial=rule.gateways > 1 and not rule.has_chooser)

        def on_first_token(cached_tokens: int) -> None:
            waits.append(clock.now - request.seconds)
            hits.append(cached_tokens)
            clock.after(delay, balancer.first_byte, lease)

        def on_end() -> None:
            clock.after(delay, balancer.release, lease)

        served[lease.key] += 1
        generation = Generation(request.blocks, request.input_tokens, request.output_tokens, on_first_token, on_end)
        clock.after(delay, servers[lease.key].accept, generation)

    random = Random(seed)
    for request in requests:
        clock.run_until(request.seconds)
        entry = random.randrange(rule.gateways)
        delay = trip_seconds / 2 if rule.has_chooser and entry else 0.0
        clock.after(delay, route, request, balancers[0 if rule.has_chooser else entry], delay)
    clock.run_until(math.inf)
    return Result(
        hits=sum(hits) / sum(request.input_tokens for request in requests),
        mean_seconds=statistics.fmean(waits),
        p99_seconds=sorted(waits)[len(waits) * 99 // 100],
        busiest=max(served.values()) / len(requests),
    )


@lru_cache(maxsize=4096)
def _text_of(block: int) -> bytes:
    return b"%015d " % block * (BLOCK_TOKENS // 4)


def body_of(request: Request) -> bytes:
    """Return a body with 4 bytes for each token, in which equal block ids are equal text."""
    text = b"".join(map(_text_of, request.blocks))[: 4 * request.input_tokens]
    return b'{"model": "m", "messages": [{"role": "user", "content": "%s"}], "stream": true}' % text


def prepared(requests: list[Request], speed: float = 1.0) -> list[Request]:
    """Return the requests in order of arrival, each with its demand."""
    for request in requests:
        request.seconds /= speed
        request.hints = routing_hints("prefix", body_of(request), None)
    return sorted(requests, key=lambda request: request.seconds)


def report_cpu() -> None:
    """Print the CPU time to route distinct prompts of 1 KB that begin with the same 300 bytes."""
    bodies = [b'{"messages": [{"content": "%s"}]}' % (b"s" * 300 + b"%07d" % n * 100) for n in range(20_000)]
    started = time.process_time()
    hint_lists = [routing_hints("prefix", body, None) for body in bodies]
    print(f"demand_of: {(time.process_time() - started) / len(bodies) * 1e6:.1f} µs")
    for policy, replicas in (("least", 8), ("prefix", 2), ("prefix", 8), ("prefix", 200)):
        balancer = Balancer(policy)
        balancer.set_targets(targets_of(replicas))
        started = time.process_time()
        for hints in hint_lists:
            balancer.release(balancer.choose(hints))
        micros = (time.process_time() - started) / len(hint_lists) * 1e6
        print(f"choose and release, {policy}, {replicas} replicas: {micros:.1f} µs")


def report_cases(cases: list[Case], rule: Rule, trip_seconds: float) -> None:
    """Print each case's mean time to first token under `rule`, and its excess over one shared cache."""
    print(f"{'':16}replicas  cache blocks  load    shared    prefix   excess")
    ratios = []
    for case in cases:
        requests = case.trace()
        requests = prepared(requests, case.speed_of(requests))
        shared, routed = (
            simulate(requests, each, case.replicas, case.cache_blocks, trip_seconds).mean_seconds
            for each in (SHARED_CACHE, rule)
        )
        ratios.append(routed / shared)
        print(
            f"{case.name:16}{case.replicas:8}{case.cache_blocks:14}{case.load:6.2f}"
            f"{shared:8.3f} s{routed:8.3f} s{routed / shared - 1:+9.1%}"
        )
    print(f"Geometric mean: {statistics.geometric_mean(ratios) - 1:+.1%}.", end=" ")
    print(f"{sum(ratio <= 1.15 for ratio in ratios)} of {len(ratios)} cases are within the target of 15 %.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", nargs="?", default=str(MOONCAKE))
    parser.add_argument("--speed", type=float, default=1.0, help="how many times faster the requests arrive")
    parser.add_argument("--replicas", type=int, default=8)
    parser.add_argument("--cache-blocks", type=int, default=2000, help="blocks of 512 tokens in each replica's cache")
    parser.add_argument("--gateways", type=int, default=8)
    parser.add_argument("--round-trip-ms", type=float, default=2.0, help="between a gateway and the chooser")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--cpu", action="store_true", help="measure the CPU time of a choice instead")
    options = parser.parse_args()
    if options.cpu:
        return report_cpu()
    trip_seconds = options.round_trip_ms / 1000
    if cases := {"training": TRAINING, "held-out": HELD_OUT}.get(options.trace):
        return report_cases(cases, Rule("prefix", gateways=options.gateways, has_chooser=True), trip_seconds)
    if generate := {"chat": chat, "documents": documents}.get(options.trace):
        requests = generate(8000, Random(options.seed))
    elif os.path.isfile(options.trace):
        requests = read_trace(Path(options.trace))
    else:
        parser.error(
            f"{options.trace} is not a file; give a trace's path, `chat`, `documents`, `training` or `held-out`"
        )
    requests = prepared(requests, options.speed)
    results = {
        rule.name: simulate(requests, rule, options.replicas, options.cache_blocks, trip_seconds, options.seed)
        for rule in rules(options.gateways)
    }
    round_robin, sglang, shared, *_ = results.values()
    print(f"{len(requests)} requests. Targets: hits/shared >= 0.9, TTFT/round-robin <= 0.6, TTFT/SGLang <= 0.75.")
    print(f"{'':32}  hits  mean TTFT  p99 TTFT  busiest  hits/shared  TTFT/round-robin  TTFT/SGLang")
    for name, result in results.items():
        print(
            f"{name:32}{result.hits:6.1%} {result.mean_seconds:8.2f} s {result.p99_seconds:7.2f} s "
            f"{result.busiest:8.1%} {result.hits / shared.hits if shared.hits else math.nan:12.2f} "
            f"{result.mean_seconds / round_robin.mean_seconds:17.2f} {result.mean_seconds / sglang.mean_seconds:12.2f}"
        )


if __name__ == "__main__":
    main()
