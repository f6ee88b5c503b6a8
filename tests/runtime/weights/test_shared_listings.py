"""Requests share a listing of the hub for as long as it is fresh."""

import pytest
import trio

from gpulayer.model.errors import STILL_LISTING, NotFound, Refused
from gpulayer.model.trees.weights import parse_reference
from gpulayer.runtime.weights.listings import Listings

MODEL = parse_reference("hf://org/model")


class Hub:
    def __init__(self, seconds=0, error=None):
        self.asked = []
        self._seconds = seconds
        self._error = error

    async def list(self, reference, token, *, describe=None):
        self.asked.append((token, describe))
        await trio.sleep(self._seconds)
        if self._error:
            raise self._error
        return len(self.asked)


@pytest.mark.parametrize(("duration", "kept"), [(1, 10), (10, 10), (20, 80)])
async def test_a_slow_listing_is_kept_longer(autojump_clock, nursery, duration, kept):
    listings = Listings(Hub(duration), nursery.start_soon)
    results = []
    for pause in (0, kept, 1):
        await trio.sleep(pause)
        results.append(await listings.get(MODEL, "t", None))
    assert results == [1, 1, 2]


async def test_a_listing_outlives_its_request(autojump_clock, nursery):
    hub = Hub(40)
    listings = Listings(hub, nursery.start_soon)
    with pytest.raises(Refused, match="the hub is still listing the files of org/model") as caught:
        await listings.get(MODEL, "t", "q4")
    assert (caught.value.code, caught.value.hint) == (STILL_LISTING, "repeat the request; the listing continues")
    assert (await listings.get(MODEL, "t", "q4"), hub.asked) == (1, [("t", "q4")])


async def test_a_failure_is_not_kept(nursery):
    error = NotFound("no such model")
    hub = Hub(error=error)
    listings = Listings(hub, nursery.start_soon)
    for _ in range(2):
        with pytest.raises(NotFound, match="no such model") as caught:
            await listings.get(MODEL, "t", None)
    assert (len(hub.asked), caught.value is error) == (2, False)


async def test_each_token_has_its_own_listing_and_the_oldest_goes_first(autojump_clock, nursery):
    listings = Listings(Hub(), nursery.start_soon)
    results = [await listings.get(MODEL, str(token), None) for token in (*range(17), 1, 0)]
    assert results == [*range(1, 18), 2, 18]
