"""Give a job with `--uses` the address of its node's gateway, and its key."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from gpulayer.core.replica.messages import Order
from gpulayer.model.jobs.replica import LOOPBACK
from gpulayer.model.jobs.used_models import KEY_VARIABLE, URL_VARIABLES
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext

_PROXY_VARIABLES = ("http_proxy", "all_proxy")


async def await_key(context: AttemptContext, order: Order, run: int) -> Reason | None:
    gateway = context.cluster.gateway
    if gateway is None or not order.spec.used_models:
        return None
    wait = partial(gateway.wait_for_key, context.id.replica.job)
    return await context.until_stopped(run, wait, "the gateway was getting its key")


def model_variables(env: Mapping[str, str], port: int, key: str) -> dict[str, str]:
    """Return the variables that replace those in `env`."""
    found = dict.fromkeys(URL_VARIABLES, f"http://{LOOPBACK}:{port}/v1")
    found[KEY_VARIABLE] = key
    # Most clients would send even a request for loopback to the proxy, and the key with it.
    if any(name.lower() in _PROXY_VARIABLES for name in env):
        for name in ("no_proxy", "NO_PROXY"):
            exempt = env.get(name) or env.get(name.swapcase(), "")
            found[name] = exempt if exempt == "*" else f"{exempt},{LOOPBACK}".lstrip(",")
    return found
