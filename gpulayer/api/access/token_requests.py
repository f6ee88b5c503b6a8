"""Define the bodies of the requests that create or change a token, with the options that each role accepts."""

from typing import Annotated, ClassVar

from msgspec import Meta, Struct

from gpulayer.api.scheduling.quotas import Gpus
from gpulayer.model.access import agents
from gpulayer.model.access.keys import KeyScope
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs.secret import PER_OWNER_MAX
from gpulayer.model.scheduling.owner_limits import GPU_HOURS_MAX
from gpulayer.model.state.cluster import ROLES, Role
from gpulayer.model.units import DURATION_MAX
from gpulayer.wire.api.fields import Json, invalid
from gpulayer.wire.api.limits import GivenLimits
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.schema import doc

# One line, without control characters or characters that change the text direction.
_LABEL = r"^[^\u0000-\u001f\u007f-\u009f\u200e\u200f\u2028-\u202e\u2066-\u2069]{0,200}$"
_LABEL_HINT = hint("use at most 200 characters and no control characters")
_NULL = {"type": "null"}
_ONLY_FOR_KEYS = dict.fromkeys((*GivenLimits.__struct_fields__, "manages", "scope"), _NULL)
_ONLY_FOR_AGENTS = dict.fromkeys(("gpu_hours", "secrets"), _NULL)
_FOR_THE_API = {"job": _NULL} | _ONLY_FOR_KEYS | _ONLY_FOR_AGENTS
_FOR_A_PERSON = {"user": {"type": "string"}} | _FOR_THE_API
_FOR_AN_AGENT = {
    "role": {"const": "agent"},
    "lasts_seconds": {"type": "number", "maximum": agents.SECONDS_MAX},
    **dict.fromkeys(("job", "user", "max_gpus", *_ONLY_FOR_KEYS), _NULL),
}


class TokenRequestBody(GivenLimits, frozen=True, kw_only=True):
    SCHEMA: ClassVar[Json] = {
        "anyOf": [
            {
                "properties": {"role": {"const": "invoke"}, "user": {}, "lasts_seconds": {}, "max_gpus": _NULL}
                | _ONLY_FOR_AGENTS
            },
            {"properties": {"role": {"const": "user"}} | _FOR_A_PERSON, "required": ["user"]},
            {"properties": {"role": {"enum": ["admin", "submit", "read"]}} | _FOR_THE_API},
            {"properties": {"role": {"const": "consumer"}} | _FOR_A_PERSON, "required": ["user"]},
            {"properties": _FOR_AN_AGENT, "required": ["lasts_seconds"]},
        ]
    }

    role: Annotated[Role, hint("use one of " + ", ".join(ROLES))]
    label: Annotated[str, Meta(pattern=_LABEL), _LABEL_HINT] = ""
    job: Annotated[
        Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")] | None,
        doc("With the role invoke: the name of the only service that it may call. The service need not exist yet."),
        hint("use the name of a service, such as llm"),
    ] = None
    user: Annotated[
        Annotated[str, Meta(pattern=f"^{USER_PATTERN.pattern}$")] | None,
        doc("Its holder, who owns its jobs and secrets. Required for user and consumer. A key's default: the caller."),
        hint("use the name of a Unix account, such as alice"),
    ] = None
    lasts_seconds: Annotated[Annotated[float, Meta(ge=1, le=DURATION_MAX)] | None, doc("Default: for ever.")] = None
    max_gpus: Annotated[Gpus | None, doc("Set the quota of its owner. Default: leave it as it is.")] = None
    manages: Annotated[
        bool | None, doc("With the role invoke: it also opens the management paths of engines. Default: false.")
    ] = None
    scope: Annotated[
        KeyScope | None,
        doc("With the role invoke, in place of `job`: it opens only its owner's models, or shared ones."),
    ] = None
    gpu_hours: Annotated[
        Annotated[float, Meta(ge=0.0001, le=GPU_HOURS_MAX)] | None,
        doc("With the role agent: its jobs are stopped once they have used this many together. Default: no limit."),
    ] = None
    secrets: Annotated[
        Annotated[tuple[Annotated[str, Meta(max_length=128)], ...], Meta(min_length=0, max_length=PER_OWNER_MAX)]
        | None,
        doc("With the role agent: the caller's secrets that its jobs may have. Default: none."),
    ] = None

    def __post_init__(self) -> None:
        self._check_for_agents()
        if self.job is not None and self.role != "invoke":
            problem = f"a token with the role {self.role} cannot be limited to one service"
            raise invalid("job", problem, "use the role invoke, or omit job")
        if self.role in ("user", "consumer") and self.user is None:
            raise invalid("user", f"a token with the role {self.role} needs a name", "add one, as in --user alice")
        if self.role == "invoke" and self.max_gpus is not None:
            raise invalid("max_gpus", "a token with the role invoke cannot have this", "use another role, or omit it")
        for key in _ONLY_FOR_KEYS if self.role != "invoke" else ():
            if getattr(self, key) is not None:
                raise invalid(key, "only a token with the role invoke can have this", "use that role, or omit it")

    def _check_for_agents(self) -> None:
        if self.role != "agent":
            for key in _ONLY_FOR_AGENTS:
                if getattr(self, key) is not None:
                    raise invalid(key, "only a token with the role agent can have this", "use that role, or omit it")
            return
        if self.lasts_seconds is None or self.lasts_seconds > agents.SECONDS_MAX:
            raise invalid("lasts_seconds", "an agent's token must end within 7 days", "give its time, as in --for 10h")
        for key, advice in (("user", "omit it"), ("max_gpus", "limit its GPU time with --gpu-hours instead")):
            if getattr(self, key) is not None:
                raise invalid(key, "an agent's token acts for its creator, and has their limits", advice)


class LimitsRequestBody(GivenLimits, frozen=True, kw_only=True):
    """What to change. 0 or an empty list removes a limit."""

    label: Annotated[Annotated[str, Meta(pattern=_LABEL)] | None, _LABEL_HINT] = None


class ExtensionBody(Struct, frozen=True, kw_only=True):
    """An omitted limit stays as it is."""

    gpu_hours: Annotated[
        Annotated[float, Meta(ge=0.0001, le=GPU_HOURS_MAX)] | None, doc("The new total, including those that are used.")
    ] = None
    lasts_seconds: Annotated[
        Annotated[float, Meta(ge=1, le=agents.SECONDS_MAX)] | None,
        doc("From now on."),
        hint("an agent's token must end within 7 days"),
    ] = None
