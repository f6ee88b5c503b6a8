"""The cluster allots each uid once."""

from msgspec.structs import replace

from gpulayer.core.cluster.access import uids
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import SetCreateAccounts
from gpulayer.model.access.created_accounts import Uids
from gpulayer.model.state.cluster import ClusterState

ALLOTTED = Uids(is_on=True, range=(70000, 70001), by_user={"alice": 70000, "bob": 70001})


def test_a_new_range_changes_only_the_uids_that_a_node_has_refused():
    command = SetCreateAccounts(is_on=True, range=(70000, 70005), refused=(70001,))
    after = uids.set_create_accounts(ClusterState(uids=ALLOTTED), command).state
    assert after.uids == replace(ALLOTTED, range=(70000, 70005), by_user={"alice": 70000}, retired=(70001,), changes=1)
    assert uids._first_free(after.uids) == 70002


def test_a_full_range_has_no_uid_to_give():
    assert uids._first_free(ALLOTTED) is None


def test_turning_the_setting_off_forgets_no_uid():
    after = uids.set_create_accounts(ClusterState(uids=ALLOTTED), SetCreateAccounts(is_on=False)).state
    assert after.uids == replace(ALLOTTED, is_on=False, changes=1)


def test_a_range_cannot_reach_the_uids_of_local_accounts():
    applied = uids.set_create_accounts(ClusterState(), SetCreateAccounts(is_on=True, range=(0, 70000)))
    assert isinstance(applied.result, Rejected)
