"""How Raft starts from a stored log."""

from random import Random
from typing import Any

import pytest

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.log import Base, Entry
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.consensus.startup import Resumed, StoredLog, initial_voters, judge_log, recovery_generation, resume
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Instant

OWN, PEER = NodeId("n-1"), NodeId("n-2")


def resumed(*voters: NodeId, **stored: Any) -> Resumed:
    """Resume from a log with one entry, of term 3."""
    base = Base(config=Config(voters=frozenset(voters)))
    log = StoredLog(base=base, entries=[Entry(index=1, term=3, kind="noop")], **stored)
    return resume(OWN, log, cluster_generation=7, profile=Profile(), random=Random(0), now=Instant(0.0))


def test_a_node_votes_alone_only_in_a_cluster_that_it_bootstraps() -> None:
    assert initial_voters(OWN, first_admitted=None, may_bootstrap=True) == {OWN}
    assert initial_voters(OWN, first_admitted=None, may_bootstrap=False) == set()
    assert initial_voters(OWN, first_admitted=PEER, may_bootstrap=True) == {PEER}


@pytest.mark.parametrize(("stored_term", "term", "vote"), [(2, 3, None), (3, 3, PEER), (4, 4, PEER)])
def test_a_vote_is_kept_only_for_its_own_term(stored_term: int, term: int, vote: NodeId | None) -> None:
    consensus = resumed(OWN, PEER, term=stored_term, voted_for=PEER).consensus
    assert (consensus.term, consensus.voted_for) == (term, vote)


def test_only_a_sole_voter_skips_the_terms_that_its_disk_lost() -> None:
    alone, with_peer = resumed(OWN, acknowledged=(5, 4)), resumed(OWN, PEER, acknowledged=(5, 4))
    assert (alone.consensus.term, alone.lost_entries) == (5, 3)
    assert (with_peer.consensus.term, with_peer.lost_entries) == (3, 3)
    assert resumed(OWN).lost_entries == 0


def test_only_a_new_log_takes_the_generation_of_the_cluster() -> None:
    assert resumed(OWN).generation == 7
    assert resumed(OWN, generation=0).generation == 0
    assert resumed(OWN, generation=2, snapshot_generation=4).generation == 4


@pytest.mark.parametrize(
    ("found", "without_copies", "with_copies"),
    [
        ("ours", "use", "use"),
        ("missing", "refuse_to_start", "discard"),
        ("unreadable", "refuse_to_start", "set_aside"),
        ("foreign", "refuse_to_start", "refuse_to_start"),
    ],
)
def test_a_lost_log_is_survivable_only_with_other_copies(found: Any, without_copies: str, with_copies: str) -> None:
    assert judge_log(found, has_other_copies=False) == without_copies
    assert judge_log(found, has_other_copies=True) == with_copies


def test_a_truncated_log_is_given_up_only_by_a_sole_voter_with_a_standby() -> None:
    assert judge_log("ours", has_other_copies=True, is_truncated=True, is_sole_voter=True) == "set_aside"
    assert judge_log("ours", has_other_copies=True, is_truncated=True, is_sole_voter=False) == "use"
    assert judge_log("ours", has_other_copies=False, is_truncated=True, is_sole_voter=True) == "use"


def test_concurrent_recoveries_reach_different_later_generations() -> None:
    first, second = recovery_generation(5, Random(1)), recovery_generation(5, Random(2))
    assert first != second
    assert min(first, second) > 5
