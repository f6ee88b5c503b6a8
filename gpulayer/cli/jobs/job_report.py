"""Print the status of a job and its replicas as text.

`print_status` is the output of `gpulayer job status`: lines about the whole job, and then a block for each replica.
`found` is the daemon's response (wire/api/jobs.py).

An *array* is a batch job with one *task* for each index, and its `replicas` has only some of them. An *attempt* is a
replica's stay on one node, and a *run* is one execution of its command there. An *outlook* predicts when a waiting job
starts. A *wake* is the start of an idle service for a request. A replica's `result` is the JSON that it has reported,
whereas the job's `results` are its files.
"""

import json
import math
import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from gpulayer.cli.commands.job_keep import results_lines, unprotected_line
from gpulayer.cli.jobs.arrays import progress_text
from gpulayer.cli.jobs.job_warnings import warning_lines
from gpulayer.cli.jobs.left_files import left_files_lines
from gpulayer.cli.jobs.set_aside import set_aside_lines
from gpulayer.cli.render import ago, exit_text, job_state, pairs, print_line, reason_code, reason_text, utc
from gpulayer.cli.scheduling.outlook import job_names, outlook_lines
from gpulayer.cli.weights.weight_sources import source_lines, used_model_lines
from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.client.run.earlier_code import snapshot_in
from gpulayer.model.units import counted, format_bytes, format_duration
lazy from gpulayer.model.jobs.run.snapshot_paths import workdir_of_task
lazy from gpulayer.wire.api.jobs import (
    AutoscalingJson,
    CheckResult,
    JobCode,
    JobGateway,
    JobStatusJson,
    ReasonJson,
    ReplicaJson,
    TaskIndicesJson,
    TasksJson,
    UseJson,
    WakeJson,
)
lazy from gpulayer.wire.api.outlook import OutlookJson

_RANGES_SHOWN_MAX = 40
_TASKS_SHOWN_MAX = 8
_ATTEMPTS_SHOWN_MAX = 3
_TASK_STATES: Final = ("succeeded", "failed", "cancelled", "running", "waiting")
_SCALING_LIMIT_TEXTS = {
    "max_replicas": "the service is at --max-replicas",
    "no_capacity": "it needs another replica, and no node has room for one",
    "failing": "no replica is added until one of the failing replicas is ready",
}
_RESULTS_SHOWN = 8


def print_status(found: JobStatusJson, count: int, addresses: Sequence[str] = (), task: int | None = None) -> None:
    """Print the status of a job that has `count` replicas. `task` is the one that the user has named."""
    print_line(_job_heading(found, count))
    _print_submission(found, task)
    _print_work_done(found)
    _print_serving(found, addresses)
    _print_scheduling(found)
    if (tasks := found["tasks"]) and (indices := found["task_indices"]):
        _print_array(found, tasks, indices)
    else:
        _print_replicas(found, count)


def _job_heading(found: JobStatusJson, count: int) -> str:
    shows_ready = found["state"] not in ENDED_STATES and not found["tasks"]
    return pairs(
        job=found["name"],
        id=found["id"],
        kind=found["kind"],
        state=job_state(found),
        ready=f"{found['ready']}/{count}" if shows_ready else None,
        revision=found["revision"],
        restarts=found["restarts"],
        number=found["number"],
    )


def _print_submission(found: JobStatusJson, task: int | None) -> None:
    if image := found["image"]:
        digest = f" ({image['digest'].rpartition('@')[2][:19]})" if image["digest"] else ""
        print_line(f"image: {image['reference'] + digest}")
    code = origin["code"] if (origin := found["origin"]) else None
    if code:
        print_line(f"code: {_code_text(code)}")
    elif git := found["git"]:
        dirty = " (dirty)" if git["dirty"] else ""
        print_line(f"git: {git['commit'][:12]}{dirty}")
    if workdir := found["workdir"]:
        print_line(f"directory: {_directory_text(workdir, code, task)}")
    if code and code["left_out"]:
        print_line(f"left out of its snapshot: {_left_out_text(code)}")
    if found["command"]:
        print_line(f"command: {shlex.join(found['command'])}")
    if code and code["program"]:
        print_line(f"program: {code['program']}")
    ended_text = f", ended {ago(found['ended_at_utc'])} ago" if found["ended_at_utc"] else ""
    by = f" by {found['owner']}" if found.get("owner") else ""
    if agent := found["agent"]:
        by += f", through the agent's token {agent}"
    print_line(f"submitted: {utc(found['submitted_at_utc'])} ({ago(found['submitted_at_utc'])} ago{ended_text}){by}")


def _code_text(code: JobCode) -> str:
    digest = (code["changes"] or "")[:12]
    if code["basis"] == "unknown":
        text = "unknown"
    elif code["basis"] == "files":
        text = f"not in Git; the files of its command have the digest {digest}" if digest else "not in Git"
    else:
        text = f"commit {code['commit'][:12]}" if code["commit"] else "no commit yet"
        text += f", with uncommitted changes {digest}" if digest else ""
    kind = "a private snapshot" if code["private"] else "a snapshot"
    return f"{kind}; {text}" if code["snapshot"] else text


def _directory_text(workdir: str, code: JobCode | None, task: int | None) -> str:
    if code is None or not code["task_directories"]:
        return workdir
    if task is not None:
        return f"{workdir_of_task(workdir, code['snapshot'], task)} for task {task}"
    return f"{workdir_of_task(workdir, code['snapshot'], 0)} for task 0, and so on"


def _left_out_text(code: JobCode) -> str:
    more = code["left_out_count"] - len(code["left_out"])
    return ", ".join(code["left_out"]) + (f" and {more} more" if more > 0 else "")


def _print_reported(found: JobStatusJson) -> None:
    has_several = bool(found["tasks"]) or len(found["replicas"]) > 1
    reporting = [each for each in found["replicas"] if each["result"] is not None]
    for replica in reporting[:_RESULTS_SHOWN]:
        whose = f" of {found['name']}.{replica['index']}" if has_several else ""
        so_far = "" if replica["state"] == "ended" else " so far"
        remark = f" ({replica['result_note']})" if replica["result_note"] else ""
        print_line(f"result{whose}{so_far}: {json.dumps(replica['result'], ensure_ascii=False)}{remark}")
    if hours := round(found["gpu_hours"] or 0.0, 2):
        print_line(f"GPU-hours: {hours:.2f}")


def _print_work_done(found: JobStatusJson) -> None:
    _print_reported(found)
    if results := found["results"]:
        has_ended_a_run = bool(found["ended_at_utc"]) and _has_started(found)
        for line in results_lines(results, found["name"], found["id"], has_ended=has_ended_a_run):
            print_line(line)
        if results["kept"] and found["workdir"] and not found["image"] and snapshot_in(found) is None:
            print_line(unprotected_line(found["workdir"]))
    if use := found["use"]:
        print_line(f"used: {', '.join(_use_texts(use))}")
    listed = {(each["replica"], each["attempt"]) for each in found["left_files"]}
    for each in found["interruptions"]:
        print_line(f"interrupted {ago(each['at_utc'])} ago: {each['text']}")
        if (each["replica"], each["attempt"]) not in listed:
            command = f"gpulayer job cp {found['id']}.{each['replica']}:. DIR --attempt {each['attempt']}"
            print_line(f"  its files: {command}")
    for line in (*_other_attempts_lines(found), *left_files_lines(found)):
        print_line(line)
    for line in (*warning_lines(found), *set_aside_lines(found)):
        print_line(line)


def _has_started(found: JobStatusJson) -> bool:
    # An array lists only some of its tasks, and a service at zero none of its replicas.
    lists_all = found["kind"] == "batch" and not found["tasks"]
    return not lists_all or any(replica["attempts"] for replica in found["replicas"])


def _other_attempts_lines(found: JobStatusJson) -> Iterable[str]:
    """Say how to fetch what a batch job's other attempts have written, such as one that failed and was retried."""
    if found["kind"] != "batch" or found["workdir"]:
        return
    named = {(each["replica"], each["attempt"]) for each in found["interruptions"]}
    others = [
        (replica["index"], attempt)
        for replica in found["replicas"]
        if replica["node"] or replica["state"] == "waiting"  # an array forgets the attempts of its older tasks
        for attempt in range(replica["attempts"], 0, -1)
        if attempt != replica["attempt"] and (replica["index"], attempt) not in named
    ]
    for index, attempt in others[:_ATTEMPTS_SHOWN_MAX]:
        command = f"gpulayer job cp {found['id']}.{index}:. DIR --attempt {attempt}"
        yield f"files of {found['name']}.{index}, attempt {attempt}: {command}"
    if len(others) > _ATTEMPTS_SHOWN_MAX:
        yield f"  the same command fetches those of {counted(len(others) - _ATTEMPTS_SHOWN_MAX, 'more attempt')}"


def _print_serving(found: JobStatusJson, addresses: Sequence[str]) -> None:
    if gateway := found["gateway"]:
        print_line(f"gateway: {_gateway_text(gateway)}")
    for line in (*addresses, *source_lines(found)):
        print_line(line)
    for build in found["engine_builds"]:
        print_line(f"started with: {build}")
    if (pending := found["pending_weights"]) and reason_text(pending) != reason_text(found["reason"]):
        print_line(f"next revision: {reason_text(pending)}")
    if missing := found["missing_update"]:
        print_line(f"update missing: it has its old weights, because {missing['reason']['text']}")
        print_line(f"  hint: {missing['reason']['hint']}")
    elif dropped := found["dropped_update"]:
        print_line(f"update dropped: {reason_text(dropped)}")
    if back := found["rolled_back"]:
        print_line(f"rolled back: revision {back['revision']} failed: {reason_text(back['reason'])}")
    if probation := found["probation"]:
        print_line(f"probation: {probation['text']}")
    if scaling := found["autoscaling"]:
        _print_autoscaling(scaling)


def _used_service_lines(status: JobStatusJson) -> Iterator[str]:
    for used in status.get("used_services", ()):
        yield f"uses: {used['name']} ({', '.join(f'${name}' for name in used['variables'])})"
        if problem := used["problem"]:
            yield f"warning: {problem['text']}"
            yield f"hint: {problem['hint']}"
    if users := status.get("used_by"):
        yield f"used by: {job_names(users)}"


def _print_scheduling(found: JobStatusJson) -> None:
    for line in (*used_model_lines(found), *_used_service_lines(found)):
        print_line(line)
    if users := found["kept_for"]:
        print_line(f"kept loaded for: {job_names(users)}")
    print_outlook(found["outlook"], found["state"])
    if waiting := found["reserved_for"]:
        print_line(f"its GPUs are reserved next for: {job_names(waiting)}")


def _print_replicas(found: JobStatusJson, count: int) -> None:
    job_reason = None
    if count != 1 or not is_same_reason(found["reason"], found["replicas"][0]["reason"]):
        job_reason = found["reason"]
        print_reason(job_reason, "")
    for alike in _grouped(found["replicas"]):
        _print_replica(alike[0], job_reason, last=alike[-1]["index"])


def _use_texts(use: UseJson) -> Iterable[str]:
    if use["gpu_percent"] is not None:
        yield f"{use['gpu_percent']}% of its GPUs on average"
    if use["gpu_memory_peak_mib"]:
        yield f"up to {format_bytes(use['gpu_memory_peak_mib'] * 2**20)} on one GPU"
    if use["memory_peak_mib"]:
        yield f"up to {format_bytes(use['memory_peak_mib'] * 2**20)} of memory in one process"


def print_outlook(outlook: OutlookJson | None, state: str) -> None:
    if outlook is None or outlook["start"] == "now":
        return
    is_at_zero = state == "idle"
    if is_at_zero:
        print_line("if a request came now:")
    for line in outlook_lines(outlook):
        print_line(f"  {line}" if is_at_zero else line)


def _print_array(found: JobStatusJson, tasks: TasksJson, indices: TaskIndicesJson) -> None:
    has_ended = found["state"] in ENDED_STATES
    limits = pairs(parallelism=None if has_ended else tasks["parallelism"], retries_used=tasks["retries"] or None)
    print_line(f"tasks: {progress_text(tasks)}{limits and f' ({limits})'}")
    for state in _TASK_STATES:
        if indices[state]:
            listed = indices[state].split(",")
            more = f",… ({tasks[state]} in all; see --json)" if len(listed) > _RANGES_SHOWN_MAX else ""
            label = "not started" if state == "waiting" and has_ended else state
            print_line(f"  {label}: {','.join(listed[:_RANGES_SHOWN_MAX])}{more}")
    print_reason(found["reason"], "")
    ended = [task for task in found["replicas"] if task["state"] == "ended"]
    others = [task for task in found["replicas"] if task["state"] != "ended"]
    for task in (*ended[:_TASKS_SHOWN_MAX], *others[:_TASKS_SHOWN_MAX]):
        _print_replica(task, found["reason"], last=task["index"])
    if max(len(ended), len(others)) > _TASKS_SHOWN_MAX:
        print_line(f"see any other task with: gpulayer job status {found['name']}.N")


def _print_autoscaling(scaling: AutoscalingJson) -> None:
    print_line(
        f"autoscaling: {scaling['min_replicas']} to {scaling['max_replicas']} replicas, "
        f"target concurrency {scaling['target_concurrency']}, "
        f"scale down after {format_duration(round(scaling['scale_down_after_seconds']))}"
    )
    if load := scaling["load"]:
        needs = f"needs {counted(load['needed_replicas'], 'replica')}"
        if problem := load["backlog_problem"]:
            print_line(f"  warning: the replica count stays, because the backlog is unknown: {problem}")
        elif (tasks := load["backlog"]) is not None:
            print_line(f"  backlog: {counted(tasks, 'task')}; {needs}")
        else:
            rate = f"{load['requests_per_second']:.3g} requests/s"
            print_line(f"  load: {load['in_flight']} in flight ({load['held']} held), {rate}; {needs}")
        if load["limited_by"]:
            print_line(f"  limited: {_SCALING_LIMIT_TEXTS.get(load['limited_by'], load['limited_by'])}")
    start = scaling["start_seconds"]
    throughput = scaling["throughput"]
    start_text = "unknown" if start is None else format_duration(round(start, 1))
    throughput_text = "unknown" if throughput is None else f"{throughput:.3g} requests/s per replica"
    print_line(f"  measured: start time {start_text}, throughput {throughput_text}")
    if wake := scaling["last_wake"]:
        print_line(f"  last wake{' (prepared)' if wake['was_prepared'] else ''}: {_wake_text(wake)}")
    if nodes := scaling["prepared_on"]:
        print_line(f"  next wake: prepared on {', '.join(nodes)}")
    if scaling["spare_replicas"]:
        print_line(
            f"  warm: {counted(scaling['spare_replicas'], 'unneeded replica')}, until another job needs the room"
        )
    if wait := scaling.get("expected_wait_seconds"):
        print_line(f"  expected wait for a request: up to {format_duration(math.ceil(wait))}")
    elif wait is None and "expected_wait_seconds" in scaling:
        print_line("  expected wait for a request: unknown")
    if last := scaling["last_decision"]:
        print_line(f"  last decision: {last['was']} to {last['replicas']}, {ago(last['at_utc'])} ago: {last['text']}")


def _wake_text(wake: WakeJson) -> str:
    phases = {
        "in the queue": wake["queue_seconds"],
        "for other jobs to stop": wake["stop_seconds"],
        "to prepare": wake["prepare_seconds"],
        "for the command to be ready": wake["command_seconds"],
    }

    def length(seconds: float) -> str:
        return f"{seconds:.2f}s" if seconds < 1 else format_duration(seconds)

    parts = (f"{length(seconds)} {what}" for what, seconds in phases.items() if round(seconds, 2))
    return f"{length(wake['seconds'])}, {ago(wake['ready_at_utc'])} ago: {', '.join(parts)}"


def _gateway_text(gateway: JobGateway) -> str:
    return pairs(
        balance=gateway["balance"],
        public="yes" if gateway["public"] else None,
        private="yes" if gateway["private"] else None,
        shared="yes" if gateway.get("shared") else None,
        keep_prefix="yes" if gateway["keep_prefix"] else None,
        hold_timeout=format_duration(gateway["hold_timeout_seconds"]),
        drain_timeout=format_duration(gateway["drain_timeout_seconds"]),
    )


def is_same_reason(reason: ReasonJson | None, of_replica: ReasonJson | None) -> bool:
    """Return whether a job's reason only repeats that of its replica."""
    return reason_code(reason) == reason_code(of_replica)


def _grouped(replicas: Iterable[ReplicaJson]) -> list[list[ReplicaJson]]:
    """Group neighbouring replicas that were never placed and have the same status."""
    groups: list[list[ReplicaJson]] = []
    for replica in replicas:
        before = groups[-1][-1] if groups else None
        is_alike = before is not None and replica == {**before, "index": replica["index"]}
        if is_alike and not replica["attempt"]:
            groups[-1].append(replica)
        else:
            groups.append([replica])
    return groups


def _print_replica(replica: ReplicaJson, job_reason: ReasonJson | None, *, last: int) -> None:
    """Print a replica, or a group up to index `last`. The hint of `job_reason` is not repeated."""
    print_line(_replica_heading(replica, last))
    print_reason(replica["reason"], "  ", job_reason)
    if replica["next"]:
        print_line(f"  next: {replica['next']}")
    for old in replica["draining"]:
        print_line(f"  attempt {old['attempt']} on {old['node']}: {reason_text(old['reason'])}")
    if (check := replica["check"]) and check["last"]:
        print_line(f"  check: {_check_text(check['last'], check['failures'])}")
    if saved := replica["checkpoint"]:
        at_utc = saved["copied_at_utc"]
        copy = f"copied to {saved['copy_node']} {ago(at_utc)} ago" if at_utc else "no copy"
        print_line(f"  checkpoint: on {saved['node']}, {copy}")
    if replica["last_exit"]:
        print_line(f"  last exit: {exit_text(replica['last_exit'])}")
    if warning := replica["warning"]:
        print_line(f"  warning: {reason_text(warning)}")
        is_repeated = warning in (replica["reason"], job_reason)
        if warning["hint"] and not is_repeated:
            print_line(f"  hint: {warning['hint']}")
    if replica["last_lines"]:
        print_line("  last output:")
        for line in replica["last_lines"]:
            print_line(f"    {line}")


def _replica_heading(replica: ReplicaJson, last: int) -> str:
    devices = ",".join(
        device["uuid"] if device["share"] == 1 else f"{device['uuid']}:{device['share']:g}"
        for device in replica["devices"]
    )
    return pairs(
        task=replica["index"] if last == replica["index"] else f"{replica['index']}-{last}",
        rank=replica["rank"],
        state=replica["state"],
        node=replica["node"],
        endpoint=None if replica.get("closed") else replica["endpoint"],
        verified="no" if replica["endpoint_verified"] is False else None,
        restarts=replica["restarts"],
        retries=replica["retries"] or None,
        preemptions=replica["preemptions"] or None,
        attempt=replica["attempt"] or None,
        run=replica["run"] or None,
        pid=replica["pid"],
        devices=devices or None,
        sandbox=replica["sandbox_state"],
        up=ago(replica["started_at_utc"]) if replica["pid"] and replica["started_at_utc"] else None,
    )


def _check_text(last: CheckResult, failures: int) -> str:
    """`passed 2s ago: HTTP 200 in 3 ms: {"status":"ok"}`."""
    text = f"{'passed' if last['passed'] else 'failed'} {ago(last['at_utc'] + last['latency_seconds'])} ago"
    if failures:
        text += f" ({failures} in a row)"
    text += f": {last['summary']}"
    if last["status"] is not None:
        text += f" in {last['latency_seconds'] * 1000:.0f} ms"
    return f"{text}: {last['output']}" if last["output"] else text


def print_reason(reason: ReasonJson | None, indent: str, job_reason: ReasonJson | None = None) -> None:
    if reason:
        print_line(f"{indent}reason: {reason_text(reason)}")
        if reason["hint"] and not (job_reason and job_reason["hint"] == reason["hint"]):
            print_line(f"{indent}hint: {reason['hint']}")
