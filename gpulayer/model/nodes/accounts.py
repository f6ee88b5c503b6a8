"""Which jobs a node can run under an unprivileged Unix account."""

from msgspec import Struct

ROOT_HINT = "ask an admin to set run_as (gpulayer systemd --run-as), or use an admin's token, as in a rented container"


class Accounts(Struct, frozen=True, kw_only=True):
    """A node's support for jobs that were submitted with the role `user`."""

    error: str = ""
    """Why it can run no such job; empty if it can."""
    refused: tuple[tuple[str, str], ...] = ()
    """The users for whom it has found no usable account, sorted, each with the reason."""
    image_error: str = ""
    """Why it cannot run such a job in a container; empty if it can."""
    taken_uids: tuple[int, ...] = ()
    """The uids that the cluster has allotted to refused users, and that this node uses for something else."""


def reuse_key(reuse: str | None, user: str | None) -> str | None:
    """Return the key under which a node keeps and reports a job's --reuse directories. `reuse` never has an @."""
    return reuse if reuse is None or user is None else f"{reuse}@{user}"
