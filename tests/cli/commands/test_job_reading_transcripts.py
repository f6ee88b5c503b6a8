"""The requests and the output of job list, status, explain, endpoints, url, events, logs and wait."""

from gpulayer.model.errors import Unreachable
from tests.cli.commands.responses import (
    HOUR,
    NO_LEADER,
    NOW,
    WEB,
    listed,
    page,
    reason,
    status,
    two_replicas,
)
from tests.cli.commands.scripted_shell import InTurn, Stream

RUNNING = "a running batch job"
SUCCEEDED = "a batch job that has succeeded"
FAILED = "a batch job that has failed"
QUEUED = "a batch job on hold"


def named(name, title, **changes):
    return status(title, id=f"j-{name}", name=name, **changes)


def test_the_list_passes_on_its_filters(shell):
    shell.script = {"GET /jobs": page()}
    for options in ("", "--all --mine --stale", "--state ended --owner bob --since 1h 'lr-*'", "--since 1960-01-01"):
        shell.run(f"job list {options} --json")
    shell.run("job list --descending")
    shell.run("job list --csv --json")
    done = status(SUCCEEDED)
    kept = listed(done, "kept", results=done["results"] | {"kept": True})
    stateful = listed(done, "stateful", results=done["results"] | {"kept_until_utc": NOW + HOUR})
    shell.script = {"GET /jobs": page(kept, stateful, listed(done))}
    shell.run("job list --kept --json")
    shell.run("job list --kept", terminal=True)
    shell.assert_transcript()


def test_a_terminal_gets_one_screenful_of_jobs(shell):
    train = listed(status(RUNNING))
    shell.script = {"GET /jobs": page(train)}
    shell.run("job list --wide")
    shell.run_with_json("job list", terminal=True)
    shell.run(
        "job list",
        {"GET /jobs": page(train, listed(status(RUNNING), "eval"), next="more", remaining=1500)},
        terminal=True,
        env={"LINES": "5"},
    )
    shell.run(
        "job list",
        {"GET /jobs": page(train, listed(status(RUNNING), "eval"), next="more", remaining=1)},
        terminal=True,
        env={"LINES": "5000"},
    )
    shell.assert_transcript()


def test_the_status_can_be_narrowed_to_one_replica_or_task(shell):
    sweep = status("a running sweep")
    shell.script = {"GET /jobs/web": two_replicas(), "GET /jobs/train": sweep}
    shell.run_with_json("job status web.1")
    shell.run("job status web.2")
    shell.run("job status train.1 --json")
    shell.assert_transcript()


def test_an_explanation_names_the_choice_and_the_refusals(shell):
    def replica(index, **more):
        usual = {"index": index, "state": "waiting", "node": None, "devices": [], "reason": no_gpu, "why": []}
        return usual | {"choice": None, "then": None, "refusals": [], "history": []} | more

    def explains(*replicas, job_reason=None):
        return WEB | {"state": "degraded", "reason": job_reason, "outlook": None, "replicas": list(replicas)}

    no_gpu = reason("no_gpu", "no GPU is free", "wait, or stop a job")
    full = {"node": "gpu3", "code": "no_gpu", "text": "0 of 1 GPU free"}
    choice = {"text": "score 0.1", "next_best": [{"node": "gpu2", "price": 0.5}, {"node": "gpu4", "price": 1.0}]}
    placed = replica(0, state="ready", node="gpu1", devices=[{"uuid": "GPU-1"}, {"uuid": "GPU-2"}], reason=None)
    placed |= {
        "choice": choice,
        "why": ["it was first in the queue"],
        "history": [{"ago_seconds": 1.26, "text": "placed"}],
    }
    shell.script = {"GET /jobs/web/explain": explains(placed, replica(1, refusals=[full]), job_reason=no_gpu)}
    shell.run_with_json("job explain web")
    shell.run("job explain web.0 --then")
    only = placed | {"then": [full], "choice": choice | {"next_best": []}}
    shell.run("job explain web --then", {"GET /jobs/web/explain": explains(only, job_reason=no_gpu)})
    shell.run("job explain web.7", {"GET /jobs/web.7/explain": explains(replica(7), job_reason=no_gpu)})
    shell.assert_transcript()


def test_endpoints_are_listed_watched_and_awaited(shell):
    first = {"endpoint": "10.0.0.1:20000", "node": "gpu1", "verified": True, "age_seconds": 0.1}
    second = {"endpoint": "10.0.0.2:20000", "node": "gpu2", "verified": False, "age_seconds": 0.2}
    shell.run_with_json("job endpoints web", {"GET /jobs/web/endpoints": [first]})
    shell.run("job endpoints web", {"GET /jobs/web/endpoints": [first, second | {"age_seconds": 42.4}]})
    nodes = [{"name": "gpu1", "is_self": True}, {"name": "gpu2", "is_self": False}]
    closed = [each | {"closed": True} for each in (first, second)]
    shell.run("job endpoints web", {"GET /jobs/web/endpoints": closed, "GET /nodes": nodes}, "it needs a key")
    shell.run("job endpoints web", {"GET /jobs/web/endpoints": closed[1:], "GET /nodes": nodes}, "and runs elsewhere")
    shell.run_with_json("job endpoints web --watch", {"GET /jobs/web/endpoints": Stream([first], [first, second], [])})
    shell.run("job endpoints web --watch", {"GET /jobs/web/endpoints": Stream([], [first])})
    web = status("a running service")
    shell.script = {"GET /jobs/web": web, "GET /jobs/web/watch": Stream(web)}
    shell.run("job endpoints web --wait 1m", {"GET /jobs/web/endpoints": InTurn([], [first])}, "gossip is late")
    shell.run("job endpoints web --wait 1m", {"GET /jobs/web/endpoints": []}, "the endpoint has gone again")
    shell.run("job endpoints web.0")
    shell.run_with_json("job url web.1", {"GET /jobs/web/url": {"url": "http://10.0.0.1:7480/web.1/"}})
    shell.assert_transcript()


def test_events_are_sorted_by_time_unless_their_offsets_matter(shell):
    def event(offset, age, text, **more):
        usual = {"offset": offset, "at_utc": NOW - age, "text": text}
        return usual | {"job": None, "job_name": None, "replica": None, "node": None} | more

    events = Stream(
        event("a", 1, "is ready", job="j-web", job_name="web", replica=0, node="gpu1"),
        event("b", 3, "was submitted", job="j-gone"),
        event("c", 2, "has joined", node="gpu2", replica=1),
    )
    shell.script = {"GET /events": events, "GET /jobs/web/events": events}
    for options in ("", "--offsets --since a", "-f", "--json"):
        shell.run(f"events {options}".strip())
        shell.run(f"job events web {options}".strip())
    shell.run("job events web.0")
    shell.assert_transcript()


def line(text, replica=0, attempt=1, **more):
    usual = {"at_utc": NOW, "replica": replica, "attempt": attempt, "run": 1, "stream": "stdout", "kind": "output"}
    return usual | {"text": text, "offset": text} | more


def test_logs_pass_on_their_selection(shell):
    shell.script = {"GET /jobs/web": two_replicas(), "GET /jobs/web/logs": Stream(line("hello", 1))}
    for arguments in (
        "web",
        "web.1 --replica 1 -t",
        "web --replica 1 --previous --since 1h",
        "web --run 1 --tail 0",
        "web --tail 5",
        "web --tail 5 --json",
        "web -f --json",
        "web.0 --replica 1",
        "web.2",  # the status omits a replica that was scaled away, so the daemon decides
        "web --tail -1",
        "web --run 0",
        "web --run 1 --previous",
    ):
        shell.run(f"job logs {arguments}")
    shell.run("job logs web", {"GET /jobs/web": NO_LEADER})
    shell.run("job logs web", {"GET /jobs/web": Unreachable("no daemon responds", hint="start it")})
    shell.assert_transcript()


def test_empty_logs_are_explained(shell):
    shell.script = {"GET /jobs/train/logs": Stream()}
    for title in (QUEUED, "a batch job that was cancelled in the queue"):
        shell.run("job logs train", {"GET /jobs/train": status(title)}, title)
        shell.run("job logs train -f --json", {"GET /jobs/train": status(title)}, title)
    shell.run("job logs train", {"GET /jobs/train": status(SUCCEEDED)}, SUCCEEDED)
    shell.run("job logs train --run 3", {"GET /jobs/train": status(RUNNING)})
    sweep = status("a running sweep")
    waiting = sweep | {"tasks": sweep["tasks"] | {"waiting": 3}}
    unplaced = [each | {"attempt": 0} for each in sweep["replicas"]]
    shell.run("job logs train", {"GET /jobs/train": waiting | {"replicas": []}}, "no task has started")
    shell.run("job logs train", {"GET /jobs/train": waiting}, "the tasks wait for their retries")
    shell.run("job logs train", {"GET /jobs/train": sweep | {"replicas": unplaced}}, "only waiting tasks are listed")
    shell.run("job logs train.0", {"GET /jobs/train": sweep | {"replicas": unplaced}}, "task 0 waits")
    shell.run("job logs train.2", {"GET /jobs/train": sweep | {"replicas": unplaced[:1]}}, "task 2 is not listed")
    shell.assert_transcript()


def test_logs_mark_each_change_of_instance_and_report_gaps(shell):
    def gap(kind, replica):
        return line(f"the log of web.{replica} is {kind}", replica, kind="gap", unavailable=kind)

    def start(attempt):
        return line("run 1 started", attempt=attempt, kind="run_started", stream="supervisor", revision=2)

    changes = Stream(line("a", revision=1), start(2), line("b", revision=1), start(2), line("c", attempt=3, revision=2))
    shell.run("job logs web", {"GET /jobs/web": status("a running service"), "GET /jobs/web/logs": changes})
    retried = Stream(line("a", revision=1), start(2) | {"revision": None})
    shell.run("job logs train", {"GET /jobs/train": status(RUNNING), "GET /jobs/train/logs": retried})
    shell.script = {"GET /jobs/web": two_replicas()}
    shell.run("job logs web", {"GET /jobs/web/logs": Stream(gap("unreachable", 0), gap("pruned", 1))})
    shell.run("job logs web", {"GET /jobs/web/logs": Stream(gap("pruned", 1))})
    returns = Stream(gap("unreachable", 0), line("back"), gap("pruned", 1))
    shell.run("job logs web -f --json", {"GET /jobs/web/logs": returns})
    shell.assert_transcript()


def five_jobs():
    script = {}
    for name, title in (
        ("good", SUCCEEDED),
        ("bad", FAILED),
        ("worse", FAILED),
        ("slow", RUNNING),
        ("slower", RUNNING),
    ):
        job = named(name, title)
        script |= {f"GET /jobs/{name}": job, f"GET /jobs/{name}/watch": Stream(job, 40)}
    return script


def test_a_wait_for_several_jobs_reports_every_failure_once(shell):
    shell.script = five_jobs()
    shell.run_with_json("job wait good")
    shell.run_with_json("job wait good bad")
    for arguments in ("bad good", "bad worse", "slow slower --timeout 10s", "slow bad --timeout 10s"):
        shell.run(f"job wait {arguments}")
    for arguments in ("", "good --mine", "good.0", "good --cursor-file seen.txt"):
        shell.run(f"job wait {arguments}".strip())
    shell.run("job wait slow", {"GET /jobs/slow/watch": Stream()}, "it is pruned meanwhile")
    shell.assert_transcript()


def test_a_wait_for_a_pattern_names_earlier_failures(shell):
    def ended(name, title=FAILED, age=60):
        return listed(status(title), name, ended_at_utc=NOW - age)

    def lists(live, earlier):
        return {"GET /jobs": InTurn(page(*live), page(*earlier))}

    shell.script = five_jobs()
    live = [listed(status("a running service")), listed(status(RUNNING), "good")]
    earlier = [ended("good"), ended("fixed", SUCCEEDED), ended("fixed"), ended("old", age=HOUR + 1), ended("crashed")]
    shell.run_with_json("job wait '*'", lists(live, earlier))
    shell.run("job wait good 'g*' --json", lists(live, []))
    shell.run("job wait --mine", lists([], []))
    shell.run("job wait 'typo-*'", lists([], []))
    shell.run("job wait --any 'typo-*'", lists([], []))
    shell.run("job wait --any --mine", lists([], []))
    for count in (5, 6):
        shell.run("job wait 'lr-*'", lists([], [ended(f"lr-{number}") for number in range(count, 0, -1)]))
    shell.assert_transcript()


def test_a_wait_for_any_job_returns_each_end_once(shell):
    def ends(name):
        return {"POST /first-end": Stream({"ended": None}, {"ended": {"id": f"j-{name}"}})}

    shell.script = five_jobs()
    for title in (SUCCEEDED, FAILED):
        slow = {"GET /jobs/slow": InTurn(*[named("slow", RUNNING)] * 2, named("slow", title))}
        shell.run_with_json("job wait --any good slow", ends("slow") | slow)
    shell.run("job wait --any good bad")
    jobs = page(listed(status(FAILED), "bad"), listed(status("a running service")), listed(status(SUCCEEDED), "good"))
    command = "job wait --any --cursor-file seen.txt"
    shell.run(f"{command} '*'", ends("good") | {"GET /jobs": jobs})
    shell.run(f"{command} good bad --json", ends("bad"))
    shell.run(f"{command} '*'", {"GET /jobs": jobs})
    shell.run(f"{command} 'typo-*'", {"GET /jobs": page()})
    shell.assert_transcript()


def test_results_are_ranked_or_exported(shell):
    def row(name, loss, project="/srv/a"):
        usual = {"id": f"j-{name}", "name": name, "task": None, "owner": "alice", "agent": None, "state": "succeeded"}
        usual |= {"submitted_at_utc": NOW, "command_line": "train", "commit": None, "changes": None, "after": []}
        usual |= {"directory": project, "project": project, "warning_codes": [], "gpu_hours": 1.0, "note": None}
        return usual | {"result": {"loss": loss}, "final": True, "missing": False}

    done = status(SUCCEEDED)
    rows = [row("worse", 0.9), row("better", 0.1, "/srv/b")]
    shell.script = {"GET /reported-results": {"rows": rows, "next": None}}
    shell.script["GET /jobs"] = page(
        listed(done, "worse", results=done["results"] | {"kept": True}), listed(done, "better")
    )
    for options in ("--sort loss", "--all --sort loss --descending --csv", "--all --csv", "--kept --sort loss --json"):
        shell.run(f"job list {options}")
    shell.run("job list --all --sort loss --directory .")
    shell.run("job list --all --sort accuracy")
    shell.assert_transcript()
