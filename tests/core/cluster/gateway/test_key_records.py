"""What the state tells about a key: whose service it opens, when it was used, and which counts still name it."""

import pytest

from gpulayer.core.cluster.commands import CreateToken
from gpulayer.core.cluster.gateway.keys import opens_any_owner
from gpulayer.core.cluster.gateway.token_counts import Period, Spent, TokenLedger, compacted, last_use_of_key
from tests.core.cluster.shorthands import key
from tests.core.cluster.states import Cluster
from tests.core.sketch import DAY, state

COUNTS = (1, 2, 0, 3, 0)
TWICE = (2, 4, 0, 6, 0)
BY_TWO_KEYS = {("k-1", "ann", "m", "j-web"): COUNTS, ("k-2", "ann", "m", "j-web"): COUNTS}


@pytest.mark.parametrize(
    ("command", "opens"),
    [
        (CreateToken(token="k-1", role="invoke", digest="d", job="web"), True),
        (key("k-1", "ann", job="web"), True),
        (key("k-1", "ann", job="web", job_owner="ann"), False),
        (key("k-1", "ann"), False),
    ],
)
def test_only_a_key_that_names_a_service_without_its_owner_opens_that_of_any_owner(command, opens):
    assert opens_any_owner(Cluster(command).state.tokens["k-1"]) == opens


def test_the_last_use_of_a_key_is_its_recorded_time_or_else_the_day_of_its_last_tokens():
    ledger = TokenLedger(used_at_utc={"k-1": 7.0}, spent={"k-1": Spent(day=2), "k-2": Spent(day=3)})
    assert [last_use_of_key(state(token_ledger=ledger), id) for id in ("k-1", "k-2", "k-3")] == [7, 3 * DAY, None]


@pytest.mark.parametrize(
    ("rows_max", "periods"),
    [
        (2, (Period(0, 1, BY_TWO_KEYS),)),
        (1, (Period(0, 1, {("", "ann", "m", "j-web"): TWICE}),)),
        (0, ()),
    ],
)
def test_a_full_ledger_gives_up_the_keys_before_the_counts(rows_max, periods):
    assert compacted([Period(0, 1, BY_TWO_KEYS)], 1, rows_max) == periods
