"""Only a committed entry that a log certainly lacks proves a rollback."""

import pytest

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.log import Base, Entry, Log
from gpulayer.core.consensus.messages import Appended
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
