"""Responses of a model, as the gateway counts their tokens and seals their ids. Neither may depend on the reads."""

import re

from fuzz.pieces import pieces
from gpulayer.core.gateway.response_ids import PREFIX, Sealer, opened
from gpulayer.core.gateway.tally import EVENT_BYTES_MAX, Tally
from gpulayer.model.ids import JobId

DIGEST, OTHER_DIGEST = "0" * 64, "1" * 64


def one(data: bytes) -> None:
    opened(data, DIGEST)
    for is_stream, hides_usage in ((False, False), (True, False), (True, True)):
        # A document in one read takes a shortcut, which may differ if it has contradictory counts.
        few = [data] if is_stream else [data[:1], data[1:]]
        whole, cut = (_tallied(reads, is_stream, hides_usage) for reads in (few, [data[:1], *pieces(data[1:])]))
        assert min(_tallied([data], is_stream, hides_usage)[1]) >= 0
        assert whole[0] == cut[0] or len(data) >= EVENT_BYTES_MAX
        assert whole[0] == data or hides_usage
        is_estimate = whole[1][3]
        assert whole[1] == cut[1] or is_estimate
        assert min(cut[1]) >= 0
    output = _sealed([data])
    assert _sealed(pieces(data)) == output
    if PREFIX not in data:
        assert re.sub(PREFIX + rb"[\w-]+", _engine_id, output) == data


def _tallied(reads: list[bytes], is_stream: bool, hides_usage: bool) -> tuple[bytes, tuple[int, int, int, bool]]:
    tally = Tally(is_stream, hides_usage)
    output = b"".join([tally.feed(each) for each in reads]) + tally.rest()
    tally.result(7, False, True)
    return output, tally.result(7, True, True)


def _sealed(reads: list[bytes]) -> bytes:
    sealer = Sealer(JobId("j-1"), 3, DIGEST)
    return b"".join([sealer.feed(each, is_last=False) for each in reads]) + sealer.feed(b"", is_last=True)


def _engine_id(found: re.Match[bytes]) -> bytes:
    stored = opened(found[0], DIGEST)
    assert stored is not None
    assert opened(found[0], OTHER_DIGEST) is None
    return stored.id
