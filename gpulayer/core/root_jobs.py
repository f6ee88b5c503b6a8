"""Keep everybody but admins from running code as root. Pure.

A *root node* has a daemon that runs as root without `run_as`. For example, gpu1 is one, and Sam has the role submit:

- Sam's jobs have `Requirements.avoids_root`, so they are placed elsewhere. Without another node, his submit is refused.
- Any other job without a user may run on gpu1, now or after a move, so Sam can neither change it nor read its files.

Such other jobs are those of admins, and old ones. A session with a replica is checked on its node, which knows
the replica's account (api/jobs/sessions.py).
"""

from gpulayer.model.access.standing import may_be_admin
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.accounts import ROOT_HINT
from gpulayer.model.state.cluster import ClusterState, Token


def is_kept_from_root(state: ClusterState, token: Token) -> bool:
    """Return whether a token's jobs avoid root. An agent has its creator's rights, and a user has an own account."""
    if token.role != "agent":
        return token.role == "submit"
    agent = state.agents[token.id]
    if agent.role == "user":
        return False
    if agent.login is None:  # it was created at an admin's socket, or after a sign-in
        return not may_be_admin(state, token.owner)
    login = state.tokens.get(agent.login)
    return login is None or login.role != "admin"


def may_run_as_root(state: ClusterState, spec: JobSpec) -> bool:
    if spec.requirements.user is not None or spec.requirements.avoids_root:
        return False
    return any(node.capabilities.runs_jobs_as_root for node in state.nodes.values())


def check_not_root(state: ClusterState, spec: JobSpec, *, avoids_root: bool) -> None:
    """Raise PermissionDenied if a caller who `avoids_root` must not touch the job or schedule with this `spec`."""
    if avoids_root and may_run_as_root(state, spec):
        raise only_for_admins(f"{spec.name} may run as root, so only an admin can enter or change it")


def require_node_without_root(state: ClusterState, spec: JobSpec) -> None:
    """Raise PermissionDenied if the job avoids root, and every node that it may use would run it as root."""
    if not spec.requirements.avoids_root:
        return
    nodes = [node for node in state.nodes.values() if spec.may_run_on(node.name)]
    if nodes and all(node.capabilities.runs_jobs_as_root for node in nodes):
        where = nodes[0].name if len(nodes) == 1 else f"each of the {len(nodes)} nodes"
        raise only_for_admins(f"{where} would run this job as root, which only an admin's job may")


def check_may_install(state: ClusterState, packages: str) -> None:
    """Raise PermissionDenied if a daemon is root. A wheel's .pth file runs in the installer, even with `run_as`."""
    nodes = (node.capabilities for node in state.nodes.values())
    if any(has.runs_jobs_as_root or (has.accounts is not None and not has.accounts.error) for has in nodes):
        message = f"weights: a daemon would install {packages:.200} as root, which only an admin can ask for"
        raise PermissionDenied(message, hint="install it with --setup, or use an image", field="weights")


def only_for_admins(problem: str) -> PermissionDenied:
    return PermissionDenied(problem, hint=ROOT_HINT, parameters={"role": "submit", "needed": "admin"})
