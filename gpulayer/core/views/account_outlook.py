"""Say under which Unix account a person's jobs would run, from what the nodes report about their user databases."""

from collections.abc import Iterable, Mapping
from typing import Literal

from msgspec import Struct

from gpulayer.model.access.created_accounts import CREATE_HINT

NODES_SHOWN_MAX = 3


class AccountFacts(Struct, frozen=True, kw_only=True):
    """What one node has for one person."""

    is_name_taken: bool = False
    """A Unix account has her name, even if jobs may not use it."""
    has_own: bool = False
    """Her jobs get an account that nobody else's jobs get."""
    fallback: str = ""
    """The node's usable `fallback_account`."""
    problem: str = ""
    """Why she has neither."""
    creation_problem: str = ""
    """Why the node could not create an account."""


def kind_of(facts: AccountFacts, *, creates: bool) -> Literal["own", "shared", "none"]:
    """`creates` says whether the job in question gets a created account."""
    if facts.has_own:
        return "own"
    if creates:
        return "none" if facts.creation_problem else "own"
    return "shared" if facts.fallback else "none"


def missing_account_notes(user: str, by_node: Mapping[str, AccountFacts], *, creates: bool) -> list[str]:
    """Warn an admin who adds a person whose jobs no node would run."""
    if not by_node or any(kind_of(facts, creates=creates) != "none" for facts in by_node.values()):
        return []
    # A node that lacks only the account is the easiest to fix.
    node, facts = min(by_node.items(), key=lambda item: (bool(item[1].creation_problem), item[0]))
    why = facts.creation_problem if creates else facts.problem
    text = f"no node can run the jobs or the notebook of {user} yet ({node}: {why})"
    if facts.creation_problem:
        return [f"{text}; gpulayer doctor checks the accounts of a node"]
    return [f"{text}; create that account on the nodes, or let them create one: {CREATE_HINT}"]


def sharing_notes(job: str, by_node: Mapping[str, AccountFacts], *, creates: bool, is_set: bool) -> list[str]:
    """Tell a notebook's owner who shares its account. `is_set` says whether a new notebook gets a created account."""
    shared = {node: facts for node, facts in by_node.items() if kind_of(facts, creates=creates) == "shared"}
    if not shared:
        return []
    accounts = some_names({facts.fallback for facts in shared.values()})
    text = (
        f"on {some_names(shared)}, {job} shares the Unix account {accounts} with everybody who has no account there, "
        "and their jobs can read and change its files"
    )
    if is_set:
        return [f"{text}; for an account of your own, cancel it, open a new notebook, and load the earlier files"]
    return [f"{text}; an admin can give each person an account with: {CREATE_HINT}"]


def some_names(names: Iterable[str]) -> str:
    ordered = sorted(names)
    more = len(ordered) - NODES_SHOWN_MAX
    return ", ".join(ordered[:NODES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
