"""Which records of requests are kept, found and logged."""

import pytest
from msgspec.structs import replace

from gpulayer.core.gateway import recent_requests
from gpulayer.core.gateway.recent_requests import RECORDS_PER_OUTCOME, RecentRequests, Search
from gpulayer.core.gateway.removed_keys import REMOVED_KEYS_MAX, RemovedKeys
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.serving.gateway import GatewayKey
from gpulayer.model.serving.request_record import RequestRecord


def record(outcome, owner=""):
    return RequestRecord(b"id", 0.0, outcome, 0, owner, "", "", "", None, 0.0, None, 0.0, None, "", ())


def test_no_flood_displaces_a_failure_from_the_records_or_the_log():
    recent = RecentRequests()
    for outcome in ["failed"] + ["ok", "moved", "refused"] * 2 * RECORDS_PER_OUTCOME:
        recent.add(record(outcome))
    assert recent.find(Search(limit=5, match="failed")) == [record("failed")]
    logged = recent_requests.worth_logging(recent)
    assert (logged[0], len(logged)) == (record("failed"), recent_requests.LOGGED_PER_REPORT)
    assert (len(recent.take()), recent.take()) == (3 * RECORDS_PER_OUTCOME + 1, ())


def test_a_request_without_an_owner_is_found_only_for_admins():
    assert [Search(limit=1, only_owner=name).finds(record("ok")) for name in ("", "bob", None)] == [False, False, True]


@pytest.mark.parametrize(
    ("field", "finding", "missing"),
    [
        ("only_owner", [None, "ann"], ["bob", ""]),
        ("since_utc", [-1, 0], [1]),
        ("until_utc", [1], [0, -1]),
        ("match", ["", "id", "moved", "ann", "10.0.0.1", "first"], ["an", "503"]),
    ],
)
def test_what_a_search_finds(field, finding, missing):
    moved = replace(record("moved", "ann"), address="10.0.0.1", moves=(("first", "503"), ("second", "503")))
    assert [value for value in finding + missing if Search(limit=1, **{field: value}).finds(moved)] == finding


@pytest.mark.parametrize(
    ("status", "has_failed", "was_answered", "has_moved", "outcome"),
    [
        (503, True, True, True, "failed"),
        (400, False, False, True, "refused"),
        (0, False, False, True, "abandoned"),
        (200, False, True, True, "moved"),
        (399, False, True, False, "ok"),
    ],
)
def test_the_worst_that_happened_is_the_outcome(status, has_failed, was_answered, has_moved, outcome):
    assert recent_requests.outcome_of(status, has_failed, was_answered, has_moved) == outcome


def test_a_caller_cannot_put_prose_or_a_key_into_a_record():
    assert list(map(recent_requests.recordable_model, ["org/m:1", "two words", "sk-1"])) == ["org/m:1", "", ""]
    assert list(map(recent_requests.forwarded_address, [b"text, fe80::1%text", b"::1, text"])) == ["fe80::1", ""]


@pytest.mark.parametrize(("expiry", "cause"), [(None, "was revoked"), (1, "was revoked"), (0, "has expired")])
def test_a_refusal_names_the_owner_of_a_removed_key(expiry, cause):
    gone = GatewayKey(digest="gone", id="t-1", expires_at_utc=expiry, rules=KeyRules(owner="ann"))
    valid = (GatewayKey(digest="valid"),)
    keys = RemovedKeys((gone, *valid))
    assert [key.id for key in keys.update(valid)] == ["t-1"]
    assert keys.update(valid) == []
    named = keys.attributed(replace(record("refused"), unknown_digest="gone"))
    assert (named.owner, named.key, named.unknown_digest) == ("ann", "t-1", "")
    assert cause in named.reason
    assert keys.attributed(replace(record("refused"), unknown_digest="other")) == record("refused")


def test_the_oldest_removed_key_is_forgotten():
    digests = [str(number) for number in range(REMOVED_KEYS_MAX + 1)]
    keys = RemovedKeys(tuple(GatewayKey(digest=digest) for digest in digests))
    keys.update(())
    assert [key.digest for key in keys] == digests[1:]


@pytest.mark.parametrize(
    ("reads", "expected"),
    [
        ([b'{"stop_reason":"secret","finish_', b'reason": "stop"}'], "stop"),
        ([b'{"delta":{"stop_reason":"max_tokens"}}'], "max_tokens"),
        ([b'{"done_reason":"length"}'], "length"),
        ([b'{"incomplete_details":{"reason":"max_output_tokens"}}'], "max_output_tokens"),
        ([rb'{"content":"\"finish_reason\":\"length\"","finish_reason":null}'], ""),
    ],
)
def test_the_finish_reason_is_the_engines_and_never_the_models_text(reads, expected):
    assert recent_requests.finish_reason_in(reads) == expected
