"""Vary the statuses that the daemon's own builders make of a running batch job and a running service."""

from functools import cache

from gpulayer.client.methods.logs import LogLine
from gpulayer.model.jobs.replicas.replica import Exit
from gpulayer.wire.api.jobs import exit_to_json
from tests.core.views.example_jobs import Example
from tests.core.views.example_reasons import NOW

JOB = {"id": "j-web", "name": "web"}
BATCH_JOB = {"id": "j-train", "name": "train"}


@cache
def _running(name):
    return Example(name).placed().ready().status()


def reason(code, text, hint=""):
    return {"code": code, "headline": code, "text": text, "hint": hint}


def replica(state="ready", why=None, **changes):
    """A replica that is not ready has no endpoint, and one that waits has never been placed."""
    found = _running("web")["replicas"][0] | {"state": state, "reason": why}
    if state != "ready":
        found["endpoint"] = None
    if state in ("waiting", "assigned", "backing_off", "ended"):
        found["pid"] = None
    if state == "waiting":
        found |= {"node": None, "attempt": 0, "attempts": 0, "run": 0, "revision": None, "devices": []}
    return found | changes


def _status(name, replicas, changes):
    replicas = list(changes.get("replicas", replicas or [replica()]))
    ready = sum(each["state"] == "ready" for each in replicas)
    return _running(name) | {"replicas": replicas, "ready": ready} | changes


def service(*replicas, **changes):
    return _status("web", replicas, changes)


def batch(*replicas, **changes):
    return _status("train", replicas or [replica(endpoint=None)], changes)


def last_exit(code=1, **changes):
    fields = {"run": 1, "code": code, "ended_at_utc": NOW - 5, "uptime_seconds": 4}
    return exit_to_json(Exit(**fields | changes))


def successor(state, node=None, why=None):
    return {"revision": 2, "state": state, "node": node, "reason": why}


def tasks(total=10, **counts):
    none = dict.fromkeys(("succeeded", "failed", "cancelled", "running", "waiting", "retries"), 0)
    return none | {"total": total, "parallelism": None} | counts


def task_indices(**indices):
    return dict.fromkeys(("succeeded", "failed", "cancelled", "running", "waiting"), "") | indices


def outlook(start="known", **changes):
    return {
        "position": 2,
        "waiting": 3,
        "start": start,
        "start_by_utc": NOW + 600 if start == "known" else None,
        "text": "the jobs in its way have no time limit",
        "hint": "",
        "reserved": False,
        "reserved_since_utc": None,
        "nodes": [],
        "in_the_way": [],
        "behind": [],
    } | changes


def log_line(text, **changes):
    fields = {"at_utc": NOW, "replica": 0, "attempt": 1, "run": 1, "stream": "stdout", "kind": "output", "offset": "0"}
    return LogLine(text=text, **fields | changes)


QUEUED = reason("queued", "queued for placement")
NO_CAPACITY = reason("no_capacity", "0 of 1 GPU free on gpu1", "see gpulayer job explain")
NEVER_FITS = reason("never_fits", "no node has 4 GPUs", "ask for fewer GPUs")
PULLING = reason("pulling", "pulling app:1 on gpu1: 120MiB so far")
FETCHING = reason("fetching", "fetching Qwen3 to gpu1: 4GiB of 16GiB")
LOADING = reason("not_listening", "nothing listens on 10.0.0.1:20000 yet", "listen on $PORT")
EXIT_1 = reason("exit_nonzero", "exit code 1 after 4 s", "read its log")
ROLLOUT = {"is_paused": False, "since_utc": NOW, "max_unavailable": 1, "min_healthy_seconds": 0.0, "back_to": 1}
