"""Compare autoscaling policies in simulation: `python -m tests.bench.bench_autoscaling [TRACE …]`.

A TRACE is a CSV file with the columns TIMESTAMP, ContextTokens and GeneratedTokens, or the name of a generated trace:
steady, diurnal, bursts, sparse or chat. A file named *.jsonl is read in Mooncake's format. The default is all generated
traces, and the Azure LLM inference trace 2023 (code) from $GPULAYER_AZURE_TRACE or from shared/data/azure-llm-2023 next
to this repository.

Every policy runs with every combination of TARGETS and DELAYS. Its frontier is the lowest GPU time for each p95 wait,
interpolated linearly between its runs. The default settings take the replica's slots as the target. scaling_sim.py has
the model and the policies. The constants were chosen on Azure's trace and the generated ones, so only Mooncake's is
independent. gpulayer loses most at waits below the start time, which need replicas that run before the load rises.
"""

import argparse
import csv
import itertools
import json
import math
import os
import statistics
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from random import Random

from tests.bench.scaling_sim import Gpulayer, Knative, Model, RayServe, Request, Result, simulate

_SHARED = Path(__file__).parents[3] / "shared" / "data" / "azure-llm-2023" / "AzureLLMInferenceTrace_code.csv"
AZURE = Path(os.environ.get("GPULAYER_AZURE_TRACE", _SHARED))
POLICIES = {"gpulayer": Gpulayer, "Knative": Knative, "Ray Serve": RayServe}
TARGETS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)
DELAYS = (0.0, 30.0, 100.0, 300.0, 600.0, 1800.0)
WAITS = (1.0, 3.0, 10.0, 30.0, 100.0, 300.0)
# The speed of one of a replica's slots.
PROMPT_TOKENS_PER_SECOND = 500.0
OUTPUT_TOKENS_PER_SECOND = 10.0
GENERATED_SECONDS = 3600
GENERATED = ("steady", "diurnal", "bursts", "sparse", "chat")


def read_trace(path: Path) -> list[Request]:
    with path.open(newline="") as file:
        if path.suffix == ".jsonl":
            rows = [
                (row["timestamp"] / 1000, row["input_length"], row["output_length"]) for row in map(json.loads, file)
            ]
        else:
            rows = [
                (datetime.fromisoformat(row["TIMESTAMP"]).timestamp(), row["ContextTokens"], row["GeneratedTokens"])
                for row in csv.DictReader(file)
            ]
    first = min(at for at, _, _ in rows)
    return sorted(
        Request(at - first, int(prompt) / PROMPT_TOKENS_PER_SECOND + int(output) / OUTPUT_TOKENS_PER_SECOND)
        for at, prompt, output in rows
    )


def generate(name: str, seed: int, seconds: int = GENERATED_SECONDS) -> list[Request]:
    """Return Poisson arrivals at a varying rate, with log-normal service times of 6.8 s on average.

    `chat` imitates the Azure conversation trace instead: 5.3 requests a second, which drift by a fifth, with 1,150
    prompt and 210 output tokens on average. It is meant for `--slots 32`.
    """
    random = Random(f"{name} {seed}")
    bursts = [
        (random.uniform(0, seconds), random.uniform(30, 400), random.uniform(2, 8)) for _ in range(seconds // 600)
    ]
    rates: Mapping[str, Callable[[float], float]] = {
        "steady": lambda at: 3.0,
        "chat": lambda at: 5.3 * (1 + 0.2 * math.sin(seed + 3 * math.pi * at / seconds)),
        "diurnal": lambda at: 0.2 + 3.0 * (1 - math.cos(2 * math.pi * at / seconds)),
        "bursts": lambda at: 0.3 + sum(rate for began, length, rate in bursts if began <= at < began + length),
        "sparse": lambda at: 0.005 + 0.2 * any(began <= at < began + length for began, length, _ in bursts),
    }
    chat_seconds = 1150 / PROMPT_TOKENS_PER_SECOND + 210 / OUTPUT_TOKENS_PER_SECOND
    mu, sigma = (math.log(chat_seconds) - 0.7**2 / 2, 0.7) if name == "chat" else (1.6, 0.8)
    requests = []
    for second in range(seconds):
        rate, at = rates[name](second), float(second)
        while (at := at + random.expovariate(rate)) < second + 1:
            requests.append(Request(at, random.lognormvariate(mu, sigma)))
    return [Request(each.at - requests[0].at, each.seconds) for each in requests]


def cost_at(results: Sequence[Result], wait: float) -> float | None:
    """Return the frontier's GPU-seconds at a p95 wait, or None if no run waits so little."""
    frontier: list[Result] = []
    for result in sorted(results):
        if not frontier or result.gpu_seconds < frontier[-1].gpu_seconds:
            frontier.append(result)
    for left, right in itertools.pairwise(frontier):
        if left.p95_wait <= wait < right.p95_wait:
            share = (wait - left.p95_wait) / (right.p95_wait - left.p95_wait)
            return left.gpu_seconds + share * (right.gpu_seconds - left.gpu_seconds)
    return frontier[-1].gpu_seconds if frontier[-1].p95_wait <= wait else None


def compare(requests: Sequence[Request], model: Model) -> None:
    print(f"{'GPU-seconds at a p95 wait of':30}" + "".join(f"{wait:7g}s" for wait in WAITS) + "   default settings")
    costs = {}
    for name, policy in POLICIES.items():
        settings = itertools.product(TARGETS, DELAYS)
        runs = [simulate(requests, model, policy(model, target, delay)) for target, delay in settings]
        costs[name] = [cost_at(runs, wait) for wait in WAITS]
        default = simulate(requests, model, policy(model, model.slots, None))
        print(
            f"  {name:28}"
            + "".join(f"{cost:8.0f}" if cost else f"{'-':>8}" for cost in costs[name])
            + f"   {default.gpu_seconds:.0f} at {default.p95_wait:.1f} s, {default.starts} starts"
        )
    _, *others = costs.values()
    costs["the better one"] = [min(filter(None, both), default=None) for both in zip(*others, strict=True)]
    for name in list(costs)[1:]:
        pairs = zip(costs["gpulayer"], costs[name], strict=True)
        ratios = [ours / theirs if ours and theirs else None for ours, theirs in pairs]
        known = [ratio for ratio in ratios if ratio]
        print(
            f"  {'gpulayer / ' + name:28}"
            + "".join(f"{ratio:8.2f}" if ratio else f"{'-':>8}" for ratio in ratios)
            + (f"   geometric mean {statistics.geometric_mean(known):.2f}" if known else ""),
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="*", metavar="TRACE", default=[str(AZURE), *GENERATED])
    parser.add_argument("--start-seconds", type=int, nargs="+", default=[15, 60, 180])
    parser.add_argument("--slots", type=int, default=8, help="the requests that a replica serves at a time")
    parser.add_argument("--max-replicas", type=int, default=32)
    parser.add_argument("--shared-queue", action="store_true", help="hold requests until a slot is free")
    parser.add_argument("--seed", type=int, default=1, help="of the generated traces")
    options = parser.parse_args()
    for trace in options.traces:
        if trace not in GENERATED and not Path(trace).is_file():
            parser.error(f"{trace} is neither a file nor one of {', '.join(GENERATED)}")
    for trace in options.traces:
        requests = generate(trace, options.seed) if trace in GENERATED else read_trace(Path(trace))
        for start_seconds in options.start_seconds:
            print(f"\n{Path(trace).name}: {len(requests)} requests, start time {start_seconds} s")
            compare(requests, Model(start_seconds, options.slots, options.max_replicas, options.shared_queue))


if __name__ == "__main__":
    main()
