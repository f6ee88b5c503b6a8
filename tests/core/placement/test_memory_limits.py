"""Under the memory policy, placement sets limits aside. A node has 64 GiB, so one of two GPUs' part is 28.8 GiB."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from tests.core.cluster.states import GIB, admit, batch, gpu, service
from tests.core.placement.shared_cluster import run_leader
from tests.core.placement.team_lab import Lab


@pytest.fixture
def lab():
    lab = Lab(2)
    node = admit("n1", gpu("g1-0"), gpu("g1-1"))
    lab.do(replace(node, capabilities=replace(node.capabilities, unenforced=())))
    lab.state = replace(lab.state, policy=replace(lab.state.policy, limits_memory=True))
    return lab


@pytest.mark.parametrize("greed", [{"memory_limit_mib": 60 * GIB}, {"memory_mib": 60 * GIB}])
@pytest.mark.parametrize("gpus", [0, 0.5, 1])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_guest_gets_no_memory_of_a_members_part(lab, greed, gpus, is_first):
    jobs = [("ann", batch("train", gpus=1)), ("bob", batch("guest", gpus=gpus, preemptible=True, **greed))]
    for owner, spec in reversed(jobs) if is_first else jobs:
        lab.submit(owner, spec)
        lab.settle()
    assert (lab.where("train"), lab.where("guest")) == (["n1"], [])


def test_a_limit_above_the_host_never_starts_and_says_why(lab):
    lab.start("ann", batch("huge", gpus=1, memory_limit_mib=1024 * GIB))
    assert "the cluster reserves the job's memory limit" in lab.reason("huge").text


def test_jobs_within_their_parts_all_start_and_no_quota_counts_a_part(lab):
    lab.do(cmd.SetOwnerLimits(owner="ann", changes={"max_memory_mib": GIB}))
    small = [batch(f"small{number}", gpus=0, memory_limit_mib=20 * GIB) for number in range(5)]
    lab.start("ann", batch("a", gpus=1), batch("b", gpus=1), batch("plain", gpus=0), *small)
    assert len(lab.of("ann")) == 8


def test_a_refused_job_does_not_hide_one_that_reserves_less_than_its_part(lab):
    lab.start("ann", batch("large", gpus=1, memory_mib=60 * GIB))
    lab.start("ann", batch("plain", gpus=1), batch("modest", gpus=1, memory_mib=GIB, timeout_seconds=60))
    assert (lab.where("plain"), lab.where("modest")) == ([], ["n1"])


def test_an_update_keeps_whether_a_limit_counts(lab):
    lab.start("ann", service("web", gpus=1))
    lab.do(cmd.UpdateJob(job="j-web", spec=service("web", gpus=1), revision=1))
    assert lab.job("j-web").revision == 1
    lab.do(cmd.UpdateJob(job="j-web", spec=service("web", gpus=1, memory_limit_mib=60 * GIB), revision=1))
    assert lab.job("j-web").spec.requirements.counted_limit_mib == 60 * GIB


def test_without_the_policy_no_limit_counts(lab):
    lab.state = replace(lab.state, policy=replace(lab.state.policy, limits_memory=False))
    lab.start("ann", batch("a", gpus=1, memory_limit_mib=1024 * GIB), batch("b", gpus=1, memory_mib=60 * GIB))
    assert len(lab.of("ann")) == 2


def test_earlier_work_gets_no_more_memory_through_its_limit(lab):
    lab.give()
    lab.start("bob", service("small", gpus=0, memory_limit_mib=100))
    lab.give("n1")
    lab.do(cmd.UpdateJob(job="j-small", spec=service("small", gpus=0, memory_limit_mib=60 * GIB), revision=1))
    for _ in run_leader(lab, 40):
        pass
    lab.start("ann", batch("train", gpus=1))
    assert lab.where("train") == ["n1"]
