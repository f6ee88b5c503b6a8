"""Whose a job is, and who sends a request: the one place that compares owners, Unix accounts and agents.

For example, Alice and her coding agent have each submitted a job named `train`, and so has Bob. All have the role user:

    principal       may change                 means by `train`
    Alice           hers and her agent's       hers, or else her agent's, or else Bob's
    Alice's agent   only its own               its own, or else Alice's, or else Bob's
    Bob             only his own               his own

`Principal.may_change` answers the first question, and `Principal.precedence_of` the second. Neither knows about roles:
api/http/access.py checks those first. Limits and shares count everything of an owner, and compare only `owner`.

`apply` uses both functions, so a change of either needs a feature level.
"""

from enum import IntEnum

from msgspec import Struct

from gpulayer.model.jobs.job import JobSpec


class Precedence(IntEnum):
    """How close a job is to a principal. The highest comes first."""

    OTHER_OWNER = 0
    SAME_OWNER = 1
    """To an agent: a job of its person, or of her other agents."""
    OWN_AGENT = 2
    """To a person: a job of one of her agents."""
    SELF = 3
    """The same person, or the same agent's token, has submitted the job."""


class Principal(Struct, frozen=True, kw_only=True, gc=False):
    """A person or a script, or one of their agents. It is derived from a job or a caller, and never stored."""

    owner: str
    """A name as in owners.py. Empty for an old job without an owner."""
    user: str | None = None
    """The Unix account to which the role `user` confines it. None for the other roles, whose jobs run as the daemon."""
    agent: str | None = None
    """The id of the agent's token. None for the owner in person."""

    def may_change(self, other: Principal) -> bool:
        """Return whether this principal may change, enter and read the jobs of `other`.

        The owner's name does not count. A principal without an account or an agent is trusted with everybody's jobs.
        And a user may not enter a job that she has submitted with another role, because it may run as the daemon.
        """
        has_the_account = self.user is None or self.user == other.user
        has_the_token = self.agent is None or self.agent == other.agent
        return has_the_account and has_the_token

    def precedence_of(self, other: Principal) -> Precedence:
        """Return how close the jobs of `other` are to this principal, to decide whose come first. It grants nothing."""
        if other.owner != self.owner:
            return Precedence.OTHER_OWNER
        if other.agent == self.agent:
            return Precedence.SELF
        return Precedence.OWN_AGENT if self.agent is None else Precedence.SAME_OWNER

    def is_same(self, other: Principal) -> bool:
        """Return whether both are the same person or the same agent, with any account. `==` also needs the account."""
        return self.precedence_of(other) is Precedence.SELF

    def owns(self, other: Principal) -> bool:
        """Return whether the jobs of `other` are this principal's own, as for `--mine`. A person owns her agents'."""
        return self.precedence_of(other) >= Precedence.OWN_AGENT


def submitter_of(spec: JobSpec, owner: str, agent: str | None = None) -> Principal:
    """Return the principal that a job with this specification will have."""
    return Principal(owner=owner, user=spec.requirements.user, agent=agent)


ANYBODY = Principal(owner="")
"""Resolves a name without preferring anybody's jobs."""
