"""scontrol: requeue a job, show one, or expand a list of nodes."""

from __future__ import annotations

import os
import signal

from gpulayer.runners.slurm_job import daemon, hostlist
from gpulayer.runners.slurm_job.errors import CommandError, Unsupported
from gpulayer.runners.slurm_job.records import Record, Request, duration, load, moment, printable

ENV = os.environ
_WITHOUT_EFFECT = ("-d", "-dd", "--details", "-Q", "--quiet", "-v", "--verbose", "-a", "--all")
_ONE_LINE = ("-o", "--oneliner")
_SUPPORTED = "gpulayer supports only scontrol requeue, show job and show hostnames"


def scontrol(arguments: list[str], request: Request = daemon.request) -> int:
    words = [each for each in arguments if each not in _WITHOUT_EFFECT + _ONE_LINE]
    if words[:1] == ["show"]:
        words[1:2] = [part for each in words[1:2] for part in each.split("=", 1)]  # `show JobId=7`
    verb, entity = ([each.lower() for each in words] + ["", ""])[:2]
    if verb == "requeue":
        _requeue(request, [each for text in words[1:] for each in text.rpartition("=")[2].split(",")])
    elif verb == "show" and entity in ("hostname", "hostnames"):
        _show_hostnames(words[2] if words[2:] else ENV.get("SLURM_JOB_NODELIST"))
    elif verb == "show" and entity in ("job", "jobs", "jobid"):
        for lines in _descriptions(request, words[2:3]):
            is_one_line = set(_ONE_LINE) & set(arguments)
            print(" ".join(lines) if is_one_line else "\n   ".join(lines) + "\n")
    elif _is_harmless(verb, words[1:]):
        raise CommandError(_SUPPORTED)
    else:
        raise Unsupported(_SUPPORTED)
    return 0


def _show_hostnames(nodes: str | None) -> None:
    if not nodes:
        raise CommandError("host list is empty")
    print("\n".join(hostlist.expand(nodes)))


def _is_harmless(verb: str, operands: list[str]) -> bool:
    """What only shows or labels something does not change what the job computes, so the job goes on without it."""
    if verb == "update":
        keys = {each.partition("=")[0].lower() for each in operands}
        return keys <= {"job", "jobid", "name", "jobname", "comment"}
    return verb in ("", "show", "write", "ping", "listpids", "version", "--version", "--help")


def _requeue(request: Request, ids: list[str]) -> None:
    if not ids:
        raise CommandError("too few arguments for keyword: requeue")
    for text in ids:
        # Task 0 has the number of its whole array.
        if "GPULAYER_JOB_ID" in ENV and text in _own_ids():
            # The stop can arrive before the response. submitit would take this command's death for a failure.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            request("POST", f"/v1/jobs/{ENV['GPULAYER_JOB_ID']}/requeue", {})
            continue
        if "GPULAYER_JOB_SOCKET" in ENV:
            raise Unsupported(f"under gpulayer, a job can requeue only itself, and not {text[:80]}")
        records = load(request, [text])
        if not (running := [each for each in records if each.state == "RUNNING"]):
            problem = f"Job is {records[0].state}, and not running," if records else "Invalid job id specified"
            raise CommandError(f"{problem} for job {text}")
        for each in running:
            request("POST", f"{each.path}/requeue", {})


def _own_ids() -> tuple[str | None, ...]:
    return ENV.get("SLURM_JOB_ID"), f"{ENV.get('SLURM_ARRAY_JOB_ID')}_{ENV.get('SLURM_ARRAY_TASK_ID')}"


def _descriptions(request: Request, ids: list[str]) -> list[list[str]]:
    is_own = "GL_SLURM_COMMAND" in ENV and (not ids or ids[0] in _own_ids())
    if is_own and "GPULAYER_JOB_SOCKET" not in ENV:  # an older cluster
        nodes = [f"NodeList={ENV['SLURM_JOB_NODELIST']}", f"NumNodes={ENV['SLURM_JOB_NUM_NODES']}"]
        return [[f"JobId={ENV['SLURM_JOB_ID']} JobName={ENV['SLURM_JOB_NAME']}", "JobState=RUNNING", *nodes, *_paths()]]
    if is_own and ids and "SLURM_ARRAY_TASK_ID" in ENV:
        ids = [str(_own_ids()[1])]
    records = load(request, ids, is_live=not ids)
    if ids and not records:
        raise CommandError("Invalid job id specified")
    return [list(map(printable, _description(each))) for each in records]


def _description(record: Record) -> list[str]:
    job = record.job
    array = f" ArrayJobId={job['number']} ArrayTaskId={record.indices}" if record.tasks else ""
    is_own = "GL_SLURM_COMMAND" in ENV and str(record.number) == ENV.get("SLURM_JOB_ID")
    return [
        f"JobId={record.number}{array} JobName={job['title']}",
        f"UserId={job['owner']}",
        f"JobState={record.state} Reason={record.reason}",
        f"Requeue=1 Restarts={record.part['restarts']} BatchFlag=1 ExitCode={record.exit}",
        f"RunTime={duration(record.elapsed)} TimeLimit={duration(record.limit)}",
        f"SubmitTime={moment(job['submitted_at_utc'])}",
        f"StartTime={moment(record.start)} EndTime={moment(record.expected_end)}",
        f"Partition={job['partition'] or 'gpulayer'}",
        f"NodeList={record.nodes or '(null)'}",
        f"BatchHost={record.nodes.partition(',')[0] or '(null)'}",
        f"NumNodes={job['nodes']} NumCPUs={job['cpus']}",
        *(_paths() if is_own else ["Command=(null)", f"WorkDir={job['workdir'] or '(null)'}"]),
    ]


def _paths() -> list[str]:
    return [f"Command={ENV['GL_SLURM_COMMAND']}", f"WorkDir={ENV['SLURM_SUBMIT_DIR']}"]
