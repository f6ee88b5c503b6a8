"""Decide which tokens and keys a caller may see and change, and word the refusals."""

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.access import may_hold_keys, not_for_agents
from gpulayer.api.http.caller import Caller
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.state.cluster import Token


def may_list(caller: Caller, token: Token) -> bool:
    return not caller.is_limited_to_own or owns(caller, token) or token.id == caller.agent


def owns(caller: Caller, token: Token) -> bool:
    """Return whether it is one of the caller's keys or agents' tokens. An agent owns only what it has created."""
    if caller.agent is not None:
        return token.agent == caller.agent
    return (token.rules is not None or token.role == "agent") and token.holder == caller.name != ""


def check_may_hold_keys(node: NodeFacade, caller: Caller) -> None:
    if not may_hold_keys(node.cluster.state, caller):
        raise PermissionDenied(
            "creating, changing or revoking a key needs the role submit, user or consumer, but this token has read",
            hint="ask an admin for a token: gpulayer token create --role consumer --user NAME",
            parameters={"role": caller.role, "needed": "submit"},
        )


def needs_admin(caller: Caller, action: str) -> PermissionDenied:
    """Return the refusal of an action, such as `revoke anything but the caller's own keys`."""
    if caller.agent is not None:
        return not_for_agents(action)
    parameters = {"role": caller.role, "needed": "admin"}
    text = f"the role admin is needed to {action}, but this caller has {caller.role}"
    return PermissionDenied(text, hint="ask an admin to do this for you", parameters=parameters)
