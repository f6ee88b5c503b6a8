"""Keep the records of a gateway's newest requests, and search them. Pure.

Each outcome has its own room, so neither successes nor a flood of bad keys displace a failure.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator
from functools import lru_cache
from heapq import nlargest
from ipaddress import ip_address
from itertools import chain
from typing import get_args

from msgspec import Struct

from gpulayer.model.serving.request_record import RequestOutcome, RequestRecord

RECORDS_PER_OUTCOME = 1000
LOGGED_PER_REPORT = 10
# The most important first. Anyone who reaches the port can cause a refusal, so those are not logged.
_LOGGED = ("failed", "abandoned", "moved")
_MODEL_NAME = re.compile(r"[\w./:@+-]{1,128}", re.ASCII)
_LIKE_A_KEY = re.compile(r"gpl_|\b(?:sk-|hf_|gsk_|AIza)|[A-Za-z0-9]{32}")
# OpenAI, Anthropic, Ollama and the Responses API. vLLM adds a stop_reason with the caller's text, so the order matters.
_FINISH_KEYS = (b'"finish_reason"', b'"stop_reason"', b'"done_reason"', b'"incomplete_details": ?{"reason"')
_FINISH_REASONS = tuple(re.compile(key + rb': ?"([a-z_]{1,32})"') for key in _FINISH_KEYS)


class Search(Struct, frozen=True, kw_only=True):
    limit: int
    only_owner: str | None = None
    match: str | None = None
    since_utc: float | None = None
    until_utc: float | None = None

    def finds(self, record: RequestRecord) -> bool:
        # A request without an owner does not belong to a caller without a name.
        if self.only_owner is not None and (not record.owner or record.owner != self.only_owner):
            return False
        if self.since_utc is not None and record.ended_at_utc < self.since_utc:
            return False
        if self.until_utc is not None and record.ended_at_utc >= self.until_utc:
            return False
        if not self.match:
            return True
        if self.match in (record.address, record.forwarded_for):
            return True
        names = record.id.decode(), record.outcome, record.owner, record.key, record.model, record.target
        return self.match in names or any(self.match == target for target, _ in record.moves)


class RecentRequests:
    def __init__(self) -> None:
        self._by_outcome: dict[RequestOutcome, deque[RequestRecord]] = {
            outcome: deque(maxlen=RECORDS_PER_OUTCOME) for outcome in get_args(RequestOutcome)
        }

    def __iter__(self) -> Iterator[RequestRecord]:
        return chain.from_iterable(self._by_outcome.values())

    def add(self, record: RequestRecord) -> None:
        self._by_outcome[record.outcome].append(record)

    def take(self) -> tuple[RequestRecord, ...]:
        """Remove and return all records."""
        taken = tuple(self)
        for records in self._by_outcome.values():
            records.clear()
        return taken

    def find(self, search: Search) -> list[RequestRecord]:
        """Return the matching records, the newest first."""
        return nlargest(search.limit, filter(search.finds, self), key=lambda record: record.ended_at_utc)


def outcome_of(status: int, has_failed: bool, was_answered: bool, has_moved: bool) -> RequestOutcome:
    if has_failed:
        return "failed"
    if status >= 400:
        return "refused"
    if not was_answered:
        return "abandoned"
    return "moved" if has_moved else "ok"


def finish_reason_in(reads: Iterable[bytes]) -> str:
    """Return why a model has stopped, or "". Its own text cannot match, because quotes are escaped there."""
    text = b"".join(reads)
    if b'reason"' not in text:  # several times faster than the patterns
        return ""
    for pattern in _FINISH_REASONS:
        if found := pattern.search(text):
            return found[1].decode()
    return ""


def recordable_model(name: str) -> str:
    """Return the model that a refused request has named, or "" if that could be prose or a key in the wrong field."""
    return name if _MODEL_NAME.fullmatch(name) and not _LIKE_A_KEY.search(name) else ""


@lru_cache(maxsize=256)
def forwarded_address(header: bytes) -> str:
    """Return the last entry of X-Forwarded-For, or "" if that is no IP address."""
    without_zone = header.rpartition(b",")[2].partition(b"%")[0]
    try:
        return str(ip_address(without_zone.strip().decode()))
    except ValueError:
        return ""


def worth_logging(records: Iterable[RequestRecord]) -> list[RequestRecord]:
    """Return the records of one report that the daemon logs."""
    notable = [record for record in records if record.outcome in _LOGGED]
    return sorted(notable, key=lambda record: _LOGGED.index(record.outcome))[:LOGGED_PER_REPORT]
