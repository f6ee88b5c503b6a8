"""The store's accounting of sets that arrive at the same time."""

import pytest

from gpulayer.core.weights.eviction import Needed
from gpulayer.model.weights import File, Manifest
from gpulayer.runtime.weights.store import WeightStore


def test_of_two_arriving_sets_that_do_not_fit_together_the_first_gets_room(tmp_path):
    store = WeightStore(tmp_path, bytes_max=40)
    first, second = (Manifest(reference=f"hf://org/{each}", files=(File("w", 25, each * 64),)) for each in "ab")
    with store.arriving(second):
        with store.arriving(first):
            store.make_room(first, Needed(), is_required=True)
            with pytest.raises(OSError, match=r"needs 25 B, and storage\.weights_max leaves 15 B"):
                store.make_room(second, Needed(), is_required=True, yielding_bytes=9)
            assert not store.make_room(second, Needed(), is_required=True, yielding_bytes=25)
        assert store.make_room(second, Needed(), is_required=True)
