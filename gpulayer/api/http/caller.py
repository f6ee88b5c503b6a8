"""The authenticated sender of a request."""

from contextvars import ContextVar

from msgspec import Struct

from gpulayer.model.access.principal import Principal
from gpulayer.model.ids import AttemptId, TokenId
from gpulayer.model.state.cluster import Job, Role

ACTOR: ContextVar[str] = ContextVar("actor", default="")
"""The name of the current request's caller. Every command and event that the request causes carries it."""


class Caller(Struct, frozen=True, kw_only=True):
    role: Role
    name: str = ""
    """The owner of what it creates (model/access/owners.py)."""
    token: TokenId | None = None
    """None if the caller needed no token."""
    digest: str = ""
    """The digest of the token's secret."""
    expires_at_utc: float | None = None
    access_ends_at_utc: float | None = None
    """The end date, or the expiry of a login that was made for more than a day, whichever comes first."""
    end_date_utc: float | None = None
    has_ignored_token: bool = False
    """It has sent a token that this cluster does not accept, and is identified by its Unix account."""
    is_node: bool = False
    """Another daemon of the cluster."""
    job: AttemptId | None = None
    """The attempt whose socket received the request. It acts for its owner, within `Operation.jobs`."""
    job_has_account: bool = False
    """That attempt does not run as its daemon. Only its node knows."""
    agent: TokenId | None = None
    """Set for an agent's token, and for its jobs. `role` then only selects the Unix account of new jobs."""
    avoids_root: bool = False
    """It has the role `submit`, and acts for no admin (core/root_jobs.py)."""

    @property
    def user(self) -> str | None:
        """Its name if it has the role `user`, as in `Requirements.user`."""
        return self.name if self.role == "user" else None

    @property
    def principal(self) -> Principal:
        return Principal(owner=self.name, user=self.user, agent=self.agent)

    @property
    def is_limited_to_own(self) -> bool:
        """Whether its role hides the tokens, keys and secrets of others."""
        return self.role in ("user", "consumer") or self.agent is not None

    @property
    def is_limited_to_own_jobs(self) -> bool:
        return self.user is not None or self.agent is not None

    @property
    def description(self) -> str:
        return f"the agent {self.agent} of {self.name}" if self.agent else self.name or "a user"

    def owns(self, job: Job) -> bool:
        """A person also owns the jobs of their agents."""
        return self.principal.owns(job.principal)

    def may_enter(self, job: Job) -> bool:
        """Return whether the job's owner keeps this caller from nothing that its role allows."""
        return self.may_enter_jobs_of(job.principal)

    def may_enter_jobs_of(self, other: Principal) -> bool:
        return self.role != "consumer" and self.principal.may_change(other)
