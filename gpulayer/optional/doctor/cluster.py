"""The findings of `gpulayer doctor` about the cluster, and about a daemon that is not running."""

from collections.abc import Iterator
from pathlib import Path

from gpulayer.model.nodes.finding import Finding
from gpulayer.model.reasons.services import OPEN_PORT
from gpulayer.runtime.storage.last_failure import last_failure
from gpulayer.runtime.storage.mounts import missing_disk
from gpulayer.wire.api.node_types import NodeJson
from gpulayer.wire.api.responses.access import PolicyJson
from gpulayer.wire.api.responses.cluster import StatusJson
from gpulayer.wire.api.responses.diagnosis import ConnectivityJson, Health


def why_not_running(data_dir: Path) -> Finding | None:
    """Return None if this directory has never had a daemon that should be running now."""
    if missing := missing_disk(data_dir):
        return Finding("daemon", "error", missing.text, missing.hint)
    if failure := last_failure(data_dir):
        return Finding("daemon", "error", f"it is not running, and last failed with: {failure.text}", failure.hint)
    if (data_dir / "cluster.json").exists():
        hint = "start it with systemctl start gpulayer, or with gpulayer up"
        return Finding("daemon", "error", f"the daemon of the node in {data_dir} is not running", hint)
    return None


def check_cluster(report: ConnectivityJson, status: StatusJson) -> Iterator[Finding]:
    """Yield the cluster's problems, and then what else each node reports about itself."""
    if report["leader"] and not report["outages"]:
        yield Finding("cluster", "ok", f"{report['leader']} is the leader")
    if report["lacks_backup"]:
        text = "this host has the only copy of the cluster's jobs, keys and settings, and knows of no whole backup"
        hint = "run gpulayer cluster backup backup.tar --whole, and keep the file on another host"
        yield Finding("backup", "warning", text, hint)
    listed = set()
    for problem in status["problems"]:
        listed.add(problem["text"])
        subject = "jobs" if problem["job"] else "cluster"
        if problem["code"] == OPEN_PORT.code:
            subject = "access"
        yield Finding(subject, problem["severity"], problem["text"], problem["hint"])
    asked: dict[str, Health] = {each["node"]: each for each in report["peers"]}
    asked[report["node"]] = report
    for node in sorted(status["nodes"], key=lambda each: not each["is_self"]):
        if node["state"] in ("alive", "suspect"):
            health = asked.get(node["name"], {"outages": [], "warnings": []})
            yield from (finding for finding in _check_node(node, health) if finding.text not in listed)


def check_access(policy: PolicyJson, *, has_accounts: bool) -> Iterator[Finding]:
    """Name the keys that are bound to no owner. Without accounts, every job controls its node anyway."""
    if has_accounts and policy.get("unbound_keys"):
        text = "some older keys would send their requests to any user who takes their service's name"
        yield Finding("access", "warning", text, "replace the keys that gpulayer token list names")


def _check_node(node: NodeJson, health: Health) -> Iterator[Finding]:
    name = node["name"]
    for outage in health["outages"]:
        yield Finding("cluster", "error", f"{name}: {outage['text']}", outage["hint"])
    of_gateway = node["gateway"]["problems"] if node["gateway"] else []
    for text in dict.fromkeys([*health["warnings"], *of_gateway]):
        if not any(outage["text"] in text for outage in health["outages"]):
            yield Finding("cluster", "warning", f"{name}: {text}")
