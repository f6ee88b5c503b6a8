"""A person's logins, and the keys that have taken their expiry from one.

A *login* is an API token that an admin has created for a person. For example, alice gets a login for 90 days, and
creates a key with it. The key may not outlast the login, so it gets a copy of that expiry. The two times are equal
to the microsecond, also in the data of earlier releases, and that is the record of where the key's expiry came from.
"""

import math
from collections import defaultdict
from collections.abc import Sequence

from gpulayer.model.access.people import Person
from gpulayer.model.state.cluster import ClusterState, Token

# How long before the end of their access a person and the admins are told.
NOTICE_SECONDS = 7 * 86400.0
# The expiry of a token that was made for a day or less surprises nobody.
BRIEF_SECONDS = 86400.0 + 60
# How long a key that has expired with its login waits for an extension.
RENEWABLE_SECONDS = 90 * 86400.0


def is_login(token: Token) -> bool:
    return token.role not in ("invoke", "agent") and bool(token.user) and not token.is_from_sign_in


def logins_by_name(state: ClusterState) -> dict[str, list[Token]]:
    """Return each person's logins, also the expired ones, in the order in which they expire."""
    found = defaultdict[str, list[Token]](list)
    for token in sorted(filter(is_login, state.tokens.values()), key=lambda each: (expiry_of(each), each.id)):
        found[token.user].append(token)
    return dict(found)


def expiry_of(token: Token) -> float:
    return math.inf if token.expires_at_utc is None else token.expires_at_utc


def follows(key: Token, login: Token) -> bool:
    """Return whether a key expires only because this login does."""
    if key.role != "invoke" or key.holder != login.user or key.agent is not None or key.expires_at_utc is None:
        return False
    is_cut_short = key.expires_at_utc < (key.asked_until_utc or math.inf)
    return is_cut_short and key.expires_at_utc == login.expires_at_utc


def is_renewable(key: Token, logins: Sequence[Token], now_utc: float) -> bool:
    """Return whether an expired key is kept, so that an extension can bring it back."""
    kept_until_utc = min(expiry_of(key) + RENEWABLE_SECONDS, key.asked_until_utc or math.inf)
    return now_utc < kept_until_utc and any(follows(key, login) for login in logins)


def deserves_notice(token: Token) -> bool:
    return is_login(token) and BRIEF_SECONDS < expiry_of(token) - token.created_at_utc < math.inf


def coming_ends(person: Person, logins: Sequence[Token], now_utc: float) -> list[float]:
    """Return the times within the notice period at which the person's access or one of their logins ends."""
    end_date_utc = person.end_date_utc or math.inf
    ends = {end_date_utc, *(expiry_of(login) for login in logins if deserves_notice(login))}
    return sorted(end for end in ends if now_utc < end <= min(now_utc + NOTICE_SECONDS, end_date_utc))


def usual_login(person: Person, logins: Sequence[Token]) -> Token | None:
    """Return the login that an extension covers if the admin names none.

    A role that sees or changes other people's jobs may have been lent for an hour, so it is never extended unasked.
    A person who signs in needs no login, and one that they had before is not brought back.
    """
    ordinary = [each for each in logins if each.role in ("user", "consumer")]
    if person.signs_in or not ordinary:
        return None
    return ordinary[-1]
