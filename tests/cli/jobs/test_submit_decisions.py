"""Where `gpulayer submit` runs a job, which options it refuses, and what it prints before and instead of a run."""

from types import SimpleNamespace

import pytest

from gpulayer.cli.commands.submit import submit
from gpulayer.cli.errors import SubmitFailed
from gpulayer.cli.jobs import preflight, submission
from gpulayer.cli.jobs.handles import job_with_its_owner_noted
from gpulayer.cli.jobs.submission import print_dry_run, print_idle_gpus
from gpulayer.model.errors import Unreachable
from gpulayer.wire.api.description import short_json
from tests.cli import transcripts
from tests.cli.statuses import BATCH_JOB, NEVER_FITS, NO_CAPACITY, QUEUED, batch, outlook, reason
from tests.eager import replace_everywhere

shown = transcripts.shown

IN_2099 = 4070916000


@pytest.fixture(autouse=True)
def in_empty_project(shown, tmp_path, monkeypatch):
    """The steps that follow a submit only record what they are given."""

    def run_locally(connection, request, wait_seconds, **_):
        shown.remark(f"runs locally for {wait_seconds}: {short_json(request.spec)}")
        return 7

    def recording(name):
        return lambda job, *arguments, **options: shown.remark(f"{name} {job.id} {arguments} {options}") or 7

    (tmp_path / "pyproject.toml").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("GPULAYER_TOKEN", raising=False)
    monkeypatch.setattr(preflight, "has_waiting_input", lambda: False)
    monkeypatch.setattr("gpulayer.system.console.is_terminal", lambda descriptor: False)
    monkeypatch.setattr(submission, "is_on_job_socket", lambda client: False)
    monkeypatch.setattr(submission, "url_lines", lambda job, wait: [f"the URL of {job.name}, {wait=}"])
    replace_everywhere(monkeypatch, "gpulayer.optional.local.local_run.run_locally", run_locally)
    replace_everywhere(monkeypatch, "gpulayer.cli.jobs.follow.until_ended", recording("until_ended"))
    replace_everywhere(monkeypatch, "gpulayer.cli.jobs.follow.until_ready", recording("until_ready"))


def show_submit(shown, options, *, title=None, url=None, token=None, response=None, is_local=False):
    def submit_document(request, begin):
        shown.remark(f"-> submits the {request.spec.kind}, to begin {begin or 'now'}")
        return response or BATCH_JOB | {"notes": []}

    def schedule(request, cron, **times):
        shown.remark(f"-> schedules {cron} {times}")
        return {"name": "nightly", "next_utc": IN_2099}

    found = {"fits": True, "replicas": [], "summary": "it fits", "outlook": None}
    responses = {"submit_document": submit_document, "schedule": schedule, "dry_run": found, "nodes": []}
    client = shown.handle({"is_local": is_local}, quiet=list(responses), **responses)
    connection = SimpleNamespace(url=url, token=token, client=lambda: client, finds_a_daemon=lambda: True)
    with shown.case(title or str(options)):
        try:
            shown.returns(submit("./train", connection=connection, **options))
        except SubmitFailed as failed:
            shown.remark(f"is_attached_batch={failed.is_attached_batch}")
            raise failed.error from None


def test_a_job_is_followed_or_detached_as_its_options_say(shown):
    for options in (
        {"wait": "2m", "replicas": 2},
        {"completions": 3, "parallelism": 2, "reuse": "cache"},
        {"service": True, "json": True, "reuse": "cache"},
        {"service": True, "max_restarts": 2, "expose": True},
        {"service": True, "restart": "on-failure"},
        {"detach": True, "json": True},
        {"detach": True, "interactive": True},
        {"detach": True, "wait": "2m"},
        {"json": True},
        {"dry_run": True},
        {"workdir": "/nonexistent", "detach": True},
    ):
        show_submit(shown, options)
    for workdir in ("/nonexistent", "/dev/null"):
        show_submit(shown, {"workdir": workdir}, title=f"{workdir} on this host", is_local=True)
    show_submit(shown, {}, title="Ctrl-C", response=KeyboardInterrupt())
    assert shown.text == shown.snapshot


def test_a_warning_is_printed_unless_following_the_job_shows_it(shown):
    blocked = reason("blocked", "it cannot start beside chat", "stop chat")
    cases = [
        (NO_CAPACITY, {}),
        (NO_CAPACITY, {"nodes": 2}),
        (NEVER_FITS, {"nodes": 2}),
        (NEVER_FITS, {"detach": True}),
        (QUEUED, {}),
        (reason("dependency_failed", "prepare has failed"), {}),
        (blocked, {}),
        (blocked, {"after": ["prepare"]}),
        (blocked, {"singleton": "nightly"}),
    ]
    for warning, options in cases:
        response = BATCH_JOB | {"warning": warning, "notes": ["a note"]}
        show_submit(shown, options, title=f"{warning['code']} {options}", response=response)
    with shown.case("idle GPUs"):
        for warning in (None, NO_CAPACITY, QUEUED):
            print_idle_gpus({"warning": warning})
    assert shown.text == shown.snapshot


def test_a_local_run_refuses_or_drops_what_needs_a_daemon(shown):
    local = {"target": "local"}
    for options in (
        {"wait": "90s"},
        {"detach": True},
        {"secret": ["HF_TOKEN"]},
        {"uses": ["qwen"]},
        {"reuse": "cache", "node": "gpu2", "singleton": "nightly"},
        {"service": True, "expose": True, "min_replicas": 2, "max_replicas": 4},
        {"service": True, "expose": True, "min_replicas": 0, "max_replicas": 4},
        {"workdir": "/nonexistent"},
        {"begin": "+1h"},
    ):
        show_submit(shown, local | options)
    show_submit(shown, local, title="with --url", url="https://gpu1")
    show_submit(shown, local, title="with --token", token="gpl_a")
    assert shown.text == shown.snapshot


def test_a_later_start_is_confirmed_with_its_time(shown):
    for options in (
        {"timezone": "UTC"},
        {"begin": "2099-01-01T02:00", "timezone": "UTC"},
        {"begin": "2099-01-01T02:00", "timezone": "UTC", "dry_run": True},
        {"begin": "2099-01-01T02:00", "timezone": "UTC", "service": True, "expose": True, "json": True},
        {"begin": "+1h", "wait": "1h"},
        {"cron": "0 2 * * *"},
        {"cron": "0 2 * * *", "begin": "2099-01-01", "json": True},
        {"cron": "0 2 * * *", "begin": "2099-01-01T02:00", "dry_run": True},
    ):
        show_submit(shown, options)
    assert shown.text == shown.snapshot


def test_a_dry_run_groups_like_replicas_and_exits_with_one_unless_the_job_fits(shown):
    def placed(index, node=None, uuids=(), refusals=()):
        return {"index": index, "node": node, "devices": [{"uuid": each} for each in uuids], "refusals": refusals}

    full = [NO_CAPACITY | {"node": "gpu1"}]
    cleared = [*full, reason("preempting", "it preempts chat") | {"node": "gpu2"}]
    replicas = [placed(0, "gpu1", ["GPU-1", "GPU-2"]), placed(1, refusals=cleared)]
    replicas += [placed(index, refusals=full) for index in (2, 3, 4)]
    unfit = {"fits": False, "replicas": [], "summary": "it does not fit", "outlook": None, "warning": NO_CAPACITY}
    cases = {
        "five replicas": unfit | {"replicas": replicas},
        "an outlook": unfit | {"outlook": outlook()},
        "an outlook with its own hint": unfit | {"outlook": outlook(hint="ask for less")},
        "it starts now": {"fits": True, "replicas": [], "summary": "it fits", "outlook": outlook("now")},
    }
    for title, found in cases.items():
        with shown.case(title):
            shown.returns(print_dry_run(found, json=False))
    for found in ({"fits": True}, {"fits": False, "warning": NO_CAPACITY}):
        with shown.case("as JSON"):
            shown.returns(print_dry_run(found, json=True))
    assert shown.text == shown.snapshot


def test_options_that_work_against_each_other_get_a_note(shown):
    exposed = {"service": True, "expose": True, "gpus": "1", "min_replicas": 0, "max_replicas": 1}
    for options in (
        {"preemptible": True},
        {"preemptible": True, "priority": 0, "workdir": "/nonexistent"},
        {"preemptible": True, "priority": 0, "service": True},
        {"idle_timeout": "1h"},
        {"idle_timeout": "1h", "gpus": "1"},
        {"completions": 3, "parallelism": 4, "max_failures": 5},
        {"completions": 3, "parallelism": 3},
        {"completions": 2},
        {"completions": 1},
        {"notify": "ops"},
        {"env": ["HF_TOKEN=x", "API_KEY=", "LEVEL=1"]},
        {"label": ["a=1,b=2", "c=1,2"]},
        {"service": True, "stateful": True, "image": "postgres"},
        {"service": True, "image": "jupyter/base-notebook"},
        exposed | {"max_wait": "60s", "hold_timeout": "60s"},
        exposed | {"max_wait": "59s", "hold_timeout": "60s", "model": ["a,b"]},
    ):
        show_submit(shown, options | {"dry_run": True}, title=str(options))
    assert shown.text == shown.snapshot


def test_a_name_that_finds_somebody_elses_job_says_whose(shown):
    cases = [("train", "bob"), ("train", "ann"), ("train", None), ("j-train", "bob"), ("train", Unreachable("down"))]
    for name, owner in cases:
        job = shown.handle(BATCH_JOB, status=owner if isinstance(owner, Exception) else batch(owner=owner))
        with shown.case(f"{name} of {owner}"):
            assert job_with_its_owner_noted(shown.handle(job=job, whoami={"name": "ann"}), name) is job
    assert shown.text == shown.snapshot
