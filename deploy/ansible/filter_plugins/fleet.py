"""The playbook's rules, as Ansible filters: what to do on each host, what to refuse, and when a node is healthy.

A *survey* is the output of files/survey.py, and its *view* is the cluster as that host's daemon sees it. A *wish* is
what the inventory asks for one host. Only `describe_file` does I/O. docs/operate/fleet.md states the rules for
operators. The control host may have Python 3.9.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

Json = Mapping[str, Any]

HEADING = "# Written by gpulayer's Ansible playbook, which undoes changes to this file."
# The only earlier release that works beside the one that this playbook comes with.
PREVIOUS_RELEASE = "0.10.0"
PREVIOUS_LEVEL = 9
DATA_DIR = "/var/lib/gpulayer"
DEFAULT_RUN_AS = "gpulayer-jobs"
# By the ELF header's e_machine.
MACHINES = {62: "x86_64", 183: "aarch64"}
# What `gpulayer systemd` writes into a unit again, if it is given them.
KEPT_OPTIONS = {"--data-dir", "--config"}
KEPT_VARIABLES = {"GPULAYER_UNPACK_DIR"}
# A restart neither causes nor cures this condition.
HARMLESS_CONDITIONS = {"disk_low"}
# A follower of a busy leader is always a few entries behind.
LAG_ENTRIES_MAX = 64
SILENCE_SECONDS_MAX = 3


# --- what the inventory asks for --------------------------------------------------------------------------------------


def describe_file(path: str) -> Json:
    """Return the executable's checksum, version and architecture, or a `problem`."""
    if not path:
        return {"problem": "gpulayer_file is not set; set it to the path of the executable"}
    file = Path(os.path.abspath(os.path.expanduser(path)))
    sums = file.with_name("SHA256SUMS")
    try:
        content = file.read_bytes()
        listed = sums.read_text().split() if sums.exists() else None
    except OSError as error:
        return {"problem": f"cannot read {error.filename}: {error.strerror}"}
    digest = hashlib.sha256(content).hexdigest()
    if listed is not None and digest not in listed:
        return {"problem": f"the checksum of {file} is not in {sums}; download both again"}
    # The name of the directory into which the executable unpacks itself. The file may not run on this machine.
    name = re.search(rb"gpulayer-(\d+\.\d+[\w.]*)-[0-9a-f]{16}", content)
    if not content.startswith(b"\x7fELF") or name is None:
        return {"problem": f"{file} is not gpulayer's executable; build it with executable/build"}
    machine = MACHINES.get(int.from_bytes(content[18:20], "little"), "another architecture")
    return {"problem": "", "path": str(file), "sha256": digest, "version": name[1].decode(), "machine": machine}


def run_as(settings: Json) -> str:
    """Return the account of jobs, or an empty string for root."""
    return str(settings.get("supervision", {}).get("run_as", DEFAULT_RUN_AS) or "")


def config_text(settings: Json, join: Sequence[str], config_path: str) -> str:
    """Return the configuration file, with the keys that `gpulayer systemd` saves, so that it changes nothing."""
    values: dict[str, Any] = {"bind": "0.0.0.0"}
    if join:
        values |= {"join": join, "join_token_file": str(Path(config_path).with_name("join-token"))}
    values |= settings
    supervision = {key: value for key, value in settings.get("supervision", {}).items() if key != "run_as"}
    values["supervision"] = supervision | ({"run_as": run_as(settings)} if run_as(settings) else {})
    tables = {name: value for name, value in values.items() if isinstance(value, Mapping)}
    lines = [HEADING, *_pairs({key: value for key, value in values.items() if key not in tables})]
    for name in sorted(tables):
        lines += ["", f"[{_key(name)}]", *_pairs(tables[name])]
    return "\n".join(lines) + "\n"


def _pairs(table: Json) -> list[str]:
    """Sort the keys, so that reordering the inventory restarts nothing. A null unsets a key of the group."""
    return sorted(f"{_key(key)} = {_value(value)}" for key, value in table.items() if value is not None)


def _key(key: object) -> str:
    return str(key) if re.fullmatch(r"[A-Za-z0-9_-]+", str(key)) else _value(str(key))


def _value(value: object) -> str:
    if isinstance(value, Mapping):
        return "{" + ", ".join(_pairs(value)) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_value, value)) + "]"
    return json.dumps(value, ensure_ascii=False, default=str)


# --- health -----------------------------------------------------------------------------------------------------------


def node_problem(view: Json | None, node_id: str) -> str:
    """Return why a node is not a healthy member in this view, or an empty string."""
    if view is None:
        return "the daemon does not respond"
    if not view["leader"]:
        return "the daemon reaches no leader"
    node = _with_id(view["nodes"], node_id)
    if node is None:
        return "the node is not in the cluster"
    if node["state"] != "alive" or "lost" in node["marks"]:
        return f"{node['name']} is {'lost' if node['state'] == 'alive' else node['state']}"
    if conditions := sorted(set(node["conditions"]) - HARMLESS_CONDITIONS):
        return f"{node['name']} is {', '.join(conditions)}"
    member = _with_id(view["members"], node_id)
    if member is None or member["part"] == "leader":
        return ""
    silence = member["answered_seconds_ago"]
    if member["state"] != "alive" or silence is None or silence > SILENCE_SECONDS_MAX:
        return f"{node['name']} does not answer the leader"
    if member["lag"] is None or member["lag"] > LAG_ENTRIES_MAX:
        return f"{node['name']} has not caught up with the leader's log"
    return ""


def return_problem(survey: Json, before: Json, version: str) -> str:
    """Return why a host is not back after its daemon was started, or an empty string."""
    if problem := node_problem(survey["view"], survey["node_id"]):
        return problem
    node = _own_node(survey)
    if node["gpulayer_version"] != version:
        return f"{node['name']} reports version {node['gpulayer_version']} instead of {version}"
    if _has_gateway(_own_node(before)) and not _has_gateway(node):
        return f"the gateway of {node['name']} does not listen"
    return ""


def restart_problem(survey: Json, restarted: Sequence[str]) -> str:
    """Return why this host must not restart now. `restarted` has the ids of the nodes that this run has restarted."""
    view = survey["view"]
    if view is None or not view["leader"]:
        return node_problem(view, survey["node_id"])
    for node_id in restarted:
        if problem := node_problem(view, node_id):
            return f"after its restart, {problem}"
    return _quorum_problem(view, survey["node_id"], returning=())


def leads(survey: Json) -> bool:
    member = _with_id(survey["view"]["members"], survey["node_id"])
    return member is not None and member["part"] == "leader"


def _quorum_problem(view: Json, node_id: str, returning: Sequence[str]) -> str:
    voters = [member["id"] for member in view["members"] if member["part"] != "standby"]
    # A cluster of one or two nodes has a single voter, whose restart no waiting can make safer.
    if node_id not in voters or len(voters) == 1:
        return ""
    others = [voter for voter in voters if voter != node_id]
    problems = [problem for voter in others if voter not in returning and (problem := node_problem(view, voter))]
    if len(others) - len(problems) > len(voters) // 2:
        return ""
    cause = "; ".join(problems) or f"there are only {len(voters)} voters"
    return f"a restart would cost the quorum ({cause}); bring that node back, or remove it with gpulayer node remove"


def _with_id(items: Sequence[Json], node_id: str) -> Json | None:
    return next((item for item in items if item["id"] == node_id), None)


def _own_node(survey: Json) -> Json:
    nodes = survey["view"]["nodes"] if survey["view"] else ()
    return _with_id(nodes, survey["node_id"]) or {}


def _has_gateway(node: Json) -> bool:
    return bool((node.get("gateway") or {}).get("url"))


# --- the plan ---------------------------------------------------------------------------------------------------------


def surveys_in(results: Sequence[Sequence[Any]]) -> Json:
    """Return the surveys by host, from pairs of a host and its task's result. A host that failed has none."""
    return {host: json.loads(result["stdout"]) for host, result in results if result.get("rc") == 0}


def _led_host(surveys: Json) -> str:
    """Return a host whose daemon reaches the leader, preferably the leader's own, or an empty string."""
    led = [host for host, survey in surveys.items() if survey["view"] and survey["view"]["leader"]]
    return next((host for host in led if leads(surveys[host])), led[0] if led else "")


def plan(surveys: Json, wishes: Json, inventory: Sequence[str]) -> Json:
    """Return a step for each host that has a survey and a wish, and the reasons to do nothing at all.

    | action  | the host                                                            |
    | found   | creates the cluster                                                 |
    | join    | joins it                                                            |
    | repair  | is a member that is down, so restarting it first costs nothing      |
    | restart | is a working member with a change, and waits for its turn           |
    | none    | is as the inventory says                                            |
    """
    wishes = {host: wish for host, wish in wishes.items() if host in surveys}
    refusals = [f"{host}: {text}" for host, wish in wishes.items() if (text := _host_refusal(surveys[host], wish))]
    refusals += _split_refusals(surveys)
    if refusals:
        return {"refusals": refusals}
    via = _led_host(surveys)
    view = surveys[via]["view"] if via else None
    steps = {host: _step(surveys[host], wish, view) for host, wish in wishes.items()}
    if not any(survey["cluster_id"] for survey in surveys.values()):
        if unknown := [host for host in inventory if host not in steps]:
            text = f"no host that was asked is in a cluster, but {', '.join(unknown)} may be"
            return {"refusals": [f"{text}; a cluster is created only by a run that includes and reaches every host"]}
        via = _founder(surveys)
        steps[via] |= {"action": "found", "why": "creates the cluster"}
        contact = _contact(via, surveys[via]) | {"data_dir": _wished_data_dir(surveys[via], wishes[via])}
        return {"refusals": [], "steps": steps, "contact": contact, "needs_backup": False}

    repaired = [host for host, step in steps.items() if step["action"] == "repair"]
    for host, step in steps.items():
        survey, file = surveys[host], wishes[host]["file"]
        if view is None:
            text = _leaderless_refusal(survey, step, will_repair=bool(repaired))
        else:
            text = _version_refusal(view, file) if step["action"] != "none" else ""
            if not text and step["action"] == "restart":
                text = _quorum_problem(view, survey["node_id"], [surveys[each]["node_id"] for each in repaired])
        if text:
            refusals.append(f"{host}: {text}")
    upgrades = any(step["replaces_file"] and step["action"] != "join" for step in steps.values())
    via = via or (repaired or list(surveys))[0]
    return {
        "refusals": refusals,
        "steps": steps,
        "contact": _contact(via, surveys[via]),
        "needs_backup": upgrades and view is not None,
    }


def _contact(host: str, survey: Json) -> dict[str, Any]:
    return {"host": host, "program": survey["program"], "data_dir": survey["data_dir"]}


def _wished_data_dir(survey: Json, wish: Json) -> str:
    is_in_unit = "--data-dir" in survey["arguments"]
    return str(survey["data_dir"] if is_in_unit else wish["settings"].get("data_dir", DATA_DIR))


def _step(survey: Json, wish: Json, view: Json | None) -> dict[str, Any]:
    file, writes_config = wish["file"], _writes_config(survey, wish)
    replaces_file = survey["sha256"] != file["sha256"]
    text = config_text(wish["settings"], survey["join"], survey["config_path"])
    running = _own_node(survey).get("gpulayer_version")
    reasons = {
        f"installs {file['version']} ({file['sha256'][:12]})": replaces_file,
        "changes the configuration": writes_config and _sha256(text) != survey["config_sha256"],
        "finishes an earlier run": survey["is_unfinished"],
        "starts the daemon": survey["view"] is None,
        "replaces a daemon of another version": not replaces_file and running not in (None, file["version"]),
        "installs the unit": not (survey["runs_executable"] and survey["is_enabled"]),
    }
    why = ", ".join(reason for reason, applies in reasons.items() if applies)
    # A daemon that missed one request, or a healthy one whose run was interrupted, still counts for the quorum.
    is_suspect = survey["view"] is None or survey["is_unfinished"]
    if not survey["cluster_id"]:
        action, why = "join", "joins the cluster"
    elif is_suspect and node_problem(view, survey["node_id"]):
        action = "repair"
    else:
        action = "restart" if why else "none"
    account = run_as(wish["settings"]) if writes_config else ""
    return {
        "action": action,
        "why": why or "nothing to do",
        "replaces_file": replaces_file,
        "writes_config": writes_config,
        "options": [*survey["arguments"], *(["--run-as", account] if account else [])],
    }


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _writes_config(survey: Json, wish: Json) -> bool:
    """Return whether the playbook owns the configuration. That of a host that was set up by hand is kept."""
    is_new_host = not survey["config_sha256"] and not survey["cluster_id"]
    return bool(is_new_host or survey["config_heading"] == HEADING or wish["replaces_config"])


def _founder(surveys: Json) -> str:
    """Prefer a host that an interrupted run has started as the founder, because it may create a cluster any moment."""
    starting = [host for host, each in surveys.items() if each["unit_state"] == "activating" and not each["join"]]
    return (starting or list(surveys))[0]


def _host_refusal(survey: Json, wish: Json) -> str:
    file, settings = wish["file"], wish["settings"]
    if file["problem"]:
        return str(file["problem"])
    if file["machine"] != survey["machine"]:
        return f"{file['path']} is for {file['machine']}, but the host is {survey['machine']}; set its gpulayer_file"
    if survey["view"] and survey["unit_state"] in ("inactive", "failed"):
        return "a daemon runs outside the unit gpulayer.service; stop it, and run gpulayer systemd --now there"
    options = {word.partition("=")[0] for word in survey["arguments"] if word.startswith("--")}
    if lost := sorted((options - KEPT_OPTIONS) | (set(survey["environment"]) - KEPT_VARIABLES)):
        return f"a new unit would lose {', '.join(lost)}; move that into the configuration file or a drop-in"
    if not _writes_config(survey, wish):
        if settings or not survey["cluster_id"]:
            text = f"{survey['config_path']} was not written by this playbook"
            return f"{text}; copy its settings into the inventory, and pass -e gpulayer_replace_config=true once"
        return ""
    data_dir = _wished_data_dir(survey, wish)
    if survey["cluster_id"] and os.path.normpath(data_dir) != os.path.normpath(survey["data_dir"]):
        return f"with data_dir {data_dir} the host would become a new node; set data_dir to {survey['data_dir']}"
    return ""


def _split_refusals(surveys: Json) -> list[str]:
    clusters: dict[str, list[str]] = {}
    for host, survey in surveys.items():
        if survey["cluster_id"]:
            clusters.setdefault(survey["cluster_id"], []).append(host)
    if len(clusters) <= 1:
        return []
    groups = "; ".join(f"{cluster} has {', '.join(hosts)}" for cluster, hosts in clusters.items())
    return [f"the hosts are in different clusters ({groups}); give each cluster its own inventory"]


def _leaderless_refusal(survey: Json, step: Json, *, will_repair: bool) -> str:
    # An unfinished upgrade has taken its backup already.
    if step["replaces_file"] and step["action"] != "join" and not survey["is_unfinished"]:
        return "the cluster has no leader, so it cannot be backed up; start the daemons before you upgrade"
    if step["action"] != "none" and not will_repair:
        return "the cluster has no leader; see gpulayer cluster status"
    return ""


def _version_refusal(view: Json, file: Json) -> str:
    return _downgrade_refusal(view, file) or _skip_refusal(view, file)


def _downgrade_refusal(view: Json, file: Json) -> str:
    """Refuse a release that is older than that of every member, because the feature level has then risen."""
    versions = [node["gpulayer_version"] for node in view["nodes"] if node["state"] != "left"]
    if not all(version and _release(version) > _release(file["version"]) for version in versions):
        return ""
    return f"every member runs a newer release than {file['version']}; see 'Rolling back' in docs/operate/upgrading.md"


def _skip_refusal(view: Json, file: Json) -> str:
    """Refuse a release that does not work beside some member, because the hosts are upgraded one at a time."""
    previous = _release(PREVIOUS_RELEASE)
    if _release(file["version"]) <= previous:
        return ""
    behind = [
        f"{node['name']} runs {node['gpulayer_version']}"
        for node in view["nodes"]
        if node["state"] != "left" and node["gpulayer_version"] and _release(node["gpulayer_version"]) < previous
    ]
    if not behind:
        return _level_refusal(view, file)
    text = f"{file['version']} works only beside {PREVIOUS_RELEASE}, but {', '.join(behind)}"
    return f"{text}; first upgrade every node to {PREVIOUS_RELEASE}, with the playbook of that release"


def _level_refusal(view: Json, file: Json) -> str:
    """Refuse an upgrade that would pause the cluster. The version of a member that is down may be unknown."""
    releases = {_release(node["gpulayer_version"] or "") for node in view["nodes"] if node["state"] != "left"}
    if view["feature_level"] >= PREVIOUS_LEVEL or _release(PREVIOUS_RELEASE) not in releases:
        return ""
    text = f"the cluster is still at feature level {view['feature_level']}, so {file['version']} would pause it"
    return f"{text}; start the members that are down with {PREVIOUS_RELEASE}, or remove them with gpulayer node remove"


def _release(version: str) -> tuple[int, ...]:
    """Return the major and minor number. Patch releases share a feature level."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        functions = (describe_file, config_text, surveys_in, plan, leads, restart_problem, return_problem)
        return {f"gpulayer_{function.__name__}": function for function in functions}
