"""Send each API operation each of its fields at the largest allowed size, and time the longest step of the event loop.

    python -m tests.bench.bench_largest_requests [--only TEXT] [--placed 1600]

The handlers, the planner and `apply` are the real ones, in process (tests/api/lab.py), so no request starts a program
or opens a socket. The cluster has 32 nodes, 2,000 waiting jobs, a service of 10,000 replicas and an array of 100,000
tasks. Another service has --placed running replicas, by default one for each GPU of the largest cluster. A step's CPU
time leaves out what a daemon does in a thread. The address space is capped at 1 GiB.

The requests that need processes, disks or a Raft server then go to a real daemon, whose /healthz is timed meanwhile.
"""

import argparse
import gc
import json
import re
import resource
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from urllib.parse import urlencode

import structlog
import trio

from gpulayer.api.http.application import openapi_document
from gpulayer.node.startup import OBJECTS_PER_COLLECTION
from gpulayer.wire.api.fields import BODY_BYTES_MAX
from tests.api import lab as lab_module
from tests.api.lab import Lab
from tests.api.lab_weights import with_weights
from tests.bench.bench_tenfold import peak_mib
from tests.integration.daemon import Daemon

NODES, JOBS = 32, 2000
SHOWN = 15
# The first that matches a schema's pattern is used. None names another machine.
TEXTS = ("a{}", "A{}", "A{}=1", "/a{}", "{}", "a{}:/a{}", "a{}*", "sha256:{:064d}", "{:064d}", "http://127.0.0.1:1/{}")
IN_PATHS = {"node": "gpu2", "person": "alice", "owner": "alice", "digest": "0" * 64}
JOB_NAMES = ("web", "wide", "placed", "sweep", "done")
# What people and pages ask after a change.
FOLLOWING = ("/v1/jobs", "/v1/status", "/v1/overview")
BASES = {"command": ["work"], "cron": "@daily", "model": "open/model"}


class Steps(trio.abc.Instrument):
    """Records the longest step, without the time in `threaded`."""

    longest = aside = began = 0.0

    def before_task_step(self, task):
        self.began, self.aside = time.thread_time(), 0.0

    def after_task_step(self, task):
        self.longest = max(self.longest, time.thread_time() - self.began - self.aside)

    async def threaded(self, function, *arguments, **_):
        await trio.lowlevel.checkpoint()
        began = time.thread_time()
        try:
            return function(*arguments)
        finally:
            self.aside += time.thread_time() - began


class Values:
    """Makes values for the schemas of the OpenAPI document."""

    def __init__(self, document):
        self._schemas = document["components"]["schemas"]

    def choices(self, schema):
        if "$ref" in schema:
            return self.choices(self._schemas[schema["$ref"].rpartition("/")[2]])
        # Beside `properties`, alternatives only restrict the combinations of fields.
        if "properties" not in schema and (options := schema.get("anyOf") or schema.get("oneOf")):
            own = {key: value for key, value in schema.items() if key not in ("anyOf", "oneOf")}
            return [own | each for option in options for each in self.choices(option) if each.get("type") != "null"]
        kinds = schema.get("type")
        return [schema | {"type": each} for each in kinds if each != "null"] if isinstance(kinds, list) else [schema]

    def least(self, schema, number=0):
        schema = self.choices(schema)[0]
        if "const" in schema or "enum" in schema:
            return schema.get("const", schema.get("enum", [None])[0])
        match _type_of(schema):
            case "object":
                fields = schema.get("properties", {})
                named = (
                    key
                    for key in fields
                    if key in schema.get("required", ()) or (key == "command" and "kind" in fields)
                )
                return {key: BASES.get(key) or self.least(fields[key], number) for key in named}
            case "array":
                return [self.least(schema.get("items", {}), each) for each in range(schema.get("minItems", 0))]
            case "integer" | "number":
                return min(schema.get("minimum", 1) + number, schema.get("maximum", 2**31))
            case "boolean":
                return True
        texts = (each.format(number, number) for each in TEXTS)
        return next((text for text in texts if re.search(schema.get("pattern", ""), text)), f"a{number}")

    def largest(self, schema, depth=0):
        """Yield (path, value) for each field below a schema: that field at its largest, and the rest at their least."""
        for choice in self.choices(schema) if depth < 4 else ():
            if "const" in choice or "enum" in choice:
                continue
            match _type_of(choice):
                case "object":
                    for key, field in choice.get("properties", {}).items():
                        for path, value in self.largest(field, depth + 1):
                            yield f".{key}{path}", self.least(choice) | {key: value}
                    if (other := choice.get("additionalProperties", "properties" not in choice)) is not False:
                        names = choice.get("propertyNames", {})
                        values = other if isinstance(other, dict) else {}
                        pairs = _filled(choice, "maxProperties", lambda n, a=names, b=values: self._pair(a, b, n))
                        yield "{}", dict(pairs)
                case "array":
                    items = choice.get("items", {})
                    yield "[]", _filled(choice, "maxItems", lambda number, items=items: self.least(items, number))
                    yield from ((f"[0]{path}", [value]) for path, value in self.largest(items, depth + 1))
                case "integer" | "number":
                    yield "", choice.get("maximum", 2**31)
                case "string":
                    least = self.least(choice)
                    text = least.ljust(min(choice.get("maxLength", 120_000), 900_000), least[-1])
                    while len(text) > 2 * len(least) and not re.search(choice.get("pattern", ""), text):
                        text = text[: len(text) * 3 // 4]
                    yield "", text

    def _pair(self, names, values, number):
        return self.least(names, number), self.least(values, number)


def _type_of(schema):
    return schema.get("type", "object" if "properties" in schema else "string")


def _filled(schema, bound, item):
    """Return as many items as the schema and the limit of a body allow."""
    item_bytes = len(json.dumps(item(99_999))) + 2
    return [item(number) for number in range(min(schema.get(bound, 2**20), (BODY_BYTES_MAX - 2000) // item_bytes))]


def requests_of(document):
    """Yield (label, method, path, body)."""
    values = Values(document)
    templates = document["paths"].items()
    for template, methods, job in (
        (*each, job) for each in templates for job in (JOB_NAMES if "{job}" in each[0] else [""])
    ):
        path = re.sub(r"\{(\w+)\}", lambda found: IN_PATHS.get(found[1], "a0"), template.replace("{job}", job))
        for method, operation in methods.items():
            label, method = f"{method.upper()} {path if job else template}", method.upper()
            schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema")
            body = None if schema is None else values.least(schema)
            yield label, method, path, body
            for field, large in () if schema is None else values.largest(schema):
                yield f"{label} {field}", method, path, large
                if template == "/v1/jobs" and "replicas" in field:
                    yield f"{label} {field}, spread", method, path, large | {"spread": "any"}
            for each in (each for each in operation.get("parameters", ()) if each["in"] == "query"):
                for _, large in values.largest(each["schema"]):
                    query = urlencode({each["name"]: str(large)[:30_000]})
                    yield f"{label} ?{each['name']}", method, f"{path}?{query}", body


def crowded_lab(placed):
    lab = Lab(NODES)
    with_weights(lab)
    lab.serve(lab.ada, "web", expose=True)
    lab.ran(lab.ada, "done")
    lab.submit(lab.ada, "placed", kind="service", replicas=placed, spread="any")
    while lab.job("placed").queueing.waiting_replicas():
        lab.settle()
    lab.submit(lab.ada, "wide", kind="service", replicas=10_000, spread="any", gpus=0.5, priority=10)
    lab.submit(lab.ada, "sweep", completions=100_000, gpus=1, priority=10)
    for number in range(JOBS):
        lab.submit(lab.alice, f"a{number}", gpus=1)
    lab.settle()
    return lab


def report(where, found, statuses, peak):
    print(f"{len(found)} requests {where}: {dict(statuses)}; peak {peak:.0f} MiB")
    for seconds, label in sorted(found, reverse=True)[:SHOWN]:
        print(f"{seconds:7.3f} s  {label}")


def status_of(daemon, method, path, body):
    try:
        status, answer = daemon.request(method, path, body, timeout=2)
    except TimeoutError:
        return "still open"  # a stream
    if status >= 500:
        print(f"{method} {path:.80}: {status} {answer!s:.300}")
    return f"{status // 100}xx"


def send_to_daemon(daemon, requests):
    found, statuses = [], Counter()
    try:
        daemon.start()
        daemon.wait_ready(daemon.submit(["sleep", "3600"], name="web", port=False))
        daemon.wait_ended(daemon.batch(["true"], name="done"))
        daemon.batch(["true"], name="sweep", completions=100_000, gpus=1)
        for name in ("wide", "placed"):
            daemon.submit(["true"], name=name, replicas=10_000, spread="any", gpus=1)
        with ThreadPoolExecutor(1) as thread:
            for label, *request in requests:
                sent, longest = thread.submit(status_of, daemon, *request), 0.0
                while not sent.done():
                    began = time.perf_counter()
                    daemon.request("GET", "/healthz")
                    longest = max(longest, time.perf_counter() - began)
                    time.sleep(0.005)
                statuses.update([sent.result()])
                found.append((longest, label))
        report("to a daemon", found, statuses, peak_mib(daemon.pid))
    finally:
        daemon.end()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="only the requests whose label contains this")
    parser.add_argument("--placed", type=int, default=1600)
    options = parser.parse_args()
    unlimited = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (2**30, unlimited[1]))
    structlog.configure(processors=[lambda *_: ""], logger_factory=structlog.ReturnLoggerFactory())
    gc.freeze()  # as a daemon does
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    steps = Steps()
    lab_module.check = lambda state: None
    lab_module._without_thread = steps.threaded
    lab = crowded_lab(options.placed)
    for node in lab.nodes.values():  # a daemon has these from gossip, and the lab would derive them for each table
        node._records = cache(node._records)
        node._records()
    state, run = lab.state, trio.run
    trio.run = lambda *arguments, **options: run(*arguments, **options, instruments=[steps])
    lab._record = lambda head, reply, *_: statuses.update([f"{reply.status // 100}xx"])
    statuses, found, unserved = Counter(), [], []
    for label, method, path, body in (each for each in requests_of(openapi_document()) if options.only in each[0]):
        lab.state, steps.longest = state, 0.0
        try:
            response = lab.request(lab.ada, method, path, body, seconds=2)
        except AssertionError:  # a 500: the lab has no processes, disks or Raft server
            unserved.append((label, method, path, body))
            response = None
        found.append((steps.longest, label))
        if (method, path) == ("POST", "/v1/jobs") and "id" in (response or ()):
            for following in (f"/v1/jobs/{response['id']}", f"/v1/jobs/{response['id']}/explain", *FOLLOWING):
                steps.longest = 0.0
                lab.request(lab.ada, "GET", following, None, seconds=2)
                found.append((steps.longest, f"GET {following} after {label}"))
    report("in process", found, statuses, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024)
    resource.setrlimit(resource.RLIMIT_AS, unlimited)  # each of a daemon's threads reserves address space
    with tempfile.TemporaryDirectory() as home:
        send_to_daemon(Daemon(Path(home), env={"HF_ENDPOINT": "http://127.0.0.1:1"}), unserved)


if __name__ == "__main__":
    main()
