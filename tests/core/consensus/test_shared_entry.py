"""Only a committed entry that a log certainly lacks proves a rollback."""

from random import Random

import pytest

from gpulayer.core.base import Tick
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Entry, Log
from gpulayer.core.consensus.messages import Append, Appended, Persisted, Received
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.consensus.shared_entry import shared_entry


def log_of(*terms, payload=b"a", compacted=0):
    entries = [Entry(index=index, term=term, kind="command", payload=payload) for index, term in enumerate(terms, 1)]
    log = Log(Base(config=Config(voters=frozenset())), entries)
    log.compact(compacted, 0)
    return log


@pytest.mark.parametrize(
    ("log", "generation", "is_missing"),
    [
        pytest.param(log_of(1, 2), 1, False, id="a power cut took an uncommitted entry"),
        pytest.param(log_of(1, 2, 3, compacted=2), 1, False, id="compacted up to it"),
        pytest.param(log_of(1, 2, 3, compacted=3), 1, False, id="compacted beyond it"),
        pytest.param(log_of(1), 2, False, id="recovered"),
        pytest.param(log_of(1), 1, True, id="shorter"),
        pytest.param(log_of(1, 3, 4), 1, True, id="caught up"),
        pytest.param(log_of(1, 2, 3, payload=b"b"), 1, True, id="the same term twice"),
    ],
)
def test_which_logs_lack_the_entry(log, generation, is_missing):
    entry = shared_entry(Appended(term=2, session=1, round=1, durable=3), log_of(1, 2, 2), commit=2, generation=1)
    assert entry.is_missing_from(log, generation) == is_missing


def test_a_former_sole_voter_that_replays_the_log_does_not_elect_itself():
    node = Consensus("a", log_of(), term=0, voted_for=None, is_vouched=True, profile=Profile(), random=Random(1), now=0)
    old = Entry(index=1, term=1, kind="config", config=Config(voters=frozenset("a"), learners=frozenset("b")))
    append = Append(term=5, session=1, round=1, prev_index=0, prev_term=0, entries=(old,), commit=900, quorum_age=0)
    node.step(Received(source="b", message=append), 0)
    node.step(Persisted(seq=1), 0)
    node.step(Tick(), min(node.deadline, 60))  # the leader falls silent
    assert (node.role, node.term) == ("follower", 5)
