"""Show how the status of a replica changes when its node does not respond."""

from msgspec.structs import replace

from gpulayer.core.views.away_nodes import with_node_warning
from gpulayer.core.views.status_types import ReplicaView
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.starts import STARTING
from tests.core.case_texts import check_cases, differences
from tests.core.cluster.states import batch, service, succeeded
from tests.core.sketch import NOW, job, seen

READY = ReplicaView(index=0, state="ready", reason=None, node="a", ready_since_utc=1.0)
STOPPING = replace(READY, state="stopping", reason=CANCELLED.reason("cancelled by ann"))


def changed(spec, node_state, view=READY, **fields):
    found = job(spec, "a", **fields)
    nodes = {"a": seen("a", node_state, reason="no answer for 17s")}
    return differences(view, with_node_warning(view, found, found.replicas[0], nodes, NOW))


def test_the_last_report_gets_a_warning_or_is_replaced(snapshot):
    shared = batch(workdir="/srv", retry_max_attempts=3)
    cases = {each: changed(service(), each) for each in ("alive", "suspect", "unsupervised", "silent")}
    check_cases(
        snapshot,
        cases
        | {
            "stateful and silent": changed(service(stateful=True), "silent"),
            "stateful and suspect": changed(service(stateful=True), "suspect"),
            "never reported": changed(
                service(), "suspect", replace(READY, state="assigned", reason=STARTING.reason("starting"))
            ),
            "stopping and silent": changed(service(), "silent", STOPPING, stopping=succeeded()),
            "stopping and suspect": changed(service(), "suspect", STOPPING, stopping=succeeded()),
            "no retries": changed(batch(retry_max_attempts=0, lost_after_seconds=99.0), "silent"),
            "retries left": changed(batch(retry_max_attempts=3, lost_after_seconds=99.0), "silent"),
            "holds back its retry": changed(shared, "unsupervised"),
            "shared directory without retries": changed(replace(shared, retry_max_attempts=0), "unsupervised"),
            "shared directory and suspect": changed(shared, "suspect"),
        },
    )
