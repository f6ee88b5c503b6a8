"""Build what scenarios often need, with fixed values for the fields that do not matter to them."""

from gpulayer.core.cluster import commands
from gpulayer.model.access.agents import Agent
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.people import Provider, SignInSettings
from gpulayer.model.jobs.run.code import Code
from gpulayer.model.jobs.run.origin import Origin
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.reasons.reason import Reason

__all__ = ["LOST", "agent", "key", "login", "origin", "refusal", "schedule", "sealed", "secret", "sign_in", "sign_on"]

LOST = Reason(code="node_lost", text="it does not answer")
_ISSUER = "https://idp.example"


def sealed(value=b"x"):
    return Sealed(key_id="cluster", nonce=bytes(12), ciphertext=value)


def secret(owner, name, value=b"x"):
    return commands.SetSecret(owner=owner, name=name, value=sealed(value))


def login(token, user, role="user", **more):
    return commands.CreateToken(token=token, role=role, digest=f"d-{token}", user=user, **more)


def key(token, owner, *, job="", expires_at_utc=None, asked_until_utc=None, agent=None, **rules):
    """Create a key for the gateways."""
    return commands.CreateToken(
        token=token,
        role="invoke",
        digest=f"d-{token}",
        job=job,
        expires_at_utc=expires_at_utc,
        asked_until_utc=asked_until_utc,
        agent=agent,
        rules=KeyRules(owner=owner, **rules),
    )


def agent(token, owner, *, expires_at_utc=10.0**6, role="submit", **more):
    record = Agent(role=role, **more)
    return commands.CreateAgent(
        token=token, digest=f"d-{token}", owner=owner, expires_at_utc=expires_at_utc, agent=record
    )


def sign_on(**more):
    """Turn single sign-on on."""
    provider = Provider(
        issuer=_ISSUER, authorization_endpoint=f"{_ISSUER}/a", token_endpoint=f"{_ISSUER}/t", jwks_uri=f"{_ISSUER}/k"
    )
    return commands.SetSignIn(settings=SignInSettings(provider=provider, client_id="gpulayer"), **more)


def sign_in(stem, token, role="user"):
    return commands.SignIn(issuer=_ISSUER, subject=stem, stem=stem, role=role, token=token, digest=f"d-{token}")


def schedule(owner, spec, **more):
    nightly = Schedule(owner=owner, spec=spec, cron="0 3 * * *", timezone="UTC", next_utc=10.0**9)
    return commands.SetSchedule(schedule=nightly, **more)


def refusal(code, job, *, replica=0, attempt=1):
    """Report that a node cannot start an attempt."""
    reason = Reason(code=code, text=code.replace("_", " "))
    return commands.ReplicaRefused(job=job, replica=replica, attempt=attempt, reason=reason)


def origin(*, project="/p", checkpoint=None, **code):
    """Describe a submit from a shell in a project on n1."""
    return Origin(id="o-1", nodes=("n1",), checkpoint=checkpoint, code=Code(basis="git", project=project, **code))
