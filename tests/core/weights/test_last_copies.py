"""Which node keeps the last copy of a model."""

import pytest

from gpulayer.core.weights.last_copies import last_copies
from gpulayer.core.weights.wants import Want
from gpulayer.model.trees.weights import key_of
from tests.core.sketch import NOW, model, node, state

WEIGHTS = f"upload://ann/out@{'0' * 64}"


@pytest.mark.parametrize(
    ("fields", "holders", "wanted", "keepers"),
    [
        ({}, "abc", "", "a"),
        ({"used_at": NOW}, "bc", "", "b"),
        ({"revised_at_utc": NOW}, "abc", "bc", "ab"),
        ({"on": "c0"}, "abc", "", "c"),
        ({"on": "c0"}, "", "", "abc"),
    ],
)
def test_a_model_in_use_keeps_its_first_copy_and_its_first_usable_one(fields, holders, wanted, keepers):
    chat = model(options={"weights": (WEIGHTS,)}, submitted_at_utc=0, **fields)
    cluster = state(*(node(id, weights=(key_of(WEIGHTS),) if id in holders else ()) for id in "abc"))
    wants = [Want(reference=WEIGHTS, node=id, owner="ann", is_user=False, is_required=False) for id in wanted]
    assert "".join(id for id in "abc" if last_copies(cluster, [chat], wants, id)) == keepers
