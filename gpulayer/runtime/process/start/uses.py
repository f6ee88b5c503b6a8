"""Give a job with `--uses` the addresses of its services on its node's gateway, and the key for its models."""

import os
import re
from collections.abc import Mapping
from functools import partial

from gpulayer.core.replica.messages import Order
from gpulayer.model.jobs.replicas.replica import LOOPBACK
from gpulayer.model.jobs.secret import variable_of
from gpulayer.model.jobs.services.used_models import KEY_VARIABLE, URL_VARIABLES
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext

_PROXY_VARIABLES = ("http_proxy", "all_proxy")


async def await_access(context: AttemptContext, order: Order, run: int) -> Reason | None:
    gateway = context.cluster.gateway
    if gateway is None or not order.spec.uses:
        return None
    account = context.runs_as.account
    wait = partial(gateway.wait_for_access, order, os.geteuid() if account is None else account.uid)
    return await context.until_stopped(run, wait, "the gateway was preparing its --uses")


def variables_of_uses(context: AttemptContext, order: Order, env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that replace those in `env`."""
    gateway = context.cluster.gateway
    spec = order.spec
    if gateway is None or not spec.uses:
        return {}
    job = context.id.replica.job
    found: dict[str, str] = {}
    for used in spec.used_services:
        if used.has_port:
            found |= used.variables(LOOPBACK, gateway.port_of(job, used))
    if spec.calls_models and (access := gateway.port_and_key(job)):
        port, key = access
        found |= dict.fromkeys(URL_VARIABLES, f"http://{LOOPBACK}:{port}/v1")
        found[KEY_VARIABLE] = key
    # The job's own variables and secrets come before these, but not before those that identify the run.
    found |= {name: _expanded(value, found) for name, value in spec.env if env.get(name) == value}
    for name in map(variable_of, spec.secrets):
        found.pop(name, None)
    return found | proxy_exemptions({**env, **found})


def _expanded(value: str, variables: Mapping[str, str]) -> str:
    """Replace $NAME and ${NAME} for these variables. Any other $ is the user's text."""
    return re.sub(r"\$\{(\w+)\}|\$(\w+)", lambda found: variables.get(found[1] or found[2], found[0]), value)


def proxy_exemptions(env: Mapping[str, str]) -> dict[str, str]:
    """Most clients would send even a request for loopback to the proxy, and the key with it."""
    found = {}
    if any(name.lower() in _PROXY_VARIABLES for name in env):
        for name in ("no_proxy", "NO_PROXY"):
            exempt = env.get(name) or env.get(name.swapcase(), "")
            found[name] = exempt if exempt == "*" else f"{exempt},{LOOPBACK}".lstrip(",")
    return found
