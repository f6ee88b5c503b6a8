"""Add to the events of a change what it has replaced, by comparing the states before and after its log entry.

Only the event feed gets these additions. They never enter the replicated state, so they need no feature level.
core/views/event_access.py decides who may read them.
"""

from collections.abc import Mapping
from hashlib import sha256

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.model.access.people import CLIENT_SECRET_OWNER
from gpulayer.model.ids import JobId, TokenId
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.scheduling.guests import hosts_of, team_of_host
from gpulayer.model.scheduling.owner_limits import EVERYONE, LIMITS
from gpulayer.model.scheduling.quota import limits_set_for
from gpulayer.model.scheduling.team import Team
from gpulayer.model.state.cluster import ClusterState, Token
from gpulayer.model.state.event import CHANGES, HOLDER, TOPIC, Event

type _Settings = Mapping[str, object]

VALUE_CHARS_MAX = 300
CHANGES_CHARS_MAX = 4000
# By the noun of an event's kind. Any user can make many keys and secrets, so these have a topic of their own.
_TOPICS = {
    "token": "credentials",
    "secret": "credentials",
    "join_token": "credentials",
    "sign_in": "access",
    "person": "access",
    "team": "access",
    "policy": "limits",
    "quota": "limits",
    "route": "routes",
}
# The values of other kinds of options, such as commands and variables, may hold secrets.
_SHOWN_KINDS = ("flag", "count", "seconds", "choice", "size", "cpus", "gpus", "retry", "models", "image", "weights")


def annotated(before: ClusterState, after: ClusterState, entry: cmd.LogEntry, event: Event) -> Event:
    """Return the event with its topic, its changes and its holder, as far as it has them."""
    if not event.job:
        added = _of_settings(before, after, entry.command, event)
    elif entry.by and event.kind.startswith("job."):
        added = _of_service(before, after, event)
    else:
        return event
    data = tuple((key, value) for key, value in added.items() if value)
    return replace(event, data=event.data + data)


def _of_service(before: ClusterState, after: ClusterState, event: Event) -> dict[str, str]:
    old = before.jobs.get(JobId(event.job))
    new = after.jobs.get(JobId(event.job))
    if new is None or new.spec.kind != "service":
        return {}
    if old is None or event.kind != "job.updated":
        return {TOPIC: "services"}
    changes = _joined(_changed_options(old.spec, new.spec))
    return {TOPIC: "services", CHANGES: changes, HOLDER: new.spec.requirements.user or ""}


def _changed_options(before: JobSpec, after: JobSpec) -> list[str]:
    lines = []
    for name, option in OPTIONS.items():
        old = option.value_in(before)
        new = option.value_in(after)
        if old != new:
            lines.append(_line(name, old, new) if option.kind in _SHOWN_KINDS else f"{option.json}: changed")
    return lines


def _of_settings(before: ClusterState, after: ClusterState, command: cmd.Command, event: Event) -> dict[str, str]:
    old = _settings(before, command, event)
    new = _settings(after, command, event)
    lines = [_line(key, old.get(key), new.get(key)) for key in {**old, **new} if old.get(key) != new.get(key)]
    if event.kind == "sign_in.set":
        if before.secrets.get(CLIENT_SECRET_OWNER) != after.secrets.get(CLIENT_SECRET_OWNER):
            lines.append("client secret: changed")
    elif event.kind == "route.set" and not old:
        lines = []  # the text describes a new route
    elif event.kind in ("team.set", "team.removed"):
        lines = _of_team(before, after, dict(event.data)["team"])
    token = _token(after, command, event) or _token(before, command, event)
    return {
        TOPIC: _TOPICS.get(event.kind.partition(".")[0], ""),
        CHANGES: _joined(lines),
        HOLDER: "" if token is None else token.holder,
    }


def _of_team(before: ClusterState, after: ClusterState, team: str) -> list[str]:
    """Name only what differs, because a team can have thousands of members. A host that changes hands comes first."""
    hosts = sorted({*hosts_of(before, team), *hosts_of(after, team)})
    owners = ((host, team_of_host(before, host), team_of_host(after, host)) for host in hosts)
    lines = [_line(f"team of {host}", old, new) for host, old, new in owners if old != new]
    were = before.teams.get(team, Team()).members
    are = after.teams.get(team, Team()).members
    for label, names in (("left", were - are), ("joined", are - were)):
        if names:
            lines.append(f"{label}: {', '.join(sorted(names))}")
    return lines


def _settings(state: ClusterState, command: cmd.Command, event: Event) -> _Settings:
    """Return the settings of the event's subject, without secrets."""
    data = dict(event.data)
    match event.kind:
        case "policy.set" if isinstance(command, cmd.SetOwnerLimits):
            return _limits(state, command.owner)
        case "policy.set" if isinstance(command, cmd.SetGatewayOnly):
            return {"gateway_only": state.policy.is_gateway_only}
        case "policy.set" if isinstance(command, cmd.SetCloseExposed):
            return {"close_exposed": state.policy.closes_exposed}
        case "policy.set" if isinstance(command, cmd.SetLimitMemory):
            return {"limit_memory": state.policy.limits_memory}
        case "policy.set" if isinstance(command, cmd.SetRetention):
            return {"retention_seconds": state.policy.retention_seconds}
        case "policy.set" if isinstance(command, cmd.SetCreateAccounts):
            first, last = state.uids.range
            return {"create_accounts": state.uids.is_on, "account_uids": f"{first}-{last}"}
        case "policy.set":
            return {key: getattr(state.policy, key) for key in ("half_life_seconds", "idle_timeout_seconds")}
        case "quota.set" | "quota.removed":
            return _limits(state, data["owner"])
        case "route.set" | "route.removed":
            return _route(state, data["route"])
        case "sign_in.set":
            return _sign_in(state)
        case "person.changed" | "person.removed" if person := state.people.get(data["person"]):
            return {"role": person.role}
        case "token.changed" if (key := _token(state, command, event)) and key.rules:
            limits = key.rules.limits
            return {"label": key.label} | {name: getattr(limits, name) for name in limits.__struct_fields__}
        case "token.revoked" if token := _token(state, command, event):
            return {"holder": token.holder or None, "role": token.role}
    return {}


def _token(state: ClusterState, command: cmd.Command, event: Event) -> Token | None:
    if event.kind == "key.budget_spent":
        return state.tokens.get(TokenId(dict(event.data).get("key", "")))
    if isinstance(command, cmd.CreateToken | cmd.CreateAgent | cmd.SetLimits | cmd.RevokeToken | cmd.SuspendKey):
        return state.tokens.get(command.token)
    return None


def _limits(state: ClusterState, owner: str) -> _Settings:
    """Return the limits that apply, so that a first exception shows the default that it replaces."""
    limits = sorted({**limits_set_for(state, EVERYONE), **limits_set_for(state, owner)}.items())
    return {LIMITS[key].option: LIMITS[key].exact(value) for key, value in limits}


def _route(state: ClusterState, name: str) -> _Settings:
    if (route := state.routes.get(name)) is None:
        return {}
    found: dict[str, object] = {
        "targets": tuple(f"{target}={weight}" for target, weight in route.targets),
        "fallbacks": route.fallbacks or None,
        "shared": route.is_shared,
    }
    for each in route.urls:
        found[f"model of {each.url}"] = each.model
        found[f"secret of {each.url}"] = f"{each.secret}@{each.secret_owner}" if each.secret else None
        found[f"ca of {each.url}"] = _digest(each.ca_pem)
        found[f"timeout of {each.url}"] = each.timeout_seconds
    return found


def _sign_in(state: ClusterState) -> _Settings:
    if (settings := state.sign_in) is None:
        return {}
    return {
        "issuer": settings.provider.issuer,
        "client_id": settings.client_id,
        "page_urls": settings.urls or None,
        "groups_claim": settings.groups_claim,
        "scopes": settings.scopes or None,
        "ca": _digest(settings.ca_pem),
        "token_seconds": settings.token_seconds,
        "key_seconds": settings.key_seconds,
        **{f"allow {rule}": True for rule in settings.rules},
    }


def _digest(pem: str) -> str | None:
    return sha256(pem.encode()).hexdigest()[:8] if pem else None


def _line(name: str, old: object, new: object) -> str:
    return f"{name}: {_cut(_shown(old), VALUE_CHARS_MAX)} -> {_cut(_shown(new), VALUE_CHARS_MAX)}"


def _shown(value: object) -> str:
    match value:
        case None | "" | ():
            return "none"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:.15g}"
        case tuple():
            return ", ".join(map(str, value))
    return str(value)


def _joined(lines: list[str]) -> str:
    return _cut("; ".join(lines), CHANGES_CHARS_MAX)


def _cut(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else text[: chars_max - 1] + "…"
