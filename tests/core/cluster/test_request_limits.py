"""The limits of new requests spare ordinary queues, and every way back."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster import request_limits
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.request_limits import obstacle_to_request
from gpulayer.model.jobs.spec_bytes import ENDED_BYTES_MAX, OWNER_BYTES_MAX, bytes_of
from tests.core.cluster.shorthands import schedule
from tests.core.cluster.states import CANCELLED, Cluster, batch, service, submit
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


def obstacle_after(cluster, command):
    before = cluster.state
    return obstacle_to_request(before, command, cluster.do(command).state)


def test_a_full_cluster_names_the_owner_who_has_the_most(monkeypatch):
    cluster = Cluster(submit(batch("large", env=LARGE), owner="ann"))
    monkeypatch.setattr(request_limits, "LIVE_BYTES_MAX", bytes_of(batch(env=LARGE)) + bytes_of(batch()))
    assert obstacle_after(cluster, submit(batch("a"), owner="bob")) is None

    refusal = obstacle_after(cluster, submit(batch("b"), owner="bob"))
    assert "of all live jobs, above all those of ann, have reached their limit" in refusal.message
    assert "gpulayer job list --owner ann" in refusal.hint
    assert obstacle_after(cluster, cmd.StopJob(job="j-a", reason=CANCELLED)) is None


def test_a_failed_update_is_rolled_back_at_the_limit(monkeypatch):
    cluster = Cluster(submit(service(env=LARGE)), cmd.UpdateJob(job="j-web", spec=service(), revision=1))
    monkeypatch.setattr(request_limits, "OWNER_BYTES_MAX", 0)
    assert obstacle_after(cluster, cmd.EndRollout(job="j-web", revision=2, failed=CANCELLED)) is None
    assert cluster.job().revision == 3


@pytest.mark.parametrize("command", [submit(batch("-a")), schedule("ann", batch("-a")), cmd.SetTeam(name="-a")])
def test_a_new_name_cannot_begin_with_a_dash(command):
    assert obstacle_after(Cluster(submit(batch())), command) == Rejected(
        code="invalid_request",
        message="name: '-a' begins with a dash",
        hint="begin it with a letter or a digit",
        field="name",
    )


def test_a_rerun_keeps_a_name_that_begins_with_a_dash():
    assert obstacle_after(Cluster(), submit(batch("-a"), rerun_of="j-old")) is None
