"""The limits of new requests spare ordinary queues, and every way back."""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster import request_limits
from gpulayer.core.cluster.request_limits import obstacle_to_request
from gpulayer.model.jobs.spec_bytes import ENDED_BYTES_MAX, OWNER_BYTES_MAX, bytes_of
from tests.core.cluster.states import CANCELLED, batch, service
from tests.core.placement.shared_cluster import Shared

LARGE = tuple((f"V{number}", "x" * 100_000) for number in range(5))


def test_ten_thousand_jobs_from_sbatch_with_a_login_shells_variables_fit():
    exported = batch("a", env=tuple((f"V{number}", "x" * 80) for number in range(200)))
    assert 10_000 * bytes_of(exported) < min(OWNER_BYTES_MAX, ENDED_BYTES_MAX)


def test_at_the_limit_an_update_is_refused_but_no_rollback_or_cancel(monkeypatch):
    lab = Shared(1)
    lab.start("ann", service("web", env=LARGE))
    monkeypatch.setattr(request_limits, "OWNER_BYTES_MAX", 0)

    def obstacle(command):
        before = lab.state
        return obstacle_to_request(before, command, lab.do(command).state)

    first = lab.job("j-web").spec
    assert (
        "reached their limit" in obstacle(cmd.UpdateJob(job="j-web", spec=replace(first, env=()), revision=1)).message
    )
    assert obstacle(cmd.UpdateJob(job="j-web", spec=first, revision=2, back_to=1)) is None
    assert obstacle(cmd.StopJob(job="j-web", reason=CANCELLED)) is None
