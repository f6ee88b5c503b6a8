"""A tally reads the same counts, and relays the same bytes, however a response is split."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.gateway.tally import Tally

DELTA = b'data: {"choices":[{"delta":{"content":"[] \\"usage\\":{\\"prompt_tokens\\":1}"}}],"usage":null}\n\n'
USAGE = b'data: {"id":"c","choices":[],"usage":{"prompt_tokens":7,"completion_tokens":200}}\n\n'
DONE = b"data: [DONE]\n\n"


def relayed(tally, body, cuts):
    ends = [0, *sorted(cut % (len(body) + 1) for cut in cuts), len(body)]
    return b"".join(tally.feed(body[start:end]) for start, end in pairwise(ends)) + tally.rest()


@given(st.lists(st.integers(-200, 200), max_size=30), st.sampled_from([b"\n", b"\r\n"]))
def test_only_the_usage_event_is_hidden(cuts, newline):
    tally, body = Tally(True, True), (DELTA * 200 + USAGE + DONE).replace(b"\n", newline)
    assert relayed(tally, body, cuts) == (DELTA * 200 + DONE).replace(b"\n", newline)
    assert tally.result(99, True, True) == (7, 0, 200, False)


@given(st.lists(st.sampled_from([b'"usage":', b"{", b"}", b'"prompt_tokens":', b"7", b"\n", b"data:", b"\xff", b"[]"])))
def test_no_response_is_changed_or_makes_it_raise(parts):
    tally, body = Tally(True, True), b"".join(parts)
    assert relayed(tally, body, range(0, len(body), 3)) == body
    assert min(tally.result(0, False, True)) >= 0


def test_llama_cpp_timings_count_and_a_cut_stream_is_an_estimate():
    tally = Tally(True, False)
    tally.feed(DELTA * 5)
    assert tally.result(99, False, True) == (99, 0, 5, True)
    tally.feed(
        b'data: {"choices":[{}],"timings":{"cache_n":30,"prompt_n":2,"prompt_ms":1.5,"predicted_n":5}}\n\n' + DONE
    )
    assert tally.result(99, False, True) == (32, 30, 5, False)
