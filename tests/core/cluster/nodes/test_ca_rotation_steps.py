"""Show each step of replacing the cluster's CA, and when the next one is due."""

from msgspec.structs import replace

from gpulayer.core.cluster.commands import AdvanceAuthority, RotateAuthority
from gpulayer.core.cluster.nodes.ca_rotation import advance, has_removed_member, next_step, rotate, waiting_for
from gpulayer.model.access.trust import Authority
from tests.core.case_texts import check_cases, effects
from tests.core.sketch import node, state

OLD = Authority(certificate_pem="old", private_key_pem="old key")
NEW = Authority(certificate_pem="new", private_key_pem="new key")
START = state(node("a"), node("b"), authority=OLD)
FINISH = RotateAuthority(authority=NEW, finishes=True)
PREPARE = RotateAuthority(authority=NEW, finishes=False)
TRUSTING = rotate(START, FINISH).state
BOTH = dict.fromkeys("ab", (("old", "new"), "old"))


def test_a_rotation_trusts_then_issues_then_retires(snapshot):
    cases = {"start": effects(rotate, START, FINISH), "no CA": effects(rotate, state(), FINISH)}
    cases["finish a prepared one"] = effects(rotate, rotate(START, PREPARE).state, FINISH)
    cases["prepare a running one"] = effects(rotate, TRUSTING, PREPARE)
    current = TRUSTING
    for step, trusted in {"trusting": ("old", "new"), "issuing": ("new", "old"), "retiring": ("new",)}.items():
        command = next_step(current, dict.fromkeys("ab", (trusted, trusted[0])))
        cases[f"end of {step}"] = effects(advance, current, command)
        current = advance(current, command).state
    assert current.authority == NEW
    check_cases(snapshot, cases)


def test_a_step_waits_for_every_node():
    behind = BOTH | {"b": (("old",), "old")}
    assert waiting_for(TRUSTING, behind) == ["b"]
    assert waiting_for(START, {}) == []
    assert next_step(TRUSTING, behind) is None
    assert next_step(START, BOTH) is None
    assert next_step(rotate(START, PREPARE).state, BOTH) is None


def test_a_stale_step_is_refused():
    due = AdvanceAuthority(step="trusting", trusted_pems=("old", "new"), nodes=frozenset("ab"))
    stale = [replace(due, step="issuing"), replace(due, trusted_pems=("old", "x")), replace(due, nodes=frozenset("a"))]
    for current, command in [(START, due), *((TRUSTING, each) for each in stale)]:
        applied = advance(current, command)
        assert applied.state == current
        assert applied.result.message == "the rotation of the CA is not at that step"


def test_a_voter_that_is_no_node_is_a_removed_member():
    assert has_removed_member(replace(START, voters=frozenset("ac")))
    assert not has_removed_member(replace(START, voters=frozenset("a")))
