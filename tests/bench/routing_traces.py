"""Traces for bench_routing, and their split into training and held-out cases.

Choose the balancer's rule and constants on TRAINING only. A change prompted by HELD_OUT needs new held-out cases.
$GPULAYER_MOONCAKE and $GPULAYER_AZURE_LLM override the paths of the two recorded traces.
"""

import csv
import itertools
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from random import Random

from gpulayer.core.gateway.balancer import NO_HINTS, RoutingHints
from tests.bench.inference_model import BLOCK_TOKENS, PREFILL_SECONDS, BlockCache

_DATA = Path(__file__).parents[3] / "shared/data"
MOONCAKE = Path(os.environ.get("GPULAYER_MOONCAKE", _DATA / "mooncake/conversation_trace.jsonl"))
AZURE = Path(os.environ.get("GPULAYER_AZURE_LLM", _DATA / "azure-llm-2023/AzureLLMInferenceTrace_code.csv"))
REQUESTS = 6000
CONTEXT_TOKENS_MAX = 120_000


@dataclass(slots=True)
class Request:
    seconds: float
    blocks: list[int]
    input_tokens: int
    output_tokens: int
    hints: RoutingHints = NO_HINTS


def read_trace(path: Path) -> list[Request]:
    requests = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        try:
            if line.strip():
                row = json.loads(line)
                tokens = max(1, int(row["input_length"])), int(row["output_length"])
                requests.append(Request(row["timestamp"] / 1000, [int(id) for id in row["hash_ids"]], *tokens))
        except (ValueError, KeyError, TypeError) as error:
            raise SystemExit(f"{path}:{number}: not a request in Mooncake's format: {error!r}") from None
    if not requests:
        raise SystemExit(f"{path}: the trace is empty")
    return requests


def chat(count: int, random: Random) -> list[Request]:
    """Return conversations of 6 turns on average, with a system prompt of 2,048 tokens; 12 requests a second."""
    requests, start, last_id = [], 0.0, 3
    while len(requests) < count:
        seconds = start = start + random.expovariate(2)
        blocks = [0, 1, 2, 3]
        while True:
            added = random.randint(1, 3)
            blocks = [*blocks, *range(last_id + 1, last_id + 1 + added)]
            last_id += added
            requests.append(Request(seconds, blocks, len(blocks) * BLOCK_TOKENS, random.randint(50, 400)))
            seconds += 5 + random.expovariate(1 / 30)
            if random.random() < 1 / 6:
                break
    return requests


def documents(count: int, random: Random) -> list[Request]:
    """Return questions about 2,000 documents of 8,192 tokens with Zipf popularity; 6 requests a second."""
    requests, seconds = [], 0.0
    chosen = random.choices(range(2000), [1 / rank for rank in range(1, 2001)], k=count)
    for number, document in enumerate(chosen):
        seconds += random.expovariate(6)
        blocks = [*range(16 * document, 16 * document + 16), -1 - number]
        requests.append(Request(seconds, blocks, len(blocks) * BLOCK_TOKENS, random.randint(50, 400)))
    return requests


def mooncake(half: int) -> list[Request]:
    """Return the first (0) or second (1) half of Mooncake's conversation trace."""
    requests = read_trace(MOONCAKE)
    return requests[len(requests) // 2 :] if half else requests[: len(requests) // 2]


@dataclass(frozen=True)
class Shape:
    """A kind of session: one of several shared prefixes, then turns. Lengths are medians of log-normal draws."""

    prefixes: int
    prefix_tokens: int
    turns: float
    """The mean number of requests in a session."""
    turn_tokens: int
    output_tokens: int
    pause_seconds: float
    """The mean time between a session's requests, in addition to the time to generate a response."""
    zipf: float = 1.0
    sigma: float = 0.8


def _extended(blocks: list[int], old_tokens: int, tokens: int, ids: Iterator[int]) -> list[int]:
    """Return the blocks of a prompt that has grown. Its incomplete last block gets a new id."""
    kept = blocks[: old_tokens // BLOCK_TOKENS]
    return [*kept, *itertools.islice(ids, -(-tokens // BLOCK_TOKENS) - len(kept))]


def sessions(seed: int, *shapes: Shape) -> list[Request]:
    """Return sessions with Poisson arrivals; 5 requests a second, in equal parts from each shape."""
    random, ids, requests = Random(seed), itertools.count(), []

    def length(median: int, sigma: float) -> int:
        return min(CONTEXT_TOKENS_MAX // 2, 1 + int(median * random.lognormvariate(0, sigma)))

    for shape in shapes:
        sizes = [length(shape.prefix_tokens, 0.6) for _ in range(shape.prefixes)]
        prefixes = [(_extended([], 0, size, ids), size) for size in sizes]
        weights = list(itertools.accumulate(rank**-shape.zipf for rank in range(1, shape.prefixes + 1)))
        start = 0.0
        while (start := start + random.expovariate(5 / len(shapes) / shape.turns)) < REQUESTS / 5:
            seconds, [(blocks, tokens)] = start, random.choices(prefixes, cum_weights=weights)
            output = 0
            while seconds < REQUESTS / 5 and tokens < CONTEXT_TOKENS_MAX:
                grown = tokens + output + length(shape.turn_tokens, shape.sigma)
                blocks, tokens = _extended(blocks, tokens, grown, ids), grown
                output = length(shape.output_tokens, 0.6)
                requests.append(Request(seconds, blocks, tokens, output))
                seconds += 2 + 0.03 * output + random.expovariate(1 / shape.pause_seconds)
                if random.random() < 1 / shape.turns:
                    break
    return requests


def random_mix(seed: int) -> list[Request]:
    """Return a mix of one to three shapes with random parameters."""
    random = Random(seed)

    def between(low: float, high: float) -> float:
        return low * (high / low) ** random.random()

    def shape() -> Shape:
        prefixes, prefix_tokens, turns = int(between(1, 3000)), int(between(500, 16_000)), max(1, between(0.5, 15))
        lengths = int(between(200, 5000)), int(between(30, 400))
        return Shape(prefixes, prefix_tokens, turns, *lengths, between(3, 90), between(0.6, 1.3), between(0.5, 1.4))

    return sessions(seed, *(shape() for _ in range(random.randint(1, 3))))


def azure(seed: int) -> list[Request]:
    """Return the arrivals and lengths of Azure's code trace. Three quarters of a prompt come from one of 300 files."""
    random, requests, ids = Random(seed), [], itertools.count(300_000)
    with AZURE.open() as file:
        rows = list(csv.DictReader(file))
    start = datetime.fromisoformat(rows[0]["TIMESTAMP"])
    sources = random.choices(range(300), [1 / rank for rank in range(1, 301)], k=len(rows))
    for row, source in zip(rows, sources, strict=True):
        tokens, seconds = int(row["ContextTokens"]), (datetime.fromisoformat(row["TIMESTAMP"]) - start).total_seconds()
        blocks = _extended([*range(1000 * source, 1000 * source + 1000)], tokens * 3 // 4, tokens, ids)
        requests.append(Request(seconds, blocks, tokens, int(row["GeneratedTokens"])))
    return requests


@dataclass(frozen=True)
class Case:
    name: str
    trace: Callable[[], list[Request]]
    replicas: int
    load: float
    """The share of their time that the replicas would spend on prefill with one shared cache."""
    cache_blocks: int = 2000

    def speed_of(self, requests: list[Request]) -> float:
        """Return how many times faster the requests must arrive to cause this load."""
        cache, uncached = BlockCache(self.replicas * self.cache_blocks), 0
        ordered = sorted(requests, key=lambda request: request.seconds)
        for request in ordered:
            uncached += max(1, request.input_tokens - cache.tokens_of(request.blocks))
            cache.store(request.blocks)
        return self.load * self.replicas * (ordered[-1].seconds - ordered[0].seconds) / (uncached * PREFILL_SECONDS)


_AGENTS = Shape(
    prefixes=6, prefix_tokens=10_000, turns=20, turn_tokens=700, output_tokens=100, pause_seconds=4, sigma=1.2
)
_QUESTIONS = Shape(
    prefixes=1000, prefix_tokens=20_000, turns=1.5, turn_tokens=100, output_tokens=200, pause_seconds=30, zipf=1.1
)
_DIALOGUES = Shape(
    prefixes=20, prefix_tokens=800, turns=8, turn_tokens=250, output_tokens=300, pause_seconds=40, sigma=1.1
)

TRAINING = [
    Case("Mooncake, half 1", partial(mooncake, 0), 8, 0.4),
    Case("Mooncake, half 1", partial(mooncake, 0), 4, 0.55, 4000),
    Case("Mooncake, half 1", partial(mooncake, 0), 16, 0.5, 1000),
    Case("chat", lambda: chat(REQUESTS, Random(1)), 8, 0.2),
    Case("chat", lambda: chat(REQUESTS, Random(2)), 4, 0.45),
    Case("documents", lambda: documents(REQUESTS, Random(1)), 8, 0.25),
    Case("documents", lambda: documents(REQUESTS, Random(2)), 12, 0.45, 500),
    *(
        Case(
            f"mix {n}",
            partial(random_mix, n),
            (8, 4, 16, 8)[n % 4],
            (0.2, 0.35, 0.5)[n % 3],
            (2000, 600, 2000, 4000, 1000)[n % 5],
        )
        for n in range(24)
    ),
]
HELD_OUT = [
    Case("Mooncake, half 2", partial(mooncake, 1), 8, 0.4),
    Case("Mooncake, half 2", partial(mooncake, 1), 3, 0.3),
    Case("Mooncake, half 2", partial(mooncake, 1), 24, 0.55),
    *(
        Case(name, partial(trace, 100 + replicas, *shapes), replicas, load)
        for name, trace, shapes in (
            ("agents", sessions, [_AGENTS]),
            ("questions", sessions, [_QUESTIONS]),
            ("dialogues", sessions, [_DIALOGUES]),
            ("all three", sessions, [_AGENTS, _QUESTIONS, _DIALOGUES]),
        )
        for replicas, load in ((8, 0.3), (3, 0.2), (24, 0.45))
    ),
    Case("Azure", partial(azure, 100), 8, 0.05),
    Case("Azure", partial(azure, 101), 3, 0.1),
]
