"""What a user reads on stderr while a command follows a service, a batch job or an array."""

from gpulayer.cli.jobs.arrays import ArrayProgress
from gpulayer.cli.jobs.progress import BatchProgress, ServiceProgress
from gpulayer.cli.jobs.waiting_news import WaitingNews
from gpulayer.model.errors import Unreachable
from tests.cli import transcripts
from tests.cli.statuses import (
    BATCH_JOB,
    EXIT_1,
    FETCHING,
    JOB,
    LOADING,
    NEVER_FITS,
    NO_CAPACITY,
    PULLING,
    QUEUED,
    batch,
    last_exit,
    log_line,
    outlook,
    reason,
    replica,
    service,
    successor,
    task_indices,
    tasks,
)

shown = transcripts.shown

FAILED_RUN = replica("backing_off", EXIT_1, next="restarts in 2s", last_exit=last_exit())
LOG = [
    log_line("run 1 started", kind="run_started"),
    *(log_line(f"line {number}") for number in range(6)),
    log_line("of the next attempt", attempt=2),
]


def service_progress(shown, log=LOG, **options):
    job = shown.handle(JOB, logs=log)
    return ServiceProgress(job, **{"restarts_forever": False, "in_foreground": False} | options)


def report_twice(progress, *statuses):
    for status in statuses:
        progress.report(status)
        progress.report(status)


def test_each_state_of_a_service_is_reported_once(shown):
    unready = reason("check_failed", "GET /health is failing", "look at /health")
    replicas = {
        "ready": replica(),
        "ready without a port": replica(endpoint=None),
        "queued": replica("waiting", QUEUED),
        "waiting without a reason": replica("waiting"),
        "no free GPU": replica("waiting", NO_CAPACITY),
        "too large": replica("waiting", NEVER_FITS),
        "behind another job": replica("waiting", reason("dependency", "waiting for prepare", "not shown")),
        "fetching": replica("waiting", FETCHING),
        "assigned": replica("assigned"),
        "loading": replica("starting", LOADING),
        "pulling": replica("starting", PULLING),
        "listening elsewhere": replica("starting", reason("listens_elsewhere", "listens on loopback", "use $HOST")),
        "unready": replica("unready", unready),
        "stopping": replica("stopping", unready, last_exit=last_exit()),
        "stopping without a reason": replica("stopping"),
        "stopping after its start timeout": replica("stopping", reason("never_ready", "not ready within 10m")),
        "ended": replica("ended", EXIT_1, last_exit=last_exit()),
        "with an urgent warning": replica(warning=reason("gpu_shared", "GPU 0 is shared", "stop pid 812")),
        "with another warning": replica(warning=reason("node_suspect", "gpu1 is suspect", "wait")),
    }
    for title, each in replicas.items():
        with shown.case(title):
            report_twice(service_progress(shown), service(each))
    for count in (2, 5, 7):
        with shown.case(f"{count} replicas with the same news"):
            waiting = [replica("waiting", NO_CAPACITY, index=index) for index in range(count)]
            report_twice(service_progress(shown), service(*waiting))
    with shown.case("a pull that advances"):
        later = PULLING | {"text": "pulling app:1 on gpu1: 1GiB so far"}
        report_twice(service_progress(shown), *(service(replica("starting", each)) for each in (PULLING, later)))
    with shown.case("ready again in a new run and a new attempt"):
        statuses = [service(), service(replica(run=2)), service(replica(run=2, attempt=2))]
        report_twice(service_progress(shown), *statuses)
    with shown.case("a warning of the whole job"):
        report_twice(service_progress(shown), service(warnings=[{"text": "its code has changed"}]))
    assert shown.text == shown.snapshot


def test_only_the_first_failed_run_of_a_service_is_explained(shown):
    second = FAILED_RUN | {"run": 2, "last_exit": last_exit(run=2)}
    for options in ({}, {"restarts_forever": True}, {"restarts_forever": True, "in_foreground": True}):
        with shown.case(f"two failures with {options}"):
            report_twice(service_progress(shown, **options), service(FAILED_RUN), service(second))
    restarted = replica("starting", LOADING, run=2, last_exit=last_exit())
    stories = {
        "a failure, and then the next run": [FAILED_RUN, restarted],
        "a failure that only the next run shows": [restarted],
        "a stop that only the next run shows": [restarted | {"last_exit": last_exit(ended_by="stop:restart")}],
        "a requested restart": [replica("backing_off", reason("restart_requested", "restart requested"))],
        "a failure without a reason": [replica("backing_off")],
        "a failure without a hint": [replica("backing_off", EXIT_1 | {"hint": ""})],
    }
    for title, replicas in stories.items():
        with shown.case(f"{title}; the log cannot be read"):
            report_twice(service_progress(shown, Unreachable("down")), *map(service, replicas))
    assert shown.text == shown.snapshot


def test_an_update_reports_only_its_new_instances(shown):
    before = service(replica(last_exit=last_exit()), warnings=[{"text": "an old warning"}])
    replicas = {
        "nothing has changed": before["replicas"][0],
        "the old revision in a new attempt": replica(attempt=2),
        "the new revision in the old attempt": replica(revision=2, run=2),
        "the new instance is ready": replica(attempt=2, revision=2),
        "it waits for the old GPU": replica("waiting", NO_CAPACITY),
        "it is too large": replica("waiting", NEVER_FITS),
        "a successor without a reason": replica(successor=successor("waiting")),
        "a queued successor": replica(successor=successor("waiting", why=QUEUED)),
        "a successor without a free GPU": replica(successor=successor("waiting", why=NO_CAPACITY)),
        "a successor that is too large": replica(successor=successor("waiting", why=NEVER_FITS)),
        "a pulling successor": replica(successor=successor("starting", "gpu2", PULLING)),
        "a placed successor": replica(successor=successor("starting", "gpu2", LOADING)),
    }
    for title, each in replicas.items():
        with shown.case(title):
            progress = service_progress(shown, revision=2)
            progress.mark_reported(before)
            report_twice(progress, before | {"replicas": [each]})
    with shown.case("a scale-up leaves out the replica that was ready"):
        progress = service_progress(shown)
        progress.mark_reported(before)
        report_twice(progress, service(replica(), replica(index=1)))
    with shown.case("the output of a failed successor"):
        progress.show_successor_output()
    with shown.case("that output is not shown after another failure"):
        progress.report(service(replica("backing_off")))
        progress.show_successor_output()
    assert shown.text == shown.snapshot


def test_a_long_wait_gets_a_reminder_after_five_seconds_and_then_every_minute(shown):
    def follow(progress, seconds, statuses):
        progress.begin()
        steps = {at: lambda status=status: progress.report(status) for at, status in statuses.items()}
        shown.clock.run_thread(steps | {seconds: progress.end})

    loading = service(replica("starting", LOADING))
    with shown.case("a service that loads"):
        follow(service_progress(shown), 70, {1: loading, 3: loading})
    with shown.case("in the foreground, with a late first status"):
        follow(service_progress(shown, in_foreground=True), 10, {3: loading})
    with shown.case("a wait whose reason changes"):
        waits = {1: service(replica("waiting", NO_CAPACITY)), 8: service(replica("waiting", QUEUED))}
        follow(service_progress(shown), 20, waits)
    with shown.case("a successor that loads"):
        follow(service_progress(shown), 8, {1: service(replica(successor=successor("starting", "gpu2", LOADING)))})
    with shown.case("a service that fails, and starts again on its node"):
        failing = service(replica("backing_off", reason("restart_requested", "restart requested")))
        follow(service_progress(shown), 10, {1: failing, 9: service(replica("starting", LOADING, run=2))})
    for each in (replica("waiting", QUEUED), replica("starting", PULLING), replica()):
        with shown.case(f"a batch job that is {each['state']}"):
            follow(BatchProgress(shown.handle(BATCH_JOB), in_foreground=False), 8, {1: batch(each)})
    assert shown.text == shown.snapshot


def test_a_batch_job_reports_what_keeps_it_from_running(shown):
    def event(kind, index=0, attempt="1"):
        text = f"{kind} of replica {index} in attempt {attempt}"
        return {"kind": kind, "replica": index, "data": {"attempt": attempt}, "text": text}

    events = [
        event("replica.preempted"),
        event("replica.placed"),
        event("replica.lost", index=1),
        event("replica.lost", attempt="2"),
    ]
    requeued = replica("waiting", QUEUED, attempt=1)
    stories = {
        "it runs": (events, [replica("waiting", QUEUED), replica("starting"), replica()]),
        "it is preempted": (events, [replica(), requeued]),
        "it is next seen in another attempt": (events, [replica(), replica(attempt=2)]),
        "it moves before it has run": (events, [replica("assigned"), requeued]),
        "the events cannot be read": (Unreachable("down"), [replica(), requeued]),
        "it is retried": (events, [replica(), requeued | {"reason": reason("retrying", "retry 1 of 3")}]),
        "it is too large": (events, [replica("waiting", NEVER_FITS)]),
        "it finds no free GPU": (events, [replica("waiting", NO_CAPACITY)]),
    }
    for title, (response, replicas) in stories.items():
        with shown.case(title):
            progress = BatchProgress(shown.handle(BATCH_JOB, events=response), in_foreground=False)
            report_twice(progress, *map(batch, replicas))
    progress = BatchProgress(shown.handle(BATCH_JOB), in_foreground=True)
    with shown.case("too large, in the foreground"):
        report_twice(progress, batch(replica("waiting", NEVER_FITS)))
    with shown.case("its outlook"):
        report_twice(progress, batch(replica("waiting", QUEUED), outlook=outlook()))
    with shown.case("only its warnings"):
        progress.report_warnings(batch(replica("waiting", NO_CAPACITY, warning=reason("gpu_not_held", "uses GPU 1"))))
    assert shown.text == shown.snapshot


def test_a_download_gets_a_bar_only_on_a_terminal(shown):
    transfers = [{"failure": None, "done_bytes": 1, "total_bytes": 4}]
    client = shown.handle(weights=[{"reference": "hf://q", "transfers": transfers}])
    job = shown.handle(BATCH_JOB | {"_client": client}, spec={"weights": ["hf://q"]})
    for columns in (None, 100):
        with shown.case(f"{columns} columns", columns=columns):
            progress = BatchProgress(job, in_foreground=True)
            progress.report(batch(replica("waiting", FETCHING)))
            progress.report(batch(replica("waiting", NO_CAPACITY)))
            progress.report(batch(replica("waiting", FETCHING)))
            progress.end()
    assert shown.text == shown.snapshot


def test_an_array_reports_its_counts_and_its_first_failures(shown):
    def array(*replicas, failed="", counts=None, **changes):
        return batch(*replicas, tasks=tasks(**counts or {}), task_indices=task_indices(failed=failed), **changes)

    halfway = array(counts={"succeeded": 2, "failed": 1, "cancelled": 2, "running": 3})
    for columns, has_bar in ((None, True), (100, False), (100, True), (45, True)):
        with shown.case(f"{columns} columns, has_bar={has_bar}", columns=columns):
            progress = ArrayProgress(has_bar=has_bar)
            progress.begin()
            seconds = 3 if columns and has_bar else 12
            shown.clock.run_thread({2: lambda progress=progress: progress.report(halfway), seconds: progress.end})
            progress.end()
    with shown.case("twelve failures and a retry"):
        ended = [replica("ended", EXIT_1, index=index, last_lines=[f"error in {index}"]) for index in range(13)]
        report_twice(ArrayProgress(has_bar=False), array(*ended, failed="1-12"))
    with shown.case("reasons to wait"):
        waits = [array(state="waiting", reason=each) for each in (None, QUEUED, NO_CAPACITY, FETCHING)]
        report_twice(ArrayProgress(has_bar=False), array(reason=NEVER_FITS), *waits)
    with shown.case("its outlook"):
        report_twice(ArrayProgress(has_bar=False), array(state="waiting", outlook=outlook()))
    with shown.case("an end before the first status"):
        ArrayProgress(has_bar=False).end()
    assert shown.text == shown.snapshot


def test_a_silent_wait_names_each_kind_of_reason_once(shown):
    news = WaitingNews()
    with shown.case("several jobs"):
        news.report(batch(state="failed", reason=EXIT_1))
        for each in (None, QUEUED, NO_CAPACITY, NO_CAPACITY):
            news.report(batch(state="waiting", reason=each))
        news.report(batch(name="sweep", reason=reason("quota", "the GPU quota of alice is 2")))
    assert shown.text == shown.snapshot
