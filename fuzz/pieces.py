"""Cut an input into the reads in which a socket might deliver it."""

from random import Random


def pieces(data: bytes) -> list[bytes]:
    """The cuts depend only on the input, so that a failure can be repeated."""
    rng, at = Random(data), 0
    longest = rng.choice((1, 3, 20, 500)) + len(data) // 500
    found = []
    while at < len(data):
        found.append(data[at : (at := at + rng.randint(1, longest))])
    return found
