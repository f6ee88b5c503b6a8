"""The requests and the output of job update, rollback, give, history, rerun and prune."""

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.services.check import HealthCheck
from gpulayer.wire.api.job_spec import spec_to_json
from tests.cli.commands.responses import DAY, HOUR, NOW, TRAIN, WEB, reason, status
from tests.cli.commands.scripted_shell import InTurn, Stream
from tests.core.views.example_jobs import Example

SUCCEEDED = "a batch job that has succeeded"
CHECK = spec_to_json(Example("web", check=HealthCheck(path="/health")).job.spec)["check"]
WARNING = reason("too_large", "no node has 4 GPUs", "ask for fewer")


def spec(**changes):
    return spec_to_json(Example("web").job.spec) | changes


def updated(*changed, revision=2, **more):
    return WEB | {"was": 1, "revision": revision, "changed": list(changed), "warning": None} | more


def service(**more):
    script = {"GET /jobs/web": status("a running service"), "GET /jobs/web/spec": spec(**more)}
    return script | {"GET /jobs/web/new-files": {"names": []}, "POST /jobs/web/update": updated("env.A")}


def test_an_update_sends_only_what_is_named(shell):
    shell.script = service(secrets=["HF_TOKEN", "KEY=OPENAI"], check=CHECK)
    for options in (
        "--env A=1 --max-unavailable 2 --min-healthy 1m",
        "--renew",
        "--gpus 2 -- python new.py",
        "--unset timeout --unset env.DEBUG --unset label.team",
        "--unset env.DEBUG --unset env",
        "--unset command",
        "--unset check",
        "--unset check-interval",
        "--unset secret.OPENAI",
        "--secret WANDB",
        "--unset secret.HF_TOKEN --secret WANDB",
        "--stateful --lost-after 1h",
        "--lost-after 1h",
        "--env HF_TOKEN=hf_0123456789abcdefghijklmnopqrstuvwx --model a,b --label a=b,c=d",
    ):
        shell.run(f"job update web --detach --json {options}")
    shell.run("job update web --detach --json --stateful", service(image="python:3.13"), "it has an image")
    shell.assert_transcript()


def test_an_update_that_contradicts_itself_is_refused(shell):
    shell.script = service()
    for arguments in (
        "web",
        "web.0 --renew",
        "web --unset timout",
        "web --unset check-path",
        "web --unset gpus.a",
        "web --unset command -- python new.py",
        "web --unset gpus --gpus 2",
        "web --unset check-interval --check-interval 5s",
        "web --unset secret.HF_TOKEN",
        "web --check-interval 5s",
        "web --gpus -1",
    ):
        shell.run(f"job update {arguments}")
    about_a_key = InvalidRequest("min_replicas: needs max_replicas", hint="set it", field="min_replicas")
    shell.run("job update web --min-replicas 1", {"POST /jobs/web/update": about_a_key})
    shell.run("job update web --gpus 1", {"POST /jobs/web/update": about_a_key}, "only the daemon objects")
    shell.assert_transcript()


def test_a_file_replaces_the_whole_specification(shell):
    shell.script = service()
    (shell.directory / "plain.toml").write_text('command = ["python", "server.py"]\n')
    (shell.directory / "three.toml").write_text('command = ["python", "server.py"]\nreplicas = 3\n')
    shell.run("job update web --file plain.toml --detach")
    shell.run("job update web --file three.toml --model a,b --detach")
    shell.run("job update web --file plain.toml --unset timeout")
    shell.assert_transcript()


def test_the_summary_of_an_update_says_what_it_does(shell):
    shell.script = service()
    for response in (
        updated("env.A", "gpus", warning=WARNING),
        updated(),
        updated(revision=1),
        updated("replicas", revision=1),
        updated("weights", revision=1),
        updated("weights"),
    ):
        when = f"revision {response['revision']}, changed {response['changed']}"
        shell.run("job update web --renew --detach", {"POST /jobs/web/update": response}, when)
    web = status("a running service")
    pending = web | {"pending_weights": reason("awaited", "waits for train")}
    unchanged = {"POST /jobs/web/update": updated(revision=1)}
    shell.run("job update web --renew --detach", unchanged | {"GET /jobs/web": InTurn(pending, pending, web)})
    shell.run("job update web --renew --detach", unchanged | {"GET /jobs/web": pending}, "it still waits for weights")
    before = spec(model=["a", "b c"], check={"headers": ["Authorization: hunter2"]})
    shell.run("job update web --model a --detach", {"GET /jobs/web/spec": InTurn(before, spec(model=["a"]))})
    shell.assert_transcript()


def test_an_update_is_followed_until_its_revision_is_ready(shell):
    web = status("a running service")
    shell.script = service() | {"GET /jobs/web/logs": Stream()}
    shell.run_with_json("job update web --renew", {"GET /jobs/web/watch": Stream(web)})
    rolled_back = {"revision": 2, "restored": 1, "reason": reason("x", "exit code 1")}
    back = {"GET /jobs/web/watch": Stream(web | {"rolled_back": rolled_back})}
    shell.run("job update web --renew", back)
    shell.run(
        "job update web --replicas 1", back | {"POST /jobs/web/update": updated(revision=1)}, "an earlier failure"
    )
    shell.run(
        "job update web --renew --wait 10s", {"GET /jobs/web/watch": Stream(status("a service during its update"), 40)}
    )
    shell.assert_transcript()


def test_a_batch_job_is_updated_at_once(shell):
    shell.script = {"GET /jobs/train": status("a running batch job"), "GET /jobs/train/spec": spec()}
    shell.run_with_json("job update train --priority 9", {"POST /jobs/train/update": updated("priority") | TRAIN})
    shell.run("job update train --priority 9", {"POST /jobs/train/update": updated() | TRAIN})
    shell.assert_transcript()


def test_a_rollback_names_what_it_removes_and_keeps(shell):
    shell.script = service() | {"POST /jobs/web/rollback": updated()}
    shell.run("job rollback web --detach")
    shell.run("job rollback web.0")
    specs = InTurn(spec(model=["a"], weights=["hf://a/new"]), spec(weights=["hf://a/old"]))
    response = updated("weights", rollback={"to": 3, "notes": ["it stays private"]})
    script = {"GET /jobs/web/spec": specs, "POST /jobs/web/rollback": response}
    shell.run("job rollback web --to 3 --weights --max-unavailable 2 --min-healthy 1s --detach", script)
    web = status("a running service")
    wrote = {
        "GET /jobs/web/new-files": {"names": ["data.db"]},
        "GET /jobs/web": InTurn(web, web, web | {"revision": 2}),
    }
    shell.run("job rollback web --detach", wrote, "it has written files")
    shell.run("job update web --env A=1 --detach", wrote, "it has written files")
    shell.assert_transcript()


def test_giving_a_job_says_how_its_new_owner_gets_the_files(shell):
    def gives(before, after, response):
        return {"GET /jobs/web": InTurn(before, before, after), "POST /jobs/web/give": response}

    web = status("a running service")
    done = status(SUCCEEDED, owner="bob", **WEB)
    shell.script = service()
    shell.run(
        "job give web bob --trust --max-unavailable 2 --min-healthy 1s --detach", gives(web, web, updated("owner"))
    )
    shell.run_with_json("job give web bob", gives(done, done, updated("owner")))
    shell.run("job give web bob", gives(web, done | {"kind": "service"}, updated("owner")), "a notebook")
    shell.run("job give web bob", gives(done, done | {"workdir": "/srv/app"}, updated()))
    failure = updated("owner", warning=reason("files", "gpu1 has not handed over the files", "repeat this"))
    shell.run("job give web bob", gives(done, done | {"workdir": "/app", "image": {"reference": "app"}}, failure))
    sweep = done | {"tasks": {"total": 4}}
    shell.run("job give web bob", gives(sweep, sweep, updated("owner")), "an array")
    files = {
        "given": [".git", "thesis"],
        "held_back": [".ssh"],
        "held_back_in": ["gpu1:/d/held-back"],
        "complete": False,
    }
    notebook = done | {"kind": "service", "name": "notebook-alice"}
    shell.run("job give web bob", gives(web, notebook, updated("owner") | {"files": files}), "it was her $HOME")
    shell.run("job give web.0 bob")
    shell.assert_transcript()


def test_the_history_shows_the_changes_and_the_failures(shell):
    failed = {"revision": 2, "state": "failed", "since_utc": NOW - 90, "changed": ["env.A", "gpus"], "reason": WARNING}
    first = {"revision": 1, "state": "complete", "since_utc": NOW - HOUR, "changed": [], "reason": None}
    failed |= {"weight_sources": [], "has_earlier_weights": False, "restores": None, "weights_are_gone": False}
    first["restores"] = None
    first |= {"weight_sources": [{"text": "job train"}], "has_earlier_weights": True, "weights_are_gone": False}
    shell.run_with_json("job history web", {"GET /jobs/web": WEB, "GET /jobs/web/history": [failed, first]})
    shell.run("job history web.0")
    shell.assert_transcript()


def test_a_rerun_names_the_new_and_the_earlier_job(shell):
    def reruns(**more):
        usual = {"id": "j-again", "name": "train", "rerun_of": "j-train", "tasks": None, "warning": None}
        return {"POST /jobs/train/rerun": usual | {"notes": [], "awaited_by": []} | more}

    shell.script = reruns() | {"GET /jobs/train": status(SUCCEEDED)}
    shell.run("job rerun train --json")
    shell.run("job rerun train --json --wait 1m")
    shell.run("job rerun train --resume --gpus 4 --detach", reruns(warning=WARNING))
    shell.run("job rerun train --failed --detach", reruns(tasks=2, awaited_by=["tuned"], not_updated=["old"]))
    shell.run("job rerun train.0 --detach", reruns(name="train-2"))
    shell.run("job rerun train --detach -- python eval.py", reruns(name="train-2"))
    for arguments in ("train eval", "train --detach --wait 1m", "train --current-code", "train --recorded-variables"):
        shell.run(f"job rerun {arguments}")
    web = status("a running service", id="j-again", name="train")
    shell.script |= {"GET /jobs/again/watch": Stream(web), "GET /jobs/again/logs": Stream()}
    shell.run("job rerun train", {"GET /jobs/again/spec": spec()}, "a service")
    shell.script["GET /jobs/again/spec"] = spec(checkpoint="ckpt")
    shell.run("job rerun train", when="a service with a checkpoint")
    shell.run("job rerun train --resume", when="a service with a checkpoint")
    shell.run("job rerun train -- python eval.py", reruns(name="train-2"), "a service with a checkpoint")
    shell.assert_transcript()


def test_prune_says_what_happens_to_the_files(shell):
    def job(name, owner="alice", left=0, freed=0, node="gpu1", unanswered=()):
        files = [{"directory": "/var/lib/gpulayer", "node": node, "bytes": left, "freed_bytes": freed}]
        return {
            "id": f"j-{name}",
            "name": name,
            "owner": owner,
            "files": files,
            "unanswered": unanswered,
            "snapshot": None,
        }

    def prunes(*jobs, **more):
        return {"POST /prune": {"details": list(jobs), "staying": []} | more}

    three = prunes(job("a", "bob", 1024, node="gpu2"), job("b", left=1024), job("c", left=2048))
    for options in ("", "--dry-run", "--free --dry-run", "--free"):
        shell.run(f"job prune {options}".strip(), three)
    shell.run_with_json(
        "job prune a b --state failed --older-than 2d --owner bob --free", prunes(job("a", None, freed=1024))
    )
    shell.run("job prune --free", prunes(job("a", unanswered=["gpu3", "gpu2"])))
    needed = {"id": "j-train", "name": "train", "needed_by": "llm"}
    stateful = {"id": "j-db", "name": "db", "kept_until_utc": NOW + DAY}
    for count in (9, 11):
        shell.run("job prune", prunes(staying=[stateful, *[needed] * count]))
    for arguments in ("'lr-*'", "''", "a.0"):
        shell.run(f"job prune {arguments}")
    shell.assert_transcript()
