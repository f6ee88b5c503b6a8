"""Show what people are told about the Unix account under which their jobs would run."""

from gpulayer.core.views.account_outlook import AccountFacts, missing_account_notes, sharing_notes
from tests.core.case_texts import check_cases

OWN = AccountFacts(has_own=True)
SHARED = AccountFacts(fallback="jobs")
MISSING = AccountFacts(problem="no such account")
BROKEN = AccountFacts(problem="no such account", creation_problem="useradd is missing")


def test_a_missing_or_shared_account_is_explained(snapshot):
    check_cases(
        snapshot,
        {
            "no nodes": missing_account_notes("ann", {}, creates=False),
            "one node has it": missing_account_notes("ann", {"a": MISSING, "b": OWN}, creates=False),
            "a fallback": missing_account_notes("ann", {"a": SHARED}, creates=False),
            "missing": missing_account_notes("ann", {"a": BROKEN, "c": MISSING, "b": MISSING}, creates=False),
            "will be created": missing_account_notes("ann", {"a": MISSING}, creates=True),
            "cannot be created": missing_account_notes("ann", {"a": BROKEN}, creates=True),
            "shared on three": sharing_notes(
                "nb", dict.fromkeys("cba", SHARED) | {"d": OWN}, creates=False, is_set=False
            ),
            "shared on four": sharing_notes("nb", dict.fromkeys("abcd", SHARED), creates=False, is_set=True),
            "created instead of shared": sharing_notes("nb", {"a": SHARED}, creates=True, is_set=True),
        },
    )
