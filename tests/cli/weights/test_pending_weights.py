"""How `gpulayer serve` waits for the weights that another job writes."""

from gpulayer.cli.weights.pending_weights import wait_for_weights
from gpulayer.model.errors import WaitTimeout
from tests.cli import transcripts
from tests.cli.statuses import EXIT_1, JOB, reason, service
from tests.cli.transcripts import stream_of

shown = transcripts.shown


def test_the_wait_reports_each_stage_once_and_returns_the_time_that_is_left(shown):
    def slowly(statuses):
        for status in stream_of(*statuses)():
            shown.clock.sleep(10)
            yield status

    running = service(pending_weights=reason("dependency", "waiting for tune to succeed"))
    copying = service(pending_weights=reason("fetching", "copying tune:out"))
    arrived = service(weight_sources=[{"text": "tune:out", "notes": [], "doubts": ["tune was retried"]}])
    cases = {
        "they arrive": ([running, running, copying, arrived, running], 90),
        "without a limit": ([service()], None),
        "at the last moment": ([service()], 5),
        "the job ends": ([service(state="failed", reason=EXIT_1)], 90),
        "the update is dropped": ([service(dropped_update=reason("dependency_failed", "tune failed", "rerun it"))], 90),
        "timeout": ([running, WaitTimeout("the watch has timed out")], 90),
    }
    for title, (statuses, seconds) in cases.items():
        with shown.case(title):
            shown.returns(wait_for_weights(shown.handle(JOB, watch=slowly(statuses)), seconds))
    assert shown.text == shown.snapshot
