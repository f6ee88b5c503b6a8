"""What `gpulayer serve` does to a model's existing job, which key it prints, and what a failed start leaves."""

from types import SimpleNamespace

import pytest

from gpulayer.cli.serving import model_access, on_cluster
from gpulayer.cli.serving.model_access import ModelAccess
from gpulayer.cli.serving.on_cluster import Change, follow, serve_again
from gpulayer.cli.serving.report import print_access
from gpulayer.cli.serving.start import StartFailed
from gpulayer.client import requests
from gpulayer.model.errors import JobEnded, PermissionDenied, Refused, Unreachable
from tests.cli import transcripts
from tests.cli.statuses import EXIT_1, JOB, NOW, last_exit, replica, service
from tests.cli.transcripts import InTurn

shown = transcripts.shown

URL = {"name": "web", "url": "http://gpu1/web/", "base_url": "http://gpu1/v1", "public": False, "tcp": None}
URL |= {"models": ["qwen"], "open_port": None}
PLAN = {"model": "qwen", "engine": "vllm", "task": "embedding", "spec": {}, "service": None}
MEASURED = {"start_seconds": 4.0, "min_replicas": 0}
RUNNING = service(owner="ann")
IDLE = service(replicas=[], state="idle", autoscaling=MEASURED)
PARKED = service(replicas=[], state="parked", autoscaling=MEASURED)
FAILING = service(*[replica("backing_off", EXIT_1, last_exit=last_exit())] * 2)
WAKING = service(replica("starting"), autoscaling=MEASURED)


@pytest.fixture(autouse=True)
def without_gateway(shown, monkeypatch):
    monkeypatch.setattr(model_access, "_wait_for_key", lambda access: shown.remark("-> waits for the key"))
    monkeypatch.setattr(on_cluster.console, "is_terminal", lambda descriptor: False)


def client_with(shown, *, tokens=(), nodes=1, caller="ann", role="user", url=URL, created=None, gateway=None):
    job = shown.handle(url_document=url, status=service(gateway=gateway), quiet=["url_document", "status"])
    return shown.handle(
        job=job,
        tokens=tokens,
        nodes=[{}] * nodes,
        whoami={"name": caller, "role": role},
        create_token=created or {"id": "k-new", "token": "gpk_new"},
        revoke_token=None,
        quiet=["job", "tokens", "nodes", "whoami"],
    )


def start_ends_with(shown, monkeypatch, outcome):
    def start(client, job, revision=0, before=None):
        shown.remark(f"-> waits for the model, {revision=}, before: {before and before['state']}")
        return shown.handle(until_ready=outcome, quiet=["until_ready"])

    monkeypatch.setattr(on_cluster, "ModelStart", start)


def plan_with(changes=(), restarts=False, **more):
    return PLAN | {"service": JOB | {"revision": 1, "changes": changes, "restarts": restarts} | more}


def test_an_existing_model_is_started_only_if_it_must_prove_a_change_or_was_stopped(shown, monkeypatch, tmp_path):
    def serve(before, plan, *, response=None, detach=False, json=False, **options):
        def update(request, **options):
            shown.remark(f"-> update({options})")
            return response or {"revision": 2, "was": 1}

        job = shown.handle(JOB, status=before, update=update, scale=None, url_document=URL, quiet=["status", "update"])
        monkeypatch.setattr(on_cluster, "Job", lambda *_: job)
        request = requests.service(["engine"], name="web", expose=True, **options)
        serve_again(SimpleNamespace(), request, plan, 90, detach=detach, json=json)

    def show_change(client, job, plan, wait_seconds, change, json):
        shown.remark(f"follows with revision={change.revision} is_started={change.is_started}")

    monkeypatch.setattr(on_cluster, "follow", show_change)
    restart = plan_with(["context: 4096 -> 8192"], restarts=True)
    setting = plan_with(["public: no -> yes"])
    statuses = {"running": RUNNING, "idle": IDLE, "parked": PARKED, "failing": FAILING, "waking": WAKING}
    for state, before in statuses.items():
        for what, plan in {"no change": plan_with(), "a setting": setting, "new processes": restart}.items():
            with shown.case(f"{state}, {what}"):
                serve(before, plan, replicas=2)
    with shown.case("idle, and has never worked"):
        serve(IDLE | {"autoscaling": MEASURED | {"start_seconds": None}}, plan_with(), min_replicas=0, max_replicas=4)
    with shown.case("parked, with at least three replicas"):
        serve(PARKED, plan_with(), min_replicas=3, max_replicas=4)
    with shown.case("crash-looping after it has worked"):
        serve(WAKING | {"crash_looping": True}, restart)
    for revision in (1, 2):
        with shown.case(f"idle, with local files that make revision {revision}"):
            serve(IDLE, plan_with(), response={"revision": revision, "was": 1}, bundle=tmp_path)
    refusing = {"running": RUNNING, "failing": FAILING, "autoscaled": FAILING | {"autoscaling": MEASURED}}
    for state, before in refusing.items():
        with shown.case(f"{state}, and the update is refused"):
            serve(before, restart, response=Refused("over the quota"))
    with shown.case("detached"):
        serve(RUNNING, plan_with(), detach=True)
    with shown.case("detached, as JSON"):
        serve(RUNNING, plan_with(["a"]), detach=True, json=True)
    assert shown.text == shown.snapshot


def test_a_start_that_cannot_succeed_is_rolled_back_or_parked(shown, monkeypatch):
    def opened(**gateway):
        return {"gateway": {"public": False} | gateway}

    update = Change(RUNNING, revision=2)
    cases = {
        "the first start": (FAILING, None, {"output": ["ValueError: no model"]}, 1),
        "another node may do better": (FAILING, None, {}, 2),
        "no node would": (FAILING, None, {"is_of_request": True}, 2),
        "another replica is ready": (RUNNING, None, {}, 1),
        "the job has ended": (FAILING | {"ended_at_utc": NOW}, None, {}, 1),
        "the cluster has rolled back": (RUNNING, update, {"is_undone": True}, 1),
        "an update of a model that has worked": (FAILING, update, {}, 1),
        "an update of one that has not": (FAILING, Change(FAILING, revision=2), {}, 1),
        "an update of a parked model": (FAILING, Change(PARKED, revision=2, is_started=True), {}, 1),
        "no change to a model in use": (FAILING, Change(RUNNING), {}, 1),
        "it stays public": (FAILING | opened(public=True), Change(RUNNING | opened(public=True), 2), {}, 1),
        "it was public": (FAILING | opened(), Change(RUNNING | opened(public=True), 2), {}, 1),
        "it was shared": (FAILING | opened(), Change(RUNNING | opened(shared=True), 2), {}, 1),
        "it has become private": (FAILING | opened(private=True), Change(RUNNING | opened(), 2), {}, 1),
        "it stays private": (FAILING | opened(private=True), Change(RUNNING | opened(private=True), 2), {}, 1),
        "the cluster is down": (Unreachable("no leader"), None, {}, 1),
    }
    for title, (status, change, failure, nodes) in cases.items():
        start_ends_with(shown, monkeypatch, StartFailed("web failed to start", hint="fix it", **failure))
        job = shown.handle(JOB, status=status, scale=None, rollback=None, quiet=["status"])
        with shown.case(title):
            follow(client_with(shown, nodes=nodes), job, PLAN, 90, change, json=False)
    assert shown.text == shown.snapshot


def test_a_model_that_rests_is_reported_as_callable(shown, monkeypatch):
    stopped = JobEnded("job web was stopped before it was ready")
    restart = plan_with(["context"], restarts=True)
    open_port = {"open_port": {"text": "web is open at port 20000", "hint": "close it"}}
    cases = {
        "new and ready": ([], RUNNING | open_port, None, PLAN),
        "new and idle again": ([], IDLE, None, PLAN),
        "updated and ready": ([RUNNING], RUNNING, Change(RUNNING, 2), restart),
        "left idle": ([IDLE], None, Change(IDLE), plan_with()),
        "idle with an untested change": ([IDLE], None, Change(RUNNING, 2), restart),
        "started": ([IDLE], RUNNING, Change(IDLE, is_started=True), plan_with()),
        "a wake is given up": ([WAKING, IDLE], stopped, Change(WAKING), plan_with()),
        "its own start is given up": ([WAKING, IDLE], stopped, Change(IDLE, is_started=True), plan_with()),
        "a failing model is stopped": ([FAILING, IDLE], stopped, Change(FAILING), plan_with()),
        "a waking model is parked": ([WAKING, PARKED], stopped, Change(WAKING), plan_with()),
        "Ctrl-C": ([], KeyboardInterrupt(), None, PLAN),
    }
    for title, (statuses, outcome, change, plan) in cases.items():
        start_ends_with(shown, monkeypatch, outcome)
        job = shown.handle(JOB, status=InTurn(*statuses), quiet=["status"])
        with shown.case(title):
            follow(client_with(shown, url=URL | {"public": True}), job, plan, 90, change, json=False)
    assert shown.text == shown.snapshot


def test_a_key_is_created_only_if_the_caller_has_seen_none_for_this_job(shown, monkeypatch):
    def key(**changes):
        return {"id": "k-old", "label": "gpulayer serve", "user": "ann", "job": "web", "created_at_utc": NOW} | changes

    denied = PermissionDenied("not allowed")
    public = {"url": URL | {"public": True}, "gateway": {"public": True}}
    own = key(job=None, scope="own_models")
    cases = {
        "a script": (False, {}),
        "the owner": (True, {}),
        "another person": (True, {"caller": "bob"}),
        "printed before": (False, {"tokens": [key(id="k-older"), key(user=None)]}),
        "other keys": (False, {"tokens": [key(label="x"), key(user="bob"), key(job="a"), key(created_at_utc=0), own]}),
        "the owner has one for all models": (True, {"tokens": [own]}),
        "printed for the agent": (False, {"tokens": [key(made_by_agent=True)]}),
        "the agent itself": (False, {"tokens": [key(made_by_agent=True)], "role": "agent"}),
        "public": (True, public),
        "public, beside other models": (True, public | {"tokens": [own]}),
        "an older cluster": (True, {"created": InTurn(denied, {"id": "k-new", "token": "gpk_new"})}),
        "no right to a key": (False, {"created": denied, "gateway": {"public": False}}),
        "no right to a private model's key": (False, {"created": denied, "gateway": {"public": False, "private": 1}}),
        "without a model's name": (True, {"url": URL | {"base_url": None}}),
    }
    for title, (is_terminal, options) in cases.items():
        monkeypatch.setattr(on_cluster.console, "is_terminal", lambda descriptor, answer=is_terminal: answer)
        start_ends_with(shown, monkeypatch, RUNNING | {"gateway": options.get("gateway")})
        with shown.case(title):
            follow(client_with(shown, **options), shown.handle(JOB), PLAN, 90, json=False)
    with shown.case("the owner, as JSON"):
        follow(client_with(shown), shown.handle(JOB), PLAN, 90, json=True)
    assert shown.text == shown.snapshot


def test_a_wide_key_expires_and_one_that_nobody_has_seen_is_revoked(shown, monkeypatch):
    client = client_with(shown)
    with shown.case("two services"):
        shown.returns(model_access.access_to(client, "web", "api", label="chat").key)
    with shown.case("the caller's own key"):
        shown.returns(model_access.access_to(client, "web", label="chat", key="gpk_own").key)
    for model, key in (("qwen", None), ("modèle", None), ("qwen", "gpk_own")):
        with shown.case(f"the model {model}, with the key {key}"):
            shown.returns(model_access.access_to_model(client, URL["base_url"], model, label="chat", key=key).key)
    monkeypatch.setattr(model_access, "_wait_for_key", shown.handle(wait=KeyboardInterrupt(), quiet=["wait"]).wait)
    with shown.case("Ctrl-C"), pytest.raises(KeyboardInterrupt):
        model_access.access_to(client, "web", label="chat")
    assert shown.text == shown.snapshot


def test_the_example_request_fits_the_task(shown):
    for task in ("chat", "completion", "rerank", "transcription", "of a newer release"):
        with shown.case(task):
            print_access(ModelAccess("http://gpu1/v1"), PLAN | {"task": task}, RUNNING, "qwen is ready", json=False)
    assert shown.text == shown.snapshot
