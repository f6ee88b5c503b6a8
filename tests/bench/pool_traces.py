"""Traces of requests for many models: rows of arrival time, model and the seconds that serving takes."""

import csv
import gzip
import math
import zlib
from collections import defaultdict
from random import Random

DAY = 86400
MODELS = 40
SESSIONS_PER_SECOND = 1 / 60


def start_seconds(model):
    return (15, 60, 180)[zlib.crc32(model.encode()) % 3]


def load(name, seed):
    """Return a generated trace, one made from ServeGen's rates (a .gz file), or the rows of a CSV file."""
    if name in _POPULARITY:
        rows = _generated(_POPULARITY[name], Random(seed))
    elif name.endswith(".gz"):
        rows = _from_rates(name, Random(seed))
    else:
        with open(name, newline="") as file:
            rows = [(float(row["time"]), row["model"], float(row["seconds"])) for row in csv.DictReader(file)]
    first = min(at for at, _, _ in rows)
    return sorted((at - first, model, seconds) for at, model, seconds in rows)


_POPULARITY = {
    "zipf": lambda rank, at: 1 / (rank + 1),
    "flat": lambda rank, at: 1 / math.sqrt(rank + 1),
    "drifting": lambda rank, at: 1 / ((rank + int(at / 7200) * 3) % MODELS + 1),
}


def _session(random, model, at, requests, pause_seconds):
    for _ in range(1 + int(random.expovariate(1 / requests))):
        seconds = random.lognormvariate(1.8, 0.7)
        yield at, model, seconds
        at += seconds + random.expovariate(1 / pause_seconds)


def _generated(popularity, random):
    rows, at = [], 0.0
    while (at := at + random.expovariate(SESSIONS_PER_SECOND)) < DAY:
        (rank,) = random.choices(range(MODELS), [popularity(each, at) for each in range(MODELS)])
        rows += _session(random, f"m{rank}", at, 4, 30)
    return rows


def working_day(models, sessions_per_hour, random):
    """Return a day of chat sessions, with nine times as many at noon as at midnight, and Zipf's popularity."""
    by_popularity, rows, at = random.sample(models, len(models)), [], 0.0
    weights = [1 / (rank + 1) for rank in range(len(models))]
    while (at := at + random.expovariate(1.8 * sessions_per_hour / 3600)) < DAY:
        if random.uniform(0, 1.8) < 1 - 0.8 * math.cos(2 * math.pi * at / DAY):
            rows += _session(random, random.choices(by_popularity, weights)[0], at, 4, 30)
    return rows


def _from_rates(path, random):
    """Treat 40 clients as models. Sessions follow the square root of a client's rate in each window of one day."""
    windows = defaultdict(list)
    with gzip.open(path, "rt") as file:
        for row in csv.DictReader(file):
            if float(row["start_s"]) < DAY:
                windows[f"{row['model']}-{row['client']}"].append((float(row["start_s"]), float(row["rate"]) ** 0.5))
    chosen = random.sample(sorted(windows), MODELS)
    slots = [(model, at, weight) for model in chosen for at, weight in windows[model]]
    picked = random.choices(slots, [weight for _, _, weight in slots], k=int(DAY * SESSIONS_PER_SECOND))
    return [row for model, at, _ in picked for row in _session(random, model, at + random.uniform(0, 600), 2.5, 60)]
