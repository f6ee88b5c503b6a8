"""The names of the people who own jobs, secrets and quotas."""

import re

# What shadow-utils and directory services accept as an account name. The first character rules out a numeric uid.
USER_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_.@-]{0,63}")
# A token without a user is its own owner. No user name has a colon.
OWNER_PATTERN = re.compile(rf"(?:{USER_PATTERN.pattern}|token:[a-z0-9-]{{1,58}})")
QUOTAS_MAX = 10_000
QUOTA_GPUS_MAX = 1_000_000


def token_owner(token_id: str) -> str:
    return f"token:{token_id}"


def share_names(owner: str, other: str) -> bool:
    """Return whether two owners' jobs compete for names. Only people have names of their own; a script's are global."""
    return owner == other or not (USER_PATTERN.fullmatch(owner) and USER_PATTERN.fullmatch(other))
