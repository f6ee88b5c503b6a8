"""Kept results must fit into their owner's --max-kept on each node."""

import pytest

from gpulayer.core.cluster.commands import SetOwnerLimits
from gpulayer.core.cluster.jobs.retention import excess_of_keep
from gpulayer.core.cluster.scheduling.owner_limits import set_limits
from gpulayer.model.scheduling.owner_limits import LIFTED
from tests.core.cluster.states import batch
from tests.core.sketch import job, node, state

MIB = 2**20
TRAIN = job(batch())
STATE = state(node("a", disk_mib=400), TRAIN)


@pytest.mark.parametrize(
    ("limit_mib", "own_mib", "excess"),
    [
        (None, 40, ""),
        (None, 41, "they take 41.0 MiB, ann keeps 60.0 MiB there, and the limit is 100.0 MiB"),
        (10.0, 1, "they take 1.0 MiB, ann keeps 60.0 MiB there, and the limit is 10.0 MiB"),
        (10.0, 0, ""),
        (LIFTED, 300, ""),
    ],
)
def test_the_limit_is_a_quarter_of_the_disk_unless_an_admin_has_set_it(limit_mib, own_mib, excess):
    limited = set_limits(STATE, SetOwnerLimits(owner="ann", changes={"max_kept_mib": limit_mib})).state
    assert excess_of_keep(limited, TRAIN, "a", {TRAIN.id: own_mib * MIB, "j-other": 60 * MIB}) == excess


def test_a_job_without_files_on_the_node_always_fits():
    assert excess_of_keep(STATE, TRAIN, "a", {"j-other": 300 * MIB}) == ""


def test_the_figures_of_a_job_without_an_owner_name_nobody():
    unowned = job(batch(), owner="")
    assert "the owner keeps 0 B there" in excess_of_keep(STATE, unowned, "a", {unowned.id: 300 * MIB})
